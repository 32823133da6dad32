//! `trimtab canary`: sends a share of a service's traffic to one group.

mod bake_wait;

use clap::Args;
use trimtab_admin::change::{CanaryShare, ServiceShift, ShiftTarget};
use trimtab_admin::percent::Percent;

use self::bake_wait::BakeWait;
use crate::args::ChangeArgs;
use crate::change;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};

pub(crate) const EXAMPLES: &str = "\
The other groups divide the remaining traffic in their current proportions. With `even`, the share
follows ready capacity, up to 10%: one instance of v42 alongside 99 of v41 receives 1%.

Nothing rolls the canary back for errors until you run `trimtab bake`. The command is safe to repeat
and never lowers a share; use `trimtab shift` for that. Any other unfinished canary is rolled back
first.

If the last release is still baking at 100%, the command waits for that, with no time limit unless
you set --timeout or --no-wait. It exits with code 3 if the bake is held or paused, or if another
deploy starts first. For details, see docs/reference/deploys.md.

Examples:
  trimtab canary catalog v42                  the same share for each instance, at most 10%
  trimtab canary catalog v42 --share 25%
  trimtab canary catalog v42 --share 1% --reason 'release 42' --dry-run
  trimtab rollback catalog                    roll it back, after any number of steps";

#[derive(Debug, Args)]
pub(crate) struct CanaryArgs {
    /// Service name
    service: String,

    /// Group to use as the canary
    group: String,

    /// Share of traffic, as a percentage with up to two decimals or `even`
    #[arg(long, default_value = "even", value_parser = parse_share)]
    share: CanaryShare,

    /// Minimum number of ready instances in the group [default: enough capacity for its share]
    #[arg(long, value_name = "N")]
    min_ready: Option<u32>,

    /// Deploy a standby, withdrawn or rolled-back release again. Not implied by --force
    #[arg(long)]
    redeploy: bool,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(crate) async fn run(args: &CanaryArgs, context: &Context) -> Result<(), CliError> {
    let target = ShiftTarget::Canary {
        group: args.group.clone(),
        share: args.share,
    };
    let mut shift = ServiceShift::new(&args.service, target);
    shift.expected_route_revision = args.change.expected_revision(&args.service)?;
    shift.min_ready = args.min_ready;
    let send = async |context: &Context, shift: ServiceShift| {
        change::shift(context, &args.change, args.redeploy, &[shift]).await
    };

    let rejection = match send(context, shift.clone()).await {
        Err(error) if error.reason() == ErrorReason::NotReady && args.change.should_wait() => error,
        result => return result,
    };
    let Some(wait) = BakeWait::start(context, &args.service, &args.group).await else {
        return Err(rejection);
    };

    // Several jobs may be waiting. Pinning the revision keeps all but the first from deploying.
    let is_pinned = shift.expected_route_revision.is_some();
    loop {
        let revision = wait.until_ended(context).await?;
        let mut shift = shift.clone();
        shift.expected_route_revision.get_or_insert(revision);

        match send(&context.for_next_change(), shift).await {
            Err(error) if error.reason() == ErrorReason::Conflict && !is_pinned => {}
            result => return result,
        }
    }
}

fn parse_share(text: &str) -> Result<CanaryShare, String> {
    if text == "even" {
        return Ok(CanaryShare::Even);
    }
    let percent: Percent = text
        .parse()
        .map_err(|error| format!("{error} (or use `even`)"))?;
    match percent.basis_points() {
        0 => Err(
            "the share must be at least 0.01%; to remove a canary, use `trimtab rollback`".into(),
        ),
        share => Ok(CanaryShare::BasisPoints(share)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_even_or_a_percentage() {
        assert_eq!(parse_share("even"), Ok(CanaryShare::Even));
        assert_eq!(parse_share("5%"), Ok(CanaryShare::BasisPoints(500)));
        assert!(parse_share("0.05").unwrap_err().contains("0.05% or 5%"));
        assert!(
            parse_share("half")
                .unwrap_err()
                .ends_with("(or use `even`)")
        );
        assert!(parse_share("0%").unwrap_err().contains("rollback"));
    }
}
