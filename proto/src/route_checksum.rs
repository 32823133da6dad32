//! Checksums that let a client detect route settings added in a newer Trimtab release.
//!
//! The replica sends checksums of a route's policy and rules, and the client recomputes them. prost
//! drops unknown fields while decoding, so a mismatch means that the client has lost a setting.

use prost::Message as _;

use crate::checksum;
use crate::v1::{Balancing, FallbackPolicy, GetRouteResponse, Route, Rules};

impl Route {
    /// Computes [`GetRouteResponse::policy_checksum`].
    pub fn policy_checksum(&self) -> u64 {
        checksum(&self.policy.unwrap_or_default().encode_to_vec())
    }

    /// Computes [`GetRouteResponse::rules_checksum`].
    pub fn rules_checksum(&self) -> u64 {
        let rules = self.rules.clone();
        checksum(&Rules { rules }.encode_to_vec())
    }
}

impl GetRouteResponse {
    /// Returns whether the policy uses fields or enum values that this release doesn't recognize.
    pub fn has_newer_policy(&self) -> bool {
        let policy = self.route().policy.unwrap_or_default();
        self.route().policy_checksum() != self.policy_checksum
            || Balancing::try_from(policy.balancing).is_err()
            || FallbackPolicy::try_from(policy.fallback).is_err()
    }

    /// Returns whether any rule uses fields that this release doesn't recognize.
    pub fn has_newer_rules(&self) -> bool {
        self.route().rules_checksum() != self.rules_checksum
    }
}
