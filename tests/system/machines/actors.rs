//! The processes of a scenario that are not replicas: instances, callers, deploy scripts, readers.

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

/// The first argument of this program when it runs as such a process. The second argument is a
/// [`Actor`] as JSON.
pub(crate) const ACTOR_ARG: &str = "play";

/// The name of the service that the instances serve.
pub(crate) const SERVICE: &str = "catalog";

/// The kind of a process, with its settings.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Actor {
    Instance(Instance),
    Caller(Caller),
    Script(Script),
    Reader(Reader),
}

/// Runs as this kind of process until stdin closes.
pub(crate) fn run(actor: &str) -> ExitCode {
    let actor: Actor = serde_json::from_str(actor).expect("a part as JSON");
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
    // Ends the process at once, also if other threads still run.
    std::process::exit(0)
}

/// Waits until stdin closes.
async fn wait_for_stdin_close() {
    let (say, observed) = oneshot::channel();
    std::thread::spawn(move || {
        // An error counts as the end of stdin.
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        let _ = say.send(());
    });
    let _ = observed.await;
}
