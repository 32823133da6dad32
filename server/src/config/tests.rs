//! Configuration validation tests.

use super::*;

fn args() -> ServeArgs {
    ServeArgs::default()
}

fn peers(list: &str) -> Option<Vec<String>> {
    Some(list.split(',').map(str::to_owned).collect())
}

fn error_message(args: ServeArgs) -> String {
    args.resolve().expect_err("should be rejected").to_string()
}

#[test]
fn packaged_configuration_is_valid() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/trimtab.toml");
    let mut settings = read_file(path.as_ref()).expect("known settings");
    // The TLS directory only exists on a deployed replica.
    assert!(settings.tls.take().is_some());
    settings.insecure = true;
    assert_eq!(settings.check().expect("valid").members.len(), 3);
}

#[test]
fn no_arguments_mean_one_replica_on_loopback() {
    let config = args().resolve().expect("valid");
    assert_eq!(config.listen.to_string(), DEFAULT_LISTEN);
    assert_eq!(config.members.len(), 1);
    assert_eq!(config.advertise(), DEFAULT_LISTEN);
    assert_eq!(config.data_dir, PathBuf::from("trimtab-1.data"));
}

#[test]
fn listen_address_defaults_to_the_member_address() {
    let config = ServeArgs {
        id: Some(2),
        peers: peers("1=127.0.0.1:7071,2=127.0.0.1:7072"),
        ..args()
    }
    .resolve()
    .expect("valid");
    assert_eq!(config.listen.to_string(), "127.0.0.1:7072");
    assert_eq!(config.advertise(), "127.0.0.1:7072");
}

#[test]
fn public_listen_address_needs_a_flag() {
    let exposed = ServeArgs {
        listen: "0.0.0.0:7070".parse().ok(),
        advertise: Some("registry-1:7070".to_owned()),
        ..args()
    };
    assert!(error_message(exposed.clone()).contains("--insecure"));
    let config = ServeArgs {
        insecure: true,
        ..exposed
    }
    .resolve()
    .expect("valid");
    assert_eq!(config.advertise(), "registry-1:7070");
}

#[test]
fn conflicting_settings_are_rejected() {
    let absent = ServeArgs {
        id: Some(4),
        peers: peers("1=127.0.0.1:1,2=127.0.0.1:2"),
        ..args()
    };
    assert!(error_message(absent).contains("replica 4 is missing"));
    let twice = ServeArgs {
        peers: peers("1=127.0.0.1:1,1=127.0.0.1:2"),
        ..args()
    };
    assert!(error_message(twice).contains("duplicate replica ID"));
    let shared = ServeArgs {
        peers: peers("1=127.0.0.1:1,2=127.0.0.1:1"),
        ..args()
    };
    assert!(error_message(shared).contains("already used by replica 1"));
    let no_port = ServeArgs {
        peers: peers("1=localhost"),
        ..args()
    };
    assert!(error_message(no_port).contains("HOST:PORT"));
    let disagreeing = ServeArgs {
        advertise: Some("127.0.0.1:9".to_owned()),
        peers: peers("1=127.0.0.1:1"),
        ..args()
    };
    assert!(error_message(disagreeing).contains("must match replica 1's address"));
    let unspecified = ServeArgs {
        listen: "0.0.0.0:7070".parse().ok(),
        insecure: true,
        ..args()
    };
    assert!(error_message(unspecified).contains("--advertise"));
}

#[test]
fn flags_win_over_the_file_and_unknown_keys_are_rejected() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let path = directory.path().join("trimtab.toml");
    std::fs::write(
        &path,
        r#"
            id = 3
            data_dir = "from-file"
            peers = ["1=127.0.0.1:1", "3=127.0.0.1:3"]
            mass_expiry_hold = "5s"
        "#,
    )
    .expect("written");
    let config = ServeArgs {
        config: Some(path.clone()),
        data_dir: Some(PathBuf::from("from-flag")),
        mass_expiry_hold: Some("0s".to_owned()),
        ..args()
    }
    .resolve()
    .expect("valid");
    assert_eq!((config.id, config.members.len()), (ReplicaId(3), 2));
    assert_eq!(config.data_dir, PathBuf::from("from-flag"));
    assert_eq!(config.leases.mass_expiry_hold, Duration::ZERO);

    std::fs::write(&path, "lisen = \"127.0.0.1:1\"\n").expect("written");
    let misspelled = ServeArgs {
        config: Some(path),
        ..args()
    };
    assert!(error_message(misspelled).contains("unknown field `lisen`"));
}

