apiVersion: v2
name: trimtab
description: A service discovery registry with weighted routing, and the sync that registers Pods in it
type: application
version: 0.1.0
appVersion: 0.1.0
# A StatefulSet can count from 1 since this version.
kubeVersion: ">=1.31.0-0"
