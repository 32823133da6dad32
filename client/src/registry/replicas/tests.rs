//! Tests for replica failover and retry safety.

use std::time::SystemTime;

use trimtab_tls::Role;
use trimtab_tls::credentials::GRACE_MAX;
use trimtab_tls::issue::Authority;

use super::*;
use crate::registry::failed_attempt::PUSHBACK;

#[tokio::test]
async fn endpoints_are_read_with_and_without_scheme() {
    let replicas = Replicas::parse("127.0.0.1:7070, http://127.0.0.1:7071/,[::1]:7072").unwrap();
    let read: Vec<_> = replicas.endpoints().collect();
    assert_eq!(read, ["127.0.0.1:7070", "127.0.0.1:7071", "[::1]:7072"]);
}

#[tokio::test]
async fn error_includes_the_invalid_endpoint() {
    for bad in ["", "127.0.0.1", "https://127.0.0.1:1", "a b:1"] {
        let error = Replicas::parse(bad).unwrap_err();
        assert!(matches!(error, Error::Invalid(_)), "{bad}: {error}");
        assert!(error.to_string().contains(bad), "{bad}: {error}");
    }
}

#[tokio::test]
async fn requests_that_fail_at_the_same_replica_fail_over_once() {
    let replicas = Replicas::parse("127.0.0.1:1,127.0.0.1:2,127.0.0.1:3").unwrap();
    let (connection, _) = replicas.channel();
    replicas.fail_over(connection);
    replicas.fail_over(connection);
    assert_eq!(replicas.current(), 1);
    assert_eq!(replicas.clone().starting_at(5).current(), 2);
}

#[tokio::test]
async fn rejected_request_is_not_retried() {
    let replicas = Replicas::parse("127.0.0.1:1,127.0.0.1:2").unwrap();
    let error = replicas
        .call::<(), _, _>("Shift", Retry::Idempotent, DEFAULT_TIMEOUT, |_| async {
            Err(Status::failed_precondition("2 ready, 10 needed"))
        })
        .await
        .unwrap_err();
    assert!(matches!(&error, Error::Rejected(text) if text.message == "2 ready, 10 needed"));
    assert_eq!(replicas.current(), 0);
}

#[tokio::test(start_paused = true)]
async fn retries_until_the_deadline_and_reports_each_replica() {
    let replicas = Replicas::parse("127.0.0.1:1,127.0.0.1:2").unwrap();
    let error = replicas
        .call::<(), _, _>("Resolve", Retry::ReadOnly, DEFAULT_TIMEOUT, |_| async {
            Err(Status::unavailable("no quorum"))
        })
        .await
        .unwrap_err();
    let Error::Unavailable { after, errors, .. } = error else {
        panic!("{error}");
    };
    assert!(after >= DEFAULT_TIMEOUT);
    assert_eq!(errors.0.len(), 2);
    assert_eq!(errors.0[1].error, "no quorum");
}

#[tokio::test(start_paused = true)]
async fn lost_response_to_a_non_idempotent_request_is_an_unknown_outcome() {
    let replicas = Replicas::parse("127.0.0.1:1,127.0.0.1:2").unwrap();
    let mut attempts = 0;
    let error = replicas
        .call::<(), _, _>("Shift", Retry::OnlyIfNotSent, DEFAULT_TIMEOUT, |_| {
            attempts += 1;
            std::future::pending()
        })
        .await
        .unwrap_err();
    assert!(matches!(error, Error::UnknownOutcome { .. }), "{error}");
    assert_eq!(attempts, 1);
}

