//! Serves DNS over UDP.
//!
//! Resolvers ignore a response unless it comes from the address that they queried. On a wildcard
//! socket, the kernel would pick the source address from its routing table, so this module sets it
//! explicitly.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::slice;

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tracing::debug;

/// A UDP socket that reports each datagram's destination address.
#[derive(Debug)]
pub(super) struct Socket {
    socket: UdpSocket,
    state: UdpSocketState,
}

impl Socket {
    pub(super) async fn bind(address: SocketAddr) -> io::Result<Socket> {
        let socket = UdpSocket::bind(address).await?;
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Socket { socket, state })
    }

    /// Serves queries until the future is dropped, calling `respond` with each query and its source
    /// address.
    pub(super) async fn serve(self, respond: impl Fn(&[u8], IpAddr) -> Option<Vec<u8>>) {
        let mut buffer = vec![0; usize::from(u16::MAX)];
        loop {
            let received = match self.receive(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    debug!(%error, "failed to receive DNS query");
                    continue;
                }
            };
            // The kernel may coalesce several datagrams from the same sender into one buffer (GRO).
            for query in buffer[..received.len].chunks(received.stride.max(1)) {
                if let Some(response) = respond(query, received.addr.ip())
                    && let Err(error) = self.send(&response, &received).await
                {
                    debug!(%error, to = %received.addr, "failed to send DNS response");
                }
            }
        }
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<RecvMeta> {
        let mut received = RecvMeta::default();
        let receive = || {
            let buffers = &mut [IoSliceMut::new(buffer)];
            let received = slice::from_mut(&mut received);
            self.state.recv((&self.socket).into(), buffers, received)
        };
        self.socket.async_io(Interest::READABLE, receive).await?;
        Ok(received)
    }

    async fn send(&self, response: &[u8], query: &RecvMeta) -> io::Result<()> {
        let transmit = Transmit {
            destination: query.addr,
            ecn: None,
            contents: response,
            segment_size: None,
            src_ip: query.dst_ip,
        };
        let send = || self.state.try_send((&self.socket).into(), &transmit);
        self.socket.async_io(Interest::WRITABLE, send).await
    }
}
