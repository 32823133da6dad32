//! `trimtab policy`: shows or changes a service's load balancing policy.

use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, ValueEnum};
use trimtab_admin::change::{ServiceShift, ShiftTarget};
use trimtab_admin::percent::Percent;
use trimtab_client::policy::{Balancing, FallbackPolicy, OutlierPolicy, Policy};
use trimtab_proto::v1::{GetRouteResponse, Route, UnsupportedSetting};

use crate::args::{self, ChangeArgs};
use crate::change;
use crate::context::Context;
use crate::error::CliError;
use crate::output::route;
use crate::output::table::{Cell, DIM, NOTICE, PLAIN, Table};

pub(crate) const EXAMPLES: &str = "\
With no settings, shows the policy and lists any connected callers that don't support it. Changes
apply to all of the service's groups and are pushed to all callers immediately. Weights and
unspecified settings are left unchanged.

Examples:
  trimtab policy catalog
  trimtab policy catalog --balancing round-robin
  trimtab policy catalog --slow-start 30s --prefer-zone on --subset-size 50
  trimtab policy catalog --eject-after 3 --max-ejected 20% --ejection-time 10s
  trimtab policy catalog --eject-after off --reason 'database outage' --dry-run
  trimtab policy catalog --defaults --subset-size 50     reset all other settings
  trimtab policy catalog --output json | jq .policy";

#[derive(Debug, Args)]
pub(crate) struct PolicyArgs {
    /// Service name
    service: String,

    #[command(flatten)]
    settings: Settings,

    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Settings")]
struct Settings {
    /// Reset all other settings to their defaults
    #[arg(long)]
    defaults: bool,

    /// How callers pick an instance within a group: the less loaded of two random choices, each in
    /// turn, or by hashing a request key
    #[arg(long, value_name = "HOW")]
    balancing: Option<BalancingArg>,

    /// Prefer instances in the caller's zone, up to their ready capacity
    #[arg(long, value_name = "WHEN")]
    prefer_zone: Option<OnOff>,

    /// Number of instances per group that each caller connects to: 1 to 10,000, or all
    #[arg(long, value_name = "N")]
    subset_size: Option<Subset>,

    /// How long a new instance takes to ramp up to its full share of traffic: up to 1h, or off
    #[arg(long, value_name = "DURATION")]
    slow_start: Option<SlowStart>,

    /// Consecutive failures before a caller ejects an instance: 1 to 1,000, or off
    #[arg(long, value_name = "N")]
    eject_after: Option<EjectAfter>,

    /// Maximum percentage of a group that can be ejected at once: 1% to 100%. One instance can
    /// always be ejected
    #[arg(long, value_name = "PERCENT")]
    max_ejected: Option<WholePercent>,

    /// Duration of an instance's first ejection: 1ms to 1h. Each subsequent ejection lasts this
    /// much longer
    #[arg(long, value_name = "DURATION", value_parser = args::positive_duration)]
    ejection_time: Option<Duration>,

