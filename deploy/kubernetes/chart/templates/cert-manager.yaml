{{- if .Values.certManager.enabled }}
{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- $labels := include "trimtab.labels" (list . "certificates") }}
{{- if not .Values.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  namespace: {{ quote $namespace }}
  labels: {{- $labels | nindent 4 }}
spec: { selfSigned: {} }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  namespace: {{ quote $namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  secretName: {{ $name }}-ca
  isCA: true
  commonName: Trimtab CA
  duration: 87600h
  # Rotating the key would break trust between certificates issued before and after a renewal.
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never }
  issuerRef: { name: {{ $name }}-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  namespace: {{ quote $namespace }}
  labels: {{- $labels | nindent 4 }}
spec: { ca: { secretName: {{ $name }}-ca } }
{{- end }}
{{- $roles := dict "replica" "replica" "sync" (print "source/" .Values.sync.source) "operator" "operator/admin" }}
{{- range .Values.gateway.services }}
{{- if not (hasSuffix "ClusterIssuer" (get $.Values.certManager.issuerRef "kind")) }}
{{- fail "a gateway needs its Secret in its own namespace. Set certManager.issuerRef to a ClusterIssuer with an approver policy. If the registry is already running, the issuer must use its current CA" }}
{{- end }}
{{- $_ := set $roles (print "gateway/" .namespace) (print "reader/gateway." .namespace) }}
{{- end }}
{{- range .Values.links }}
{{- if not $.Values.certManager.issuerRef }}
{{- fail "both regions of a link need the same CA. Set certManager.issuerRef to an issuer with that CA. If the registry is already running, the issuer must use its current CA" }}
{{- end }}
{{- $_ := set $roles (print "link-" .region) (print "source/link." .region) }}
{{- end }}
{{- range $key, $role := $roles }}
{{- $parts := split "/" $key }}
{{- $owner := $parts._0 }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $owner }}
  namespace: {{ $parts._1 | default $namespace | quote }}
  labels: {{- $labels | nindent 4 }}
  {{- if eq $owner "gateway" }}
  annotations: {{ include "trimtab.keep" $ }}
  {{- end }}
spec:
  secretName: {{ $name }}-{{ $owner }}
  uris: ["spiffe://trimtab/{{ $role }}"]
  {{- if eq $owner "replica" }}
  # xDS clients and Prometheus verify the hostname.
  dnsNames:
    {{- range $host := list $name (print $name "-replicas") (print "*." $name "-replicas") }}
    {{- range list "" (print "." $namespace) (print "." $namespace ".svc") (print "." (include "trimtab.domain" $)) }}
    - {{ print $host . | quote }}
    {{- end }}
    {{- end }}
  usages: [digital signature, server auth, client auth]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
  duration: 2160h
  # Renew before Trimtab's alarm fires, at 30% of the lifetime remaining.
  renewBefore: 1080h
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  issuerRef: {{ $.Values.certManager.issuerRef | default (dict "name" (print $name "-ca")) | toJson }}
{{- end }}
{{- end }}
