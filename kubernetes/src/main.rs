//! Registers the Pods of a Kubernetes cluster as instances.

fn main() {}
