# Calls catalog. Requires the storefront-tls Secret from docs/guides/kubernetes-deployments.md.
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
          # Placeholder for your application. Uses the client crate and logs each request.
          image: trimtab:0.1.0
          args: [demo, caller, catalog, --name, storefront, --rate, "100"]
          # Configures both the client crate and gRPC xDS clients.
          envFrom: [{ configMapRef: { name: trimtab-caller } }]
          volumeMounts: [{ name: tls, mountPath: /etc/trimtab/tls, readOnly: true }]
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumes:
        - name: tls
          secret: { secretName: storefront-tls, defaultMode: 0440 }
