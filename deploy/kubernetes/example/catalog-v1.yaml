# The first release of the service catalog. docs/guides/kubernetes-deployments.md uses it.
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
      # A rolling update waits until the registry has the new Pod.
      readinessGates: [{ conditionType: trimtab/registered }]
      securityContext: { runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: catalog
          # Stands for your server. It does not contact the registry.
          image: trimtab:0.1.0
          args: [demo, server, catalog, v1, $(POD), --listen, "0.0.0.0:8080", --no-register]
          env: [{ name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }]
          ports: [{ containerPort: 8080 }]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 2 }
          # The server runs until the callers have left it.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
