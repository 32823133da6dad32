//! Tests authentication, expiry and certificate reloading over real connections.

#![allow(clippy::expect_used, reason = "a panic is a failed test")]

mod other_cas;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::ClientConnection;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;
use trimtab_tls::accept::{AcceptOptions, accept};
use trimtab_tls::connect::connect;
use trimtab_tls::credentials::{GRACE_MAX, server_name};
use trimtab_tls::issue::Authority;
use trimtab_tls::{Certificate, Credentials, Expected, Revocations, Role, RoleMapping};

const HOUR: Duration = Duration::from_secs(3_600);

const STRICT: AcceptOptions = AcceptOptions {
    protocols: &["h2"],
    allow_anonymous: false,
    allow_plaintext: false,
};

struct Certificates {
    authority: Authority,
    directory: TempDir,
}

impl Certificates {
    fn new() -> Self {
        Self {
            authority: Authority::new().expect("a CA"),
            directory: TempDir::new().expect("a directory"),
        }
    }

    /// Issues a one-hour certificate that is valid now, or that expired `expired_for` ago.
    fn issue(&self, role: &str, expired_for: Option<Duration>) -> std::path::PathBuf {
        let directory = self.directory.path().join(role);
        let role = Role::parse(role).expect("a role");
        let from = SystemTime::now() - expired_for.map_or(Duration::ZERO, |ago| ago + HOUR);
        let issued = self
            .authority
            .issue(&role, &["127.0.0.1".into()], from, HOUR);
        issued.expect("issued").write(&directory).expect("written");
        directory
    }

    fn load(&self, role: &str) -> Credentials {
        Credentials::load(&self.issue(role, None), GRACE_MAX).expect("valid files")
    }
}

/// Accepts one connection and responds with a single byte.
async fn serve(
    credentials: Credentials,
    options: AcceptOptions,
) -> (
    SocketAddr,
    tokio::task::JoinHandle<Result<Option<Certificate>, String>>,
) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let address = listener.local_addr().expect("an address");
    let served = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.expect("a connection");
        let accepted = accept(stream, &credentials, options).await;
        let (mut stream, certificate) = accepted.map_err(|error| error.to_string())?;
        stream
            .write_all(b"x")
            .await
            .map_err(|error| error.to_string())?;
        stream.flush().await.map_err(|error| error.to_string())?;
        let _ = stream.read(&mut [0]).await;
        Ok(certificate)
    });
    (address, served)
}

/// Performs a handshake, returning the identity that the server saw or `(client, server)` errors.
async fn handshake(
    client: &Credentials,
    server: &Credentials,
    expected: Expected,
) -> Result<String, (String, String)> {
    let (address, served) = serve(server.clone(), STRICT).await;
    let stream = TcpStream::connect(address).await.expect("connected");
    let connected = connect(stream, "127.0.0.1", client, expected).await;
    let connected = connected.map(drop).map_err(|error| error.to_string());
    let served = served.await.expect("no panic");
    match (connected, served) {
        (Ok(()), Ok(certificate)) => Ok(certificate.expect("a certificate").identity.to_string()),
        (client, server) => Err((
            client.err().unwrap_or_default(),
            server.err().unwrap_or_default(),
        )),
    }
}

fn replica(credentials: &Credentials, id: Option<u64>) -> Expected {
    let roles = RoleMapping::new(credentials.current().identity(), &[]).expect("valid");
    Expected::Replica { roles, id }
}

#[tokio::test]
async fn rejects_oversized_handshake() {
    let (address, served) = serve(Certificates::new().load("replica/1"), STRICT).await;
    // Send the first 48,000 bytes of a 65,000-byte ClientHello.
    let mut message = vec![0; 48_000];
    message[..4].copy_from_slice(&[1, 0, 0xfd, 0xe8]);
    let record = |part: &[u8]| [&[0x16, 3, 1, 0x3e, 0x80], part].concat();
    let records: Vec<u8> = message.chunks(16_000).flat_map(record).collect();
    let mut stream = TcpStream::connect(address).await.expect("connected");
    // The server may have closed the connection already.
    let _ = stream.write_all(&records).await;
    let error = served.await.expect("no panic").expect_err("refused");
    assert!(error.contains("more than 40960 bytes"), "{error}");
}

#[tokio::test]
async fn client_that_gave_up_in_the_accept_queue_gets_no_handshake() {
    let certificates = Certificates::new();
    let client = certificates.load("service/cart");
    let config = client.current().client_config(replica(&client, None));
    let config = Arc::new(config.expect("valid"));
    let mut connection = ClientConnection::new(config, server_name("127.0.0.1")).expect("valid");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let address = listener.local_addr().expect("an address");
    let mut stream = TcpStream::connect(address).await.expect("connected");
    let mut hello = Vec::new();
    connection.write_tls(&mut hello).expect("written");
    stream.write_all(&hello).await.expect("sent");
    stream.shutdown().await.expect("closed");

    let (accepted, _) = listener.accept().await.expect("a connection");
    // The FIN may arrive slightly after the data.
    for _ in 0..1_000 {
        let ready = accepted.ready(Interest::READABLE).await.expect("ready");
        if ready.is_read_closed() {
            break;
        }
        sleep(Duration::from_millis(10)).await;
    }
    let server = certificates.load("replica/1");
    accept(accepted, &server, STRICT).await.expect_err("closed");
    // The connection may have been reset.
    assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0);
}

