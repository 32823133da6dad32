{{- $component := list . "gateway" }}
{{- $values := .Values.gateway }}
{{- $name := print .Release.Name "-gateway" }}
{{- $labels := include "trimtab.labels" $component }}
{{- $seen := dict }}
{{- range $values.hosts }}
{{- if hasKey $seen (print .namespace "/" .host) }}
{{- fail (printf "gateway.hosts lists %s twice. Each service needs its own host" .host) }}
{{- end }}
{{- $_ := set $seen (print .namespace "/" .host) true }}
{{- if not (has .namespace $values.namespaces) }}
{{- fail (printf "gateway.hosts lists %s in namespace %s, which is missing from gateway.namespaces" .host .namespace) }}
{{- end }}
{{- end }}
{{- range $namespace := $values.namespaces }}
{{- if not (has $namespace $.Values.sync.namespaces) }}
{{- fail (printf "gateway.namespaces lists %s, which is missing from sync.namespaces" $namespace) }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ include "trimtab.keep" $ }}
spec:
  {{- if not (kindIs "invalid" $values.replicas) }}
  replicas: {{ $values.replicas }}
  {{- end }}
  # Keep old Pods until their replacements have routes.
  strategy: { rollingUpdate: { maxUnavailable: 0, maxSurge: 100% } }
  selector:
    matchLabels: {{- include "trimtab.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (dict "trimtab/gateway" $.Release.Name) (fromYaml $labels) $values.podLabels | toJson }}
      {{- with $values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "trimtab.pod" (list $ $values) | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add $values.drainSeconds 5 }}
      affinity:
        podAntiAffinity: {{- include "trimtab.spreading" $component | nindent 10 }}
      initContainers:
        - name: bootstrap
          {{- include "trimtab.container" (list $ (omit $values "image")) | nindent 10 }}
          args:
            - xds
            - bootstrap
            - --for=envoy
            - --gateway={{ $.Values.sync.source }}/{{ $namespace }}
            - --listen=0.0.0.0:8080
            - --ingress-listen=0.0.0.0:8081
            # Preserve the ingress's X-Forwarded-Proto, as a plain Service would.
            - --trusted-proxies=1
            - --servers={{ $.Release.Name }}-xds.{{ include "trimtab.domain" $ }}:7080
            - --tls=/etc/trimtab/tls
            - --secrets=/run/envoy
            - --out=/run/envoy/bootstrap.json
            {{- range $values.hosts }}
            {{- if eq .namespace $namespace }}
            - --host={{ .service }}={{ .host }}
            {{- end }}
            {{- end }}
            {{- range $values.bootstrapArgs }}
            - {{ quote . }}
            {{- end }}
          volumeMounts: &mounts
            - { name: tls, mountPath: /etc/trimtab/tls, readOnly: true }
            - { name: config, mountPath: /run/envoy }
      containers:
        - name: envoy
          {{- include "trimtab.container" (list $ $values) | nindent 10 }}
          command: [/usr/local/bin/envoy]
          args:
            - --config-path
            - /run/envoy/bootstrap.json
            - --disable-hot-restart
            - --concurrency
            - {{ quote $values.concurrency }}
            - --log-level
            - warning
          ports: [{ name: gateway, containerPort: 8080 }, { name: ingress, containerPort: 8081 }]
          # Ready once Envoy has routes, which it keeps if the registry becomes unavailable.
          readinessProbe: { httpGet: { port: gateway, path: /trimtab/ready }, periodSeconds: 2, timeoutSeconds: 3 }
          # Envoy asks callers to reconnect after 20 s.
          lifecycle: { preStop: { sleep: { seconds: {{ $values.drainSeconds }} } } }
          volumeMounts: *mounts
      volumes:
        - { name: tls, secret: { secretName: {{ $name }}, defaultMode: 0440 } }
        - { name: config, emptyDir: {} }
---
# Ingress backend. Serves only gateway.hosts, whatever Host header an external client sends.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-ingress
  namespace: {{ quote $namespace }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ include "trimtab.keep" $ }}
spec:
  selector: {{- include "trimtab.selector" $component | nindent 4 }}
  ports: [{ name: http, port: 80, targetPort: ingress }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ include "trimtab.keep" $ }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "trimtab.selector" $component | nindent 6 }}
{{- end }}