#[tokio::test(start_paused = true)]
async fn change_that_may_have_been_processed_is_an_unknown_outcome() {
    let replicas = Replicas::parse("127.0.0.1:1,127.0.0.1:2").unwrap();
    let mut attempts = 0;
    let error = replicas
        .call::<(), _, _>("Shift", Retry::Idempotent, DEFAULT_TIMEOUT, |_| {
            attempts += 1;
            let status = match attempts {
                1 => Status::unknown("leadership was lost"),
                _ => Status::unavailable("no quorum"),
            };
            async { Err(status) }
        })
        .await
        .unwrap_err();
    assert!(matches!(error, Error::UnknownOutcome { .. }), "{error}");
    assert!(error.to_string().contains("no quorum"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn retries_honor_server_pushback() {
    let replicas = Replicas::parse("127.0.0.1:1,127.0.0.1:2").unwrap();
    let busy = || {
        let mut status = Status::resource_exhausted("too many requests wait");
        status
            .metadata_mut()
            .insert(PUSHBACK, "400".parse().unwrap());
        status
    };
    let started = Instant::now();
    let mut attempts = 0;
    let responded = replicas
        .call("Register", Retry::OnlyIfNotSent, DEFAULT_TIMEOUT, |_| {
            attempts += 1;
            let result = if attempts > 2 {
                Ok(Response::new(7))
            } else {
                Err(busy())
            };
            async { result }
        })
        .await;
    assert_eq!(responded.unwrap(), 7);
    assert!(
        started.elapsed() >= Duration::from_millis(400),
        "{:?}",
        started.elapsed()
    );

    let error = replicas
        .call::<(), _, _>("Register", Retry::Idempotent, DEFAULT_TIMEOUT, |_| async {
            Err(busy())
        })
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    // Without a pushback, the error is permanent.
    let error = replicas
        .call::<(), _, _>("Register", Retry::Idempotent, DEFAULT_TIMEOUT, |_| async {
            Err(Status::resource_exhausted("20,000 instances"))
        })
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Other(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn revocations_are_cleared_after_a_long_outage() {
    let directory = tempfile::tempdir().unwrap();
    let (ca, from) = (Authority::new().unwrap(), SystemTime::now());
    let issued = ca.issue(&Role::Reader(None), &[], from, Duration::from_secs(3_600));
    issued.unwrap().write(directory.path()).unwrap();
    let credentials = Credentials::load(directory.path(), GRACE_MAX).unwrap();
    let replicas = Replicas::parse("127.0.0.1:1,127.0.0.1:2").unwrap();
    let replicas = replicas.with_tls(&credentials);
    let one = "spiffe://trimtab/replica/1";
    let is_revoked = || credentials.is_revoked(&one.into());

    // Each response from a replica restarts the timer.
    for _ in 0..2 {
        let identities = vec![one.to_owned()];
        replicas.set_revoked(&wire::RevokedIdentities {
            identities,
            ..Default::default()
        });
        replicas.fail_over(replicas.channel().0);
        sleep(FORGET_REVOKED_AFTER / 2).await;
        replicas.fail_over(replicas.channel().0);
        assert!(is_revoked());
    }
    sleep(FORGET_REVOKED_AFTER / 2).await;
    replicas.fail_over(replicas.channel().0);
    assert!(!is_revoked());
}

#[tokio::test(start_paused = true)]
async fn unresponsive_replica_does_not_extend_the_next_replicas_timeout() {
    let replicas = Replicas::parse("127.0.0.1:1,127.0.0.1:2").unwrap();
    let usual = Duration::from_secs(1);
    let seconds_until_failover = async || {
        let (connection, started) = (replicas.channel().0, Instant::now());
        let attempt = replicas.await_response::<()>(usual, Duration::MAX, std::future::pending());
        attempt.await.unwrap_err();
        replicas.fail_over(connection);
        started.elapsed().as_secs()
    };
    for expected in [1, 1, 4, 5] {
        assert_eq!(seconds_until_failover().await, expected);
    }
    let responded = replicas.await_response(usual, Duration::MAX, async { Ok(()) });
    responded.await.unwrap();
    for expected in [1, 1] {
        assert_eq!(seconds_until_failover().await, expected);
    }
}
