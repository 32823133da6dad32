//! An HTTP/1.1 instance that answers as each request says, and the callers for it.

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

/// The response that a request asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseSpec {
    pub(crate) status: u16,
    /// The time until the headers.
    pub(crate) latency: Duration,
    /// The size of the body.
    pub(crate) bytes: usize,
    pub(crate) fault: Option<Fault>,
}

/// A fault that the HTTP status does not show.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    /// No headers come.
    Hangs,
    /// The connection closes within the body.
    Breaks,
    /// The body never ends.
    Stalls,
    /// The body ends with the gRPC-web status INTERNAL.
    GrpcWeb,
}

/// A running instance. It is registered until this is dropped.
pub(crate) struct Instance {
    requests: Arc<AtomicUsize>,
    registration: Registration,
}

/// Calls through an Envoy, or with the client crate.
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

    /// A request that v1 and v2 answer alike.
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

    /// Returns when the headers of the response have arrived.
    pub(crate) async fn begin(self, request: request::Builder) -> Result<Response<Body>, BoxError> {
        let request = request.body(Empty::new())?;
        Ok(match self.edge {
            Some(_) => self.to_edge.oneshot(request).await?.map(Body::new),
            None => self.to_instances.oneshot(request).await?.map(Body::new),
        })
    }

    /// Reads the whole response, unless it fails.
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

    /// The number of requests that it has read.
    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

/// Starts and registers an instance. It obeys the request header with the name of its group, and
/// returns each header `echo: NAME: VALUE`.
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
