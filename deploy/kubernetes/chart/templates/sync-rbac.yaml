{{- $labels := include "trimtab.labels" (list . "sync") }}
{{- $account := dict "kind" "ServiceAccount" "name" (print .Release.Name "-sync") "namespace" .Release.Namespace }}
{{- /* Releases of the same name in two namespaces must not share these objects. */}}
{{- $name := printf "%s:%s-sync" .Release.Namespace .Release.Name }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account.name }}
  namespace: {{ $account.namespace | quote }}
  labels: {{- $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ quote $name }}
  labels: {{- $labels | nindent 4 }}
rules:
  # Look up each instance's zone.
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ quote $name }}
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $name }} }
subjects: [{{ toJson $account }}]
{{- range .Values.sync.namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ quote $name }}
  namespace: {{ quote . }}
  labels: {{- $labels | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [pods], verbs: [list, watch] }
  # Set the readiness gate.
  - { apiGroups: [""], resources: [pods/status], verbs: [patch] }
  # Record warning Events.
  - { apiGroups: [""], resources: [events], verbs: [create, patch] }
  # Detect Services that bypass the weights.
  - { apiGroups: [""], resources: [services], verbs: [list] }
  {{- if $.Values.sync.argoRollouts }}
  # Resume and abort Rollouts. These permissions don't allow changing an image.
  - { apiGroups: [argoproj.io], resources: [rollouts], verbs: [get, list, watch] }
  - { apiGroups: [argoproj.io], resources: [rollouts/status], verbs: [patch] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ quote $name }}
  namespace: {{ quote . }}
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $name }} }
subjects: [{{ toJson $account }}]
{{- end }}
