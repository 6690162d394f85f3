//! What two nodes agree on for the traffic after their handshake: encryption, TLS credential and QUIC port.
//!
//! This module does no I/O. Both ends compute the parameters from the two hello messages. The handshake authenticates
//! those messages, so an attacker without the cluster secret cannot downgrade the parameters.

use hmac::Mac as _;

use super::hello::TransportOffer;
use super::{Encryption, HELLO_LEN, Refusal, Secret, TLS_BINDING};

/// The kind of key that both ends use to authenticate a TLS session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum TlsCredential {
    /// The key that is derived from the cluster's secret.
    Derived = 0,
    /// Each node's own key, with a certificate issued by a private CA.
    Certificate = 1,
}

#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "quic"), expect(dead_code, reason = "only TLS and QUIC read all terms"))]
pub(crate) struct TransportParams {
    /// The credential for TLS; `None` if the connection is not encrypted.
    pub tls: Option<TlsCredential>,
    /// Index of the cluster secret that the handshake used. A node has two secrets during a rotation.
    pub secret: usize,
    /// Ties the TLS session to the authentication handshake before it. The value is a MAC over that handshake's opening
    /// messages. Both ends use it as their only ALPN protocol name, so TLS fails if the values differ.
    pub binding: [u8; 16],
    /// The acceptor's UDP port for QUIC; `None` if the acceptor does not offer QUIC.
    pub quic_port: Option<u16>,
    /// See [`TransportOffer::run`]: the dialer's, and the acceptor's.
    pub runs: [Option<u64>; 2],
    /// The reason to refuse the connection, if one end requires encryption or a certificate and the other end cannot
    /// provide it.
    pub refusal: Option<Refusal>,
}

impl TransportParams {
    pub(super) fn new(secret: &Secret, dialer: &[u8; HELLO_LEN], acceptor: &[u8; HELLO_LEN]) -> Self {
        let offers = [dialer, acceptor].map(TransportOffer::read);
        let are_certified = offers.iter().all(|offer| offer.has_certificate);
        let credential = if are_certified { TlsCredential::Certificate } else { TlsCredential::Derived };
        let tls = Encryption::is_agreed(offers.map(|offer| offer.encryption)).then_some(credential);
        let mut strict = offers.iter().filter(|offer| offer.encryption == Some(Encryption::Required));
        let refusal = strict.find_map(|offer| match tls {
            None => Some(Refusal::NoEncryption),
            Some(TlsCredential::Derived) if offer.has_certificate => Some(Refusal::NoCertificate),
            Some(_) => None,
        });
        let mac = secret.over(TLS_BINDING, dialer, acceptor).finalize().into_bytes();
        let binding = *mac.first_chunk().expect("a MAC has 32 bytes");
        Self {
            tls,
            secret: 0,
            binding,
            quic_port: offers[1].quic_port,
            runs: offers.map(|offer| offer.run),
            refusal,
        }
    }
}
