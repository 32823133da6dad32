//! Instance metadata keys that the sync controller uses to describe a Pod.

/// Key for the Pod template hash, which changes during a rolling update.
pub const TEMPLATE_KEY: &str = "trimtab.template";

/// Key whose value explains why a container isn't running, or why it last exited. An example is
/// `CrashLoopBackOff after OOMKilled`.
pub const PROBLEM_KEY: &str = "trimtab.problem";

/// Key whose value names a Kubernetes Service that selects both this Pod and another group's Pods.
/// Traffic sent through such a Service bypasses the route's weights.
pub const BYPASS_KEY: &str = "trimtab.bypass";
