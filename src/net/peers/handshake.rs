//! Runs either end of the handshake over a byte stream. Until the other end is authenticated, its messages are read
//! only into fixed-size buffers.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use highwater_shards::ids::NodeId;

use crate::auth::{
    Acceptor, Dialer, HELLO_LEN, HandshakeError, HandshakeOutcome, NONCE_LEN, OPEN_LEN, PROOF_LEN,
    PeerIdentity, PeerLookup, Purpose, Secret, TransportOffer, VERDICT_LEN,
};

/// The inputs that the dialing node needs for a handshake. They include its secret, its identity, and a function that
/// looks up other nodes in its metadata.
pub(super) struct DialerParams<'a> {
    pub secret: &'a Secret,
    pub me: PeerIdentity,
    pub offer: TransportOffer,
    pub knows: PeerLookup<'a>,
}

/// Returns fresh entropy for one handshake.
pub(super) fn nonce() -> io::Result<[u8; NONCE_LEN]> {
    let mut nonce = [0; NONCE_LEN];
    let drawn = rustix::rand::getrandom(&mut nonce[..], rustix::rand::GetRandomFlags::empty())?;
    if drawn == NONCE_LEN { Ok(nonce) } else { Err(io::Error::other("the host has too little entropy")) }
}

/// Runs the handshake on an outbound connection. A refused connection also returns `Ok`, with [`HandshakeOutcome::refusal`] set.
pub(super) async fn dial<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    own: &DialerParams<'_>,
    to: Option<NodeId>,
    purpose: Purpose,
    nonce: &[u8; NONCE_LEN],
) -> Result<Box<HandshakeOutcome>, HandshakeError> {
    let mut dialer = Dialer::new(own.me, to, purpose, nonce).offering(own.offer);
    send(stream, dialer.hello()).await?;
    let mut hello = [0; HELLO_LEN];
    receive(stream, &mut hello).await?;
    let proof = dialer.prove(own.secret, &hello)?;
    send(stream, &proof).await?;
    let mut verdict = [0; VERDICT_LEN];
    receive(stream, &mut verdict).await.map_err(|_| HandshakeError::NoVerdict)?;
    let (negotiated, open) = dialer.finish(own.secret, &verdict, own.knows)?;
    let sent = send(stream, &open).await;
    // If the dialer is refused, this error does not matter: the
    // connection may be closed already, and the reason is known.
    if negotiated.refusal.is_none() {
        sent?;
    }
    Ok(Box::new(negotiated))
}

/// Runs the handshake on the accepting node, with two callbacks:
/// - `hear` handles the dialer's hello message.
/// - `judge` verifies the dialer's proof that it knows the secret.
///
/// A refused connection also returns `Ok`, with the reason in [`HandshakeOutcome::refusal`].
///
/// This function's future must stay small, because every unauthenticated connection has such a future. Each local value
/// is therefore dropped right after its use.
pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    hear: impl FnOnce(&[u8; HELLO_LEN]) -> Result<Acceptor, HandshakeError>,
    judge: impl FnOnce(
        &Acceptor,
        &[u8; PROOF_LEN],
    ) -> Result<(HandshakeOutcome, [u8; VERDICT_LEN]), HandshakeError>,
) -> Result<Box<HandshakeOutcome>, HandshakeError> {
    let mut negotiated = {
        let acceptor = {
            let mut hello = [0; HELLO_LEN];
            receive(stream, &mut hello).await?;
            hear(&hello)?
        };
        send(stream, acceptor.hello()).await?;
        let mut proof = [0; PROOF_LEN];
        receive(stream, &mut proof).await?;
        let (negotiated, verdict) = judge(&acceptor, &proof)?;
        let negotiated = Box::new(negotiated);
        send(stream, &verdict).await?;
        negotiated
    };
    let mut open = [0; OPEN_LEN];
    // The last message of a refused dialer is read too: closing the socket with unread bytes could discard the verdict.
    match receive(stream, &mut open).await {
        Ok(()) => negotiated.opened(&open)?,
        Err(error) if negotiated.refusal.is_none() => return Err(error),
        Err(_) => {}
    }
    Ok(negotiated)
}

async fn send<S: AsyncWrite + Unpin>(stream: &mut S, bytes: &[u8]) -> Result<(), HandshakeError> {
    stream.write_all(bytes).await.map_err(|_| HandshakeError::Unfinished)?;
    stream.flush().await.map_err(|_| HandshakeError::Unfinished)
}

async fn receive<S: AsyncRead + Unpin>(stream: &mut S, bytes: &mut [u8]) -> Result<(), HandshakeError> {
    stream.read_exact(bytes).await.map(drop).map_err(|_| HandshakeError::Unfinished)
}
