# docs/start/kubernetes.md shows how to install this chart. The names of all objects begin with the name of the release.

image:
  # deploy/release makes the image. No registry has it, so push it to yours.
  repository: trimtab
  # Empty: the appVersion of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

clusterDomain: cluster.local

# Added to all objects and Pods.
commonLabels: {}

# Of all Pods. On OpenShift, set the three ids to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 970
  runAsGroup: 970
  fsGroup: 970
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

console:
  # More host names by which browsers and the HTTP API reach the replicas, such as that of an ingress.
  hosts: []
  # Shown on each page, such as production-eu.
  clusterName: ""
  # Such as "Logs=https://logs.example.com/?q={service}".
  links: []
  # For the users of a login proxy (docs/guides/single-sign-on.md), such as "deployer/cart=group:shop".
  roleMapping: []

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  # A Secret in the namespace of the release, with the files of `trimtab cert issue reader/prometheus`.
  secretName: ""
  labels: {}

replicas:
  # 1, 3, 5 or 7. Choose it at the installation: an upgrade with another count is refused.
  count: 3
  # true: no two replicas share a node, and a replica without a node of its own stays Pending.
  # false: they share a node only if they must.
  hardAntiAffinity: false
  storage:
    size: 10Gi
    # Empty: the default StorageClass.
    className: ""
  # Near the memory limit, a replica refuses new callers (docs/reference/limits.md).
  resources:
    requests: { cpu: 100m, memory: 1Gi }
    limits: { memory: 1Gi }
  # More settings of `trimtab serve`, such as { name: TRIMTAB_LOG_FORMAT, value: json }.
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

sync:
  # The name of this Kubernetes cluster in the registry. The certificate of the sync has the role source/NAME.
  source: kubernetes
  # Only Pods of these namespaces become instances. The namespaces must exist. Each gets a ConfigMap for callers.
  namespaces: [default]
  # true: Trimtab judges the releases of Argo Rollouts. The sync may then move the calls of its own services.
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

# Each link imports services from the registry of another region: see docs/guides/multi-region.md. An example is
# { region: west, from: "registry.west.example.com:7070" }. Its Pods have the resources and the placement of the sync.
# Without cert-manager, the Secret RELEASE-link-REGION must have a certificate with the role source/link.REGION.
links: []

# An Envoy for plain HTTP. A Service points to it with the selector `trimtab/gateway: RELEASE` and `targetPort: gateway`.
gateway:
  # Each of these gets a gateway. They must be in sync.namespaces.
  namespaces: []
  # The hosts of an ingress, such as { host: shop.example.com, namespace: shop, service: cart }.
  # Point the Ingress at the Service RELEASE-ingress of that namespace, which serves only these hosts.
  hosts: []
  replicas: 2
  image: envoyproxy/envoy:distroless-v1.40.0
  # The worker threads of each Pod.
  concurrency: 2
  # How long a Pod serves after it was told to stop. At least 30. Calls and streams that last longer are cut.
  drainSeconds: 30
  # More flags of `trimtab xds bootstrap`, such as --response-timeout=30s. A gateway has no sticky flags.
  bootstrapArgs: []
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    limits: { memory: 512Mi }
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

certManager:
  # false: the Secrets RELEASE-replica, RELEASE-sync and RELEASE-gateway must exist. `trimtab cert kubernetes` prints them.
  enabled: false
  # Empty: the chart makes a CA of its own. Or an issuer that signs URIs and fills ca.crt, such as
  # { kind: ClusterIssuer, name: corp }. Each user of that issuer can get every role.
  issuerRef: {}
