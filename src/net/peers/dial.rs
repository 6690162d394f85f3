//! Opens connections to other nodes, and reports the cause when an attempt fails.
//!
//! This code runs on the control core's thread.

use std::net::SocketAddr;

use highwater_metadata::image::Endpoint;
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::tls::Tls;
use highwater_shards::round_trip;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::channel::RpcChannel;
use super::handshake::{self, DialerParams};
use super::{BAD_TLS, PeersInner, tcp};
use crate::CallError;
use crate::auth::{HandshakeError, HandshakeOutcome, PeerIdentity, PeerLookup, Purpose, Refusal};
use crate::refusals::RefusedAddress;

#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("timed out while connecting")]
    TimedOut,
    #[error("{error}")]
    Handshake { at: SocketAddr, error: HandshakeError },
    #[error("{why}")]
    Refused { at: SocketAddr, refusal: Refusal, why: String },
    #[error("the TLS handshake failed: {error}")]
    Tls { at: SocketAddr, error: std::io::Error },
}

/// A TCP connection after its handshake. TLS has not begun yet.
pub(super) struct DialedSocket {
    pub stream: TcpStream,
    pub negotiated: Box<HandshakeOutcome>,
    pub tls: Option<Tls>,
    pub address: SocketAddr,
}

/// A connection that is ready for calls.
pub(super) struct ReadyConnection {
    pub channel: RpcChannel,
    pub peer: PeerIdentity,
    pub run: Option<u64>,
    pub address: SocketAddr,
}

impl PeersInner {
    /// Opens a connection for calls: a QUIC stream if both nodes offer QUIC and it works, and TCP otherwise.
    pub(super) async fn connect(
        &self,
        at: &Endpoint,
        to: Option<NodeId>,
    ) -> Result<ReadyConnection, DialError> {
        #[cfg(feature = "quic")]
        if let Some(Ok(connected)) = self.connect_quic(at, to, None).await {
            return Ok(connected);
        }
        let over_tcp = self.connect_tcp(at, to).await?;
        #[cfg(feature = "quic")]
        match self.connect_quic(at, to, None).await {
            Some(Ok(connected)) => return Ok(connected),
            Some(Err(error)) => {
                let why = format!(
                    "QUIC to node {} failed, so calls use TCP; check its UDP port: {error}",
                    over_tcp.peer.node
                );
                self.note_refusal(RefusedAddress::Outbound(over_tcp.address), "no quic", &why);
            }
            None => {}
        }
        Ok(over_tcp)
    }

    pub(super) async fn connect_tcp(
        &self,
        at: &Endpoint,
        to: Option<NodeId>,
    ) -> Result<ReadyConnection, DialError> {
        let dialed = self.dial(at, to, Purpose::Calls).await?;
        #[cfg(feature = "quic")]
        self.learn_route(at, dialed.address.ip(), &dialed.negotiated);
        self.open_channel(dialed).await
    }

    pub(super) async fn open_channel(&self, dialed: DialedSocket) -> Result<ReadyConnection, DialError> {
        let DialedSocket { stream, negotiated, tls, address } = dialed;
        let run = negotiated.peer_run();
        let HandshakeOutcome { peer, keys, .. } = *negotiated;
        let channel = tokio::time::timeout(
            self.with_dial_slack(self.config.connect_timeout),
            RpcChannel::over_tcp(stream, tls, keys),
        )
        .await
        .map_err(|_| DialError::TimedOut)?
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::InvalidData => DialError::Tls { at: address, error },
            _ => error.into(),
        })?;
        Ok(ReadyConnection { channel, peer, run, address })
    }

    /// Connects to the process that counts as the member `to`, for a socket that a shard or a handle takes over.
    pub(super) async fn dial_member(
        &self,
        at: &Endpoint,
        to: NodeId,
        purpose: Purpose,
    ) -> Result<DialedSocket, CallError> {
        let vetted = async {
            let dialed = self.dial(at, Some(to), purpose).await?;
            self.vet_dialed(dialed.negotiated.peer, dialed.negotiated.peer_run()).await?;
            Ok(dialed)
        };
        vetted.await.map_err(|error| self.dial_failure(at, &error))
    }

    /// Connects to a node over TCP and runs the handshake. It is an error if either end refuses the connection.
    pub(super) async fn dial(
        &self,
        at: &Endpoint,
        to: Option<NodeId>,
        purpose: Purpose,
    ) -> Result<DialedSocket, DialError> {
        let dialed = self.shake_hands(at, to, purpose, self.me.get(), &|node| self.known(node)).await?;
        match dialed.negotiated.refusal.zip(dialed.negotiated.why()) {
            Some((refusal, why)) => Err(DialError::Refused { at: dialed.address, refusal, why }),
            None => Ok(dialed),
        }
    }

    /// Like [`Self::dial`], but also returns a connection that was refused.
    pub(super) async fn shake_hands(
        &self,
        at: &Endpoint,
        to: Option<NodeId>,
        purpose: Purpose,
        me: PeerIdentity,
        knows: PeerLookup<'_>,
    ) -> Result<DialedSocket, DialError> {
        if self.avoided.borrow().contains(at) {
            return Err(
                std::io::Error::other("this is an address of the cluster that the drill has copied").into()
            );
        }
        let (began, limit) = (Instant::now(), self.with_dial_slack(self.config.connect_timeout));
        let dial = async {
            let (mut stream, at) =
                tcp::connect(at, limit).await.inspect_err(|error| self.report_if_port_closed(to, error))?;
            self.slack.update(|slack| Some(slack?.max(round_trip::slack(began.elapsed()))));
            self.set_up(&stream, purpose, true)?;
            let credentials = self.credentials();
            let own = DialerParams { secret: &credentials.secrets[0], me, offer: credentials.offer, knows };
            let negotiated = handshake::dial(&mut stream, &own, to, purpose, &handshake::nonce()?)
                .await
                .map_err(|error| DialError::Handshake { at, error })?;
            self.report_if_foreign(at.ip(), &negotiated);
            Ok(DialedSocket { stream, tls: credentials.tls(&negotiated), negotiated, address: at })
        };
        tokio::time::timeout(limit, dial).await.unwrap_or(Err(DialError::TimedOut))
    }

    pub(super) fn dial_failure(&self, at: &Endpoint, error: &DialError) -> CallError {
        let why = format!("{}:{}: {error}", at.host, at.port);
        self.note_dial_failure(&why, error);
        match error {
            DialError::Refused { refusal, .. } => CallError::Rejected { refusal: *refusal, why },
            _ => CallError::Unreachable(why),
        }
    }

    pub(super) fn note_dial_failure(&self, why: &str, error: &DialError) {
        let (at, reason) = match error {
            // These errors are normal when peers start and stop. Callers report them if they matter.
            DialError::Io(_) | DialError::TimedOut => return tracing::debug!("{why}"),
            DialError::Handshake { at, error } => (at, error.name()),
            DialError::Tls { at, .. } => (at, BAD_TLS),
            DialError::Refused { at, refusal, .. } => (at, refusal.name()),
        };
        match error {
            DialError::Refused { refusal, .. } if refusal.is_passing() => self.count_refusal(reason, why),
            _ => self.note_refusal(RefusedAddress::Outbound(*at), reason, why),
        }
    }
}
