//! Shows all services on a terminal. Services with alarms come first.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use trimtab_proto::v1::{DescribeAllResponse, DescribeResponse, GroupStatus};

use super::service::ready_cell;
use super::{HIDDEN_AFTER, callers_cell, error_cell};
use crate::output::format::format_count;
use crate::output::route::route_line;
use crate::output::table::{BAD, Cell, FAINT, NOTICE, PLAIN, Table, paragraph};

/// The maximum number of alarms that are shown for one service.
const ALARMS_SHOWN: usize = 3;

/// All services, or only the services that had instances within the last day.
#[derive(Debug, Serialize)]
pub(super) struct Listing {
    /// Services with alarms come first.
    services: Vec<Row>,
    /// The number of services that are left out.
    hidden: usize,
    /// Problems of the registry that do not belong to one service.
    alarms: Vec<String>,
    /// Problems that do not affect calls yet. `--check` ignores them.
    warnings: Vec<String>,
    /// Whether the data may be old, because the replica has no leader.
    possibly_stale: bool,
}

/// One service. The numbers are sums over its groups.
#[derive(Debug, Serialize)]
struct Row {
    service: String,
    revision: u64,
    route_revision: u64,
    /// The weight of each group in basis points.
    weights: BTreeMap<String, u32>,
    instances: u32,
    ready: u32,
    calls: u64,
    errors: u64,
    callers: u32,
    callers_confirmed: u32,
    alarms: Vec<String>,
    gone_for_ms: Option<u64>,
    #[serde(skip)]
    route: String,
    #[serde(skip)]
    urgency: Urgency,
    #[serde(skip)]
    has_lost_group: bool,
}

/// Services are shown in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// No group with weight has a ready instance.
    Down,
    Alarm,
    Well,
    Gone,
}

impl Listing {
    pub(super) fn of(overview: DescribeAllResponse, all: bool) -> Self {
        let is_hidden = |status: &DescribeResponse| {
            !all && status
                .gone_for()
                .is_some_and(|gone_for| gone_for >= HIDDEN_AFTER)
        };
        let services = overview.services.iter();
        let mut rows: Vec<Row> = services
            .filter(|status| !is_hidden(status))
            .map(Row::of)
            .collect();
        // The sort is stable, so services with the same urgency stay sorted by name.
        rows.sort_by_key(|row| row.urgency);
        Self {
            hidden: overview.services.len() - rows.len(),
            services: rows,
            alarms: overview.alarms,
            warnings: overview.warnings,
            possibly_stale: overview.possibly_stale,
        }
    }

    pub(super) fn alarms(&self) -> usize {
        let services = self.services.iter().map(|row| row.alarms.len());
        services.sum::<usize>() + self.alarms.len()
    }

    pub(super) fn text(&self) -> String {
        let alarms = self.alarms.iter();
        let mut text: String = alarms
            .map(|alarm| paragraph("alarm:", BAD, alarm))
            .collect();
        let warnings = self.warnings.iter();
        text.extend(warnings.map(|warning| paragraph("warning:", NOTICE, warning)));
        let rendered = self.table().render();
        let mut lines = rendered.split_inclusive('\n');
        text.extend(lines.next());
        for (line, row) in lines.zip(&self.services) {
            text.push_str(line);
            for alarm in row.alarms.iter().take(ALARMS_SHOWN) {
                text.push_str(&paragraph("  alarm:", BAD, alarm));
            }
            if row.alarms.len() > ALARMS_SHOWN {
                let more = row.alarms.len() - ALARMS_SHOWN;
                let more = format!("{more} more: trimtab status {}", row.service);
                text.push_str(&paragraph("  and", PLAIN, &more));
            }
        }
        text.push_str(&self.lost_groups());
        if self.hidden > 0 {
            let hidden = format_count(self.hidden as u64);
            let note =
                format!("services without instances for more than a day: {hidden}; see --all");
            text.push_str(&paragraph("note:", FAINT, &note));
        }
        text
    }

    fn table(&self) -> Table {
        let mut table = Table::new(&[
            "SERVICE", "ROUTE", ">READY", ">CALLS", ">ERRORS", ">CALLERS",
        ]);
        for row in &self.services {
            let style = match row.urgency {
                Urgency::Down | Urgency::Alarm => BAD,
                Urgency::Well => PLAIN,
                Urgency::Gone => FAINT,
            };
            table.row([
                Cell::styled(row.service.clone(), style),
                row.route.clone().into(),
                ready_cell(
                    row.ready,
                    row.instances,
                    row.gone_for_ms.map(Duration::from_millis),
                ),
                format_count(row.calls).into(),
                error_cell(row.calls, row.errors),
                callers_cell(row.callers_confirmed, row.callers),
            ]);
        }
        table.fit(1, 12);
        table.fit(0, 12);
        table
    }

