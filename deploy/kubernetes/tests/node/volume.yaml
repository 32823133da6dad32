---
# ./run fills in the words in capitals. Each volume is used only once, so a new claim gets an empty one.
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
