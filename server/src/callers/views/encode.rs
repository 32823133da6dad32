//! Wire encoding for views and deltas.

use std::time::Duration;

use bytes::Bytes;
use trimtab_proto::v1;
use trimtab_registry::instance::Instance;
use trimtab_registry::view::ServiceView;

use crate::callers::views::delta::{Extent, Step};
use crate::convert::{self, group_state};

/// An encoded view.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// A gRPC-framed `ResolveResponse`. The same bytes are also a valid `WatchResponse`.
    pub frame: Bytes,
    /// The view in `frame`, sharing the same buffer.
    pub update: v1::ViewUpdate,
}

pub fn encode_view(view: &ServiceView) -> Encoded {
    let mut message = head(view);
    message.instances = view
        .instances
        .iter()
        .map(|instance| convert::instance(instance))
        .collect();

    let mut update = trimtab_proto::view::encode(message);
    let frame = convert::frame(&v1::ResolveResponse {
        result: Some(v1::resolve_response::Result::View(update.clone())),
        possibly_stale: false,
    });
    // The view is the frame's last field, so slice it out rather than keep a second copy.
    update.view = frame.slice(frame.len() - update.view.len()..);
    Encoded { frame, update }
}

/// Encodes a step as a gRPC-framed `WatchResponse`.
pub(crate) fn encode_delta(
    step: &Step,
    view: &ServiceView,
    digest: u64,
    ack_after: Duration,
) -> Bytes {
    let delta = v1::ViewDelta {
        ack_after_ms: ack_after.as_millis() as u32,
        ..delta(step, view, digest)
    };
    convert::frame(&v1::WatchResponse {
        kind: Some(v1::watch_response::Kind::Delta(delta)),
        possibly_stale: false,
    })
}

fn delta(step: &Step, view: &ServiceView, digest: u64) -> v1::ViewDelta {
    let route = convert::route(view.effective_route());
    let mut delta = v1::ViewDelta {
        service: view.service.to_string(),
        from_revision: step.from,
        revision: step.to,
        digest,
        rules: step.rules.then_some(v1::Rules { rules: route.rules }),
        policy: if step.policy { route.policy } else { None },
        route_revision: if step.route_revision {
            view.route_revision.0
        } else {
            0
        },
        address_reuse_revision: if step.address_reuse {
            view.address_reuse.0
        } else {
            0
        },
        canary: step.canary.then(|| canary(view)),
        ..v1::ViewDelta::default()
    };
    if step.weights {
        delta.weights = route.weights;
        delta.bucket_order = route.bucket_order;
    }

    for name in &step.groups {
        match view.groups.binary_search_by(|(group, _)| group.cmp(name)) {
            Ok(at) => delta.groups.push(v1::Group {
                name: name.to_string(),
                state: group_state(view.groups[at].1).into(),
            }),
            Err(_) => delta.removed_groups.push(name.to_string()),
        }
    }

    for (id, extent) in &step.instances {
        match (view.instances.get(id), extent) {
            (None, _) => delta.removed_instances.push(id.to_string()),
            (Some(instance), Extent::Full) => delta.instances.push(convert::instance(instance)),
            (Some(instance), Extent::Status) => delta.statuses.push(v1::InstanceStatusChange {
                id: id.to_string(),
                status: convert::status(instance.status()).into(),
            }),
        }
    }
    delta
}

pub(crate) fn head_digest(view: &ServiceView) -> u64 {
    trimtab_proto::digest::head(&head(view))
}

pub(crate) fn instance_digest(instance: &Instance) -> u64 {
    trimtab_proto::digest::instance(&convert::instance(instance))
}

/// Converts a view to its wire message, omitting the instances.
fn head(view: &ServiceView) -> v1::View {
    v1::View {
        service: view.service.to_string(),
        revision: view.revision.0,
        route: Some(convert::route(view.effective_route())),
        route_revision: view.route_revision.0,
        groups: view
            .groups
            .iter()
            .map(|(name, state)| v1::Group {
                name: name.to_string(),
                state: group_state(*state).into(),
            })
            .collect(),
        instances: Vec::new(),
        address_reuse_revision: view.address_reuse.0,
        shared_metadata: Vec::new(),
        canary: canary(view),
    }
}

fn canary(view: &ServiceView) -> String {
    view.canary
        .as_ref()
        .map(ToString::to_string)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use std::sync::Arc;
    use trimtab_registry::group::GroupState;
    use trimtab_registry::name::{GroupName, ServiceName};
    use trimtab_registry::policy::RoutePolicy;
    use trimtab_registry::revision::Revision;
    use trimtab_registry::route::Route;

    fn sample() -> ServiceView {
        let group = GroupName::parse("v1").expect("valid");
        ServiceView {
            service: ServiceName::parse("catalog").expect("valid"),
            group_of: None,
            revision: Revision(300),
            route: Arc::new(Route::single(group.clone(), RoutePolicy::default())),
            fallback_route: None,
            route_revision: Revision(299),
            first_registration_at: None,
            deploy: None,
            baseline: None,
            groups: vec![(group, GroupState::Active)],
            instances: Default::default(),
            address_reuse: Revision(0),
            canary: None,
        }
    }

    #[test]
    fn view_frame_equals_the_generated_encoding() {
        let encoded = encode_view(&sample());
        let message = &encoded.frame[convert::FRAME_HEADER_BYTES..];
        let read = v1::ResolveResponse::decode(message).expect("an answer");
        let Some(v1::resolve_response::Result::View(update)) = &read.result else {
            panic!("a view");
        };
        assert_eq!(convert::frame(&read), encoded.frame);
        assert_eq!(update.checksum, trimtab_proto::checksum(&update.view));
        assert_eq!(update, &encoded.update);
        let watched = v1::WatchResponse::decode(message).expect("an answer");
        assert_eq!(
            watched.kind,
            Some(v1::watch_response::Kind::View(update.clone()))
        );
    }

    #[test]
    fn view_without_instances_is_encoded() {
        let view = sample();
        let read = trimtab_proto::view::decode(&encode_view(&view).update).expect("a view");
        assert_eq!(trimtab_proto::digest::view(&read), head_digest(&view));
    }
}
