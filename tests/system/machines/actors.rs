//! The processes that use the registry: instances, callers, deploy scripts and readers.

mod caller;
mod instance;
mod reader;
mod script;

use std::process::ExitCode;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

pub(crate) use caller::Caller;
pub(crate) use instance::Instance;
pub(crate) use reader::Reader;
pub(crate) use script::{Script, text as route_text};

/// First argument that makes the test binary run as an actor. The second is an [`Actor`] as JSON.
pub(crate) const ACTOR_ARG: &str = "actor";

pub(crate) const SERVICE: &str = "catalog";

/// An actor's role and configuration.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Actor {
    Instance(Instance),
    Caller(Caller),
    Script(Script),
    Reader(Reader),
}

/// Runs the JSON-encoded actor until stdin closes.
pub(crate) fn run(actor: &str) -> ExitCode {
    let actor: Actor = serde_json::from_str(actor).expect("an actor as JSON");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.expect("a runtime").block_on(async {
        match actor {
            Actor::Instance(instance) => instance.run().await,
            Actor::Caller(caller) => caller.run().await,
            Actor::Script(script) => script.run().await,
            Actor::Reader(reader) => reader.run().await,
        }
    });
    // Exit without waiting for background threads.
    std::process::exit(0)
}

async fn wait_for_stdin_close() {
    let (sender, observed) = oneshot::channel();
    std::thread::spawn(move || {
        // Treat a read error as EOF.
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        let _ = sender.send(());
    });
    let _ = observed.await;
}
