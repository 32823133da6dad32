//! Sends one-off HTTP requests to operator-configured servers.

use std::error::Error;
use std::{io, iter};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::TokioExecutor;
use rustls::crypto::aws_lc_rs::default_provider;
use tokio::task::{JoinError, spawn_blocking};

/// An error sending a request. Format it with [`error_chain`] to include its causes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error(transparent)]
    Roots(#[from] io::Error),
    #[error(transparent)]
    Request(legacy::Error),
}

/// Sends a request on a new connection, verifying HTTPS servers against the system trust store.
///
/// The caller is responsible for applying a timeout.
pub(crate) async fn send(request: Request<String>) -> Result<Response<Incoming>, SendError> {
    let client = Client::builder(TokioExecutor::new());
    let response = if request.uri().scheme_str() == Some("https") {
        // Loading the trust store does blocking file I/O.
        let tls = spawn_blocking(|| {
            HttpsConnectorBuilder::new().with_provider_and_native_roots(default_provider())
        })
        .await??;
        client
            .build(tls.https_only().enable_http1().build())
            .request(request)
    } else {
        client.build_http().request(request)
    };
    response.await.map_err(SendError::Request)
}

/// Formats an error and its causes, separated by colons.
pub(crate) fn error_chain(error: impl Error) -> String {
    let causes = iter::successors(Some(&error as &dyn Error), |&error| error.source());
    causes
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}
