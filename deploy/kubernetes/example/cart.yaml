# An HTTP service behind a regular Service, used in docs/start/kubernetes.md.
apiVersion: v1
kind: Service
metadata: { name: cart, namespace: shop }
spec:
  selector: { app: cart }
  ports: [{ port: 80, targetPort: 8080 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: cart, namespace: shop }
spec:
  replicas: 3
  selector:
    matchLabels: { app: cart }
  template:
    metadata:
      labels: { app: cart, trimtab/service: cart }
    spec:
      readinessGates: [{ conditionType: trimtab/registered }]
      securityContext: { runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: cart
          # Placeholder for your HTTP server. It never contacts the registry. Changing the variables
          # simulates a new image.
          image: trimtab:0.1.0
          args: [demo, server, cart, $(VERSION), pod, --listen=0.0.0.0:8080, --no-register, --latency=50ms, --fail=$(FAILS)]
          env: [{ name: VERSION, value: one }, { name: FAILS, value: 0% }]
          ports: [{ containerPort: 8080 }]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 2 }
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
