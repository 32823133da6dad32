{{- $component := list . "replica" }}
# Load balances xDS and HTTP API clients across ready replicas.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "trimtab.labels" $component | nindent 4 }}
spec:
  selector: {{- include "trimtab.selector" $component | nindent 4 }}
  ports:
    - { name: grpc, port: 7070, appProtocol: tls }
    - { name: xds, port: 7080, appProtocol: tls }
    - { name: http, port: 7090, appProtocol: https }
---
# Gives each replica a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-replicas
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "trimtab.labels" $component | nindent 4 }}
spec:
  clusterIP: None
  # Replicas must reach each other by these names before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "trimtab.selector" $component | nindent 4 }}
  ports:
    - { name: grpc, port: 7070, appProtocol: tls }
---
# Used by gateways. A replica opens this port once it has caught up, well before its Pod is Ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-xds
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "trimtab.labels" $component | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector: {{- include "trimtab.selector" $component | nindent 4 }}
  ports:
    - { name: xds, port: 7080, appProtocol: tls }
