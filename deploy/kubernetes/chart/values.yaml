# See docs/start/kubernetes.md for installation. Object names are prefixed with the release name.

image:
  # There's no public image. Build one with deploy/release and push it to your own registry.
  repository: trimtab
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Image pull Secret names.
  pullSecrets: []

clusterDomain: cluster.local

# Added to all objects and Pods.
commonLabels: {}

# Applies to all Pods. On OpenShift, set the three IDs to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 970
  runAsGroup: 970
  fsGroup: 970
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

console:
  # Additional hostnames for the console and HTTP API, such as an ingress host.
  hosts: []
  # Displayed on every page, e.g. production-eu.
  clusterName: ""
  # External links, e.g. "Logs=https://logs.example.com/?q={service}".
  links: []
  # Maps single sign-on groups to roles, e.g. "deployer/cart=group:shop". See
  # docs/guides/single-sign-on.md.
  roleMapping: []

# Requires the Prometheus Operator.
serviceMonitor:
  enabled: false
  # Secret in the release namespace containing the files from `trimtab cert issue
  # reader/prometheus`.
  secretName: ""
  labels: {}

replicas:
  # 1, 3, 5 or 7. Can't be changed after installation.
  count: 3
  # Require a separate node for each replica, leaving Pods Pending if there aren't enough. When
  # false, separate nodes are only preferred.
  hardAntiAffinity: false
  storage:
    size: 10Gi
    # Leave empty to use the default StorageClass.
    className: ""
  # Replicas reject new callers as they approach the memory limit (docs/reference/limits.md).
  resources:
    requests: { cpu: 100m, memory: 1Gi }
    limits: { memory: 1Gi }
  # Additional `trimtab serve` settings, e.g. { name: TRIMTAB_LOG_FORMAT, value: json }.
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

sync:
  # This cluster's name in the registry. The sync controller's certificate needs the source/NAME
  # role.
  source: kubernetes
  # Namespaces to register Pods from. Each gets a ConfigMap for callers, so upgrades fail unless
  # they all exist.
  namespaces: [default]
  # Run canary analysis for Argo Rollouts. Allows the sync controller to shift traffic for the
  # services it registers.
  argoRollouts: false
  resources:
    requests: { cpu: 20m, memory: 64Mi }
    limits: { memory: 512Mi }
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# Imports services from other regions (docs/guides/multi-region.md). For example:
# { region: west, from: "registry.west.example.com:7070" }
# Link Pods use the resource and scheduling settings under `sync`. Without cert-manager, the
# RELEASE-link-REGION Secret must contain a certificate with the source/link.REGION role.
links: []

# Envoy gateways for plain HTTP, one per service. To route a Service through its gateway, set the
# selector `trimtab/gateway: NAME` and `targetPort: gateway`.
gateway:
  # For example, { name: cart, namespace: shop }. The name is the Pods' trimtab/service label, and
  # the namespace must be in sync.namespaces. An entry can also set:
  #   replicas: overrides gateway.replicas.
  #   keepBucketHeader: true lets callers choose their release with the trimtab-bucket header, for
  #     sticky call chains. Don't set it if external clients can reach the Service.
  services: []
  # Pods per gateway. Set to null if an autoscaler manages them, so that upgrades leave the count
  # alone. Kubernetes scales an existing gateway to one Pod when you do, until the autoscaler
  # corrects it.
  replicas: 2
  image: envoyproxy/envoy:distroless-v1.40.2
  # Worker threads per Pod.
  concurrency: 2
  # How long a terminating Pod keeps serving (minimum 30). Requests and streams still open after
  # that are dropped.
  drainSeconds: 30
  # Log every request to stdout.
  accessLog: false
  # Serve Envoy's Prometheus metrics at /metrics on the `metrics` port, 9902.
  metrics: false
  # Extra `trimtab xds bootstrap` flags, e.g. --response-timeout=30s.
  bootstrapArgs: []
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    limits: { memory: 512Mi }
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# Changing these on a running registry reissues its certificates, which locks out existing clients
# unless the CA stays the same (docs/guides/kubernetes-operations.md).
certManager:
  # When false, create the RELEASE-replica, RELEASE-sync and RELEASE-gateway Secrets yourself with
  # `trimtab cert kubernetes`.
  enabled: false
  # An existing issuer, e.g. { kind: ClusterIssuer, name: corp }. It must sign URI SANs and populate
  # ca.crt, and anyone who can use it can obtain any role. Leave empty to have the chart create a
  # CA.
  issuerRef: {}
