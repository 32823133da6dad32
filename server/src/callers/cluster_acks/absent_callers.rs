//! Callers that lost their replica and are not connected to another one yet.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use trimtab_registry::name::ServiceName;
use trimtab_registry::printable::quoted;

use crate::callers::cluster_acks::Observation;
use crate::callers::connected::callers::StockCallers;
use crate::callers::lost_callers::{CLIENTS_RETURN_WITHIN, RETURN_WITHIN};

/// Maximum number of kinds of callers that one message names.
const NAMED_MAX: usize = 5;

/// Callers that may use an older route: they lost their replica, and are not
/// connected again.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Absent {
    /// Number of callers with the client crate.
    pub clients: usize,
    /// Callers by xDS.
    pub stock: StockCallers,
    /// Maximum remaining time to wait for them, in seconds.
    pub seconds: u64,
}

impl Observation {
    /// Callers by xDS that are connected to one replica.
    pub fn add_stock(&mut self, service: String, callers: StockCallers) {
        let known = self.stock.entry(service).or_default();
        for (caller, count) in callers {
            let known = known.entry(caller).or_default();
            *known = known.saturating_add(count);
        }
    }

    /// The callers of a service that are not connected again. Several replicas may report the same
    /// caller.
    pub fn absent(&self, service: &ServiceName) -> Absent {
        if self.losses.is_empty() {
            return Absent::default();
        }
        let losses = self.losses.iter();
        let losses =
            losses.filter_map(|loss| Some((loss.age, loss.callers.get(service.as_str())?)));
        let connected = self.callers.get(service.as_str()).into_iter();
        let connected: HashSet<u64> = connected.flat_map(BTreeMap::keys).copied().collect();
        let nothing = StockCallers::new();
        let connected_stock = self.stock.get(service.as_str()).unwrap_or(&nothing);
        let (mut clients, mut stock) = (BTreeSet::new(), StockCallers::new());
        let mut left = Duration::ZERO;
        for (age, callers) in losses {
            for id in callers.ids.iter().filter(|id| !connected.contains(id)) {
                clients.insert(*id);
                left = left.max(CLIENTS_RETURN_WITHIN.saturating_sub(age));
            }
            for (caller, count) in &callers.stock {
                let now = connected_stock.get(caller).copied().unwrap_or_default();
                if *count > now {
                    let most = stock.entry(caller.clone()).or_default();
                    *most = (*most).max(count - now);
                    left = left.max(RETURN_WITHIN.saturating_sub(age));
                }
            }
        }
        Absent {
            clients: clients.len(),
            stock,
            seconds: left.as_secs_f64().ceil() as u64,
        }
    }
}

impl Absent {
    pub fn count(&self) -> u32 {
        let clients = u32::try_from(self.clients).unwrap_or(u32::MAX);
        self.stock
            .values()
            .copied()
            .fold(clients, u32::saturating_add)
    }

    /// Adds the absent callers of another service.
    pub(crate) fn add(&mut self, other: Absent) {
        self.clients += other.clients;
        for (caller, count) in other.stock {
            let sum = self.stock.entry(caller).or_default();
            *sum = sum.saturating_add(count);
        }
        self.seconds = self.seconds.max(other.seconds);
    }