#[test]
fn public_or_duplicate_listen_address_is_rejected() {
    let listeners = |dns: &str, http: &str, insecure| {
        let args = ServeArgs {
            xds: "127.0.0.1:7080".parse().ok(),
            dns: dns.parse().ok(),
            http: http.parse().ok(),
            insecure,
            ..args()
        };
        args.resolve().map_err(|error| error.to_string())
    };
    let exposed = listeners("0.0.0.0:53", "", false).expect_err("exposed");
    assert!(exposed.starts_with("invalid --dns") && exposed.contains("--insecure"));
    assert!(listeners("0.0.0.0:53", "", true).is_ok());
    let same = listeners("127.0.0.1:53", "127.0.0.1:53", false).expect_err("taken");
    assert!(same.contains("already used by --dns"), "{same}");
    assert!(listeners("127.0.0.1:7070", "", false).is_err());
    assert!(listeners("127.0.0.1:7080", "", false).is_err());
    assert!(listeners("127.0.0.1:0", "127.0.0.1:0", false).is_ok());
}

#[test]
fn memory_limit_in_bytes_is_rejected() {
    let error = error_message(ServeArgs {
        memory_limit: Some(1 << 30),
        ..args()
    });
    assert!(error.contains("the unit is MiB"), "{error}");
}

#[test]
fn invalid_mass_expiry_setting_is_rejected_with_its_value() {
    let error_message = |hold: &str| {
        error_message(ServeArgs {
            mass_expiry_hold: Some(hold.to_owned()),
            ..args()
        })
    };
    for (error, expected) in [
        (error_message("soon"), "invalid --mass-expiry-hold \"soon\""),
        (error_message("61m"), "at most 1h"),
    ] {
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn election_timeout_is_between_its_default_and_ten_seconds() {
    let with = |timeout: &str| ServeArgs {
        election_timeout: Some(timeout.to_owned()),
        ..args()
    };
    let config = with("2s").resolve().expect("valid");
    assert_eq!(config.election_timeout, Duration::from_secs(2));
    assert!(error_message(with("499ms")).contains("at least 500ms"));
    assert!(error_message(with("11s")).contains("at most 10s"));
}

#[test]
fn open_eureka_port_lets_other_machines_register_instances() {
    let main = "127.0.0.1:7070".parse().unwrap();
    for (eureka, is_local) in [
        (None, true),
        (Some("127.0.0.1:8761"), true),
        (Some("0.0.0.0:8761"), false),
    ] {
        let eureka = eureka.map(|address| address.parse().unwrap());
        let listeners = Listeners {
            eureka,
            xds: None,
            dns: None,
            http: None,
        };
        assert_eq!(listeners.has_only_local_instances(main), is_local);
    }
}

#[test]
fn syntax_error_gives_the_line_number_without_quoting_the_line() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let path = directory.path().join("trimtab.toml");
    for line in [
        "eureka_brige = \"http://ann:secret@old\"",
        "eureka_bridge = \"http://ann:secret@old",
    ] {
        std::fs::write(&path, format!("id = 1\n{line}\n")).expect("written");
        let error = error_message(ServeArgs {
            config: Some(path.clone()),
            ..args()
        });
        assert!(
            error.contains("line 2") && !error.contains("secret"),
            "{error}"
        );
    }
}

#[test]
fn bridge_credentials_only_come_from_a_file() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let path = directory.path().join("credentials");
    std::fs::write(&path, "ann:secret\n").expect("written");
    let with_url = |url: &str| ServeArgs {
        eureka: "127.0.0.1:8761".parse().ok(),
        eureka_bridge: Some(url.to_owned()),
        eureka_bridge_credentials_file: Some(path.clone()),
        ..args()
    };

    let config = with_url("http://old/eureka").resolve().expect("valid");
    assert_eq!(
        config.eureka.bridge_authorization.expect("a header"),
        "Basic YW5uOnNlY3JldA=="
    );
    let error = error_message(with_url("http://ann:secret@old/eureka"));
    assert!(
        error.contains("credentials-file") && !error.contains("secret"),
        "{error}"
    );
}
