{{- if .Values.serviceMonitor.enabled }}
{{- $secret := required "serviceMonitor.secretName must name a Secret containing a reader certificate" .Values.serviceMonitor.secretName }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ merge (include "trimtab.labels" (list . "replica") | fromYaml) .Values.serviceMonitor.labels | toJson }}
spec:
  # The alerts and dashboard expect job="trimtab".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "trimtab.selector" (list . "replica") | nindent 6 }}
  endpoints:
    - port: http
      scheme: https
      tlsConfig:
        serverName: {{ .Release.Name }}.{{ include "trimtab.domain" . }}
        ca: { secret: { name: {{ quote $secret }}, key: ca.crt } }
        cert: { secret: { name: {{ quote $secret }}, key: tls.crt } }
        keySecret: { name: {{ quote $secret }}, key: tls.key }
{{- end }}
