---
# ./run substitutes the uppercase placeholders. Volumes aren't reused, so new claims start empty.
apiVersion: v1
kind: PersistentVolume
metadata: { name: local-NUMBER }
spec:
  storageClassName: local
  capacity: { storage: 10Gi }
  accessModes: [ReadWriteOnce]
  local: { path: "STATE/volumes/NUMBER" }
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{ key: kubernetes.io/hostname, operator: In, values: [node] }]