    /// Where traffic goes when no weighted group has a ready instance: nowhere, to standby groups,
    /// or to standby and then dark groups. Rolled-back groups are never used
    #[arg(long, value_name = "GROUPS")]
    fallback: Option<FallbackArg>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FallbackArg {
    None,
    Standby,
    Dark,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum BalancingArg {
    LeastLoaded,
    RoundRobin,
    ConsistentHash,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnOff {
    On,
    Off,
}

/// A `--subset-size` value, where `None` means all instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Subset(Option<NonZeroU32>);

/// A `--slow-start` value, where zero means off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SlowStart(Duration);

/// An `--eject-after` value, where `None` means off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EjectAfter(Option<NonZeroU32>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WholePercent(u32);

pub(crate) async fn run(args: &PolicyArgs, context: &Context) -> Result<(), CliError> {
    if !args.settings.is_any_set() {
        let route = context.admin.route(&args.service).await?;
        context.warn_if_stale(route.possibly_stale);
        context.output.result(&route, render_policy)?;
        warn_unsupported(context, &args.service).await;
        return Ok(());
    }

    let edit = |current: &Route| {
        let mut shift = ServiceShift::new(&args.service, ShiftTarget::Keep);
        shift.policy = Some(args.settings.apply_to(route::policy(current)));
        shift
    };
    // Policy changes don't affect weights, so they never need to retry a rolled-back group.
    let redeploy = false;
    change::edit(context, &args.change, &args.service, redeploy, edit).await
}

/// Warns about connected callers that don't support one of the policy's settings.
async fn warn_unsupported(context: &Context, service: &str) {
    let warnings: Vec<String> = match context.admin.describe(service).await {
        Ok(status) => {
            let unsupported = status.unsupported.iter().map(format_unsupported_setting);
            unsupported.chain(status.warnings.iter().cloned()).collect()
        }
        Err(error) => vec![format!(
            "failed to check which callers support the policy: {error}"
        )],
    };
    for warning in &warnings {
        context.output.warn(warning);
    }
}

fn format_unsupported_setting(unsupported: &UnsupportedSetting) -> String {
    let UnsupportedSetting {
        setting,
        callers,
        kind,
        reason,
        ..
    } = unsupported;
    let names = unsupported.names.join(", ");
    format!("{setting} is not supported by {kind}: {reason}. Affected callers ({callers}): {names}")
}

fn render_policy(current: &GetRouteResponse) -> String {
    let mut table = Table::new(&["SETTING", "VALUE", "DEFAULT"]);
    let defaults = route::settings(&Policy::default());
    let settings = route::settings(&route::policy(current.route()))
        .into_iter()
        .zip(defaults);
    for ((setting, value), (_, default)) in settings {
        let style = if value == default { PLAIN } else { NOTICE };
        table.row([
            setting.into(),
            Cell::styled(value, style),
            Cell::styled(default, DIM),
        ]);
    }

    let service = &current.service;
    let revision = current.route_revision;
    format!(
        "{service}: route set by revision {revision}\n{}",
        table.render()
    )
}

// === impl Settings ===

impl Settings {
    fn is_any_set(&self) -> bool {
        self.defaults
            || self.balancing.is_some()
            || self.prefer_zone.is_some()
            || self.subset_size.is_some()
            || self.slow_start.is_some()
            || self.eject_after.is_some()
            || self.max_ejected.is_some()
            || self.ejection_time.is_some()
            || self.fallback.is_some()
    }

    fn apply_to(&self, current: Policy) -> Policy {
        let mut policy = if self.defaults {
            Policy::default()
        } else {
            current
        };

        if let Some(fallback) = self.fallback {
            policy.fallback = FallbackPolicy::from(fallback);
        }
        if let Some(balancing) = self.balancing {
            policy.balancing = Balancing::from(balancing);
        }
        if let Some(prefer_zone) = self.prefer_zone {
            policy.prefer_zone = prefer_zone == OnOff::On;
        }
        if let Some(Subset(size)) = self.subset_size {
            policy.subset_size = size;
        }
        if let Some(SlowStart(duration)) = self.slow_start {
            policy.slow_start = duration;
        }

        policy.outliers = self.apply_to_outliers(policy.outliers);
        policy
    }

    fn apply_to_outliers(&self, mut outliers: OutlierPolicy) -> OutlierPolicy {
        match self.eject_after {
            Some(EjectAfter(Some(failures))) => {
                outliers.enabled = true;
                outliers.consecutive_failures = failures.get();
            }
            Some(EjectAfter(None)) => outliers.enabled = false,
            None => {}
        }
        if let Some(WholePercent(percent)) = self.max_ejected {
            outliers.max_ejected_percent = percent;
        }
        if let Some(duration) = self.ejection_time {
            outliers.base_ejection = duration;
        }
        outliers
    }
}

impl From<FallbackArg> for FallbackPolicy {
    fn from(groups: FallbackArg) -> Self {
        match groups {
            FallbackArg::None => Self::None,
            FallbackArg::Standby => Self::Standby,
            FallbackArg::Dark => Self::Dark,
        }
    }
}

impl From<BalancingArg> for Balancing {
    fn from(arg: BalancingArg) -> Balancing {
        match arg {
            BalancingArg::LeastLoaded => Balancing::LeastLoaded,
            BalancingArg::RoundRobin => Balancing::RoundRobin,
            BalancingArg::ConsistentHash => Balancing::ConsistentHash,
        }
    }
}

impl FromStr for Subset {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        parse_number_or_keyword(text, "all").map(Self)
    }
}

impl FromStr for EjectAfter {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        parse_number_or_keyword(text, "off").map(Self)
    }
}

/// Parses a positive integer, or `keyword` as `None`.
fn parse_number_or_keyword(text: &str, keyword: &str) -> Result<Option<NonZeroU32>, String> {
    if text == keyword {
        return Ok(None);
    }
    text.parse()
        .map(Some)
        .map_err(|_| format!("expected a positive number or `{keyword}`"))
}

impl FromStr for SlowStart {
    type Err = trimtab_admin::args::ParseDurationError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "off" => Ok(Self(Duration::ZERO)),
            text => args::duration(text).map(Self),
        }
    }
}

impl FromStr for WholePercent {
    type Err = tower::BoxError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let percent: Percent = text.parse()?;
        match (percent.basis_points() / 100, percent.basis_points() % 100) {
            (whole @ 1.., 0) => Ok(Self(whole)),
            _ => Err(format!("{text:?} is not a whole percentage from 1 to 100").into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        settings: Settings,
    }

    fn read(flags: &[&str]) -> Result<Settings, String> {
        TestCli::try_parse_from(std::iter::once("probe").chain(flags.iter().copied()))
            .map(|probe| probe.settings)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn displayed_settings_round_trip_as_flags() {
        let mut policy = Policy::default();
        policy.fallback = FallbackPolicy::None;
        policy.balancing = Balancing::ConsistentHash;
        policy.prefer_zone = true;
        policy.subset_size = NonZeroU32::new(50);
        policy.slow_start = Duration::from_secs(20);
        policy.outliers.consecutive_failures = 3;
        policy.outliers.max_ejected_percent = 25;
        policy.outliers.base_ejection = Duration::from_secs(10);
        for (from, to) in [(Policy::default(), policy), (policy, Policy::default())] {
            let flags: Vec<String> = route::settings(&to)
                .into_iter()
                .flat_map(|(setting, value)| [format!("--{setting}"), value])
                .collect();
            let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
            assert_eq!(read(&flags).unwrap().apply_to(from), to);
        }
    }

    #[test]
    fn invalid_setting_error_describes_valid_values() {
        for (flags, expected) in [
            (
                ["--subset-size", "0"],
                "expected a positive number or `all`",
            ),
            (
                ["--eject-after", "-1"],
                "expected a positive number or `off`",
            ),
            (
                ["--max-ejected", "0"],
                "not a whole percentage from 1 to 100",
            ),
            (
                ["--max-ejected", "2.5%"],
                "not a whole percentage from 1 to 100",
            ),
            (
                ["--slow-start", "soon"],
                "expected a duration such as 500ms, 30s or 2m",
            ),
            (["--ejection-time", "0s"], "must be greater than 0"),
            (["--balancing", "random"], "round-robin"),
        ] {
            let flag = format!("{}={}", flags[0], flags[1]);
            let error = read(&[&flag]).unwrap_err();
            assert!(error.contains(expected), "{flag}: {error}");
        }
    }
}
