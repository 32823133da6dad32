//! Measures client CPU per HTTP/1.1 request, with the server and registry on another thread.

use std::net::Ipv4Addr;

use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use trimtab_client::Client;
use trimtab_client::http_client::ClientWithMiddleware;
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};

use super::requests::{REQUESTS, build_runtime};
use super::{median, thread_cpu};
use crate::error::{Error, Result};

/// A plain reqwest client and a Trimtab client for the same server.
pub(super) struct HttpRequests {
    /// Single-threaded, so that [`thread_cpu`] captures all client work.
    runtime: Runtime,
    reqwest: Caller,
    balancer: Caller,
    _registry: FakeRegistry,
}

/// Each client's CPU time per request, in nanoseconds.
pub(super) struct HttpRequestNanos {
    pub(super) reqwest: f64,
    pub(super) balancer: f64,
}

#[derive(Clone)]
enum Caller {
    Reqwest {
        client: reqwest::Client,
        url: String,
    },
    Trimtab(ClientWithMiddleware),
}

#[derive(Deserialize, Serialize)]
struct Price {
    item: u64,
    cents: u64,
}

impl HttpRequests {
    /// Starts the server and registry on a background thread that runs until the process exits.
    pub(super) fn start() -> Result<Self> {
        let server = build_runtime()?;
        let listener = server
            .block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
            .map_err(Error::io("bind a listener"))?;
        let address = listener
            .local_addr()
            .map_err(Error::io("bind a listener"))?;

        let registry = server
            .block_on(FakeRegistry::start())
            .map_err(Error::other("start a registry"))?;
        let mut service = FakeService::new("prices").weight("v1", 10_000);
        service.insert_instance(FakeInstance::new("i1", "v1", address.to_string()));
        registry
            .publish(service)
            .map_err(Error::other("publish a service"))?;

        let price = async || {
            Json(Price {
                item: 7,
                cents: 1_250,
            })
        };
        let app = Router::new().route("/items/7", get(price));
        std::thread::spawn(move || server.block_on(axum::serve(listener, app).into_future()));

        let reqwest_caller = Caller::Reqwest {
            client: reqwest::Client::builder()
                .no_proxy()
                .build()
                .map_err(Error::other("build a reqwest client"))?,
            url: format!("http://{address}/items/7"),
        };

        let runtime = build_runtime()?;
        let trimtab_client = runtime
            .block_on(async { Client::new(&registry.endpoint())?.http().build_reqwest() })
            .map_err(Error::other("connect a caller"))?;

        Ok(Self {
            runtime,
            reqwest: reqwest_caller,
            balancer: Caller::Trimtab(trimtab_client),
            _registry: registry,
        })
    }

    /// Returns the median CPU time per request for reqwest and Trimtab over `rounds` samples, in
    /// nanoseconds.
    ///
    /// Samples are interleaved so that background noise affects both clients equally.
    pub(super) fn compare(&self, in_flight: u64, rounds: usize) -> Result<HttpRequestNanos> {
        let mut reqwest_times = Vec::new();
        let mut balancer_times = Vec::new();
        for _ in 0..rounds {
            reqwest_times.push(self.runtime.block_on(self.reqwest.measure(in_flight))?);
            balancer_times.push(self.runtime.block_on(self.balancer.measure(in_flight))?);
        }

        Ok(HttpRequestNanos {
            reqwest: median(reqwest_times),
            balancer: median(balancer_times),
        })
    }
}

impl Caller {
    /// Sends up to [`REQUESTS`] requests and returns the mean thread CPU time per request, in
    /// nanoseconds.
    async fn measure(&self, in_flight: u64) -> Result<f64> {
        let requests_per_task = REQUESTS / in_flight;
        let started_at = thread_cpu();

        let mut tasks = JoinSet::new();
        for _ in 0..in_flight {
            let caller = self.clone();
            tasks.spawn(async move {
                for _ in 0..requests_per_task {
                    caller.get_price().await?;
                }
                Ok::<_, Error>(())
            });
        }
        while let Some(result) = tasks.join_next().await {
            result.map_err(Error::other("join a caller task"))??;
        }

        Ok((thread_cpu() - started_at).as_nanos() as f64 / (requests_per_task * in_flight) as f64)
    }

    async fn get_price(&self) -> Result<Price> {
        let response = match self {
            Caller::Reqwest { client, url } => {
                let request = client.get(url);
                request
                    .send()
                    .await
                    .map_err(Error::other("send a request"))?
            }
            Caller::Trimtab(client) => {
                let request = client.get("http://prices.trimtab/items/7");
                request
                    .send()
                    .await
                    .map_err(Error::other("send a request"))?
            }
        };
        response
            .json()
            .await
            .map_err(Error::other("read a response"))
    }
}
