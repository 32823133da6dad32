//! Counts the instructions with which a replica encodes views and deltas, and with which a caller
//! applies them.

use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use rand::SeedableRng;
use rand::rngs::StdRng;
use trimtab_proto::v1::watch_response::Kind;
use trimtab_proto::v1::{ViewUpdate, WatchResponse, Welcome};
use trimtab_registry::name::ServiceName;
use trimtab_server::views::encode::encode_view;
use trimtab_server::views::notifier::Notifier;
use trimtab_server::views::store::{Subscription, Views};
use trimtab_tests::simulated_caller::Caller;

use crate::Failure;
use crate::counted::Counter;
use crate::world::{World, invalid, service, shift};

/// Numbers of instances in the service.
const INSTANCES: [usize; 3] = [10, 100, 1_000];
const TIMES: u64 = 20;
const SEED: u64 = 41;
/// Size of the gRPC header of a message: the compression flag and the length of the message.
const FRAME_HEAD_BYTES: usize = 5;

pub(crate) fn run(counter: &mut Counter) -> Result<(), Failure> {
    for instances in INSTANCES {
        encode(counter, instances)?;
        encode_delta(counter, instances)?;
        apply_in_caller(counter, instances)?;
    }
    Ok(())
}

/// Creates a view from the state of the registry, and encodes it.
fn encode(counter: &mut Counter, instances: usize) -> Result<(), Failure> {
    let world = World::with(1, instances)?;
    let name = service(0)?;
    let view = || {
        let view = world.registry.view(&name);
        view.ok_or_else(|| Failure(format!("{name} has no view")))
    };
    counter.path(&format!("create a view of {instances}"), TIMES, |_| {
        view().map(|view| drop(black_box(view)))
    })?;
    let view = view()?;
    counter.path(&format!("encode a view of {instances}"), TIMES, |_| {
        drop(black_box(encode_view(black_box(&view))));
        Ok(())
    })
}

/// Publishes a shift, and encodes its delta. The replica encodes a delta once for all callers.
fn encode_delta(counter: &mut Counter, instances: usize) -> Result<(), Failure> {
    let mut followed = Followed::new(instances)?;
    let (name, views) = (followed.name.clone(), Arc::clone(&followed.views));
    let mut worlds = VecDeque::new();
    for number in 0..=TIMES {
        followed.world.apply(&shift(&name, number)?)?;
        worlds.push_back(followed.world.registry.clone());
    }
    counter.path(
        &format!("encode the delta of a shift of {instances}"),
        TIMES,
        |_| {
            let registry = worlds.pop_front();
            let registry =
                registry.ok_or_else(|| Failure("there are too few shifts".to_owned()))?;
            let known = views.latest(&name).revision();
            views.publish(&registry, [&name]);
            drop(black_box(encoded_delta(&views, &name, known)?));
            Ok(())
        },
    )
}

/// Applies views and deltas in a caller, and builds the new picker. Each change has new weights and
/// the same instances.
fn apply_in_caller(counter: &mut Counter, instances: usize) -> Result<(), Failure> {
    let mut followed = Followed::new(instances)?;
    let name = followed.name.clone();
    let mut whole = Taking::begin(&name, followed.world.update(&name)?)?;
    let mut by_step = Taking::begin(&name, followed.world.update(&name)?)?;
    let (mut updates, mut steps) = (VecDeque::new(), VecDeque::new());
    for number in 0..=TIMES {
        let known = followed.views.latest(&name).revision();
        followed.world.apply(&shift(&name, number)?)?;
        followed.views.publish(&followed.world.registry, [&name]);
        updates.push_back(Kind::View(followed.world.update(&name)?));
        let step = encoded_delta(&followed.views, &name, known)?;
        let step = step.get(FRAME_HEAD_BYTES..).unwrap_or_default();
        let step = WatchResponse::decode(step).map_err(invalid)?;
        steps.extend(step.kind);
    }
    let path = format!("apply a view of {instances} in a caller");
    counter.path(&path, TIMES, |_| whole.next(&mut updates))?;
    let path = format!("apply the delta of a shift of {instances} in a caller");
    counter.path(&path, TIMES, |_| by_step.next(&mut steps))
}

/// Returns the encoded delta from revision `known` to the latest view.
fn encoded_delta(views: &Views, name: &ServiceName, known: u64) -> Result<Bytes, Failure> {
    let latest = views.latest(name);
    let step = latest.present().and_then(|view| view.delta_since(known));
    step.ok_or_else(|| Failure(format!("nothing is told of {name}")))
}

/// A registry with one service, and the published views of this service. The service has a caller.
struct Followed {
    world: World,
    name: ServiceName,
    views: Arc<Views>,
    _subscription: Subscription,
}

impl Followed {
    fn new(instances: usize) -> Result<Self, Failure> {
        let world = World::with(1, instances)?;
        let name = service(0)?;
        let views = Views::new();
        let subscription = views.subscribe(&name, &Arc::new(Notifier::default()));
        views.publish(&world.registry, [&name]);
        Ok(Self {
            world,
            name,
            views,
            _subscription: subscription,
        })
    }
}

/// A caller that watches one service.
struct Taking {
    caller: Caller,
    name: ServiceName,
    rng: StdRng,
    taken: u64,
}

impl Taking {
    /// Creates a caller, and applies the first view. This is not counted, because it also creates
    /// all endpoints.
    fn begin(name: &ServiceName, first: ViewUpdate) -> Result<Self, Failure> {
        let caller = Caller::new("caller", "", &[name.as_str()], 1).map_err(invalid)?;
        let mut taking = Self {
            caller,
            name: name.clone(),
            rng: StdRng::seed_from_u64(SEED),
            taken: 0,
        };
        taking.caller.open(Duration::ZERO);
        taking.hear(Kind::Welcome(Welcome::default()))?;
        taking.next(&mut VecDeque::from([Kind::View(first)]))?;
        Ok(taking)
    }

    fn next(&mut self, news: &mut VecDeque<Kind>) -> Result<(), Failure> {
        let next = news.pop_front();
        self.hear(next.ok_or_else(|| Failure("there is too little news".to_owned()))?)?;
        self.taken += 1;
        let now = Duration::from_secs(self.taken);
        let wishes = (self.caller).apply_view(self.name.as_str(), now, &mut self.rng);
        drop(black_box(wishes));
        while let Some(request) = self.caller.next_request() {
            drop(black_box(request));
        }
        Ok(())
    }

    fn hear(&mut self, kind: Kind) -> Result<(), Failure> {
        let answer = WatchResponse {
            kind: Some(kind),
            possibly_stale: false,
        };
        let heard = (self.caller).on_response(Duration::ZERO, answer, &mut self.rng);
        heard
            .map(drop)
            .map_err(|_| Failure("the caller left its replica".to_owned()))
    }
}
