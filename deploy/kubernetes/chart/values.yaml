# docs/kubernetes.md shows how to install this chart. The names of all objects begin with the name of the release.

image:
  # deploy/release makes the image. No registry has it, so push it to yours.
  repository: trimtab
  # Empty: the appVersion of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

clusterDomain: cluster.local

replicas:
  # 1, 3, 5 or 7. Choose it at the installation: Helm does not add members to the registry, or remove them.
  count: 3
  # true: no two replicas share a node, and a replica without a node of its own stays Pending.
  # false: they share a node only if they must.
  strictSpreading: false
  storage:
    size: 10Gi
    # Empty: the default StorageClass.
    className: ""
  # Near the memory limit, a replica refuses new callers (docs/limits.md).
  resources:
    requests: { cpu: 100m, memory: 1Gi }
    limits: { memory: 1Gi }
  # More settings of `trimtab serve`, such as { name: TRIMTAB_LOG_FORMAT, value: json }.
  env: []
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

sync:
  # The name of this Kubernetes cluster in the registry. The certificate of the sync has the role source/NAME.
  source: kubernetes
  # Only Pods of these namespaces become instances. The namespaces must exist. Each gets a ConfigMap for callers.
  namespaces: [default]
  resources:
    requests: { cpu: 20m, memory: 64Mi }
    limits: { memory: 512Mi }
  env: []
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

certManager:
  # false: the Secrets RELEASE-replica and RELEASE-sync must exist. `trimtab cert kubernetes` prints them.
  enabled: false
  # Empty: the chart makes a CA of its own. Or an issuer that signs URIs and fills ca.crt, such as
  # { kind: ClusterIssuer, name: corp }. Each user of that issuer can get every role.
  issuerRef: {}
