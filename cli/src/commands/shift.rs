//! `trimtab shift`: sets the weights of a service's groups.

use std::collections::BTreeMap;
use std::str::FromStr;

use clap::Args;
use trimtab_admin::change::{ServiceShift, ShiftTarget};
use trimtab_admin::percent::{Percent, TOTAL_BASIS_POINTS};

use crate::args::ChangeArgs;
use crate::change;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};

pub(crate) const EXAMPLES: &str = "\
Groups that you omit receive no traffic. The change is atomic, so callers never see partial weights.

Examples:
  trimtab shift catalog v41=90 v42=10
  trimtab shift catalog v41=99.9% v42=0.1% --expect-revision 8810
  trimtab shift catalog v41=50 v42=50 --min-ready 20 --reason halfway --timeout 1m";

#[derive(Debug, Args)]
pub(crate) struct ShiftArgs {
    /// Service name
    service: String,

    /// Each group's percentage of traffic, with up to two decimals. Must add up to 100
    #[arg(required = true, value_name = "GROUP=SHARE")]
    weights: Vec<GroupShare>,

    /// Minimum number of ready instances in each group that gains traffic [default: enough capacity
    /// for its new share]
    #[arg(long, value_name = "N")]
    min_ready: Option<u32>,

    /// Deploy a standby, withdrawn or rolled-back release again. Not implied by --force
    #[arg(long)]
    redeploy: bool,

    #[command(flatten)]
    change: ChangeArgs,
}

/// A `group=share` argument.
#[derive(Debug, Clone, PartialEq, Eq)]
struct GroupShare {
    group: String,
    share: Percent,
}

pub(crate) async fn run(args: &ShiftArgs, context: &Context) -> Result<(), CliError> {
    let mut shift = ServiceShift::new(
        &args.service,
        ShiftTarget::Weights(shares_to_weights(&args.weights)?),
    );
    shift.expected_route_revision = args.change.expected_revision(&args.service)?;
    shift.min_ready = args.min_ready;
    change::shift(context, &args.change, args.redeploy, &[shift]).await
}

/// Converts shares to basis points, checking that groups are unique and the total is 100%.
fn shares_to_weights(shares: &[GroupShare]) -> Result<BTreeMap<String, u32>, CliError> {
    let invalid = |message: String| CliError::new(ErrorReason::InvalidArgument, message);
    let mut weights = BTreeMap::new();
    for GroupShare { group, share } in shares {
        let previous_weight = weights.insert(group.clone(), share.basis_points());
        if previous_weight.is_some() {
            return Err(invalid(format!("group {group} is listed twice")));
        }
    }

    let sum: u64 = weights.values().map(|weight| u64::from(*weight)).sum();
    if sum != u64::from(TOTAL_BASIS_POINTS) {
        let sum = Percent::from_basis_points(u32::try_from(sum).unwrap_or(u32::MAX));
        return Err(invalid(format!(
            "the shares sum to {sum}, but must sum to 100%"
        )));
    }
    Ok(weights)
}

impl FromStr for GroupShare {
    type Err = tower::BoxError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (group, share) = text
            .split_once('=')
            .filter(|(group, _)| !group.is_empty())
            .ok_or_else(|| format!("expected GROUP=SHARE, such as v42=10, but got {text:?}"))?;
        Ok(Self {
            group: group.to_owned(),
            share: share.parse()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(texts: &[&str]) -> Result<BTreeMap<String, u32>, CliError> {
        let shares: Result<Vec<_>, _> = texts.iter().map(|text| text.parse()).collect();
        shares_to_weights(&shares.unwrap())
    }

    #[test]
    fn shares_convert_to_basis_points() {
        let weights = read(&["v41=99.99", "v42=0.01%"]).unwrap();
        assert_eq!(weights["v41"], 9_999);
        assert_eq!(weights["v42"], 1);
    }

    #[test]
    fn duplicate_group_is_rejected() {
        let failure = read(&["v41=50", "v41=50"]).unwrap_err();
        assert_eq!(failure.to_text(), "error: group v41 is listed twice");
    }
}
