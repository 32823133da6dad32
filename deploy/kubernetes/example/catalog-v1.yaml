# The first catalog release, used in docs/guides/kubernetes-deployments.md.
apiVersion: apps/v1
kind: Deployment
metadata: { name: catalog-v1, namespace: shop }
spec:
  replicas: 3
  selector:
    matchLabels: { trimtab/service: catalog, trimtab/group: v1 }
  template:
    metadata:
      labels: { trimtab/service: catalog, trimtab/group: v1 }
    spec:
      # Makes rolling updates wait until each new Pod is registered.
      readinessGates: [{ conditionType: trimtab/registered }]
      securityContext: { runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: catalog
          # Placeholder for your server. It never contacts the registry.
          image: trimtab:0.1.0
          args: [demo, server, catalog, v1, $(POD), --listen, "0.0.0.0:8080", --no-register]
          env: [{ name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }]
          ports: [{ containerPort: 8080 }]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 2 }
          # Keep serving while traffic drains.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
