{{/* Selector labels. Takes (list $ COMPONENT). */}}
{{- define "trimtab.selector" -}}
app.kubernetes.io/name: trimtab
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Common labels. Takes (list $ COMPONENT). */}}
{{- define "trimtab.labels" -}}
{{ include "trimtab.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- with (first .).Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* DNS suffix for Services. */}}
{{- define "trimtab.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The address of one replica. Takes (list $ ID). */}}
{{- define "trimtab.address" -}}
{{- $name := (first .).Release.Name -}}
{{ $name }}-{{ last . }}.{{ $name }}-replicas.{{ include "trimtab.domain" (first .) }}:7070
{{- end }}

{{/* Comma-separated replica addresses. */}}
{{- define "trimtab.endpoints" -}}
{{- range $index := until (int .Values.replicas.count) -}}
{{ if $index }},{{ end }}{{ include "trimtab.address" (list $ (add1 $index)) }}
{{- end }}
{{- end }}

{{/* Comma-separated ID=ADDRESS pairs. */}}
{{- define "trimtab.peers" -}}
{{- range $index := until (int .Values.replicas.count) -}}
{{ if $index }},{{ end }}{{ add1 $index }}={{ include "trimtab.address" (list $ (add1 $index)) }}
{{- end }}
{{- end }}

{{/* Common Pod fields. Takes (list $ COMPONENT_VALUES). */}}
{{- define "trimtab.pod" -}}
# Service link variables (TRIMTAB_*) would be mistaken for settings.
enableServiceLinks: false
securityContext: {{ toJson (first .).Values.podSecurityContext }}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $field, $value := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Common container fields. Takes (list $ COMPONENT_VALUES). */}}
{{- define "trimtab.container" -}}
{{- $image := (first .).Values.image -}}
image: {{ (last .).image | default (print $image.repository ":" ($image.tag | default (first .).Chart.AppVersion)) | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
resources: {{ toJson (last .).resources }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* Spreads a component's Pods across zones and nodes where possible. Takes (list $ COMPONENT). */}}
{{- define "trimtab.spreading" -}}
preferredDuringSchedulingIgnoredDuringExecution:
  {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
  - weight: 100
    podAffinityTerm:
      topologyKey: {{ . }}
      labelSelector:
        matchLabels: {{- include "trimtab.selector" $ | nindent 10 }}
  {{- end }}
{{- end }}

{{/*
Spreads a Deployment's Pods evenly across nodes, and across zones where possible. Each revision is
spread separately, and only over nodes that can run it, so this works on a single node. Takes the
selector labels.
*/}}
{{- define "trimtab.topologySpread" -}}
{{- range $key, $action := dict "kubernetes.io/hostname" "DoNotSchedule" "topology.kubernetes.io/zone" "ScheduleAnyway" }}
- topologyKey: {{ $key }}
  whenUnsatisfiable: {{ $action }}
  maxSkew: 1
  labelSelector: { matchLabels: {{ toJson $ }} }
  matchLabelKeys: [pod-template-hash]
  nodeTaintsPolicy: Honor
{{- end }}
{{- end }}

{{/* Comma-separated namespaces that run a gateway. */}}
{{- define "trimtab.gatewayNamespaces" -}}
{{- $namespaces := list }}
{{- range .Values.gateway.services }}
{{- $namespaces = append $namespaces .namespace }}
{{- end }}
{{- $namespaces | uniq | join "," }}
{{- end }}

{{/*
Annotations for a gateway's resources. Application Services point at the gateway, so it has to keep
working after the chart is rolled back to a revision without it.
*/}}
{{- define "trimtab.keep" -}}
{ helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false" }
{{- end }}
