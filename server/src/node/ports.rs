//! Binds and serves the replica's ports, each at the appropriate stage of startup.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::adapters::dns::server::DnsServer;
use crate::adapters::eureka::server::EurekaServer;
use crate::adapters::xds::server::XdsServer;
use crate::api::http::metrics::Metrics;
use crate::api::http::routes;
use crate::api::http::server::HttpServer;
use crate::api::methods;
use crate::api::{Components, main_port};
use crate::config::Config;
use crate::net::addresses::Listeners;
use crate::net::listener::Acceptor;
use crate::node::NodeError;
use crate::tasks::Supervisor;

/// The optional listeners. Each is `None` if it isn't configured or hasn't been opened yet.
pub(super) struct Ports {
    acceptor: Acceptor,
    xds: Option<XdsServer>,
    http: Option<HttpServer>,
    dns: Option<DnsServer>,
    eureka: Option<EurekaServer>,
}

impl Ports {
    /// Starts the HTTP server and reserves the xDS port.
    ///
    /// This runs before bootstrapping, because a supervisor would kill a process that doesn't
    /// respond to its liveness probe.
    pub(super) fn open(
        listeners: Listeners,
        acceptor: &Acceptor,
        stop: &CancellationToken,
    ) -> Result<Ports, NodeError> {
        Ok(Ports {
            acceptor: acceptor.clone(),
            xds: bind(listeners.xds, XdsServer::bind)?,
            http: bind(listeners.http, |address| {
                HttpServer::start(address, acceptor.clone(), stop.clone())
            })?,
            dns: None,
            eureka: None,
        })
    }

    /// Binds the DNS and Eureka ports. They stay closed until the replica belongs to a cluster, so
    /// that clients fail over to another replica.
    pub(super) async fn open_as_member(&mut self, config: &Config) -> Result<(), NodeError> {
        if let Some(address) = config.listeners.dns {
            let bound = DnsServer::bind(address).await;
            self.dns = Some(bound.map_err(|source| NodeError::Listen { address, source })?);
        }

        self.eureka = bind(config.listeners.eureka, |address| {
            EurekaServer::bind(address, config.eureka.clone())
        })?;
        Ok(())
    }

    /// Returns the bound addresses, including any OS-assigned ports.
    pub(super) fn addresses(&self) -> Listeners {
        Listeners {
            xds: self.xds.as_ref().map(XdsServer::address),
            dns: self.dns.as_ref().map(DnsServer::address),
            eureka: self.eureka.as_ref().map(|server| server.address),
            http: self.http.as_ref().map(HttpServer::address),
        }
    }

    /// Starts serving on all ports. Returns the main port's task, which exits after `closing` is
    /// canceled.
    pub(super) fn serve(
        self,
        tasks: &Supervisor,
        components: &Components,
        main: TcpListener,
        config: &Config,
        closing: CancellationToken,
    ) -> JoinHandle<()> {
        if let Some(xds) = self.xds {
            tasks.spawn_self_stopping("xds", xds.run(self.acceptor.clone(), components.clone()));
        }
        if let Some(dns) = self.dns {
            tasks.spawn_self_stopping(
                "dns",
                dns.serve(
                    components.clone(),
                    components.net.admission.rejections.clone(),
                ),
            );
        }

        let mut hosts = config.http_hosts.clone();
        let advertised_address = &components.cluster.peers.local().contact.address;
        if let Some((host, _port)) = advertised_address.rsplit_once(':') {
            hosts.push(host.to_owned());
        }
        let hosts = Arc::<[String]>::from(hosts);
        if let Some(eureka) = self.eureka {
            tasks.spawn_self_stopping(
                "eureka",
                eureka.run(
                    self.acceptor.clone(),
                    components.clone(),
                    Arc::clone(&hosts),
                ),
            );
        }

        let api = routes::api(
            methods::http_routes(),
            components.clone(),
            config.console.clone(),
        );
        if let Some(http) = self.http {
            let metrics = Metrics {
                components: components.clone(),
                dropped_log_lines: config.dropped_log_lines.clone(),
            };
            tasks.spawn_self_stopping(
                "http",
                http.serve(routes::http_port(api.clone(), metrics, hosts)),
            );
        }

        let server = main_port::serve(
            main,
            self.acceptor,
            components.clone(),
            routes::main_port(api, methods::http_port_paths()),
            closing,
        );
        tokio::spawn(tasks.stop_on_panic("main-port", Box::pin(server)))
    }
}

fn bind<T>(
    address: Option<SocketAddr>,
    open: impl FnOnce(SocketAddr) -> io::Result<T>,
) -> Result<Option<T>, NodeError> {
    let Some(address) = address else {
        return Ok(None);
    };
    open(address)
        .map(Some)
        .map_err(|source| NodeError::Listen { address, source })
}
