//! Texts for an operator, with the next steps that they advise.
//!
//! A step is a value, so that the command line can print it and the console can offer a button.

use std::fmt::Display;

/// A warning, or the reason of a rejection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// One or more sentences, without a final period.
    pub text: String,
    /// The choices of the operator.
    pub next_steps: Vec<NextStep>,
}

/// An action that a text advises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextStep {
    /// When the action is right, such as "To go back".
    pub purpose: String,
    /// What to do.
    pub verb: Verb,
    /// The service. Empty if the verb needs no service, or if the operator must choose one.
    pub service: String,
    /// The group, instance or namespace. Empty if the verb needs none, or if the operator must
    /// choose one.
    pub target: String,
}

/// What an operator can do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Describe the service.
    Status,
    /// List the services.
    ListServices,
    /// List the instances of the service.
    ListInstances,
    /// List the changes of the service.
    History,
    /// Give the target group a share of the calls.
    Canary,
    /// Bake the target group, or join its running bake.
    Bake,
    /// Set the weights of the service.
    Shift,
    /// Give the target group all calls.
    Switch,
    /// Give the target group all calls, although it was rolled back or torn down.
    RetrySwitch,
    /// Take all calls from the target group.
    Rollback,
    /// Take all calls from the target group, although a newer release then gets more calls.
    ForceRollback,
    /// End the target group.
    Teardown,
    /// Delete the services that have had no instance for long.
    ForgetUnused,
    /// Send no more calls to the target instance.
    Drain,
    /// End the drain of the target instance.
    Undrain,
    /// List the rollouts of all services.
    ListRollouts,
    /// Describe the newest rollout of the service.
    RolloutStatus,
    /// Start a rollout of the target group.
    StartRollout,
    /// Start a rollout of the target group, although it was rolled back.
    RetryRollout,
    /// Wait for the end of the rollout of the target group.
    AwaitRollout,
    /// Make the next step of the rollout of the target group.
    Promote,
    /// Make all remaining steps of the rollout of the target group.
    PromoteAll,
    /// Roll back the rollout of the target group.
    Abort,
    /// List the sources.
    ListSources,
    /// Let the target namespace have instances of the service.
    AllowSource,
    /// Stop the target namespace from having instances of the service.
    DenySource,
    /// End the revocation of an identity.
    RestoreIdentity,
    /// Describe the replicas.
    ClusterStatus,
}

impl Notice {
    pub(crate) fn new(text: String, next_step: NextStep) -> Self {
        Self {
            text,
            next_steps: vec![next_step],
        }
    }
}

impl From<String> for Notice {
    fn from(text: String) -> Self {
        Self {
            text,
            next_steps: Vec::new(),
        }
    }
}

impl NextStep {
    /// Creates a step without a service and without a target.
    pub fn new(purpose: impl Into<String>, verb: Verb) -> Self {
        Self {
            purpose: purpose.into(),
            verb,
            service: String::new(),
            target: String::new(),
        }
    }

    /// Sets the service.
    #[must_use]
    pub fn service(mut self, service: impl Display) -> Self {
        self.service = service.to_string();
        self
    }

    /// Sets the group, instance or namespace.
    #[must_use]
    pub fn target(mut self, target: impl Display) -> Self {
        self.target = target.to_string();
        self
    }
}