    /// The warning for operators; `None` if no caller is absent.
    pub(crate) fn warning(&self) -> Option<String> {
        let clients = (self.clients > 0).then(|| format!("{} × client crate", self.clients));
        let stock = self.stock.iter();
        let stock = stock.map(|(caller, count)| format!("{count} × {}", quoted(caller)));
        let mut named: Vec<String> = clients.into_iter().chain(stock).collect();
        if named.len() > NAMED_MAX {
            named.truncate(NAMED_MAX);
            named.push("others".to_owned());
        }
        (!named.is_empty()).then(|| {
            format!(
                "{} callers lost their replica and have not reconnected: {}. They may use an older route. The command waits for them at most {} s more",
                self.count(),
                named.join(", "),
                self.seconds,
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use trimtab_proto::internal::v1::{CallerAck, CallersVersion};

    use super::*;
    use crate::callers::callers_file::KeptCallers;
    use crate::callers::connected::callers::{
        CallerListUpdate, CallersByService, ServiceCallers, hash,
    };
    use crate::callers::lost_callers::{Loss, LostCallers};

    fn catalog() -> ServiceName {
        ServiceName::parse("catalog").expect("valid")
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn shops(count: u32) -> StockCallers {
        StockCallers::from([("shop (gRPC Go 1.80)".to_owned(), count)])
    }

    /// A replica's answer: its process, its clients, and its callers by xDS.
    fn told(run: u64, clients: &[&str], stock: u32) -> Option<CallerListUpdate> {
        let callers = ServiceCallers {
            ids: clients.iter().map(|id| hash(id, 0)).collect(),
            stock: if stock == 0 {
                StockCallers::new()
            } else {
                shops(stock)
            },
        };
        Some(CallerListUpdate {
            version: Some(CallersVersion { run, number: 1 }),
            added: CallersByService::from([(catalog().to_string(), callers)]),
            ..CallerListUpdate::default()
        })
    }

    fn stopped(losses: Vec<Loss>) -> Option<KeptCallers> {
        Some(KeptCallers {
            are_complete: true,
            losses,
        })
    }

    /// The callers that are still missing when these callers are connected: the number with the
    /// client crate, the number by xDS, and the seconds left.
    fn waits(lost: &LostCallers, now: u64, clients: &[&str], stock: u32) -> (usize, u32, u64) {
        let services = [catalog()];
        let mut observation = Observation {
            losses: lost.of(at(now), &services),
            ..Observation::default()
        };
        for id in clients {
            observation.add_ack(CallerAck {
                caller_id: (*id).to_owned(),
                service: catalog().to_string(),
                revision: 9,
                ..CallerAck::default()
            });
        }
        observation.add_stock(catalog().to_string(), shops(stock));
        let acks = observation.acks(&services, 9);
        assert_eq!(acks.complete(), acks.absent.count() == 0);
        assert_eq!(acks.complete(), acks.warnings().is_empty());
        let absent = acks.absent;
        (absent.clients, absent.stock.values().sum(), absent.seconds)
    }

    #[test]
    fn only_callers_of_a_lost_replica_that_are_not_elsewhere_are_waited_for() {
        let mut lost = LostCallers::default();
        let first = told(1, &["a", "b"], 1);
        let answers = [(1, told(7, &["c"], 2)), (2, first), (3, told(8, &[], 0))];
        lost.update(at(10), answers.clone().into());
        assert_eq!(waits(&lost, 10, &[], 0), (0, 0, 0), "none is lost");

        let [one, _, three] = answers;
        lost.update(at(20), [one.clone(), (2, None), three.clone()].into());
        assert_eq!(waits(&lost, 20, &["c"], 2), (2, 1, 150));
        assert_eq!(waits(&lost, 21, &["c", "a", "b"], 2), (0, 1, 149));
        assert_eq!(waits(&lost, 21, &["c", "b"], 3), (1, 0, 7));
        // A client that runs and reaches a replica is connected by now.
        assert_eq!(waits(&lost, 28, &["c"], 2), (0, 1, 142));
        assert_eq!(waits(&lost, 170, &["c"], 2), (0, 0, 0));

        // A replica that is no member any more is lost too.
        lost.update(at(200), [one].into());
        assert_eq!(waits(&lost, 200, &["c"], 2), (0, 0, 0), "it had none");
        lost.update(at(300), [three].into());
        assert_eq!(waits(&lost, 300, &[], 0), (1, 2, 150));
    }

    #[test]
    fn callers_of_silent_replica_are_lost_when_it_leaves_the_quorum() {
        let mut lost = LostCallers::default();
        lost.update(at(10), [(2, told(1, &["a"], 1))].into());
        for now in 11..=30 {
            lost.are_in_quorum(at(now), &[2]);
            lost.update(at(now), [(2, None)].into());
            assert!(lost.version(2).is_some());
        }
        lost.update(at(31), [(2, None)].into());
        assert!(lost.is_in_quorum(at(31), 2));
        assert_eq!(waits(&lost, 31, &[], 0), (0, 0, 0));
        lost.update(at(32), [(2, None)].into());
        assert!(!lost.is_in_quorum(at(32), 2));
        assert_eq!(waits(&lost, 32, &[], 0), (1, 1, 148));
        assert_eq!(waits(&lost, 38, &[], 0), (0, 1, 142));
    }

    #[test]
    fn caller_that_reconnects_before_its_replica_counts_as_lost_counts_once() {
        let mut lost = LostCallers::default();
        lost.are_in_quorum(at(10), &[1]);
        for (now, first, second) in [(10, told(7, &[], 1), 0), (11, None, 1), (12, None, 1)] {
            lost.update(at(now), [(1, first), (2, told(8, &[], second))].into());
        }
        assert!(lost.version(1).is_none(), "it is lost");
        assert_eq!(waits(&lost, 12, &[], 1), (0, 0, 0));
        assert_eq!(waits(&lost, 12, &[], 0), (0, 1, 148));
    }

    #[test]
    fn caller_of_silent_replica_counts_once_after_all_have_restarted() {
        for reconnected in [0, 1] {
            let mut lost = LostCallers::default();
            for (now, second, third) in [(10, told(7, &[], 1), 0), (11, None, reconnected)] {
                lost.are_in_quorum(at(now), &[2]);
                lost.update(at(now), [(2, second), (3, told(8, &[], third))].into());
            }
            let after = LostCallers::after_restart(stopped(lost.to_keep(at(11), 3)));
            assert_eq!(waits(&after, 0, &[], 1), (0, 0, 0));
            assert_eq!(waits(&after, 0, &[], 0), (0, 1, 150));
        }
    }

    #[test]
    fn caller_that_connected_or_moved_just_before_a_loss_counts_once() {
        let mut lost = LostCallers::default();
        lost.update(at(10), [(1, told(7, &[], 1)), (2, told(8, &[], 0))].into());
        let follow = |lost: &mut LostCallers, replica, told: Option<CallerListUpdate>| {
            lost.follow(replica, told.expect("a list"));
        };
        follow(&mut lost, 1, told(7, &["new"], 1));
        // The caller by xDS has left replica 1 before its loss is noticed.
        follow(&mut lost, 2, told(8, &[], 1));
        lost.update(at(11), [(1, None), (2, told(8, &[], 1))].into());
        assert_eq!(waits(&lost, 11, &[], 1), (1, 0, 8));
        assert_eq!(waits(&lost, 11, &["new"], 1), (0, 0, 0));
    }

    #[test]
    fn replica_that_restarts_again_and_again_holds_up_only_its_own_callers() {
        let mut lost = LostCallers::default();
        for restart in 0..60 {
            let now = restart * 5;
            // The client is back each time, and one caller by xDS has ended.
            let stock = if restart == 0 { 3 } else { 2 };
            let answers = [(1, told(7, &["c"], 0)), (2, told(restart, &["a"], stock))];
            lost.update(at(now), answers.into());
            let (clients, by_xds, _) = waits(&lost, now, &["a", "c"], 2);
            assert_eq!(clients, 0);
            assert_eq!(by_xds, u32::from((5..155).contains(&now)), "after {now} s");
        }
    }

    #[test]
    fn callers_from_before_a_restart_are_waited_for_from_when_they_can_connect() {
        let mut before = LostCallers::default();
        before.update(at(10), [(1, told(7, &["a"], 3))].into());
        let kept = before.to_keep(at(10), 1);
        let mut after = LostCallers::after_restart(stopped(kept));
        assert_eq!(waits(&after, 60, &[], 1), (1, 2, 150));
        after.xds_opened(at(70));
        assert_eq!(waits(&after, 80, &[], 1), (0, 2, 140));
        // The replica restarts again before they are back.
        after.update(at(80), [(1, told(8, &[], 1))].into());
        let again = LostCallers::after_restart(stopped(after.to_keep(at(80), 1)));
        assert_eq!(waits(&again, 0, &[], 1), (0, 2, 140));

        let mut unknown = LostCallers::after_restart(None);
        assert!(unknown.are_unknown(at(100)));
        unknown.xds_opened(at(100));
        assert!(unknown.are_unknown(at(107)));
        assert!(!unknown.are_unknown(at(108)));
    }

    #[test]
    fn callers_are_named_by_node_and_program() {
        let absent = Absent {
            clients: 1,
            stock: shops(2),
            seconds: 132,
        };
        let told = "3 callers lost their replica and have not reconnected: 1 × client crate, 2 × \"shop (gRPC Go 1.80)\". They may use an older route. The command waits for them at most 132 s more";
        assert_eq!(absent.warning().as_deref(), Some(told));
        assert_eq!(Absent::default().warning(), None);
    }
}
