//! Lets `axum::serve` accept an instance's connections.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};

use crate::incoming::connection::{Caller, IncomingConnection};
use crate::incoming::listener::Incoming;

impl Listener for Incoming {
    type Io = IncomingConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (IncomingConnection, SocketAddr) {
        let connection = poll_fn(|cx| self.poll_accept(cx)).await;
        let address = connection.caller().address();
        (connection, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl Connected<IncomingStream<'_, Incoming>> for Caller {
    fn connect_info(stream: IncomingStream<'_, Incoming>) -> Self {
        stream.io().caller().clone()
    }
}
