# Takes over the Pods of the Deployment in cart.yaml. Each change of that template is then a judged release.
apiVersion: argoproj.io/v1alpha1
kind: Rollout
metadata:
  name: cart
  namespace: shop
  # Short steps, for the example. In production, leave the value empty.
  annotations: { trimtab/rollout: "--steps 10%,50% --step-time 10s --bake 30s --teardown-after 30s" }
spec:
  replicas: 3
  workloadRef: { apiVersion: apps/v1, kind: Deployment, name: cart, scaleDown: onsuccess }
  # For Pods that never become ready.
  progressDeadlineAbort: true
  strategy:
    canary:
      trafficRouting: {}
      canaryService: cart-canary
      steps:
        - setCanaryScale: { weight: 100 }
        - pause: {}
---
# Gets no calls. Argo keeps the Pods that this Service selects until those of the next commit are ready.
# Without it, a commit would remove the Pods of a release that has just shipped.
apiVersion: v1
kind: Service
metadata:
  name: cart-canary
  namespace: shop
  annotations: { trimtab/allow-bypass: "true" }
spec:
  clusterIP: None
  selector: { app: cart }
