//! Lets a node tell a peer's process from another one with the same identity, which runs from a copy of its disk.
//!
//! This code runs on the control core's thread, and decides nothing.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::image::Endpoint;
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::tls::Tls;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::dial::DialError;
use super::{Peers, PeersInner};
use crate::Class;
use crate::auth::{ClusterId, HandshakeOutcome, KnownPeer, PeerIdentity, Purpose};

/// Further connections are closed while so many wait, and their nodes try again.
const APPLICANTS_MAX: usize = 1024;
const ROOM_POLL: Duration = Duration::from_millis(20);

/// A connection that waits for [`Peers::admit`]. Dropping it closes it.
#[doc(hidden)]
pub struct Applicant(WaitingConnection);

enum WaitingConnection {
    /// A stream or a Kafka connection of another node.
    Accepted { socket: TcpStream, from: IpAddr, negotiated: Box<HandshakeOutcome>, tls: Option<Tls> },
    /// Any connection that this node has opened to a member.
    Dialed { peer: PeerIdentity, run: Option<u64>, admitted: oneshot::Sender<()> },
}

#[doc(hidden)]
impl Applicant {
    pub fn peer(&self) -> (PeerIdentity, Option<u64>) {
        match &self.0 {
            WaitingConnection::Accepted { negotiated, .. } => (negotiated.peer, negotiated.peer_run()),
            WaitingConnection::Dialed { peer, run, .. } => (*peer, *run),
        }
    }

    pub fn is_dialed(&self) -> bool {
        matches!(self.0, WaitingConnection::Dialed { .. })
    }
}

/// The process that listens at an address.
#[derive(Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Visited {
    pub peer: PeerIdentity,
    pub run: Option<u64>,
    /// `None` if it has refused the connection or the call.
    pub answer: Option<Bytes>,
}

#[doc(hidden)]
impl Peers {
    /// Shows the random number `run` in all handshakes, and returns the channel on which inbound streams and Kafka
    /// connections wait from now on, as do all connections that this node opens to a member.
    pub fn take_applicants(&self, run: u64) -> mpsc::Receiver<Applicant> {
        self.inner.change_credentials(|credentials| credentials.offer.run = Some(run));
        let (sender, receiver) = mpsc::channel(APPLICANTS_MAX);
        self.inner.applicants.replace(Some(sender));
        receiver
    }

    pub fn admit(&self, applicant: Applicant) {
        self.inner.deliver(applicant);
    }

    /// Closes the connections over which this node calls another process of `node` than `run`.
    pub fn close_other_runs(&self, node: NodeId, run: Option<u64>) {
        let why = "another process answers at the node's address";
        self.inner
            .close_links(|of, link| of == node && link.disk.get().is_some() && link.run.get() != run, why);
        #[cfg(feature = "quic")]
        self.inner.forget_routes(node, |of| of != run);
    }

    /// Makes all attempts to connect to these addresses fail.
    pub fn avoid(&self, addresses: Vec<Endpoint>) {
        self.inner.avoided.replace(addresses);
    }

    /// Calls whoever is at an address, as a node of `cluster`. Returns `None` if no node with the secret is there.
    pub async fn visit(
        &self,
        at: &Endpoint,
        cluster: Option<ClusterId>,
        kind: u16,
        body: Bytes,
    ) -> Option<Visited> {
        let inner = &self.inner;
        // A lack of room here says nothing about that address.
        let _one = loop {
            match inner.one_off() {
                Ok(one) => break one,
                Err(_) => tokio::time::sleep(ROOM_POLL).await,
            }
        };
        let me = PeerIdentity { cluster, ..inner.me.get() };
        let dialed = inner.shake_hands(at, None, Purpose::Calls, me, &|_| KnownPeer::default()).await;
        let dialed = dialed.map_err(|error| inner.dial_failure(at, &error)).ok()?;
        let mut visited =
            Visited { peer: dialed.negotiated.peer, run: dialed.negotiated.peer_run(), answer: None };
        if dialed.negotiated.refusal.is_none() {
            let connection =
                inner.open_channel(dialed).await.map_err(|error| inner.dial_failure(at, &error)).ok()?;
            let called =
                inner.call_once(connection, Class::Urgent, kind, body, inner.config.connect_timeout).await;
            visited.answer = called.ok().map(|(_, answer)| answer);
        }
        Some(visited)
    }
}

impl PeersInner {
    pub(super) fn vet(
        &self,
        socket: TcpStream,
        from: IpAddr,
        negotiated: HandshakeOutcome,
        tls: Option<Tls>,
    ) {
        let applicant =
            Applicant(WaitingConnection::Accepted { socket, from, negotiated: Box::new(negotiated), tls });
        match &*self.applicants.borrow() {
            Some(applicants) => drop(applicants.try_send(applicant)),
            None => self.deliver(applicant),
        }
    }

    /// Waits until a connection that this node has opened may be used. A host name can lead each one to another process.
    pub(super) async fn vet_dialed(&self, peer: PeerIdentity, run: Option<u64>) -> Result<(), DialError> {
        // A node that is in no cluster yet answers no visit, and neither votes nor acknowledges.
        let Some(applicants) = self.applicants.borrow().clone().filter(|_| peer.cluster.is_some()) else {
            return Ok(());
        };
        let (admitted, verdict) = oneshot::channel();
        drop(applicants.try_send(Applicant(WaitingConnection::Dialed { peer, run, admitted })));
        if verdict.await.is_ok() {
            return Ok(());
        }
        #[cfg(feature = "quic")]
        self.forget_routes(peer.node, |of| of == run);
        Err(std::io::Error::other("the process that has answered does not count as that node").into())
    }

    fn deliver(&self, applicant: Applicant) {
        match applicant.0 {
            WaitingConnection::Accepted { socket, from, negotiated, tls } => match negotiated.purpose {
                Purpose::Kafka => self.deliver_kafka_connection(socket, negotiated.peer.node, tls),
                _ => self.deliver_stream(socket, from, &negotiated, tls),
            },
            // The dialer may have given up.
            WaitingConnection::Dialed { admitted, .. } => _ = admitted.send(()),
        }
    }
}
