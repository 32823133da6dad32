apiVersion: v2
name: trimtab
description: A service discovery registry with weighted routing and a sync controller that registers Pods
type: application
version: 0.1.0
appVersion: 0.1.0
# Required for StatefulSet start ordinals.
kubeVersion: ">=1.31.0-0"
