{{- $component := list . "gateway" }}
{{- $values := .Values.gateway }}
{{- $labels := include "trimtab.labels" $component }}
{{- $seen := dict }}
{{- range $service := $values.services }}
{{- $namespace := $service.namespace }}
{{- if not (has $namespace $.Values.sync.namespaces) }}
{{- fail (printf "gateway.services lists %s in namespace %s, which is missing from sync.namespaces" $service.name $namespace) }}
{{- end }}
{{- if hasKey $seen (print $namespace "/" $service.name) }}
{{- fail (printf "gateway.services lists %s in namespace %s twice" $service.name $namespace) }}
{{- end }}
{{- $_ := set $seen (print $namespace "/" $service.name) true }}
{{- $name := print $.Release.Name "-gateway-" $service.name }}
{{- $selector := merge (dict "trimtab/gateway" $service.name) (include "trimtab.selector" $component | fromYaml) }}
{{- $replicas := ternary $service.replicas $values.replicas (hasKey $service "replicas") }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ include "trimtab.keep" $ }}
spec:
  {{- if not (kindIs "invalid" $replicas) }}
  replicas: {{ $replicas }}
  {{- end }}
  # Keep old Pods until their replacements have routes.
  strategy: { rollingUpdate: { maxUnavailable: 0, maxSurge: 100% } }
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ merge (dict) $selector (fromYaml $labels) $values.podLabels | toJson }}
      {{- /* The init container recreates this volume's contents, so it needn't block a scale-down. */}}
      {{- $evictable := dict "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "config" }}
      annotations: {{ merge (dict) $values.podAnnotations $evictable | toJson }}
    spec:
      {{- include "trimtab.pod" (list $ $values) | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add $values.drainSeconds 5 }}
      topologySpreadConstraints: {{- include "trimtab.topologySpread" $selector | nindent 8 }}
      initContainers:
        - name: bootstrap
          {{- include "trimtab.container" (list $ (omit $values "image")) | nindent 10 }}
          args:
            - xds
            - bootstrap
            - {{ quote $service.name }}
            - --for=envoy
            - --gateway
            - --namespace={{ $.Values.sync.source }}/{{ $namespace }}
            - --listen=0.0.0.0:8080
            # Preserve the ingress's X-Forwarded-Proto, as a plain Service would.
            - --trusted-proxies=1
            - --servers={{ $.Release.Name }}-xds.{{ include "trimtab.domain" $ }}:7080
            - --tls=/etc/trimtab/tls
            - --secrets=/run/envoy
            - --out=/run/envoy/bootstrap.json
            {{- if $service.keepBucketHeader }}
            - --keep-bucket-header
            {{- end }}
            {{- if $values.accessLog }}
            - --access-log
            {{- end }}
            {{- if $values.metrics }}
            - --admin=/run/envoy/admin.sock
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
            # Routes include deprecated fields that older gRPC clients need.
            - --skip-deprecated-logs
            {{- if $values.metrics }}
            - --config-yaml
            - {{ $.Files.Get "gateway-metrics.yaml" | fromYaml | toJson | quote }}
            {{- end }}
          ports:
            - { name: gateway, containerPort: 8080 }
            {{- if $values.metrics }}
            - { name: metrics, containerPort: 9902 }
            {{- end }}
          # Ready once Envoy has routes, which it keeps if the registry becomes unavailable.
          readinessProbe:
            httpGet: { port: gateway, httpHeaders: [{ name: Host, value: ready.trimtab.invalid }] }
            periodSeconds: 2
            timeoutSeconds: 3
          # Envoy asks callers to reconnect after 20 s.
          lifecycle: { preStop: { sleep: { seconds: {{ $values.drainSeconds }} } } }
          volumeMounts: *mounts
      volumes:
        - { name: tls, secret: { secretName: {{ $.Release.Name }}-gateway, defaultMode: 0440 } }
        - { name: config, emptyDir: {} }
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
    matchLabels: {{ toJson $selector }}
{{- end }}
