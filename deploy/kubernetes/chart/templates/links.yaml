{{- range $link := .Values.links }}
{{- $component := list $ (print "link-" $link.region) }}
{{- $values := $.Values.sync }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-link-{{ $link.region }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "trimtab.labels" $component | nindent 4 }}
spec:
  # The registry picks one to be active, and the other stands by.
  replicas: 2
  selector:
    matchLabels: {{- include "trimtab.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "trimtab.labels" $component | nindent 8 }}
    spec:
      {{- include "trimtab.pod" (list $ $values) | nindent 6 }}
      automountServiceAccountToken: false
      affinity:
        podAntiAffinity: {{- include "trimtab.spreading" $component | nindent 10 }}
      containers:
        - name: link
          {{- include "trimtab.container" (list $ $values) | nindent 10 }}
          command: [/usr/bin/trimtab, link]
          args: {{ list $link.region "--from" $link.from | toJson }}
          env:
            - { name: TRIMTAB_ENDPOINTS, value: {{ include "trimtab.endpoints" $ | quote }} }
            - { name: TRIMTAB_TLS, value: /etc/trimtab/tls }
          volumeMounts:
            - { name: tls, mountPath: /etc/trimtab/tls, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: {{ $.Release.Name }}-link-{{ $link.region }}, defaultMode: 0440 }
{{- end }}
