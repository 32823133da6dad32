{{- $component := list . "sync" }}
{{- $values := .Values.sync }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-sync
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "trimtab.labels" $component | nindent 4 }}
spec:
  # The registry picks one to be active, and the other stands by.
  replicas: 2
  selector:
    matchLabels: {{- include "trimtab.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "trimtab.labels" $component | fromYaml) $values.podLabels | toJson }}
      {{- with $values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "trimtab.pod" (list . $values) | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-sync
      topologySpreadConstraints: {{- include "trimtab.topologySpread" (include "trimtab.selector" $component | fromYaml) | nindent 8 }}
      containers:
        - name: sync
          {{- include "trimtab.container" (list . $values) | nindent 10 }}
          command: [/usr/bin/trimtab-kubernetes]
          env:
            - { name: TRIMTAB_SOURCE, value: {{ quote $values.source }} }
            - { name: TRIMTAB_NAMESPACES, value: {{ join "," $values.namespaces | quote }} }
            - { name: TRIMTAB_ENDPOINTS, value: {{ include "trimtab.endpoints" . | quote }} }
            - { name: TRIMTAB_HEALTH_PROBE_ADDRESS, value: "0.0.0.0:7091" }
            - { name: TRIMTAB_TLS, value: /etc/trimtab/tls }
            {{- if .Values.sync.argoRollouts }}
            - { name: TRIMTAB_ARGO_ROLLOUTS, value: "true" }
            {{- end }}
            {{- range $values.env }}
            - {{ toJson . }}
            {{- end }}
          # Ready once the registry has accepted the source name and certificate.
          readinessProbe: { tcpSocket: { port: 7091 }, periodSeconds: 2 }
          volumeMounts:
            - { name: tls, mountPath: /etc/trimtab/tls, readOnly: true }
            {{- range $values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: tls
          secret: { secretName: {{ .Release.Name }}-sync, defaultMode: 0440 }
        {{- range $values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
