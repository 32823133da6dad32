# Restores a snapshot from stdin into a new volume for replica 1
# (docs/guides/kubernetes-operations.md#restore-a-backup).
apiVersion: v1
kind: PersistentVolumeClaim
# The name and labels that the StatefulSet would have given this claim.
metadata:
  name: data-trimtab-1
  namespace: trimtab
  labels:
    app.kubernetes.io/name: trimtab
    app.kubernetes.io/instance: trimtab
    app.kubernetes.io/component: replica
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 10Gi } }
---
apiVersion: v1
kind: Pod
metadata: { name: restore, namespace: trimtab }
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  # Service link variables (TRIMTAB_*) would be mistaken for settings.
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 970
    runAsGroup: 970
    fsGroup: 970
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: restore
      image: trimtab:0.1.0
      args:
        - snapshot
        - restore
        - "-"
        - --data-dir=/var/lib/trimtab/data
        - --advertise=trimtab-1.trimtab-replicas.trimtab.svc.cluster.local:7070
      stdin: true
      stdinOnce: true
      securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumeMounts: [{ name: data, mountPath: /var/lib/trimtab }]
  volumes: [{ name: data, persistentVolumeClaim: { claimName: data-trimtab-1 } }]
