//! What an end user sends through a proxy mustn't count against an instance, but a crash must.
//!
//! The differential suite covers request headers and slow uploads, against third-party servers.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use h2::Reason;
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use reqwest_middleware::ClientWithMiddleware;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::TcpStream;
use tokio::time::{self, sleep, timeout};
use tonic::body::Body;
use tower::ServiceExt;
use trimtab_client::Client;
use trimtab_testing::FakeRegistry;
use trimtab_tests::eventually::{WAIT_TIMEOUT, until};

use crate::broken_instances::{client_for, listen, serve};

const URL: &str = "http://catalog.trimtab/";

/// More than the socket buffers hold, so the upload is still in progress when the server closes.
const LARGE: usize = 16 << 20;

/// Serves one HTTP/1.1 connection.
pub async fn serve_app(stream: TcpStream, app: Router) {
    let service = TowerToHyperService::new(app);
    let _closed = http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

/// Waits for a request's first byte and writes `response`. Returns the connection, still open.
pub async fn respond_early(mut stream: TcpStream, response: &'static str) -> TcpStream {
    // The client's probes send nothing.
    if stream.read_u8().await.is_ok() {
        stream.write_all(response.as_bytes()).await.unwrap();
    }
    stream
}

/// Waits until `count` requests have been reported, and returns how many counted as errors.
async fn errors_among(registry: &FakeRegistry, count: u64) -> u64 {
    let reported = registry.until("every request", |clients| {
        clients.load("catalog", "v1").requests >= count
    });
    reported.await.unwrap().load("catalog", "v1").errors
}

/// Returns the response's status, or `None` if the request failed.
async fn upload(http: &ClientWithMiddleware, size: usize) -> Option<StatusCode> {
    let response = timeout(WAIT_TIMEOUT, http.post(URL).body(vec![0_u8; size]).send());
    Some(response.await.expect("no hang").ok()?.status())
}

#[tokio::test(flavor = "multi_thread")]
async fn early_response_to_an_upload_is_delivered() {
    for status in [StatusCode::UNAUTHORIZED, StatusCode::OK] {
        let app = Router::new().fallback(status);
        let instance = listen(move |_, stream| serve_app(stream, app.clone())).await;
        let (registry, client) = client_for(&[&instance]).await;
        let http = client.http().build_reqwest().unwrap();

        for _ in 0..30 {
            assert_eq!(upload(&http, LARGE).await, Some(status));
        }
        assert_eq!(errors_among(&registry, 30).await, 0);
    }
}

#[tokio::test]
async fn early_response_to_an_http2_upload_is_delivered() {
    let instance = listen(|_, stream| {
        serve(stream, 100, |_, mut response| async move {
            let refusal = Response::builder().status(401).body(()).unwrap();
            response.send_response(refusal, true).unwrap();
        })
    });
    let (registry, client) = client_for(&[&instance.await]).await;
    let http = client.http().http2_prior_knowledge();
    let http = http.build_reqwest().unwrap();

    for _ in 0..5 {
        assert_eq!(upload(&http, LARGE).await, Some(StatusCode::UNAUTHORIZED));
    }
    assert_eq!(errors_among(&registry, 5).await, 0);
}

#[tokio::test]
async fn connection_is_not_reused_after_a_refused_upload() {
    // Like a server that's about to close the connection, this one ignores a second request.
    let instance = listen(|_, stream| async move {
        let refusal = "HTTP/1.1 401 Unauthorized\r\ncontent-length: 0\r\n\r\n";
        let mut stream = respond_early(stream, refusal).await;
        let _closed = copy(&mut stream, &mut sink()).await;
    });
    let (_registry, client) = client_for(&[&instance.await]).await;
    let http = client.http().build_reqwest().unwrap();

    for _ in 0..5 {
        assert_eq!(upload(&http, 10_000).await, Some(StatusCode::UNAUTHORIZED));
    }
}

#[tokio::test]
async fn crash_during_an_upload_counts_against_the_instance() {
    let instance = listen(|_, stream| async move { drop(respond_early(stream, "").await) });
    let (registry, client) = client_for(&[&instance.await]).await;
    let http = client.http().build_reqwest().unwrap();

    assert_eq!(upload(&http, LARGE).await, None);
    assert_eq!(errors_among(&registry, 1).await, 1);
}

#[tokio::test]
async fn response_that_is_cut_off_during_an_upload_is_an_error() {
    // Closing with unread data resets the connection, and this response has no length.
    let instance = listen(|_, stream| async move {
        drop(respond_early(stream, "HTTP/1.1 200 OK\r\n\r\npartial").await);
    });
    let (_registry, client) = client_for(&[&instance.await]).await;
    let http = client.http().build_reqwest().unwrap();

    let response = http.post(URL).body(vec![0_u8; LARGE]).send().await.unwrap();
    response.bytes().await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_upload_is_dropped_even_if_the_response_is_never_read() {
    let app = Router::new().fallback((StatusCode::UNAUTHORIZED, "no".repeat(15_000)));
    let instance = listen(move |_, stream| serve_app(stream, app.clone())).await;
    let (_registry, client) = client_for(&[&instance]).await;
    let http = client.http().build_service().unwrap();

    let upload = Arc::new(Bytes::from(vec![0_u8; 64 << 10]));
    let weak_upload = Arc::downgrade(&upload);
    let endless = stream::repeat_with(move || Ok::<_, Infallible>(Frame::data((*upload).clone())));
    let request = Request::post(URL).body(StreamBody::new(endless)).unwrap();

    let response = http.oneshot(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    until("the upload is dropped", || weak_upload.strong_count() == 0).await;
}

#[tokio::test]
async fn stream_reset_counts_against_the_instance_unless_the_request_was_malformed() {
    for (reason, errors) in [
        (Reason::PROTOCOL_ERROR, 0),
        (Reason::FRAME_SIZE_ERROR, 0),
        (Reason::INTERNAL_ERROR, 1),
    ] {
        let instance = listen(move |_, stream| {
            serve(stream, 100, move |request, mut response| async move {
                response.send_reset(reason);
                drop(request);
            })
        });
        let (registry, client) = client_for(&[&instance.await]).await;
        let http = client.http().http2_prior_knowledge();

        assert_eq!(upload(&http.build_reqwest().unwrap(), 1).await, None);
        assert_eq!(errors_among(&registry, 1).await, errors, "{reason:?}");
    }
}

#[tokio::test]
async fn truncated_response_counts_against_the_instance_unless_an_end_user_read_it_slowly() {
    let instance = listen(|_, stream| async move {
        let truncated = "HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nhalf";
        let mut stream = respond_early(stream, truncated).await;
        let _closed = stream.shutdown().await;
        let _closed = copy(&mut stream, &mut sink()).await;
    });
    let instance = instance.await;

    for (is_untrusted, errors) in [(true, 0), (false, 1)] {
        let (registry, client) = client_for(&[&instance]).await;
        let catalog = client.service("catalog").untrusted_requests(is_untrusted);
        let http = client.http().service(catalog).build_reqwest().unwrap();

        let response = http.get(URL).send().await.unwrap();
        sleep(Duration::from_secs(1)).await;
        response.bytes().await.unwrap_err();
        assert_eq!(errors_among(&registry, 1).await, errors);
    }
}

#[tokio::test]
async fn crash_counts_against_the_instance_if_an_end_user_only_paused_briefly() {
    let instance = listen(|_, stream| async move {
        let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
        let mut stream = respond_early(stream, head).await;
        let _closed = stream.write_all(&b"1\r\nx\r\n".repeat(100)).await;
        let _closed = stream.shutdown().await;
        let _closed = copy(&mut stream, &mut sink()).await;
    });
    let (registry, client) = client_for(&[&instance.await]).await;
    let http = client.http().build_reqwest().unwrap();

    // The pauses add up to two seconds, but none is long enough for a server to time out.
    let mut response = http.get(URL).send().await.unwrap();
    for _ in 0..100 {
        assert_eq!(response.chunk().await.unwrap().unwrap(), "x");
        time::pause();
        time::advance(Duration::from_millis(20)).await;
        time::resume();
    }

    response.chunk().await.unwrap_err();
    assert_eq!(errors_among(&registry, 1).await, 1);
}

/// Cancels a request long after it was sent, and returns the instance's consecutive failures.
async fn failures_after_late_cancel(client: &Client, is_untrusted: bool) -> u32 {
    let catalog = client.service("catalog").untrusted_requests(is_untrusted);
    let balancer = catalog.connect().await.unwrap();
    let instance = || balancer.explain().groups.remove(0).instances.remove(0);

    let request = Request::post("/").body(Body::empty()).unwrap();
    let call = tokio::spawn(balancer.clone().oneshot(request));
    until("the request is sent", || instance().in_flight == 1).await;
    sleep(Duration::from_millis(1_100)).await;

    call.abort();
    assert!(call.await.is_err());
    instance().consecutive_failures
}

#[tokio::test]
async fn end_user_who_disconnects_does_not_count_toward_ejection() {
    let instance = listen(|_, stream| {
        serve(stream, 100, |request, response| async move {
            pending::<()>().await;
            drop((request, response));
        })
    });
    let instance = &instance.await;

    let failures = [true, false].map(|is_untrusted| async move {
        let (_registry, client) = client_for(&[instance.as_str()]).await;
        failures_after_late_cancel(&client, is_untrusted).await
    });
    assert_eq!(join_all(failures).await, [0, 1]);
}
