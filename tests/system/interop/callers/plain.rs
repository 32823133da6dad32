//! Sends raw HTTP/1 requests, one per connection.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use trimtab_tests::eventually::WAIT_TIMEOUT;

/// A response whose body hasn't been read yet.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    headers: Vec<(String, String)>,
    pub(crate) connection: BufReader<TcpStream>,
}

/// Sends `GET /` to a host. Each of `headers` is a line such as `cookie: a=1`.
pub(crate) fn get(address: &str, host: &str, headers: &[&str]) -> Response {
    let headers: String = headers.iter().flat_map(|line| [line, "\r\n"]).collect();
    send(
        address,
        &format!("GET / HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n"),
    )
}

pub(crate) fn send(address: &str, request: &str) -> Response {
    let mut connection = TcpStream::connect(address).expect("connected");
    connection
        .set_read_timeout(Some(WAIT_TIMEOUT))
        .expect("a timeout");
    connection.write_all(request.as_bytes()).expect("sent");
    let mut connection = BufReader::new(connection);
    let mut lines = (&mut connection).lines().map(|line| line.expect("a line"));
    let first = lines.next().expect("a response");
    let status = first.split(' ').nth(1).and_then(|code| code.parse().ok());
    let headers = lines.map_while(|line| {
        let (name, value) = line.split_once(':')?;
        Some((name.to_ascii_lowercase(), value.trim().to_owned()))
    });
    let headers = headers.collect();
    Response {
        status: status.expect("a status"),
        headers,
        connection,
    }
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(other, _)| other == name)?;
        Some(value)
    }

    /// Returns the release that served the request, or the status code if none did.
    pub(crate) fn outcome(&self) -> String {
        let release = self.header("demo-release");
        release.map_or_else(|| self.status.to_string(), str::to_owned)
    }
}
