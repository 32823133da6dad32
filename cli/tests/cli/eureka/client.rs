//! Eureka request helpers, and a caller that applies deltas like the real Eureka client.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::process::read_all;

/// Header that requests JSON instead of the default XML.
pub(super) const JSON: &str = "accept: application/json\r\n";

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
    cookie: Option<String>,
}

/// Sends `request`, which consists of a method and a path.
///
/// The path is relative to `/eureka/uncached/apps`, or to `/eureka/uncached` if it starts with
/// `/vips`. Each header must end with CRLF.
pub(super) fn send(address: &str, request: &str, headers: &str, body: &str) -> Response {
    let (method, path) = request.split_once(' ').unwrap();
    let apps = if path.starts_with("/vips") {
        ""
    } else {
        "/apps"
    };
    let mut stream = TcpStream::connect(address).unwrap();
    let request = format!(
        "{method} /eureka/uncached{apps}{path} HTTP/1.0\r\n{headers}content-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let response = read_all(stream);
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let cookie = head
        .split("Set-Cookie: ")
        .nth(1)
        .and_then(|rest| rest.split(';').next());
    Response {
        status: head[9..12].parse().unwrap(),
        body: body.to_owned(),
        cookie: cookie.map(str::to_owned),
    }
}

pub(super) fn status(address: &str, request: &str) -> u16 {
    send(address, request, "", "").status
}

/// Returns a registration with the ID `host:{port}`. The port doubles as the process's start time.
pub(super) fn instance(app: &str, group: &str, port: u16) -> Value {
    json!({
        "instanceId": format!("host:{port}"), "app": app.to_uppercase(), "vipAddress": app,
        "hostName": "127.0.0.1", "port": {"$": port, "@enabled": "true"}, "status": "UP",
        "lastUpdatedTimestamp": port, "lastDirtyTimestamp": 100_000,
        "leaseInfo": {"durationInSecs": 600}, "metadata": {"trimtab.group": group},
    })
}

pub(super) fn post(address: &str, instance: &Value) -> Response {
    let request = format!("POST /{}", instance["app"].as_str().unwrap());
    send(
        address,
        &request,
        "",
        &json!({"instance": instance}).to_string(),
    )
}

pub(super) fn register(address: &str, instance: &Value) {
    let response = post(address, instance);
    assert_eq!(response.status, 204, "{response:?}");
}

#[derive(Default)]
pub(super) struct Caller {
    cookie: String,
    drops_cookies: bool,
    entries: BTreeMap<String, Value>,
    pub(super) full_fetches: usize,
}

impl Caller {
    /// Returns a caller that discards cookies, like Spring with `eureka.client.webclient.enabled`.
    pub(super) fn without_cookies() -> Caller {
        Caller {
            drops_cookies: true,
            ..Caller::default()
        }
    }

    /// Refreshes the list and returns each `UP` instance's port and slot count, or an HTTP error
    /// status.
    pub(super) fn poll(&mut self, address: &str) -> Result<Vec<(u64, usize)>, u16> {
        if self.entries.is_empty()
            || !self
                .fetch(address, "GET /delta")
                .map(|delta| self.apply(&delta))?
        {
            let full = self.fetch(address, "GET /")?;
            self.full_fetches += 1;
            self.entries.clear();
            assert!(self.apply(&full), "{full}");
        }
        let up = self
            .entries
            .values()
            .filter(|entry| entry["status"] == "UP");
        Ok(up
            .map(|entry| {
                (
                    entry["port"]["$"].as_u64().unwrap(),
                    entry["vipAddress"].as_str().unwrap().split(',').count(),
                )
            })
            .collect())
    }

    /// Fetches a list and saves the cookie, without updating the cached entries.
    pub(super) fn fetch(&mut self, address: &str, request: &str) -> Result<Value, u16> {
        let user_agent = if self.drops_cookies {
            "ReactorNetty/1.3"
        } else {
            "Apache-HttpClient/5.6"
        };
        let response = send(
            address,
            request,
            &format!(
                "{JSON}user-agent: {user_agent}\r\ncookie: {}\r\n",
                self.cookie
            ),
            "",
        );
        self.cookie = response
            .cookie
            .filter(|_| !self.drops_cookies)
            .unwrap_or_default();
        match response.status {
            200 => {
                Ok(serde_json::from_str::<Value>(&response.body).unwrap()["applications"].take())
            }
            status => Err(status),
        }
    }

    /// Applies a full list or delta, and returns `true` if the result matches its hash.
    fn apply(&mut self, list: &Value) -> bool {
        for entry in list["application"]
            .as_array()
            .unwrap()
            .iter()
            .flat_map(|app| app["instance"].as_array().unwrap())
        {
            let key = format!("{} {}", entry["app"], entry["instanceId"]);
            match entry["actionType"].as_str() {
                Some("DELETED") => self.entries.remove(&key),
                _ => self.entries.insert(key, entry.clone()),
            };
        }
        let counts = ["UNKNOWN", "UP"].map(|status| {
            match self
                .entries
                .values()
                .filter(|entry| entry["status"] == status)
                .count()
            {
                0 => String::new(),
                count => format!("{status}_{count}_"),
            }
        });
        list["apps__hashcode"] == counts.concat()
    }
}
