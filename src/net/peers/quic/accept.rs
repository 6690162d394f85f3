//! Accepts QUIC connections and their streams.
//!
//! This module runs on the control core's thread.

use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use quinn::crypto::rustls::QuicServerConfig;
use quinn::{Connection, Incoming, RecvStream, SendStream, ServerConfig, TransportConfig};
use rustls::pki_types::CertificateDer;
use rustls::server::ServerSessionMemoryCache;

use super::{ALPN, QuicEndpoint, channel, token};
use crate::auth::{Acceptor, HELLO_LEN, HandshakeError, HandshakeOutcome, PROOF_LEN, Purpose};
use crate::peers::channel::RpcChannel;
use crate::peers::credentials::NodeCredentials;
use crate::peers::{BAD_TLS, PeersInner, handshake};
use crate::tls::TlsTrust;

/// Maximum number of TLS sessions that are kept for dialers to resume. The oldest is dropped at the limit.
const SESSIONS_MAX: usize = 1024;

pub(super) fn settings(trust: TlsTrust, transport: &Arc<TransportConfig>) -> ServerConfig {
    let mut tls = trust.server(ALPN);
    // A stored session is resumed at most once, so replayed 0-RTT data is rejected.
    tls.session_storage = ServerSessionMemoryCache::new(SESSIONS_MAX);
    tls.send_tls13_tickets = 2;
    tls.max_early_data_size = u32::MAX;
    let tls = QuicServerConfig::try_from(tls).expect("the provider has AES-128-GCM");
    let mut config = ServerConfig::with_crypto(Arc::new(tls));
    config.transport_config(Arc::clone(transport)).migration(false);
    config
}

/// Accepts connections until the endpoint is closed.
pub(super) async fn serve(inner: Rc<PeersInner>) {
    let quic = inner.quic.get().expect("it is set before this task runs");
    while let Some(incoming) = quic.endpoint.accept().await {
        let from = incoming.remote_address().ip().to_canonical();
        let Some(settings) = quic.settings_for(&inner.credentials(), &incoming) else {
            // Nodes with another secret fail over TCP already. This may also be a late packet for an earlier process.
            inner.count_refusal(
                HandshakeError::NotAPeer.name(),
                &format!("a QUIC packet from {from} has no valid token"),
            );
            incoming.ignore();
            continue;
        };
        if quic.endpoint.open_connections() >= inner.config.limits.inbound_max {
            incoming.refuse();
        } else if let Ok(connecting) = incoming.accept_with(settings)
            && let Ok((connection, _)) = connecting.into_0rtt()
        {
            tokio::task::spawn_local(serve_streams(Rc::clone(&inner), connection, from));
        }
    }
}

impl QuicEndpoint {
    fn settings_for(&self, credentials: &NodeCredentials, incoming: &Incoming) -> Option<Arc<ServerConfig>> {
        let token = token::open(&credentials.secrets, &incoming.orig_dst_cid())?;
        let trust = credentials.trust(token.credential, token.secret, None)?;
        let mut servers = self.servers.borrow_mut();
        Some(Arc::clone(servers.entry(token).or_insert_with(|| Arc::new(settings(trust, &self.transport)))))
    }
}

async fn serve_streams(inner: Rc<PeersInner>, connection: Connection, from: IpAddr) {
    while let Ok(stream) = connection.accept_bi().await {
        let (inner, connection) = (Rc::clone(&inner), connection.clone());
        tokio::task::spawn_local(async move {
            let greeted = tokio::time::timeout(
                inner.config.handshake_timeout,
                greet(&inner, &connection, stream, from),
            );
            if let Err(error) = greeted.await.unwrap_or_else(|late| Err(late.into())) {
                inner.note_inbound(from, BAD_TLS, &format!("the handshake on a QUIC stream failed: {error}"));
            }
        });
    }
}

async fn greet(
    inner: &Rc<PeersInner>,
    connection: &Connection,
    (mut send, mut receive): (SendStream, RecvStream),
    from: IpAddr,
) -> io::Result<()> {
    let (mut hello, mut proof) = ([0; HELLO_LEN], [0; PROOF_LEN]);
    receive.read_exact(&mut hello).await.map_err(io::Error::other)?;
    receive.read_exact(&mut proof).await.map_err(io::Error::other)?;
    let credentials = inner.credentials();
    let acceptor = Acceptor::new(&inner.me.get(), &hello, &handshake::nonce()?)
        .map_err(io::Error::other)?
        .offering(credentials.offer);
    if acceptor.purpose() != Purpose::Calls {
        return Err(io::Error::other("QUIC carries only calls"));
    }
    let obstacle = inner.reason_to_refuse(from, Purpose::Calls);
    let (negotiated, verdict) = credentials
        .verdict(|secret| acceptor.verdict_over_quic(secret, &proof, &inner.knows_of(&acceptor), obstacle))
        .map_err(io::Error::other)?;
    check_key(&credentials, connection, &negotiated)?;
    send.write_all(&[&acceptor.hello()[..], &verdict].concat()).await?;
    if inner.on_handshake_done(from, &negotiated) {
        let early_kinds = inner.quic.get().filter(|_| receive.is_0rtt()).map(|quic| quic.early_kinds);
        inner.admit(
            from,
            (negotiated.peer, negotiated.peer_run()),
            std::future::ready(Ok(RpcChannel { early_kinds, ..channel(send, receive) })),
        );
    }
    Ok(())
}

/// Checks that the peer's TLS key matches the identity in its hello. The TLS handshake cannot check this, because the
/// hello arrives later.
pub(super) fn check_key(
    credentials: &NodeCredentials,
    connection: &Connection,
    negotiated: &HandshakeOutcome,
) -> io::Result<()> {
    let HandshakeOutcome { params, peer, .. } = negotiated;
    let trust =
        params.tls.and_then(|credential| credentials.trust(credential, params.secret, Some(peer.node)));
    let chain =
        connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    match (trust, chain.as_ref().and_then(|chain| chain.split_first())) {
        (Some(trust), Some((leaf, intermediates))) => {
            trust.verify(leaf, intermediates).map_err(io::Error::other)
        }
        _ => Err(io::Error::other("its hello does not offer encryption")),
    }
}
