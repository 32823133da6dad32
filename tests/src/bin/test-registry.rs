//! Runs a registry on behalf of JavaScript and Python tests.
//!
//! On startup, this prints one line of JSON, such as `{"replicas": [{"id": 1, "address":
//! "127.64.0.1:17070"}], "certificates": null}`. Each replica has an additional field for every
//! protocol in `--ports`. With `--tls`, `certificates` is a directory containing the CA in `ca` and
//! an operator certificate in `operator-ann`.
//!
//! Replicas are initially stopped. Control them by writing commands such as `start 1 2 3` to stdin;
//! each prints `true` when it completes. Closing stdin or sending an invalid command terminates
//! this process and all replicas.
//!
//! | Command | Effect |
//! |---|---|
//! | `start` | Starts the replicas and waits until they're ready |
//! | `launch` | Starts them without waiting |
//! | `kill`, `freeze`, `thaw` | Sends SIGKILL, SIGSTOP or SIGCONT |
//! | `destroy` | Kills them and deletes their data |

#![allow(clippy::print_stdout, reason = "stdout is the interface")]

use std::error::Error;
use std::path::PathBuf;

use clap::Parser;
use serde_json::{Value, json};
use trimtab_tests::harness::Harness;
use trimtab_tests::registry::Registry;

/// Run a test registry. See tests/src/bin/test-registry.rs for the stdin/stdout protocol
#[derive(Parser)]
struct Args {
    /// Path to the `trimtab` binary
    program: PathBuf,
    /// An existing directory for data and logs
    directory: PathBuf,
    /// Number of replicas
    #[arg(long, default_value_t = 1)]
    replicas: u64,
    /// Use TLS
    #[arg(long)]
    tls: bool,
    /// Additional protocols to serve: xds, dns, eureka, http
    #[arg(long, value_delimiter = ',', value_parser = port)]
    ports: Vec<&'static str>,
    /// Extra flags for `trimtab serve`
    #[arg(last = true)]
    flags: Vec<String>,
}

fn port(name: &str) -> Result<&'static str, &'static str> {
    let mut known = ["xds", "dns", "eureka", "http"].into_iter();
    let port = known.find(|known| *known == name);
    port.ok_or("must be xds, dns, eureka or http")
}

fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let harness = Harness::replicas(args.replicas).directory(&args.directory);
    let harness = harness.ports(&args.ports).flags(&args.flags);
    let harness = if args.tls { harness.tls() } else { harness };
    let mut registry = harness.prepare(&args.program);
    println!("{}", describe(&registry, &args));
    for line in std::io::stdin().lines() {
        let line = line?;
        let (command, ids) = line.split_once(' ').ok_or("a command needs replica ids")?;
        let ids: Vec<u64> = ids.split(' ').map(str::parse).collect::<Result<_, _>>()?;
        for &id in &ids {
            match command {
                "start" | "launch" => _ = registry.launch(id),
                "kill" => registry.kill(id),
                "freeze" => registry.freeze(id),
                "thaw" => registry.thaw(id),
                "destroy" => registry.lose_data(id),
                _ => return Err(format!("unknown command {command:?}").into()),
            }
        }
        if command == "start" {
            registry.wait_until_ready(&ids);
        }
        println!("true");
    }
    Ok(())
}

fn describe(registry: &Registry, args: &Args) -> Value {
    let replicas = registry.ids().into_iter().map(|id| {
        let mut replica = json!({ "id": id, "address": registry.address(id) });
        for name in &args.ports {
            replica[name] = registry.port(id, name).into();
        }
        replica
    });
    let certificates = args.tls.then(|| registry.certificates().directory());
    json!({ "replicas": Value::from_iter(replicas), "certificates": certificates })
}