    /// Names the services whose route must be changed, for example after a restore.
    fn lost_groups(&self) -> String {
        let lost = self.services.iter().filter(|row| row.has_lost_group);
        let lost: Vec<&str> = lost.map(|row| row.service.as_str()).collect();
        if lost.is_empty() {
            return String::new();
        }
        let text = format!(
            "services whose route names a group without a ready instance: {}. To see which groups can replace them: trimtab reroute --dry-run",
            lost.join(", ")
        );
        paragraph("note:", NOTICE, &text)
    }
}

impl Row {
    fn of(status: &DescribeResponse) -> Self {
        let sum = |of: fn(&GroupStatus) -> u64| status.groups.iter().map(of).sum::<u64>();
        let count = |of: fn(&GroupStatus) -> u32| status.groups.iter().map(of).sum::<u32>();
        let gone_for = status.gone_for();
        let urgency = match gone_for {
            Some(_) => Urgency::Gone,
            None if status.alarms.is_empty() => Urgency::Well,
            None if status.is_route_ready() => Urgency::Alarm,
            None => Urgency::Down,
        };
        Self {
            service: status.service.clone(),
            revision: status.revision,
            route_revision: status.route_revision,
            weights: status.route().weights_by_group(),
            instances: count(|group| group.instances),
            ready: count(|group| group.ready),
            calls: sum(|group| group.calls) + status.no_instance_calls,
            errors: sum(|group| group.errors) + status.no_instance_calls,
            callers: status.callers,
            callers_confirmed: status.callers_confirmed,
            alarms: status.alarms.clone(),
            gone_for_ms: gone_for
                .map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
            route: route_line(status.route()),
            urgency,
            has_lost_group: gone_for.is_none() && status.lost_groups().next().is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::catalog;

    fn plain(services: Vec<DescribeResponse>, all: bool) -> String {
        let overview = DescribeAllResponse {
            services,
            alarms: vec!["replica 3 does not answer".into()],
            ..DescribeAllResponse::default()
        };
        let text = Listing::of(overview, all).text();
        anstream::adapter::strip_str(&text).to_string()
    }

    fn named(name: &str, alarms: &[&str]) -> DescribeResponse {
        DescribeResponse {
            service: name.into(),
            alarms: alarms.iter().map(|alarm| (*alarm).to_owned()).collect(),
            ..catalog()
        }
    }

    fn without_instances(mut status: DescribeResponse, gone_for: Duration) -> DescribeResponse {
        for group in &mut status.groups {
            (group.ready, group.instances) = (0, 0);
            group.gone_for = gone_for.try_into().ok();
        }
        status
    }

    #[test]
    fn services_with_alarms_come_first() {
        let down = without_instances(named("zebra", &["all calls fail"]), Duration::ZERO);
        let mut gone = without_instances(named("cart", &[]), Duration::from_secs(10_800));
        (gone.callers, gone.callers_confirmed) = (0, 0);
        let services = vec![gone, named("pay", &["v44 fails"]), named("web", &[]), down];
        assert_eq!(
            plain(services, false),
            "\
alarm: replica 3 does not answer
SERVICE  ROUTE               READY   CALLS  ERRORS      CALLERS
zebra    v41 99%, v42 1%       0/0  10,000   0.50%  1,203/1,204
  alarm: all calls fail
pay      v41 99%, v42 1%     12/12  10,000   0.50%  1,203/1,204
  alarm: v44 fails
web      v41 99%, v42 1%     12/12  10,000   0.50%  1,203/1,204
cart     v41 99%, v42 1%  gone 3 h  10,000   0.50%          0/0
note: services whose route names a group without a ready instance: zebra. To see
      which groups can replace them: trimtab reroute --dry-run
"
        );
    }

    #[test]
    fn services_that_are_gone_for_a_day_are_hidden() {
        let mut gone = without_instances(named("cart", &[]), HIDDEN_AFTER);
        (gone.callers, gone.callers_confirmed) = (0, 0);
        let shown = plain(vec![gone.clone()], false);
        assert!(!shown.contains("cart"), "{shown}");
        assert!(shown.contains("more than a day: 1; see --all"), "{shown}");
        assert!(plain(vec![gone], true).contains("gone 24 h"));
    }
}
