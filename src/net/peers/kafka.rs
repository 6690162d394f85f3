//! Connections on which one node sends Kafka requests to another. They use the same port and handshake as all other
//! connections between nodes. The handshake authenticates both nodes, so no Kafka client credentials are needed.
//!
//! This module runs on the control core's thread. It keeps no state for a connection after the handshake.

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::time::Duration;

use highwater_metadata::image::Endpoint;
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::tls::Tls;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::{ACCEPTED_MAX, Peers, PeersInner};
use crate::CallError;
use crate::auth::{Purpose, Refusal, VERSION_KAFKA};

/// One end of an authenticated connection for Kafka requests.
#[derive(Debug)]
pub struct KafkaStream {
    /// The connected socket.
    pub socket: OwnedFd,
    /// The TLS settings, if the nodes agreed on TLS. A TLS handshake with these settings must precede all other
    /// traffic.
    pub tls: Option<Tls>,
}

/// A blocking byte stream.
pub trait Blocking: Read + Write + Send + Debug {}

impl<S: Read + Write + Send + Debug> Blocking for S {}

impl KafkaStream {
    /// Converts this connection into a blocking stream. Each read and write waits for at most `timeout`. Call this only
    /// on the node that opened the connection.
    pub fn into_blocking(self, timeout: Duration) -> io::Result<Box<dyn Blocking>> {
        let socket = socket2::Socket::from(self.socket);
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        match self.tls {
            None => Ok(Box::new(socket)),
            #[cfg(feature = "tls")]
            Some(Tls::Client(config)) => {
                let session = rustls::ClientConnection::new(config, crate::tls::server_name())
                    .map_err(io::Error::other)?;
                Ok(Box::new(rustls::StreamOwned::new(session, socket)))
            }
            Some(_) => Err(io::Error::other("this is not the dialer's end of the connection")),
        }
    }
}

impl Peers {
    /// Begins to accept Kafka connections from the other nodes of this cluster, and returns the channel that delivers
    /// them.
    pub fn take_kafka(&self) -> mpsc::Receiver<KafkaStream> {
        let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
        self.inner.kafka.replace(Some(sender));
        receiver
    }

    /// Opens a Kafka connection to another node. Returns `None` if that node's release does not
    /// support such connections.
    ///
    /// # Errors
    /// When the other node cannot be reached or refuses the connection.
    pub async fn open_kafka(&self, to: NodeId, at: &Endpoint) -> Result<Option<KafkaStream>, CallError> {
        let inner = &self.inner;
        let dialed = inner.dial_member(at, to, Purpose::Kafka).await?;
        inner.count_stream(to, dialed.tls.as_ref());
        let socket =
            dialed.stream.into_std().map_err(|error| CallError::Unreachable(error.to_string()))?.into();
        Ok((dialed.negotiated.peer.version >= VERSION_KAFKA)
            .then_some(KafkaStream { socket, tls: dialed.tls }))
    }
}

impl PeersInner {
    pub(super) fn kafka_refusal(&self) -> Option<Refusal> {
        match &*self.kafka.borrow() {
            Some(accepted) => (accepted.capacity() == 0).then_some(Refusal::TooManyConnections),
            None => Some(Refusal::NoSuchShard),
        }
    }

    pub(super) fn deliver_kafka_connection(&self, socket: TcpStream, from: NodeId, tls: Option<Tls>) {
        self.count_stream(from, tls.as_ref());
        if let (Some(accepted), Ok(socket)) = (&*self.kafka.borrow(), socket.into_std()) {
            // If the queue has filled up since the verdict, the connection is closed and the dialer retries.
            let _ = accepted.try_send(KafkaStream { socket: socket.into(), tls });
        }
    }
}
