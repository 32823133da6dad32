//! Stubs for builds without TLS. These mirror `enabled.rs`, and reject any setting that needs TLS.

use std::future::{Pending, pending};
use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio::net::TcpStream;

use crate::error::Error;
use crate::tls::shared::{Accepted, ConnectError, PeerVerification};

pub(crate) type ClientStream = TcpStream;
pub(crate) type ServerStream = TcpStream;

/// Uninhabited, because [`load`] always fails.
#[derive(Debug, Clone)]
pub(crate) enum Credentials {}

#[derive(Debug)]
pub(crate) struct InstanceTls;

#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {}

fn needs_feature(setting: &str) -> Error {
    Error::invalid(format!(
        "{setting} is set, but this application was built without TLS; enable trimtab-client's \
         `tls-aws-lc` or `tls-ring` feature"
    ))
}

pub(crate) fn load(_: &Path) -> Result<Credentials, Error> {
    Err(needs_feature("TRIMTAB_TLS or ClientBuilder::tls_dir"))
}

pub(crate) fn check_can_serve(credentials: &Credentials) -> Result<(), Error> {
    match *credentials {}
}

pub(crate) fn service_identity(credentials: &Credentials, _: &str) -> String {
    match *credentials {}
}

pub(crate) fn set_revoked(credentials: &Credentials, _: &trimtab_proto::v1::RevokedIdentities) {
    match *credentials {}
}

pub(crate) fn error_text(error: &dyn std::error::Error) -> String {
    error.to_string()
}

pub(crate) async fn connect_to_replica(
    stream: TcpStream,
    _: &str,
    _: Option<&Credentials>,
) -> Result<ClientStream, ConnectError> {
    Ok(stream)
}

pub(crate) fn plaintext(stream: TcpStream) -> ServerStream {
    stream
}

pub(crate) fn socket(stream: &ServerStream) -> &TcpStream {
    stream
}

pub(crate) async fn accept(
    _: TcpStream,
    credentials: Credentials,
    _: bool,
) -> io::Result<Accepted<ServerStream, Pending<()>>> {
    match credentials {}
}

impl InstanceTls {
    pub(crate) fn new(
        _: Option<Credentials>,
        verification: Option<&PeerVerification>,
    ) -> Result<Self, Error> {
        match verification {
            None => Ok(Self),
            Some(PeerVerification::CustomCa { .. }) => {
                Err(needs_feature("BalancerBuilder::tls_ca"))
            }
            Some(PeerVerification::Identity(_)) => Err(needs_feature("BalancerBuilder::identity")),
        }
    }

    pub(crate) async fn revoked(&self, _: Option<&str>) {
        pending().await
    }

    pub(crate) fn applies_to(&self, _: Option<&Arc<str>>) -> bool {
        false
    }

    pub(crate) async fn secure(
        &self,
        stream: TcpStream,
        _: &str,
        _: Option<&Arc<str>>,
        _: &str,
    ) -> Result<ClientStream, HandshakeError> {
        Ok(stream)
    }

    pub(crate) async fn check_accepted(&self, _: &mut ClientStream) -> Result<(), HandshakeError> {
        Ok(())
    }
}
