//! Services that are pinned to fixed addresses instead of being discovered through the registry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use http::uri::Authority;
use trimtab_client_core::watch::received_view::ReceivedView;
use trimtab_client_core::watch::subscriptions::{Source, ViewState, check_name};
use trimtab_proto::v1 as wire;

use crate::environment::{STATIC_ADDRESSES, setting};
use crate::error::Error;
use crate::registry::subscriptions::{SharedSubscriptions, Subscription};
use crate::tls::{self, Credentials};

const GROUP: &str = "static";

/// 100% of traffic, in basis points.
const TOTAL_BASIS_POINTS: u32 = 10_000;

const DEFAULT_CAPACITY: u32 = 100;

pub(crate) struct StaticAddresses {
    views: BTreeMap<String, ViewState>,
    /// Subscriptions to the pinned services. They aren't attached to a watch stream, so their
    /// traffic is never reported to the registry.
    subscriptions: Arc<SharedSubscriptions>,
}

impl StaticAddresses {
    /// Validates and logs the overrides. For each service, `explicit` takes precedence over the
    /// environment.
    pub(crate) fn new(
        explicit: BTreeMap<String, String>,
        credentials: Option<&Credentials>,
    ) -> Result<Self, Error> {
        let variable: Option<String> = setting(None, STATIC_ADDRESSES)?;
        let mut services = parse_variable(&variable.unwrap_or_default())?;
        services.extend(explicit);

        let mut views = BTreeMap::new();
        for (service, addresses) in services {
            check_name(&service)?;
            let view = build_view(&service, &addresses, credentials)?;

            tracing::warn!(
                service,
                addresses,
                "using static addresses; requests to this service bypass the registry, traffic \
                 shifting and canary analysis"
            );
            views.insert(service, view);
        }

        Ok(Self {
            views,
            subscriptions: Arc::default(),
        })
    }

    /// Returns `None` if the service isn't pinned.
    pub(crate) fn subscribe(&self, service: &Arc<str>) -> Result<Option<Subscription>, Error> {
        let Some(view) = self.views.get(&**service) else {
            return Ok(None);
        };

        let subscription = self.subscriptions.subscribe(service)?;
        self.subscriptions.use_cached_view(service, view.clone());
        Ok(Some(subscription))
    }
}

fn parse_variable(text: &str) -> Result<BTreeMap<String, String>, Error> {
    let mut services = BTreeMap::new();
    for entry in text.trim().split_terminator(';') {
        let Some((service, addresses)) = entry.split_once('=') else {
            return Err(Error::invalid(format!(
                "invalid entry {entry:?} in {STATIC_ADDRESSES}; use SERVICE=HOST:PORT, with commas \
                 between addresses and semicolons between services"
            )));
        };

        let service = service.trim().to_ascii_lowercase();
        if services
            .insert(service.clone(), addresses.to_owned())
            .is_some()
        {
            return Err(Error::invalid(format!(
                "{STATIC_ADDRESSES} lists {service} twice; separate its addresses with commas"
            )));
        }
    }
    Ok(services)
}

fn build_view(
    service: &str,
    addresses: &str,
    credentials: Option<&Credentials>,
) -> Result<ViewState, Error> {
    let addresses: BTreeSet<&str> = addresses.split(',').map(str::trim).collect();
    let instances = addresses
        .into_iter()
        .map(|address| build_instance(service, address, credentials))
        .collect::<Result<_, _>>()?;

    let weight = wire::GroupWeight {
        group: GROUP.to_owned(),
        basis_points: TOTAL_BASIS_POINTS,
    };
    let update = trimtab_proto::view::encode(wire::View {
        service: service.to_owned(),
        revision: 1,
        route: Some(wire::Route {
            weights: vec![weight],
            ..wire::Route::default()
        }),
        groups: vec![wire::Group {
            name: GROUP.to_owned(),
            state: wire::GroupState::Active.into(),
        }],
        instances,
        ..wire::View::default()
    });

    Ok(ViewState::Present {
        view: ReceivedView::decode(&update)?,
        checksum: update.checksum,
        source: Source::Static,
    })
}

fn build_instance(
    service: &str,
    text: &str,
    credentials: Option<&Credentials>,
) -> Result<wire::Instance, Error> {
    let (address, credentials) = match text.strip_prefix("http://") {
        Some(address) => (address.trim_end_matches('/'), None),
        None => (text, credentials),
    };

    let is_valid = address.parse().is_ok_and(|authority: Authority| {
        authority.port().is_some() && !authority.host().is_empty() && !address.contains(['@', '='])
    });
    if !is_valid {
        return Err(Error::invalid(format!(
            "invalid static address {text:?} for {service}; use HOST:PORT, which uses TLS if the \
             client has a certificate, or http://HOST:PORT for plaintext"
        )));
    }

    let identity = credentials.map(|credentials| tls::service_identity(credentials, service));
    Ok(wire::Instance {
        id: text.to_owned(),
        group: GROUP.to_owned(),
        address: address.to_owned(),
        capacity: DEFAULT_CAPACITY,
        status: wire::InstanceStatus::Ready.into(),
        tls_identity: identity.unwrap_or_default(),
        ..wire::Instance::default()
    })
}
