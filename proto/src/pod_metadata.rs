//! Instance metadata keys that the sync controller uses to describe a Pod.

/// Key for the Pod template hash, which changes during a rolling update.
pub const TEMPLATE_KEY: &str = "trimtab.template";

/// Key for the reason a container isn't running or last exited, such as
/// `CrashLoopBackOff after OOMKilled`.
pub const PROBLEM_KEY: &str = "trimtab.problem";

/// Key for a Kubernetes Service that bypasses the weights by selecting both this Pod and another
/// group's Pods.
pub const BYPASS_KEY: &str = "trimtab.bypass";
