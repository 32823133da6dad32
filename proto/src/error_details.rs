//! The parts of an error that programs read. The message is for people, and may change.
//!
//! A gRPC status has them in a `google.rpc.ErrorInfo` with the domain `trimtab`. Its metadata has
//! the keys `field` and `overrides`. The overrides are separated by commas. Each further detail
//! is an [`Action`].

use std::collections::HashMap;

use prost::Message as _;
use prost_types::Any;
use tonic::{Code, Status};
use tonic_types::{StatusExt, pb};

use crate::v1::Action;

const ACTION_TYPE: &str = "type.googleapis.com/trimtab.v1.Action";
const DOMAIN: &str = "trimtab";
const FIELD: &str = "field";
const OVERRIDES: &str = "overrides";

/// Why a request failed, and how it can be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErrorDetails {
    /// `None`: the status code says all, or the reason is one of a later release.
    pub reason: Option<Reason>,
    /// The field of the request that is not valid, such as `canary.basis_points`.
    pub field: Option<String>,
    /// The fields of the request that overrule the refusal: `force`, `retry`, `replace` or
    /// `min_ready`. One of them is enough.
    pub overrides: Vec<String>,
    /// The next steps that the message advises.
    pub actions: Vec<Action>,
}

/// A cause that is more precise than the status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// A value breaks a rule.
    InvalidField,
    /// A check refused the change.
    Rejected,
    /// Too few instances are ready, a group is in use, or a replica is behind. The same request can
    /// succeed later.
    NotReady,
    /// The group is being torn down, so it takes no instance and no weight.
    GroupRetiring,
    /// The replica reaches no leader.
    NoQuorum,
    /// The replica accepts only connections with TLS. The client finds that itself.
    TlsRequired,
}

impl Reason {
    const ALL: [Self; 6] = [
        Self::InvalidField,
        Self::Rejected,
        Self::NotReady,
        Self::GroupRetiring,
        Self::NoQuorum,
        Self::TlsRequired,
    ];

    /// The name in `ErrorInfo` and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::InvalidField => "INVALID_FIELD",
            Self::Rejected => "REJECTED",
            Self::NotReady => "NOT_READY",
            Self::GroupRetiring => "GROUP_RETIRING",
            Self::NoQuorum => "NO_QUORUM",
            Self::TlsRequired => "TLS_REQUIRED",
        }
    }
}

impl ErrorDetails {
    /// Creates details without a field.
    pub fn new(reason: Reason, overrides: &[&str]) -> Self {
        Self {
            reason: Some(reason),
            field: None,
            actions: Vec::new(),
            overrides: overrides.iter().map(ToString::to_string).collect(),
        }
    }

    /// Reads the details of a status. They are empty if it has none, or they cannot be read.
    pub fn from_status(status: &Status) -> Self {
        let info = status.get_details_error_info();
        let Some(mut info) = info.filter(|info| info.domain == DOMAIN) else {
            return Self::default();
        };

        let overrides = info.metadata.remove(OVERRIDES).unwrap_or_default();
        Self {
            reason: Reason::ALL
                .into_iter()
                .find(|reason| reason.name() == info.reason),
            field: info.metadata.remove(FIELD),
            actions: actions(status),
            overrides: overrides.split_terminator(',').map(str::to_owned).collect(),
        }
    }

    /// Creates a status with these details. Without a reason, it has none.
    pub fn into_status(self, code: Code, message: String) -> Status {
        let Some(reason) = self.reason else {
            return Status::new(code, message);
        };

        let mut metadata = HashMap::new();
        if let Some(field) = self.field {
            metadata.insert(FIELD.to_owned(), field);
        }
        if !self.overrides.is_empty() {
            metadata.insert(OVERRIDES.to_owned(), self.overrides.join(","));
        }

        let details = tonic_types::ErrorDetails::with_error_info(reason.name(), DOMAIN, metadata);
        let status = Status::with_error_details(code, message, details);

        // `tonic_types` encodes only Google's own types of details.
        let mut encoded = pb::Status::decode(status.details()).unwrap_or_default();
        encoded
            .details
            .extend(self.actions.iter().map(|action| Any {
                type_url: ACTION_TYPE.to_owned(),
                value: action.encode_to_vec(),
            }));
        Status::with_details(code, status.message(), encoded.encode_to_vec().into())
    }
}

fn actions(status: &Status) -> Vec<Action> {
    pb::Status::decode(status.details())
        .unwrap_or_default()
        .details
        .iter()
        .filter(|detail| detail.type_url == ACTION_TYPE)
        .filter_map(|detail| Action::decode(detail.value.as_slice()).ok())
        .collect()
}
