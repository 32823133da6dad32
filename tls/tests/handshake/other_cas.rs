//! Tests setups typical of external CAs: cross-signed intermediates, bundles with expired CAs, and
//! certificates that aren't valid yet.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, Issuer, KeyPair,
    NameConstraints, SanType, date_time_ymd,
};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::sleep;
use trimtab_tls::connect::connect;
use trimtab_tls::credentials::{GRACE_MAX, now};
use trimtab_tls::{Certificate, Credentials, Expected};

use crate::{STRICT, handshake, serve};

const DAY: i64 = 86_400;
const VALID: Range<i64> = -DAY..DAY;
const LONG: Range<i64> = -DAY..1_000 * DAY;
const BOTH: &[ExtendedKeyUsagePurpose] = &[ClientAuth, ServerAuth];

/// Returns certificate parameters, with `validity` in seconds relative to now.
fn parameters(name: &str, validity: Range<i64>) -> CertificateParams {
    let at = |offset| {
        date_time_ymd(1970, 1, 1) + Duration::from_secs(now().saturating_add_signed(offset))
    };
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, name);
    (parameters.not_before, parameters.not_after) = (at(validity.start), at(validity.end));
    parameters
}

/// A CA's name and key, for which several certificates can be issued.
struct Ca {
    name: &'static str,
    issuer: Issuer<'static, KeyPair>,
}

/// A PEM-encoded certificate and key.
struct Leaf {
    certificate: String,
    key: String,
}

impl Ca {
    fn new(name: &'static str) -> Ca {
        let key = KeyPair::generate().expect("a key");
        let issuer = Issuer::new(parameters(name, LONG), key);
        Ca { name, issuer }
    }

    fn signed_by(&self, parent: &Ca, validity: Range<i64>) -> String {
        self.signed_with(parent, parameters(self.name, validity))
    }

    fn signed_with(&self, parent: &Ca, mut parameters: CertificateParams) -> String {
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let signed = parameters.signed_by(self.issuer.key(), &parent.issuer);
        signed.expect("signed").pem()
    }

    fn root(&self, validity: Range<i64>) -> String {
        self.signed_by(self, validity)
    }

    fn issue(&self, name: &str, validity: Range<i64>, uses: &[ExtendedKeyUsagePurpose]) -> Leaf {
        let mut parameters = parameters(name, validity);
        let uri = format!("spiffe://corp/{name}").try_into().expect("ASCII");
        let host = SanType::IpAddress([127, 0, 0, 1].into());
        parameters.subject_alt_names = vec![SanType::URI(uri), host];
        parameters.extended_key_usages = uses.to_vec();
        let key = KeyPair::generate().expect("a key");
        let signed = parameters.signed_by(&key, &self.issuer);
        Leaf {
            certificate: signed.expect("signed").pem(),
            key: key.serialize_pem(),
        }
    }
}

struct Directory(TempDir);

impl Directory {
    fn new(leaf: &Leaf, intermediates: &[&str], cas: &[&str]) -> Directory {
        let directory = Directory(TempDir::new().expect("a directory"));
        directory.write(leaf, intermediates, cas);
        directory
    }

    fn write(&self, leaf: &Leaf, intermediates: &[&str], cas: &[&str]) {
        let chain = leaf.certificate.clone() + &intermediates.concat();
        for (name, contents) in [
            ("tls.crt", &chain),
            ("tls.key", &leaf.key),
            ("ca.crt", &cas.concat()),
        ] {
            fs::write(self.0.path().join(name), contents).expect("written");
        }
    }

    fn load(&self) -> Credentials {
        Credentials::load(self.0.path(), GRACE_MAX).expect("valid files")
    }

    fn rejection(&self) -> String {
        let loaded = Credentials::load(self.0.path(), GRACE_MAX);
        loaded.map(drop).expect_err("invalid files").reason
    }
}

/// Connects with `credentials` on both sides, and returns the certificate that the server saw.
async fn seen_by_server(credentials: &Credentials) -> Certificate {
    let (address, served) = serve(credentials.clone(), STRICT).await;
    let stream = TcpStream::connect(address).await.expect("connected");
    let connected = connect(stream, "127.0.0.1", credentials, Expected::HostName).await;
    drop(connected.expect("accepted by the client"));
    let served = served.await.expect("no panic");
    served.expect("accepted").expect("a certificate")
}

