//! What applications log when an HTTP request fails.

use std::error::Error;
use std::future::pending;
use std::iter::successors;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use trimtab_client::{RequestError, RequestErrorKind};
use trimtab_tests::address::unused_address;

use crate::broken_instances::{client_for, listen};

const URL: &str = "http://catalog.trimtab/items/7";

/// Formats an error and its causes as anyhow's `{:#}` does.
fn report(error: &dyn Error) -> String {
    let causes = successors(Some(error), |&error| error.source().map(|cause| cause as _));
    let messages: Vec<_> = causes.map(ToString::to_string).collect();
    messages.join(": ")
}

/// Reads a request, writes `response` and closes the connection.
async fn hang_up_after(mut stream: TcpStream, response: &'static str) {
    if stream.read(&mut [0; 1024]).await.unwrap() > 0 {
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

async fn hang(_stream: TcpStream) {
    pending().await
}

/// Posts to a service whose only instance is at `address`, and reads the response.
async fn post(address: &str, timeout: Option<Duration>) -> reqwest_middleware::Error {
    let (_registry, client) = client_for(&[address]).await;
    let http = client.http().build_reqwest().unwrap();
    let mut request = http.post(URL);
    if let Some(timeout) = timeout {
        request = request.timeout(timeout);
    }

    match request.send().await {
        Ok(response) => response.text().await.unwrap_err().into(),
        Err(error) => error,
    }
}

#[tokio::test]
async fn broken_connection_names_the_url_and_instance_and_the_same_cause_as_reqwest() {
    let address = listen(|_, stream| hang_up_after(stream, "")).await;
    let cause = "connection closed before message completed";

    let plain = reqwest::Client::builder().no_proxy().build().unwrap();
    let error = plain.post(format!("http://{address}/")).send().await;
    let message = report(&error.unwrap_err());
    assert!(message.ends_with(cause), "{message}");

    assert_eq!(
        report(&post(&address, None).await),
        format!("request for {URL} failed: no response from catalog at {address}: {cause}")
    );
}

#[tokio::test]
async fn refused_connection_names_the_url_but_not_its_query() {
    let (_registry, client) = client_for(&[&unused_address().to_string()]).await;
    let http = client.http().build_reqwest().unwrap();

    let error = http.get(format!("{URL}?token=secret")).send().await;
    let error = error.unwrap_err();

    let message = report(&error);
    assert!(
        message.starts_with(&format!("request for {URL} failed: ")),
        "{message}"
    );
    assert_eq!(message.matches("refused").count(), 1, "{message}");
    assert!(!format!("{error:?}").contains("secret"), "{error:?}");
}

#[tokio::test]
async fn truncated_body_names_the_url_and_instance() {
    let response = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf";
    let address = listen(move |_, stream| hang_up_after(stream, response)).await;

    let error = post(&address, None).await;

    let message = report(&error);
    let expected =
        format!("request for {URL} failed: incomplete response from catalog at {address}");
    assert!(message.contains(&expected), "{message}");
    assert_eq!(message.matches("end of file").count(), 1, "{message}");
    assert_eq!(
        RequestError::from(error).kind(),
        RequestErrorKind::Transport
    );
}

#[tokio::test]
async fn timeout_names_the_url_and_converts_back_to_its_own_message() {
    let address = listen(|_, stream| hang(stream)).await;

    let error = post(&address, Some(Duration::from_millis(50))).await;

    assert!(error.is_timeout());
    assert_eq!(error.url().map(|url| url.as_str()), Some(URL));

    let error = RequestError::from(error);
    assert!(error.is_timeout());
    let message = error.to_string();
    assert!(
        message.starts_with(&format!("request for {URL} failed: timed out after")),
        "{message}"
    );
    assert!(message.contains("catalog"), "{message}");
}

#[tokio::test]
async fn error_status_keeps_its_reqwest_error() {
    let response = "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n";
    let address = listen(move |_, stream| hang_up_after(stream, response)).await;
    let (_registry, client) = client_for(&[&address]).await;
    let response = client.http().build_reqwest().unwrap().get(URL).send().await;
    let original = response.unwrap().error_for_status().unwrap_err();
    let expected = report(&original);

    let error = RequestError::from(original);

    assert_eq!(report(&error), expected);
    assert!(error.as_reqwest().is_some_and(reqwest::Error::is_status));
}
