//! Finds route settings that connected callers don't support (pure).

use std::collections::BTreeMap;

use trimtab_proto::internal::v1::CallerAck;
use trimtab_proto::v1::UnsupportedSetting;
use trimtab_registry::policy::Balancing;
use trimtab_registry::route::Route;

use crate::callers::kind;

/// Maximum number of caller names listed per setting and kind.
const NAMES_MAX: usize = 5;

/// Maximum number of caller kinds listed per setting. Kinds are self-reported, so their number is
/// unbounded.
const KINDS_MAX: usize = 20;

/// A route setting that not every caller supports.
#[derive(Clone, Copy, Debug)]
enum Setting {
    Balancing,
    PreferZone,
    Subset,
    SlowStart,
    EjectAfter,
    MaxEjected,
    Rules,
}

/// Returns the settings in `route` that some of `callers` don't support.
pub(super) fn list(route: &Route, callers: &[&CallerAck]) -> Vec<UnsupportedSetting> {
    let settings = Setting::ALL.into_iter();
    settings
        .flat_map(|setting| setting.unsupported(route, callers))
        .collect()
}

/// Returns `true` if a change could produce [`warnings`], making it worth fetching the caller list.
pub(crate) fn may_warn(before: &Route, after: &Route) -> bool {
    let mut settings = Setting::ALL.into_iter();
    settings.any(|setting| setting.differs(before, after))
}

/// Returns warnings for the changed settings that some of `callers` don't support.
pub(crate) fn warnings(before: &Route, after: &Route, callers: &[&CallerAck]) -> Vec<String> {
    let settings = Setting::ALL.into_iter();
    let changed = settings.filter(|setting| setting.differs(before, after));
    let unsupported = changed.flat_map(|setting| setting.unsupported(after, callers));
    unsupported.map(|entry| warning(&entry)).collect()
}

fn warning(entry: &UnsupportedSetting) -> String {
    let UnsupportedSetting {
        setting,
        kind,
        reason,
        callers,
        ..
    } = entry;
    let names = entry.names.join(", ");
    format!("{setting} is not supported by {kind}: {reason}. Affected callers ({callers}): {names}")
}

impl Setting {
    const ALL: [Setting; 7] = [
        Setting::Balancing,
        Setting::PreferZone,
        Setting::Subset,
        Setting::SlowStart,
        Setting::EjectAfter,
        Setting::MaxEjected,
        Setting::Rules,
    ];

    fn name(self) -> &'static str {
        match self {
            Setting::Balancing => "balancing",
            Setting::PreferZone => "prefer-zone",
            Setting::Subset => "subset-size",
            Setting::SlowStart => "slow-start",
            Setting::EjectAfter => "eject-after",
            Setting::MaxEjected => "max-ejected",
            Setting::Rules => "rules",
        }
    }

    fn differs(self, before: &Route, after: &Route) -> bool {
        let old = &before.policy;
        let new = &after.policy;
        match self {
            Setting::Balancing => old.balancing != new.balancing,
            Setting::PreferZone => old.prefer_zone != new.prefer_zone,
            Setting::Subset => old.subset_size != new.subset_size,
            Setting::SlowStart => old.slow_start != new.slow_start,
            Setting::EjectAfter | Setting::MaxEjected => old.outliers != new.outliers,
            Setting::Rules => before.rules != after.rules,
        }
    }

    /// Returns `true` if `route` enables this setting. Round-robin balancing counts as disabled.
    fn is_enabled(self, route: &Route) -> bool {
        let policy = &route.policy;
        match self {
            Setting::Balancing => policy.balancing != Balancing::RoundRobin,
            Setting::PreferZone => policy.prefer_zone,
            Setting::Subset => policy.subset_size.get() > 0,
            Setting::SlowStart => policy.slow_start.as_millis() > 0,
            Setting::EjectAfter | Setting::MaxEjected => !policy.outliers.disabled,
            Setting::Rules => !route.rules.is_empty(),
        }
    }

    /// Returns why `caller` can't honor this setting, or `None` if it can. The setting must be
    /// enabled.
    fn unsupported_reason(self, route: &Route, caller: &CallerAck) -> Option<&'static str> {
        let profile = kind::profile(caller);
        if profile.is_link {
            return None;
        }

        let policy = &route.policy;
        match self {
            Setting::MaxEjected => {
                let is_limited = profile.ejected_percent_max > 0
                    && profile.ejected_percent_max < policy.outliers.max_ejected_percent.get();
                is_limited.then_some("it caps ejections at a lower percentage")
            }
            _ if profile.follows_only_weights => Some("it only supports weights and fallback"),
            // An anonymous ack omits both the caller ID and the zone. An empty zone therefore only
            // means "not set" if the ack has a caller ID.
            Setting::PreferZone => (caller.zone.is_empty() && !caller.caller_id.is_empty())
                .then_some("no zone is set, so requests go to all zones"),
            Setting::Balancing if policy.balancing == Balancing::LeastLoaded => profile
                .lacks_least_loaded
                .then_some("it has no least-request balancer and uses round robin instead"),
            Setting::Balancing => profile
                .lacks_hashing
                .then_some("it has no ring hash balancer and uses round robin instead"),
            Setting::Subset => profile
                .lacks_subsets
                .then_some("it connects to all instances"),
            Setting::EjectAfter => profile.lacks_ejection.then_some(
                "it has no usable outlier detection, so failing instances keep receiving traffic",
            ),
            Setting::SlowStart | Setting::Rules => None,
        }
    }

    /// Returns an entry for each kind of caller that can't honor this setting, most common first.
    fn unsupported(self, route: &Route, callers: &[&CallerAck]) -> Vec<UnsupportedSetting> {
        if !self.is_enabled(route) {
            return Vec::new();
        }

        let mut by_kind: BTreeMap<&str, UnsupportedSetting> = BTreeMap::new();
        for caller in callers {
            let Some(reason) = self.unsupported_reason(route, caller) else {
                continue;
            };

            let kind = match caller.kind.as_str() {
                "" => "trimtab-client",
                kind => kind,
            };
            let entry = by_kind.entry(kind).or_insert_with(|| UnsupportedSetting {
                setting: self.name().to_owned(),
                kind: kind.to_owned(),
                reason: reason.to_owned(),
                ..UnsupportedSetting::default()
            });
            entry.callers += 1;
            let is_new = !caller.name.is_empty() && !entry.names.contains(&caller.name);
            if is_new && entry.names.len() < NAMES_MAX {
                entry.names.push(caller.name.clone());
            }
        }

        let mut entries: Vec<_> = by_kind.into_values().collect();
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.callers));
        entries.truncate(KINDS_MAX);
        entries
    }
}