#[tokio::test]
async fn peers_authenticate_each_other() {
    let certificates = Certificates::new();
    let (catalog, cart) = (
        certificates.load("service/catalog"),
        certificates.load("service/cart"),
    );
    let server = certificates.load("replica/1");
    let seen = handshake(&catalog, &server, replica(&catalog, None)).await;
    assert_eq!(seen.expect("accepted"), "spiffe://trimtab/service/catalog");
    handshake(&server, &server, replica(&server, Some(1)))
        .await
        .expect("replica 1");

    let (error, _) = handshake(&server, &server, replica(&server, Some(2)))
        .await
        .unwrap_err();
    assert!(
        error.contains("spiffe://trimtab/replica/1, not to replica 2"),
        "{error}"
    );
    // A service can't pose as a replica, even though its certificate matches the host.
    let (error, _) = handshake(&catalog, &cart, replica(&catalog, None))
        .await
        .unwrap_err();
    assert!(error.contains("not to a registry replica"), "{error}");
    let cart_only = Expected::Identity("spiffe://trimtab/service/cart".into());
    handshake(&catalog, &cart, cart_only.clone())
        .await
        .expect("cart");
    handshake(&catalog, &catalog, cart_only).await.unwrap_err();
}

#[tokio::test]
async fn reader_and_revoked_replica_cannot_pose_as_replicas() {
    let certificates = Certificates::new();
    let client = certificates.load("service/cart");
    let rejection = async |role| {
        let server = certificates.load(role);
        let done = handshake(&client, &server, replica(&client, None)).await;
        done.err().map(|(client, _)| client)
    };
    let error = rejection("reader").await.expect("refused");
    assert!(error.contains("not to a registry replica"), "{error}");
    assert_eq!(rejection("replica/3").await, None);
    client.set_revoked(Revocations {
        identities: HashSet::from(["spiffe://trimtab/replica/3".into()]),
        ..Revocations::default()
    });
    let error = rejection("replica/3").await.expect("refused");
    assert!(error.contains("revoked"), "{error}");
    assert_eq!(rejection("replica/2").await, None);
}

#[tokio::test]
async fn mapped_reader_cannot_pose_as_replica() {
    let certificates = Certificates::new();
    let client = certificates.load("service/cart");
    let server = certificates.load("operator/ann");

    let mappings = ["reader/{name}=spiffe://trimtab/operator/{name}".to_owned()];
    let roles = RoleMapping::new(client.current().identity(), &mappings).expect("valid");
    let expected = Expected::Replica { roles, id: None };

    let (error, _) = handshake(&client, &server, expected).await.unwrap_err();
    assert!(error.contains("not to a registry replica"), "{error}");
}

#[tokio::test]
async fn rejects_certificate_from_untrusted_ca() {
    let (ours, theirs) = (Certificates::new(), Certificates::new());
    let (client, server) = (theirs.load("operator/ann"), ours.load("replica/1"));
    handshake(&client, &server, Expected::HostName)
        .await
        .unwrap_err();

    // Pairing a foreign certificate with our CA bundle fails at load time.
    let stolen = ours.directory.path().join("stolen");
    std::fs::create_dir(&stolen).expect("created");
    copy(
        &theirs.issue("operator/ann", None),
        &stolen,
        &["tls.crt", "tls.key"],
    );
    copy(&ours.issue("service/cart", None), &stolen, &["ca.crt"]);
    let error = Credentials::load(&stolen, GRACE_MAX).expect_err("another CA");
    assert!(
        error.to_string().contains("not signed by a CA in ca.crt"),
        "{error}"
    );
}

#[tokio::test]
async fn expired_certificate_is_accepted_during_grace_period() {
    let certificates = Certificates::new();
    let server = certificates.load("replica/1");
    for (ago, max_grace, accepted) in [
        (HOUR / 60, GRACE_MAX, true),
        (HOUR / 60, Duration::ZERO, false),
        (HOUR * 2, GRACE_MAX, false),
    ] {
        let directory = certificates.issue("service/cart", Some(ago));
        let client = Credentials::load(&directory, max_grace).expect("no error");
        let strict = certificates.issue("replica/1", None);
        let server = if max_grace.is_zero() {
            Credentials::load(&strict, max_grace).expect("valid")
        } else {
            server.clone()
        };
        let done = handshake(&client, &server, Expected::HostName).await;
        assert_eq!(done.is_ok(), accepted, "{ago:?} {done:?}");
        if let Err((client, _)) = done {
            assert!(client.contains("expired"), "{client}");
        }
    }
}

