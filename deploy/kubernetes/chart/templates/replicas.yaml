{{- $component := list . "replica" }}
{{- $values := .Values.replicas }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $installed := dig "metadata" "annotations" "trimtab/replicas" "" (first .spec.volumeClaimTemplates) }}
{{- if ne $installed (toString $values.count) }}
{{- fail (printf "replicas.count is %v, but this registry has %s replicas. Changing the count could break quorum. Set replicas.count=%s" $values.count $installed $installed) }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "trimtab.labels" $component | nindent 4 }}
spec:
  replicas: {{ $values.count }}
  # Pod ordinals are used as replica IDs, which start at 1.
  ordinals: { start: 1 }
  serviceName: {{ .Release.Name }}-replicas
  # Bootstrapping the cluster requires every replica to be running.
  podManagementPolicy: Parallel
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
      automountServiceAccountToken: false
      affinity:
        podAntiAffinity:
          {{- include "trimtab.spreading" $component | nindent 10 }}
          {{- if $values.hardAntiAffinity }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "trimtab.selector" $component | nindent 18 }}
          {{- end }}
      containers:
        - name: replica
          {{- include "trimtab.container" (list . $values) | nindent 10 }}
          args:
            - serve
            {{- with .Values.console.clusterName }}
            - {{ print "--cluster-name=" . | quote }}
            {{- end }}
            {{- range .Values.console.links }}
            - {{ print "--console-link=" . | quote }}
            {{- end }}
          env:
            - name: TRIMTAB_ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - { name: TRIMTAB_PEERS, value: {{ include "trimtab.peers" . | quote }} }
            - { name: TRIMTAB_LISTEN, value: "0.0.0.0:7070" }
            - { name: TRIMTAB_XDS, value: "0.0.0.0:7080" }
            - { name: TRIMTAB_HTTP, value: "0.0.0.0:7090" }
            {{- $service := printf "%s.%s" .Release.Name .Release.Namespace }}
            - name: TRIMTAB_HTTP_HOSTS
              value: {{ .Release.Name }},{{ $service }},{{ $service }}.svc,{{ $service }}.svc.{{ .Values.clusterDomain }}
                {{- range .Values.console.hosts }},{{ . }}{{ end }}
            {{- with .Values.console.roleMapping }}
            - { name: TRIMTAB_ROLE_MAPPING, value: {{ join "," . | quote }} }
            {{- end }}
            - { name: TRIMTAB_DATA_DIR, value: /var/lib/trimtab/data }
            - { name: TRIMTAB_TLS, value: /etc/trimtab/tls }
            {{- if .Values.sync.argoRollouts }}
            - { name: TRIMTAB_DEPLOYER_SOURCES, value: {{ quote .Values.sync.source }} }
            {{- end }}
            {{- range $values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - { name: grpc, containerPort: 7070 }
            - { name: xds, containerPort: 7080 }
            - { name: http, containerPort: 7090 }
          # Ready once the replica has joined and caught up. It stays ready and serves routes if
          # quorum is lost.
          readinessProbe:
            httpGet: { scheme: HTTPS, port: http, path: /readyz }
            # DNS caches a Pod's old address for 30 s, and the next replica must not stop until that
            # expires. minReadySeconds isn't enough: evictions ignore it, as do some Kubernetes
            # versions under the Parallel policy.
            initialDelaySeconds: 35
            periodSeconds: 2
            timeoutSeconds: 3
          # Passes whenever the process responds, even while awaiting `trimtab cluster readmit`.
          livenessProbe: { httpGet: { scheme: HTTPS, port: http, path: /livez }, timeoutSeconds: 5, failureThreshold: 6 }
          volumeMounts:
            - { name: data, mountPath: /var/lib/trimtab }
            - { name: tls, mountPath: /etc/trimtab/tls, readOnly: true }
            {{- range $values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: tls
          secret: { secretName: {{ .Release.Name }}-replica, defaultMode: 0440 }
        {{- range $values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    # This template is immutable, so the API server rejects count changes even from tools without
    # `lookup`, such as Argo CD.
    - metadata: { name: data, annotations: { trimtab/replicas: {{ quote $values.count }} } }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ quote $values.storage.size }} } }
        {{- with $values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
