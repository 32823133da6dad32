# A caller of catalog. It needs the Secret storefront-tls: docs/guides/kubernetes-deployments.md makes it.
apiVersion: apps/v1
kind: Deployment
metadata: { name: storefront, namespace: shop }
spec:
  selector:
    matchLabels: { app: storefront }
  template:
    metadata:
      labels: { app: storefront }
    spec:
      securityContext: { runAsNonRoot: true, fsGroup: 970, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: storefront
          # Stands for your program. It uses the client crate, and prints a line for each call.
          image: trimtab:0.1.0
          args: [demo, caller, catalog, --name, storefront, --rate, "100"]
          # For the client crate and for gRPC's own xDS clients.
          envFrom: [{ configMapRef: { name: trimtab-caller } }]
          volumeMounts: [{ name: tls, mountPath: /etc/trimtab/tls, readOnly: true }]
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumes:
        - name: tls
          secret: { secretName: storefront-tls, defaultMode: 0440 }