#[tokio::test]
async fn expired_client_is_tracked_until_renewed_or_revoked() {
    let certificates = Certificates::new();
    let server = certificates.load("replica/1");
    let directory = certificates.issue("service/cart", Some(HOUR * 2));
    let expired = Credentials::load(&directory, GRACE_MAX).expect("no error");
    // Delete the files so that this client keeps its expired certificate.
    std::fs::remove_dir_all(directory).expect("removed");
    let identity = expired.current().identity().clone();
    let rejected = || handshake(&expired, &server, Expected::HostName);
    let remembered = || server.expired_clients().len();

    rejected().await.expect_err("refused");
    assert_eq!(remembered(), 1);
    let renewed = certificates.load("service/cart");
    let done = handshake(&renewed, &server, Expected::HostName).await;
    assert!(done.is_ok(), "{done:?}");
    assert_eq!(remembered(), 0);

    rejected().await.expect_err("refused");
    assert_eq!(remembered(), 1);
    server.set_revoked(Revocations {
        identities: [identity].into(),
        ..Revocations::default()
    });
    assert_eq!(remembered(), 0);
}

#[tokio::test]
async fn plaintext_is_accepted_only_if_allowed() {
    let certificates = Certificates::new();
    let server = certificates.load("replica/1");
    for allow_plaintext in [false, true] {
        let options = AcceptOptions {
            allow_plaintext,
            ..STRICT
        };
        let (address, served) = serve(server.clone(), options).await;
        let mut stream = TcpStream::connect(address).await.expect("connected");
        stream.write_all(b"PRI * HTTP/2.0").await.expect("written");
        let mut response = vec![0; 256];
        let length = stream.read(&mut response).await.expect("a response");
        drop(stream);
        assert_eq!(served.await.expect("no panic").is_ok(), allow_plaintext);
        let hint = String::from_utf8_lossy(&response[..length]).contains("needs TLS");
        assert_eq!(hint, !allow_plaintext);
    }
}

#[tokio::test]
async fn reloads_changed_files_only_when_valid() {
    let certificates = Certificates::new();
    let directory = certificates.issue("service/cart", None);
    let credentials = Credentials::load(&directory, GRACE_MAX).expect("valid files");
    let next = certificates.issue("service/catalog", None);
    copy(&next, &directory, &["tls.crt"]);
    let problem = loop {
        match credentials.problem() {
            Some(problem) => break problem.to_string(),
            None => sleep(Duration::from_millis(50)).await,
        }
    };
    assert!(
        problem.contains("tls.key: the key does not match tls.crt"),
        "{problem}"
    );
    let identity = || credentials.current().identity().to_string();
    assert_eq!(identity(), "spiffe://trimtab/service/cart");
    copy(&next, &directory, &["tls.key"]);
    while identity() != "spiffe://trimtab/service/catalog" {
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(credentials.problem(), None);
}

fn copy(from: &Path, to: &Path, names: &[&str]) {
    for name in names {
        std::fs::copy(from.join(name), to.join(name)).expect("copied");
    }
}

/// Long chains are a denial-of-service risk, because path building can take seconds.
#[tokio::test]
async fn rejects_too_many_intermediate_cas() {
    let certificates = Certificates::new();
    let server = certificates.load("replica/1");
    let directory = certificates.issue("service/cart", None);
    let file = directory.join("tls.crt");
    let read = |name| std::fs::read_to_string(directory.join(name)).expect("a file");
    let (certificate, ca) = (read("tls.crt"), read("ca.crt"));
    let load = |count| {
        let chain = format!("{certificate}{}", ca.repeat(count));
        std::fs::write(&file, chain).expect("written");
        Credentials::load(&directory, GRACE_MAX)
    };
    let cart = load(4).expect("valid files");
    let seen = handshake(&cart, &server, replica(&cart, None)).await;
    seen.expect("accepted");
    let rejected = load(5).expect_err("too many").to_string();
    assert!(rejected.contains("5 intermediate CAs"), "{rejected}");
}

#[test]
fn failed_renewal_keeps_the_old_key_and_certificate() {
    let certificates = Certificates::new();
    let directory = certificates.issue("service/cart", None);
    let read =
        || ["tls.key", "tls.crt"].map(|name| std::fs::read(directory.join(name)).expect("a file"));
    let before = read();
    // Simulate a full disk by blocking the last file's temporary path with a directory.
    std::fs::create_dir(directory.join(".tls.crt.new")).expect("created");

    let role = Role::parse("service/cart").expect("a role");
    let issued = certificates
        .authority
        .issue(&role, &[], SystemTime::now(), HOUR);
    assert!(issued.expect("issued").renew(&directory).is_err());
    assert_eq!(read(), before);
}
