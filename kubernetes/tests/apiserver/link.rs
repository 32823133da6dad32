//! A TCP proxy that injects faults between one scenario's sync controllers and the API server.

use std::net::SocketAddr;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use trimtab_tests::address::unused_address;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum State {
    Open,
    /// Closes all connections.
    Partitioned,
    /// Keeps connections open but forwards nothing.
    Hanging,
}

pub(crate) struct Link {
    pub(crate) address: SocketAddr,
    state: watch::Sender<State>,
}

impl Link {
    pub(crate) async fn to(target: SocketAddr) -> Self {
        let address = unused_address();
        let listener = TcpListener::bind(address).await.expect("a free address");
        let (state, receiver) = watch::channel(State::Open);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, target, receiver.clone()));
            }
        });
        Self { address, state }
    }

    pub(crate) fn set(&self, state: State) {
        self.state.send_replace(state);
    }
}

async fn forward(mut client: TcpStream, target: SocketAddr, mut state: watch::Receiver<State>) {
    let mut server = TcpStream::connect(target).await.expect("the apiserver");
    tokio::select! {
        biased;
        _ = state.wait_for(|state| *state != State::Open) => {}
        _ = copy_bidirectional(&mut client, &mut server) => return,
    }
    let _ended = state.wait_for(|state| *state != State::Hanging).await;
}
