//! Sends one HTTP request to a server that the operator has named.

use std::error::Error;
use std::{io, iter};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::TokioExecutor;
use rustls::crypto::aws_lc_rs::default_provider;
use tokio::task::{JoinError, spawn_blocking};

/// Why a request got no response. Print it with [`error_chain`] to include the causes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error(transparent)]
    Roots(#[from] io::Error),
    #[error(transparent)]
    Request(legacy::Error),
}

/// Uses a new connection. With HTTPS, it trusts the certificate authorities of the system. It has
/// no time limit of its own.
pub(crate) async fn send(request: Request<String>) -> Result<Response<Incoming>, SendError> {
    let client = Client::builder(TokioExecutor::new());
    let response = if request.uri().scheme_str() == Some("https") {
        // Loading the certificate authorities reads files, so it may block.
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

/// The messages of an error and of its causes.
pub(crate) fn error_chain(error: impl Error) -> String {
    let causes = iter::successors(Some(&error as &dyn Error), |&error| error.source());
    causes
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}
