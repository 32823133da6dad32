//! Recovery from total registry data loss.
//!
//! In some runs, the replicas form an empty cluster that replaces a lost registry. Callers start
//! with the lost registry's views, and all instances re-register at about the same time, so a dark
//! group may register first.

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_proto::v1::watch_response::Kind;
use trimtab_proto::v1::{WatchResponse, Welcome};
use trimtab_registry::command::{Command, KnownRoute};
use trimtab_registry::history::Provenance;
use trimtab_registry::name::ServiceName;
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;
use trimtab_registry::view::ServiceView;
use trimtab_server::callers::views::encode::encode_view;

use crate::callers::CallerAction;
use crate::fleet::Instance;
use crate::world::{SERVICES, World};

/// The lost registry's cluster ID.
pub(crate) const CLUSTER: u64 = 7;
/// The lost registry's first revision, far higher than any that a run reaches.
pub(crate) const FIRST: u64 = 1 << 40;

/// Maps the lost registry's revisions to 0, leaving others unchanged.
pub(crate) fn own(revision: u64) -> u64 {
    if revision < FIRST { revision } else { 0 }
}

/// The lost registry's final views.
#[derive(Debug, Default)]
pub(crate) struct LostRegistry {
    views: BTreeMap<ServiceName, ServiceView>,
}

impl LostRegistry {
    /// Builds the lost registry by registering the whole fleet in release order.
    pub(crate) fn new(fleet: &[Instance]) -> Self {
        let mut registry = Registry::new();
        for (number, instance) in fleet.iter().enumerate() {
            let index = FIRST + number as u64;
            let register = Command::Register(instance.registration(0));
            let applied = registry.apply(Position { index, term: 1 }, &register);
            applied.outcome.expect("registered");
        }
        let names: Vec<_> = registry
            .services()
            .map(|service| service.name().clone())
            .collect();
        let views = names
            .into_iter()
            .filter_map(|name| Some((name.clone(), registry.view(&name)?)));
        Self {
            views: views.collect(),
        }
    }

    pub(crate) fn view(&self, service: &ServiceName) -> Option<&ServiceView> {
        self.views.get(service)
    }

    /// The route that an instance reports when it registers.
    pub(crate) fn known_route(&self, service: &ServiceName) -> Option<Box<KnownRoute>> {
        let view = self.views.get(service)?;
        Some(Box::new(KnownRoute {
            cluster: CLUSTER,
            revision: view.route_revision,
            received_at: Timestamp::UNIX_EPOCH,
            weights: view.route.weights.clone(),
            policy: view.route.policy,
            rules: view.route.rules.clone(),
            bucket_order: view.route.bucket_order.clone(),
            rolled_back: Vec::new(),
            withdrawn: Vec::new(),
            deploy: view.deploy.clone(),
            baseline: view.baseline,
            provenance: Provenance::served(view.first_registration_at),
        }))
    }

    /// Returns the watch messages that a caller would have received from the lost registry.
    fn responses(&self) -> impl Iterator<Item = WatchResponse> + '_ {
        let welcome = Kind::Welcome(Welcome {
            cluster_id: CLUSTER,
            ..Welcome::default()
        });
        let views = self.views.values();
        let views = views.map(|view| Kind::View(encode_view(view).update));
        let response = std::iter::once(welcome).chain(views);
        response.map(|kind| WatchResponse {
            kind: Some(kind),
            possibly_stale: false,
        })
    }
}

impl World {
    /// Gives a caller the views of the lost registry, if there was one.
    pub(crate) fn seed_lost_views(&mut self, number: usize) {
        let Some(former) = &self.ledger.former else {
            return;
        };
        let caller = &mut self.callers[number];
        caller.core.open(Duration::from_millis(self.now));
        for response in former.responses() {
            let result =
                (caller.core).on_response(Duration::ZERO, response, caller.rng.generator());
            result.expect("the stream should stay open");
        }
        caller
            .core
            .on_broken(Duration::ZERO, caller.rng.generator());
        for service in 0..SERVICES.len() {
            self.schedule_caller_action(number, 0, CallerAction::ApplyView(service));
        }
    }

    /// Checks that each service has the same route as before the loss, whichever instance
    /// registered first.
    pub(crate) fn check_recovered(&self) -> Result<(), String> {
        let Some(former) = &self.ledger.former else {
            return Ok(());
        };
        for service in self.ledger.registry().services() {
            let had = former.view(service.name()).map(|view| &view.route.weights);
            let has = service.route().map(|route| &route.weights);
            // A service had no route if none of its instances was READY.
            if had.is_some() && has != had {
                let name = service.name();
                return Err(format!(
                    "{name} had weights {had:?} before the data loss, but recovered {has:?}"
                ));
            }
        }
        Ok(())
    }
}
