//! The application that `trimtab run` supervises in these tests.
//!
//! It takes instructions from the test over a control connection and reports events, such as
//! signals, back to it. To avoid building a second binary, the test binary re-executes itself.

use std::env;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Lines,
};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tls::Credentials;
use trimtab_tls::accept::{AcceptOptions, accept};
use trimtab_tls::credentials::GRACE_MAX;

/// Environment variable that holds the control connection's address.
const CONTROL: &str = "TEST_PROGRAM_CONTROL";

/// A gRPC health service name that tests watch in order to hold a stream open.
pub(crate) const STREAM: &str = "stream";

/// Returns the command line that starts the test program.
pub(crate) fn command() -> Vec<String> {
    let current_exe = env::current_exe().unwrap();
    let mut command = vec![current_exe.to_str().unwrap().to_owned()];
    let arguments = [
        "--exact",
        "test_program::entry_point",
        "--ignored",
        "--nocapture",
    ];
    command.extend(arguments.map(str::to_owned));
    command
}

/// Accepts control connections from test programs.
pub(crate) struct Control {
    listener: TcpListener,
}

/// The test's end of a control connection.
pub(crate) struct TestProgram {
    pub(crate) process: i32,
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
}

impl Control {
    pub(crate) async fn open() -> Self {
        let listener = TcpListener::bind(unused_address()).await.unwrap();
        Self { listener }
    }

    /// Returns the environment variable to pass to the test program through its supervisor.
    pub(crate) fn environment(&self) -> (&'static str, String) {
        (CONTROL, self.listener.local_addr().unwrap().to_string())
    }

    /// Waits until the next test program connects.
    pub(crate) async fn program(&self) -> TestProgram {
        let accepted = timeout(WAIT_TIMEOUT, self.listener.accept()).await;
        let (stream, _) = accepted.expect("test program should connect").unwrap();
        let (reader, writer) = stream.into_split();
        let mut program = TestProgram {
            process: 0,
            lines: BufReader::new(reader).lines(),
            writer,
        };
        let first = program.line().await;
        program.process = first.strip_prefix("started ").unwrap().parse().unwrap();
        program
    }
}

impl TestProgram {
    /// Waits for the next line from the program.
    pub(crate) async fn line(&mut self) -> String {
        let line = timeout(WAIT_TIMEOUT, self.lines.next_line()).await;
        line.expect("a line").unwrap().expect("a connection")
    }

    /// Reads lines until the program sends `expected`.
    pub(crate) async fn until(&mut self, expected: &str) {
        let output = async { while self.line().await != expected {} };
        let output = timeout(WAIT_TIMEOUT, output).await;
        output.unwrap_or_else(|_| panic!("no line {expected:?} from the test program"));
    }

    pub(crate) async fn send(&mut self, instruction: &str) {
        let line = format!("{instruction}\n");
        self.writer.write_all(line.as_bytes()).await.unwrap();
    }

    /// Sends an instruction and returns the next line from the program.
    pub(crate) async fn request(&mut self, instruction: &str) -> String {
        self.send(instruction).await;
        self.line().await
    }

    /// Returns all unread lines, using a ping to flush any that are still in transit.
    pub(crate) async fn messages(&mut self) -> Vec<String> {
        self.send("ping").await;
        let mut output = Vec::new();
        loop {
            match self.line().await {
                line if line == "pong" => return output,
                line => output.push(line),
            }
        }
    }

    /// Waits for the program to exit.
    pub(crate) async fn wait_for_death(mut self) {
        let end = async { while let Ok(Some(_)) = self.lines.next_line().await {} };
        timeout(WAIT_TIMEOUT, end)
            .await
            .expect("test program should exit");
    }
}

/// The test program's `main`. Does nothing unless [`CONTROL`] is set.
#[test]
#[ignore = "entry point for the supervised process"]
fn entry_point() {
    let Ok(control) = env::var(CONTROL) else {
        return;
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    runtime.unwrap().block_on(run_child(&control));
}

async fn run_child(control: &str) {
    let (output, mut outbox) = mpsc::unbounded_channel::<String>();
    let signals = [
        ("TERM", SignalKind::terminate()),
        ("INT", SignalKind::interrupt()),
        ("QUIT", SignalKind::quit()),
        ("HUP", SignalKind::hangup()),
        ("USR1", SignalKind::user_defined1()),
        ("USR2", SignalKind::user_defined2()),
        ("WINCH", SignalKind::window_change()),
        ("TTIN", SignalKind::from_raw(Signal::TTIN.as_raw())),
        ("ABRT", SignalKind::from_raw(Signal::ABORT.as_raw())),
        ("40", SignalKind::from_raw(40)),
    ];
    for (name, kind) in signals {
        let (mut signals, output) = (signal(kind).unwrap(), output.clone());
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                let _ = output.send(format!("signal {name}"));
            }
        });
    }
    let stream = TcpStream::connect(control).await.unwrap();
    let (reader, mut writer) = stream.into_split();
    let mut instructions = BufReader::new(reader).lines();
    output
        .send(format!("started {}", std::process::id()))
        .unwrap();
    let is_healthy = Arc::new(AtomicBool::new(true));
    loop {
        tokio::select! {
            biased;
            Some(line) = outbox.recv() => {
                writer.write_all(format!("{line}\n").as_bytes()).await.unwrap();
            }
            instruction = instructions.next_line() => match instruction {
                Ok(Some(instruction)) => handle_command(&instruction, &is_healthy, &output).await,
                // The test has ended.
                _ => std::process::exit(0),
            }
        }
    }
}