async fn wait_until(what: &str, is_met: impl Fn() -> bool) {
    for _ in 0..600 {
        if is_met() {
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
    assert!(is_met(), "timed out waiting for {what}");
}

/// Asserts that `time` is `offset` seconds from now, allowing for up to 50 seconds of test runtime.
#[track_caller]
fn assert_in(time: u64, offset: i64) {
    let found = time.cast_signed() - now().cast_signed();
    assert!((offset - 50..=offset).contains(&found), "in {found} s");
}

#[tokio::test]
async fn renewed_certificate_is_used_only_when_it_is_valid() {
    let ca = Ca::new("root");
    let (root, next) = (ca.root(LONG), Ca::new("next").root(LONG));
    let directory = Directory::new(&ca.issue("old", VALID, BOTH), &[], &[&root]);
    let credentials = directory.load();
    let identity = || credentials.current().identity().to_string();

    let later = ca.issue("later", 3_600..2 * DAY, BOTH);
    directory.write(&later, &[], &[&root, &next]);
    wait_until("the next CA", || credentials.current().ca_count() == 2).await;
    assert_eq!(identity(), "spiffe://corp/old");
    assert_eq!(credentials.problem(), None);

    directory.write(&ca.issue("soon", 2..2 * DAY, BOTH), &[], &[&root, &next]);
    wait_until("the new certificate", || identity() != "spiffe://corp/old").await;
    let seen = handshake(&credentials, &credentials, Expected::HostName).await;
    assert_eq!(seen.expect("accepted"), "spiffe://corp/soon");
}

#[tokio::test]
async fn reports_validity_gap_between_old_and_new_certificates() {
    let ca = Ca::new("root");
    let root = ca.root(LONG);
    let directory = Directory::new(&ca.issue("old", VALID, BOTH), &[], &[&root]);
    let credentials = directory.load();
    directory.write(&ca.issue("new", 2 * DAY..3 * DAY, BOTH), &[], &[&root]);
    wait_until("a problem", || credentials.problem().is_some()).await;
    let reason = credentials.problem().expect("a problem").reason;
    assert!(reason.contains("won't be valid for"), "{reason}");
}

#[tokio::test]
async fn unused_intermediates_do_not_affect_validity() {
    let (root, old_root, issuing) = (Ca::new("root"), Ca::new("old"), Ca::new("issuing"));
    let leaf = issuing.issue("cart", -50 * DAY..DAY, BOTH);
    let valid = issuing.signed_by(&root, LONG);
    for other in [
        issuing.signed_by(&root, -900 * DAY..-100 * DAY),
        issuing.signed_by(&root, -900 * DAY..-60),
        issuing.signed_by(&root, 3_600..1_000 * DAY),
        issuing.signed_by(&old_root, -DAY..60),
        root.signed_by(&old_root, -900 * DAY..-10 * DAY),
    ] {
        for intermediates in [[&*other, &valid], [&valid, &other]] {
            let credentials = Directory::new(&leaf, &intermediates, &[&root.root(LONG)]).load();
            assert_in(credentials.current().certificate().not_after, DAY);
            assert_in(seen_by_server(&credentials).await.not_after, DAY);
        }
    }
}

#[tokio::test]
async fn grace_period_starts_when_intermediate_expires() {
    let (root, issuing) = (Ca::new("root"), Ca::new("issuing"));
    let leaf = issuing.issue("cart", VALID, BOTH);
    let long_ended = issuing.signed_by(&root, -900 * DAY..-100 * DAY);
    let just_ended = issuing.signed_by(&root, -DAY..-60);
    // A forged intermediate must not extend the validity period.
    let forged = issuing.signed_by(&Ca::new("root"), LONG);
    let intermediates = [&*long_ended, &just_ended, &forged];
    let credentials = Directory::new(&leaf, &intermediates, &[&root.root(LONG)]).load();
    assert_in(credentials.current().certificate().not_after, -60);
    assert_in(seen_by_server(&credentials).await.not_after, -60);
}

#[test]
fn only_issuing_ca_is_due_for_renewal() {
    let ca = Ca::new("current");
    let ended = Ca::new("ended").root(-9 * DAY..-DAY);
    let (ending, next) = (ca.root(-9 * DAY..DAY), Ca::new("next").root(LONG));
    let is_due = |validity, cas: &[&str]| {
        let directory = Directory::new(&ca.issue("cart", validity, BOTH), &[], cas);
        directory.load().current().ca_renewal_due() <= now()
    };
    assert!(!is_due(VALID, &[&ended, &ca.root(LONG)]));
    assert!(!is_due(VALID, &[&ending, &ca.root(LONG)]), "same key");
    assert!(is_due(-60..3_600, &[&ended, &ending]));
    assert!(!is_due(-60..3_600, &[&ended, &ending, &next]));
    assert!(is_due(LONG, &[&ending, &next]), "it outlasts its CA");
}

#[tokio::test]
async fn expired_ca_is_distrusted_after_its_grace_period_if_another_is_valid() {
    const LONG_EXPIRED: Range<i64> = -900 * DAY..-4 * DAY;
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let reissued = old.root(LONG_EXPIRED) + &old.root(LONG);
    for (case, old_root, new_validity, is_trusted) in [
        ("past grace", old.root(LONG_EXPIRED), LONG, false),
        ("in grace", old.root(-900 * DAY..-2 * DAY), LONG, true),
        ("short-lived", old.root(-3 * DAY..-2 * DAY), LONG, false),
        ("all expired", old.root(LONG_EXPIRED), LONG_EXPIRED, true),
        ("none valid yet", old.root(LONG_EXPIRED), DAY..9 * DAY, true),
        ("reissued", reissued, LONG, true),
    ] {
        let cas = old_root + &new.root(new_validity);
        let directories =
            [&old, &new].map(|ca| Directory::new(&ca.issue("cart", VALID, BOTH), &[], &[&cas]));
        let [on_old, on_new] = directories.each_ref().map(Directory::load);

        for (client, server) in [(&on_old, &on_new), (&on_new, &on_old)] {
            let seen = handshake(client, server, Expected::HostName).await;
            assert_eq!(seen.is_ok(), is_trusted, "{case}: {seen:?}");
        }

        let seen = handshake(&on_old, &on_old, Expected::HostName).await;
        assert!(
            seen.is_ok(),
            "{case}: its own CA must stay trusted: {seen:?}"
        );
    }
}

#[tokio::test]
async fn expired_ca_is_distrusted_without_a_file_change() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let grace = GRACE_MAX.as_secs().cast_signed();
    let cas = old.root(-900 * DAY..2 - grace) + &new.root(LONG);
    let directories =
        [&old, &new].map(|ca| Directory::new(&ca.issue("cart", VALID, BOTH), &[], &[&cas]));
    let [client, server] = directories.each_ref().map(Directory::load);

    wait_until("the grace period to end", || {
        server.current().ca_count() == 1
    })
    .await;
    let seen = handshake(&client, &server, Expected::HostName).await;
    seen.expect_err("its CA has expired");
}

#[test]
fn errors_begin_with_the_cause() {
    let (ca, team) = (Ca::new("root"), Ca::new("team"));
    let root = ca.root(LONG);
    let rejection = |leaf: &Leaf, intermediates: &[&str], expected: &str| {
        let reason = Directory::new(leaf, intermediates, &[&root]).rejection();
        assert!(reason.starts_with(expected), "{reason}");
    };
    let only_server = ca.issue("cart", VALID, &[ServerAuth]);
    rejection(
        &only_server,
        &[],
        "the certificate or an intermediate CA lacks clientAuth",
    );

    for key in [
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
        "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAAA\n-----END EC PRIVATE KEY-----\n",
    ] {
        let mut leaf = ca.issue("cart", VALID, BOTH);
        leaf.key = key.to_owned();
        rejection(&leaf, &[], "encrypted keys are not supported");
    }

    let leaf = team.issue("cart", VALID, BOTH);
    let mut constrained = parameters("team", LONG);
    constrained.name_constraints = Some(NameConstraints {
        permitted_subtrees: Vec::new(),
        excluded_subtrees: vec![GeneralSubtree::IpAddress(
            "127.0.0.0/8".parse().expect("a subnet"),
        )],
    });
    let constrained = team.signed_with(&ca, constrained);
    rejection(
        &leaf,
        &[&constrained],
        "the certificate violates its CA's name constraints",
    );
    let ended = team.signed_by(&ca, -9 * DAY..-2 * DAY);
    rejection(
        &leaf,
        &[&ended],
        "the validity periods of the certificate and an intermediate CA",
    );
}

#[tokio::test]
async fn server_keeps_its_certificate_if_the_new_one_is_only_for_clients() {
    let ca = Ca::new("root");
    let root = ca.root(LONG);
    let directory = Directory::new(&ca.issue("old", VALID, BOTH), &[], &[&root]);
    let (client, server) = (directory.load(), directory.load());
    let done = handshake(&client, &server, Expected::HostName).await;
    done.expect("accepted");

    directory.write(&ca.issue("new", VALID, &[ClientAuth]), &[], &[&root]);
    let is_new = || client.current().identity().as_str() == "spiffe://corp/new";
    wait_until("the new certificate", is_new).await;
    wait_until("a problem", || server.problem().is_some()).await;
    let reason = server.problem().expect("a problem").reason;
    assert!(reason.contains("lacks serverAuth"), "{reason}");
    let seen = handshake(&client, &server, Expected::HostName).await;
    assert_eq!(seen.expect("accepted"), "spiffe://corp/new");
}

#[tokio::test]
async fn server_rejects_client_certificate_from_untrusted_ca() {
    let (ours, theirs) = (Ca::new("ours"), Ca::new("theirs"));
    let (our_root, their_root) = (ours.root(LONG), theirs.root(LONG));
    let both_roots = [our_root.as_str(), their_root.as_str()];
    // The client trusts both CAs, so only the server can reject the handshake.
    let client = Directory::new(&theirs.issue("client", VALID, BOTH), &[], &both_roots);
    let leaf = ours.issue("server", VALID, BOTH);

    let trusting = Directory::new(&leaf, &[], &both_roots);
    let done = handshake(&client.load(), &trusting.load(), Expected::HostName).await;
    assert_eq!(done.expect("accepted"), "spiffe://corp/client");

    let strict = Directory::new(&leaf, &[], &[&our_root]);
    let done = handshake(&client.load(), &strict.load(), Expected::HostName).await;
    let (_, server_error) = done.expect_err("rejected");
    assert!(!server_error.is_empty());
}