#[cfg(test)]
mod tests {
    use trimtab_proto::v1::CallerProfile;
    use trimtab_registry::name::GroupName;
    use trimtab_registry::policy::{RoutePolicy, Span, SubsetSize};

    use super::*;

    fn route(policy: RoutePolicy) -> Route {
        Route::single(GroupName::parse("v1").expect("valid"), policy)
    }

    fn caller(profile: CallerProfile, zone: &str) -> CallerAck {
        CallerAck {
            caller_id: "cart#1".to_owned(),
            name: "cart".to_owned(),
            kind: "client 1.0".to_owned(),
            profile: Some(profile),
            zone: zone.to_owned(),
            ..CallerAck::default()
        }
    }

    #[test]
    fn each_kind_of_caller_has_its_own_limits() {
        let route = route(RoutePolicy {
            prefer_zone: true,
            subset_size: SubsetSize::new("subset", 5).expect("valid"),
            slow_start: Span::from_millis("slow_start", 1_000).expect("valid"),
            ..RoutePolicy::default()
        });
        let complete = CallerProfile::default();
        let old = CallerProfile {
            lacks_least_loaded: true,
            lacks_subsets: true,
            lacks_ejection: true,
            ..complete
        };
        let plain = CallerProfile {
            follows_only_weights: true,
            ..complete
        };
        let limited = CallerProfile {
            ejected_percent_max: 1,
            ..complete
        };
        let link = CallerProfile {
            is_link: true,
            ..complete
        };

        for (profile, zone, expected) in [
            (complete, "a", ""),
            (complete, "", "prefer-zone"),
            (old, "a", "balancing subset-size eject-after"),
            (
                plain,
                "",
                "balancing prefer-zone subset-size slow-start eject-after",
            ),
            (limited, "a", "max-ejected"),
            (link, "", ""),
        ] {
            let found = list(&route, &[&caller(profile, zone)]).into_iter();
            let settings: Vec<String> = found.map(|found| found.setting).collect();
            assert_eq!(settings.join(" "), expected, "{profile:?}");
        }
    }

    #[test]
    fn change_warns_only_about_changed_settings() {
        let before = route(RoutePolicy::default());
        let after = route(RoutePolicy {
            subset_size: SubsetSize::new("subset", 5).expect("valid"),
            ..RoutePolicy::default()
        });
        let profile = CallerProfile {
            lacks_least_loaded: true,
            lacks_subsets: true,
            ..CallerProfile::default()
        };
        let cart = caller(profile, "");
        let expected = "subset-size is not supported by client 1.0: it connects to all instances. Affected \
             callers (2): cart";
        assert_eq!(warnings(&before, &after, &[&cart, &cart]), [expected]);
        assert!(warnings(&after, &before, &[&cart]).is_empty());
    }
}
