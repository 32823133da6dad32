{{- $component := list . "replica" }}
# One address for the ready replicas: for xDS clients and the HTTP API.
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
# A name for each replica.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-replicas
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "trimtab.labels" $component | nindent 4 }}
spec:
  clusterIP: None
  # A replica becomes ready only after it has reached the others by these names.
  publishNotReadyAddresses: true
  selector: {{- include "trimtab.selector" $component | nindent 4 }}
  ports:
    - { name: grpc, port: 7070, appProtocol: tls }
---
# For gateways. A replica opens this port when it has caught up, which is long before its Pod is Ready.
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
