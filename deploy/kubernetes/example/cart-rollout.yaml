# Takes over from the Deployment in cart.yaml, so every Pod template change goes through canary
# analysis.
apiVersion: argoproj.io/v1alpha1
kind: Rollout
metadata:
  name: cart
  namespace: shop
  # Steps are shortened for this example. In production, leave the value empty.
  annotations: { trimtab/rollout: "--steps 10%,50% --step-time 10s --bake 30s --teardown-after 30s" }
spec:
  replicas: 3
  workloadRef: { apiVersion: apps/v1, kind: Deployment, name: cart, scaleDown: onsuccess }
  # Abort if the new Pods never become ready.
  progressDeadlineAbort: true
  strategy:
    canary:
      trafficRouting: {}
      canaryService: cart-canary
      steps:
        - setCanaryScale: { weight: 100 }
        - pause: {}
---
# Receives no traffic. Argo keeps the Pods this Service selects until the next revision is ready.
# Without it, a new commit would delete the Pods of a release that just shipped.
apiVersion: v1
kind: Service
metadata:
  name: cart-canary
  namespace: shop
  annotations: { trimtab/allow-bypass: "true" }
spec:
  clusterIP: None
  selector: { app: cart }
