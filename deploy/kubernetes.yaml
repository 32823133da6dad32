# Three replicas on Kubernetes 1.31 or newer, with certificates of cert-manager. Build the image with deploy/Dockerfile and
# replace its name below. Then:
#
#   kubectl apply -f deploy/kubernetes.yaml
#   mkdir operator
#   for file in tls.crt tls.key ca.crt; do
#     kubectl get secret trimtab-operator -o go-template="{{index .data \"$file\" | base64decode}}" > operator/$file
#   done
#   kubectl port-forward trimtab-1 7070 & trimtab --tls operator cluster status
#
# Without cert-manager, delete all parts with "cert-manager.io", and make the Secret of the replicas yourself:
#
#   trimtab cert cluster trimtab
#   trimtab cert issue replica --host trimtab --host "*.trimtab" --out replica
#   kubectl create secret generic trimtab-replica --from-file replica
apiVersion: v1
kind: Service
metadata: { name: trimtab }
spec:
  # Each replica has a name of its own: trimtab-1.trimtab:7070. Give callers and instances all three names.
  clusterIP: None
  # A replica becomes ready only after it has reached the others by these names.
  publishNotReadyAddresses: true
  selector: { app: trimtab }
  ports: [{ name: grpc, port: 7070 }, { name: xds, port: 7080 }, { name: http, port: 7090 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: trimtab }
spec:
  replicas: 3
  # Replicas are numbered from 1.
  ordinals: { start: 1 }
  serviceName: trimtab
  # The replicas create the cluster when all of them run.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector: { matchLabels: { app: trimtab } }
  template:
    metadata: { labels: { app: trimtab } }
    spec:
      securityContext: { runAsNonRoot: true, runAsUser: 970, fsGroup: 970 }
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: trimtab } }
      containers:
        - name: trimtab
          image: registry.example/trimtab
          env:
            - name: TRIMTAB_ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - { name: TRIMTAB_LISTEN, value: "0.0.0.0:7070" }
            - { name: TRIMTAB_XDS, value: "0.0.0.0:7080" }
            - { name: TRIMTAB_HTTP, value: "0.0.0.0:7090" }
            - { name: TRIMTAB_HTTP_HOSTS, value: trimtab }
            - name: TRIMTAB_PEERS
              value: 1=trimtab-1.trimtab:7070,2=trimtab-2.trimtab:7070,3=trimtab-3.trimtab:7070
            - { name: TRIMTAB_DATA_DIR, value: /var/lib/trimtab/data }
            - { name: TRIMTAB_TLS, value: /tls }
          # Neither probe needs a certificate or a quorum.
          readinessProbe: { httpGet: { scheme: HTTPS, port: 7090, path: /readyz }, periodSeconds: 5, timeoutSeconds: 3 }
          livenessProbe: { httpGet: { scheme: HTTPS, port: 7090, path: /livez }, timeoutSeconds: 5, failureThreshold: 6 }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true }
          volumeMounts:
            - { name: data, mountPath: /var/lib/trimtab }
            - { name: tls, mountPath: /tls, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: trimtab-replica, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: trimtab }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: trimtab } }
---
# The CA of this registry. To use a CA that exists, delete this and the next two parts, and change the issuerRef below.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: { name: trimtab-self-signed }
spec: { selfSigned: {} }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: trimtab-ca }
spec:
  secretName: trimtab-ca
  isCA: true
  commonName: Trimtab CA
  duration: 87600h
  privateKey: { algorithm: ECDSA, size: 256 }
  issuerRef: { name: trimtab-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: { name: trimtab-ca }
spec: { ca: { secretName: trimtab-ca } }
---
# All replicas share one certificate. The URI gives the role.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: trimtab-replica }
spec:
  secretName: trimtab-replica
  uris: [spiffe://trimtab/replica]
  # For xDS clients and Prometheus, which verify the name that they connect to.
  dnsNames: [trimtab, "*.trimtab"]
  usages: [digital signature, server auth, client auth]
  duration: 2160h
  # Trimtab shows an alarm when 30 % of the duration is left.
  renewBefore: 1080h
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  issuerRef: { name: trimtab-ca }
---
# For the command line. Make such a certificate for each operator, and one for each service, with
# uris: [spiffe://trimtab/service/catalog].
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: trimtab-operator }
spec:
  secretName: trimtab-operator
  uris: [spiffe://trimtab/operator/admin]
  usages: [digital signature, client auth]
  duration: 2160h
  renewBefore: 1080h
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  issuerRef: { name: trimtab-ca }
