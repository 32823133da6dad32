//! The metadata in which the sync tells the registry about a Pod.

/// The hash of the Pod's template. A rolling update changes the hash.
pub const TEMPLATE_KEY: &str = "trimtab.template";

/// Why a container does not run, or has ended last, such as `CrashLoopBackOff after OOMKilled`.
pub const PROBLEM_KEY: &str = "trimtab.problem";

/// A Kubernetes Service that sends calls to this Pod, and to Pods of another group.
pub const BYPASS_KEY: &str = "trimtab.bypass";
