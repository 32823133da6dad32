//! An HTTP/1.1 instance whose responses are controlled by request headers, and a client for it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response, request};
use http_body_util::{BodyExt as _, Empty};
use hyper_util::client::legacy::Client as Http;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tower::{BoxError, ServiceExt as _};
use trimtab_client::http_client::HttpService;
use trimtab_client::{Client, Registration};
use trimtab_tests::address::unused_address;

use crate::callers::Edge;

/// The response that the instance should send.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseSpec {
    pub(crate) status: u16,
    /// Delay before sending the headers.
    pub(crate) latency: Duration,
    /// Body size.
    pub(crate) bytes: usize,
    pub(crate) fault: Option<Fault>,
}

/// A failure that isn't reflected in the HTTP status.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    /// The final response headers are never sent.
    Hangs,
    /// The connection closes partway through the body.
    Breaks,
    /// The body never ends.
    Stalls,
    /// The body ends with the gRPC-web status INTERNAL.
    GrpcWeb,
}

/// A running instance, registered until dropped.
pub(crate) struct Instance {
    requests: Arc<AtomicUsize>,
    registration: Registration,
}

/// Sends requests through either Envoy or the client crate.
#[derive(Clone)]
pub(crate) struct Caller {
    edge: Option<String>,
    to_edge: Http<HttpConnector, Empty<Bytes>>,
    to_instances: HttpService,
}

impl Caller {
    pub(crate) fn new(client: &Client, edge: Option<&Edge>) -> Caller {
        Caller {
            edge: edge.map(|edge| edge.address().to_owned()),
            to_edge: Http::builder(TokioExecutor::new()).build_http(),
            to_instances: client.http().build_service().expect("a client"),
        }
    }

    pub(crate) fn get(&self, service: &str, path: &str) -> request::Builder {
        let host = format!("{service}.trimtab");
        let url = format!("http://{}{path}", self.edge.as_ref().unwrap_or(&host));
        Request::get(url).header("host", host)
    }

    /// Builds a request that gets `response` from both v1 and v2.
    pub(crate) fn request(
        &self,
        service: &str,
        path: &str,
        response: ResponseSpec,
    ) -> request::Builder {
        self.get(service, path)
            .header("v2", script(response))
            .header("v1", script(response))
    }

    /// Sends a request and returns once the response headers arrive.
    pub(crate) async fn begin(self, request: request::Builder) -> Result<Response<Body>, BoxError> {
        let request = request.body(Empty::new())?;
        Ok(match self.edge {
            Some(_) => self.to_edge.oneshot(request).await?.map(Body::new),
            None => self.to_instances.oneshot(request).await?.map(Body::new),
        })
    }

    /// Sends a request and reads the entire response, ignoring errors.
    pub(crate) async fn send(self, request: request::Builder) {
        if let Ok(response) = self.begin(request).await {
            let _any_end = response.into_body().collect().await;
        }
    }
}

impl Instance {
    pub(crate) fn id(&self) -> &str {
        self.registration.id()
    }

    /// Returns the number of requests received.
    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

/// Starts and registers an instance.
///
/// The request header named after `group` specifies the response, as `STATUS MICROS BYTES FAULT`.
/// Each `echo: NAME: VALUE` request header adds a response header.
pub(crate) async fn instance(client: &Client, service: &str, group: &'static str) -> Instance {
    let listener = TcpListener::bind(unused_address()).await.expect("bound");
    let address = listener.local_addr().expect("an address").to_string();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, group, Arc::clone(&counter)));
        }
    });
    let registration = client.register(service, group, address).start().await;
    Instance {
        requests,
        registration: registration.expect("registered"),
    }
}

fn script(response: ResponseSpec) -> String {
    let fault = response.fault.map_or(u8::MAX, |fault| fault as u8);
    format!(
        "{} {} {} {fault}",
        response.status,
        response.latency.as_micros(),
        response.bytes
    )
}

async fn serve(stream: TcpStream, group: &str, requests: Arc<AtomicUsize>) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut lines = BufReader::new(reader).lines();
    let (mut script, mut headers) = (Vec::new(), String::new());
    while let Some(line) = lines.next_line().await? {
        if let Some(numbers) = line.strip_prefix(group) {
            script = numbers.split(' ').flat_map(str::parse).collect();
        } else if let Some(header) = line.strip_prefix("echo: ") {
            headers.extend([header, "\r\n"]);
        } else if line.is_empty() {
            requests.fetch_add(1, Ordering::SeqCst);
            let [status, micros, length, fault] = std::mem::take(&mut script)
                .try_into()
                .unwrap_or([200, 0, 0, usize::MAX]);
            let has = |wanted: Fault| fault == wanted as usize;
            if has(Fault::Hangs) {
                if status == 103 {
                    writer
                        .write_all(b"HTTP/1.1 103 Early Hints\r\n\r\n")
                        .await?;
                }
                continue;
            }
            tokio::time::sleep(Duration::from_micros(micros as u64)).await;
            let mut body = vec![b'x'; length];
            if has(Fault::GrpcWeb) {
                headers += "content-type: application/grpc-web+proto\r\n";
                body.extend(b"\x80\0\0\0\x10grpc-status:13\r\n");
            }
            let length = body.len() + usize::from(has(Fault::Breaks) || has(Fault::Stalls));
            let headers = std::mem::take(&mut headers);
            let head = format!(
                "HTTP/1.1 {status} X\r\n{headers}demo-release: {group}\r\ncontent-length: {length}\r\n\r\n"
            );
            writer.write_all(&[head.as_bytes(), &body].concat()).await?;
            if has(Fault::Breaks) {
                break;
            }
        }
    }
    Ok(())
}
