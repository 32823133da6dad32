{{/* The labels that select the Pods of a component. Takes (list $ COMPONENT). */}}
{{- define "trimtab.selector" -}}
app.kubernetes.io/name: trimtab
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The labels of an object. Takes (list $ COMPONENT). */}}
{{- define "trimtab.labels" -}}
{{ include "trimtab.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- with (first .).Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* What follows the name of a Service in DNS. */}}
{{- define "trimtab.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The address of one replica. Takes (list $ ID). */}}
{{- define "trimtab.address" -}}
{{- $name := (first .).Release.Name -}}
{{ $name }}-{{ last . }}.{{ $name }}-replicas.{{ include "trimtab.domain" (first .) }}:7070
{{- end }}

{{/* The addresses of all replicas, with commas. */}}
{{- define "trimtab.endpoints" -}}
{{- range $index := until (int .Values.replicas.count) -}}
{{ if $index }},{{ end }}{{ include "trimtab.address" (list $ (add1 $index)) }}
{{- end }}
{{- end }}

{{/* The same as ID=ADDRESS. */}}
{{- define "trimtab.peers" -}}
{{- range $index := until (int .Values.replicas.count) -}}
{{ if $index }},{{ end }}{{ add1 $index }}={{ include "trimtab.address" (list $ (add1 $index)) }}
{{- end }}
{{- end }}

{{/* The fields that all Pods have. Takes (list $ VALUES_OF_THE_COMPONENT). */}}
{{- define "trimtab.pod" -}}
# The variables of a Service named trimtab would look like settings.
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

{{/* The fields that all containers have. Takes (list $ VALUES_OF_THE_COMPONENT). */}}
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

{{/* Prefers different zones and nodes for the Pods of a component. Takes (list $ COMPONENT). */}}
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