async fn handle_command(
    instruction: &str,
    is_healthy: &Arc<AtomicBool>,
    output: &mpsc::UnboundedSender<String>,
) {
    let (verb, rest) = instruction.split_once(' ').unwrap_or((instruction, ""));
    match verb {
        "ping" => output.send("pong".into()).unwrap(),
        "serve" => serve(None, Arc::clone(is_healthy), output.clone()).await,
        // The argument is a certificate directory.
        "serve-tls" => {
            let credentials = Credentials::load(Path::new(rest), GRACE_MAX).unwrap();
            serve(Some(credentials), Arc::clone(is_healthy), output.clone()).await;
        }
        "parent" => output
            .send(std::os::unix::process::parent_id().to_string())
            .unwrap(),
        "serve-grpc" => serve_grpc(Arc::clone(is_healthy)).await,
        "healthy" => is_healthy.store(true, Ordering::SeqCst),
        "unhealthy" => is_healthy.store(false, Ordering::SeqCst),
        "exit" => std::process::exit(rest.parse().unwrap()),
        "env" => {
            let value = env::var(rest).unwrap_or_else(|_| "(unset)".into());
            output.send(value).unwrap();
        }
        // The child shares this process group, but keeps running if this process exits.
        "spawn-child" => {
            let mut child = Command::new("sleep").arg("600").spawn().unwrap();
            output.send(child.id().to_string()).unwrap();
            std::thread::spawn(move || child.wait());
        }
        "orphan" => {
            let script = "sleep 0 & exec true";
            let status = Command::new("sh").args(["-c", script]).status().unwrap();
            output.send(format!("left an orphan: {status}")).unwrap();
        }
        "zombies" => {
            while count_init_zombies() > 0 {
                sleep(Duration::from_millis(10)).await;
            }
            output.send("none".into()).unwrap();
        }
        other => panic!("unknown instruction {other:?}"),
    }
}

/// Serves HTTP, or HTTPS with `credentials`.
async fn serve(
    credentials: Option<Credentials>,
    is_healthy: Arc<AtomicBool>,
    output: mpsc::UnboundedSender<String>,
) {
    let listener = listen().await;
    let options = AcceptOptions {
        protocols: &["http/1.1"],
        allow_anonymous: true,
        allow_plaintext: false,
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (credentials, is_healthy, output) =
                (credentials.clone(), is_healthy.clone(), output.clone());
            tokio::spawn(async move {
                let Some(credentials) = credentials else {
                    return respond(stream, &is_healthy, &output).await;
                };
                if let Ok((stream, _)) = accept(stream, &credentials, options).await {
                    respond(stream, &is_healthy, &output).await;
                }
            });
        }
    });
}

/// Serves one request with 200 if healthy or 503 if not, and reports `requested` to the test.
async fn respond(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    is_healthy: &AtomicBool,
    output: &mpsc::UnboundedSender<String>,
) {
    let mut seen = Vec::new();
    while !seen.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => seen.push(byte),
            // TCP health checks disconnect without sending a request.
            Err(_) => return,
        }
    }
    let response = if is_healthy.load(Ordering::SeqCst) {
        "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"
    } else {
        "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n"
    };
    let _ = stream.write_all(response.as_bytes()).await;
    let _ = stream.shutdown().await;
    let _ = output.send("requested".into());
}

/// Serves gRPC health checks. [`STREAM`] is `SERVING` until the first `unhealthy` instruction.
async fn serve_grpc(is_healthy: Arc<AtomicBool>) {
    let (reporter, service) = tonic_health::server::health_reporter();
    let serving = tonic_health::ServingStatus::Serving;
    reporter.set_service_status(STREAM, serving).await;
    tokio::spawn(async move {
        while is_healthy.load(Ordering::SeqCst) {
            sleep(Duration::from_millis(10)).await;
        }
        let not_serving = tonic_health::ServingStatus::NotServing;
        reporter.set_service_status(STREAM, not_serving).await;
    });
    let incoming = tonic::transport::server::TcpIncoming::from(listen().await);
    let server = tonic::transport::Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(incoming));
}

async fn listen() -> TcpListener {
    let address = env::var("TRIMTAB_ADDRESS").unwrap();
    TcpListener::bind(address).await.unwrap()
}

fn count_init_zombies() -> usize {
    let processes = std::fs::read_dir("/proc").unwrap();
    let stats = processes.filter_map(|entry| {
        let path = entry.ok()?.path().join("stat");
        std::fs::read_to_string(path).ok()
    });
    stats
        .filter(|stat| {
            // The state and parent PID follow the parenthesized command name.
            let (_, rest) = stat.rsplit_once(") ").unwrap_or_default();
            rest.starts_with("Z 1 ")
        })
        .count()
}
