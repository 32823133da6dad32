//! A TCP proxy that injects network and host faults in front of an instance.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Duration, sleep};
use trimtab_tests::address::unused_address;

/// How the proxy forwards bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyMode {
    Clear,
    /// Stalls both directions without closing connections, like a power loss or SIGSTOP.
    Blocked,
    /// Resets each connection after this many response bytes.
    ResetAfter(usize),
    /// Delays each chunk by the given duration.
    Delayed(Duration),
    /// Closes the listener and all connections.
    Closed,
}

/// A fault-injecting proxy that listens on its own address.
pub struct FaultProxy {
    address: SocketAddr,
    mode: watch::Sender<ProxyMode>,
    counts: Arc<Counts>,
    relay: JoinHandle<()>,
}

/// Connection counters.
#[derive(Default)]
struct Counts {
    accepted: AtomicU64,
    ended: AtomicU64,
}

impl FaultProxy {
    pub async fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind(unused_address()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mode = watch::Sender::new(ProxyMode::Clear);
        let counts = Arc::new(Counts::default());
        let connections = Arc::clone(&counts);
        let relay = relay(
            address,
            Some(listener),
            server,
            mode.subscribe(),
            connections,
        );
        Self {
            address,
            mode,
            counts,
            relay: tokio::spawn(relay),
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the total number of accepted connections.
    pub fn accepted(&self) -> u64 {
        self.counts.accepted.load(Ordering::SeqCst)
    }

    /// Returns whether any connection is open.
    pub fn is_in_use(&self) -> bool {
        self.counts.ended.load(Ordering::SeqCst) < self.accepted()
    }

    pub fn set(&self, mode: ProxyMode) {
        self.mode.send_replace(mode);
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.relay.abort();
    }
}

async fn relay(
    address: SocketAddr,
    mut listener: Option<TcpListener>,
    server: SocketAddr,
    mut mode: watch::Receiver<ProxyMode>,
    counts: Arc<Counts>,
) {
    loop {
        let now = *mode.borrow_and_update();
        if now == ProxyMode::Closed {
            // `proxy_connection` takes care of closing established connections.
            listener = None;
            if mode.changed().await.is_err() {
                return;
            }
            continue;
        }
        let open = match listener.take() {
            Some(open) => open,
            None => listen(address).await,
        };
        tokio::select! {
            accepted = open.accept() => {
                let (stream, _) = accepted.unwrap();
                counts.accepted.fetch_add(1, Ordering::SeqCst);
                let (mode, counts) = (mode.clone(), Arc::clone(&counts));
                tokio::spawn(async move {
                    proxy_connection(stream, server, mode).await;
                    counts.ended.fetch_add(1, Ordering::SeqCst);
                });
            }
            changed = mode.changed() => {
                if changed.is_err() {
                    return;
                }
            }
        }
        listener = Some(open);
    }
}

async fn listen(address: SocketAddr) -> TcpListener {
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            // Earlier connections may still use the address.
            Err(_) => sleep(Duration::from_millis(5)).await,
        }
    }
}

/// Forwards data until either side disconnects or the mode becomes `Closed`.
async fn proxy_connection(near: TcpStream, server: SocketAddr, mode: watch::Receiver<ProxyMode>) {
    let far = TcpStream::connect(server).await.unwrap();
    near.set_nodelay(true).unwrap();
    far.set_nodelay(true).unwrap();
    // Reset the connection on drop, as if the process had been killed.
    near.set_zero_linger().unwrap();
    let (near_read, near_write) = near.into_split();
    let (far_read, far_write) = far.into_split();
    let mut ends = mode.clone();
    tokio::select! {
        () = forward(near_read, far_write, mode.clone(), false) => {}
        () = forward(far_read, near_write, mode, true) => {}
        _ = ends.wait_for(|mode| *mode == ProxyMode::Closed) => {}
    }
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut mode: watch::Receiver<ProxyMode>,
    answers: bool,
) {
    let mut buffer = vec![0; 16 * 1024];
    let mut forwarded = 0;
    loop {
        let Ok(mut count @ 1..) = from.read(&mut buffer).await else {
            return;
        };
        let open = mode.wait_for(|mode| *mode != ProxyMode::Blocked);
        let Ok(now) = open.await.map(|now| *now) else {
            return;
        };
        let mut last = false;
        match now {
            ProxyMode::Delayed(time) => sleep(time).await,
            ProxyMode::ResetAfter(bytes) if answers => {
                last = forwarded + count >= bytes;
                count = count.min(bytes.saturating_sub(forwarded));
            }
            _ => {}
        }
        forwarded += count;
        if to.write_all(&buffer[..count]).await.is_err() || last {
            return;
        }
    }
}
