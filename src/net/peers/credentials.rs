//! The secrets and keys with which this node proves that it belongs to its cluster.
//!
//! They can be replaced while the node runs. A handshake uses the same credentials from its start to its end, and open
//! connections keep their session keys.

use std::rc::Rc;
#[cfg(feature = "tls")]
use std::sync::Arc;

#[cfg(feature = "tls")]
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::tls::Tls;

use super::{Peers, PeersInner};
use crate::auth::{HandshakeError, HandshakeOutcome, Secret, TransportOffer, VERDICT_LEN};
#[cfg(feature = "tls")]
use crate::{
    auth::TlsCredential,
    tls::{self, Certificate, TlsTrust},
};

type AcceptResult = Result<(HandshakeOutcome, [u8; VERDICT_LEN]), HandshakeError>;

#[derive(Clone, Default)]
pub(super) struct NodeCredentials {
    /// The secret with which this node dials, optionally followed by a second secret that it also accepts.
    pub secrets: Rc<[Secret]>,
    pub offer: TransportOffer,
    /// The TLS key derived from each entry of `secrets`.
    #[cfg(feature = "tls")]
    keys: Vec<Arc<rustls::sign::CertifiedKey>>,
    #[cfg(feature = "tls")]
    certificate: Option<Arc<Certificate>>,
}

impl NodeCredentials {
    /// Authenticates the dialer by running the callback with each accepted cluster secret. Returns the first success,
    /// and records in it which secret matched.
    pub fn verdict(&self, under: impl Fn(&Secret) -> AcceptResult) -> AcceptResult {
        for (index, secret) in self.secrets.iter().enumerate() {
            if let Ok((mut negotiated, verdict)) = under(secret) {
                negotiated.params.secret = index;
                return Ok((negotiated, verdict));
            }
        }
        Err(HandshakeError::WrongSecret)
    }

    /// Returns the keys with which both ends authenticate a TLS session. Returns `None` if `credential` asks for a
    /// certificate and this node has none.
    ///
    /// `secret` is an index into `self.secrets`, which holds two cluster secrets during a rotation.
    #[cfg(feature = "tls")]
    pub fn trust(&self, credential: TlsCredential, secret: usize, peer: Option<NodeId>) -> Option<TlsTrust> {
        Some(match credential {
            TlsCredential::Derived => TlsTrust::Derived(Arc::clone(&self.keys[secret])),
            TlsCredential::Certificate => TlsTrust::Certified { own: self.certificate.clone()?, peer },
        })
    }

    /// Returns the settings for starting TLS on an authenticated connection, or `None` if the nodes chose plaintext.
    #[cfg(feature = "tls")]
    pub fn tls(&self, negotiated: &HandshakeOutcome) -> Option<Tls> {
        let params = &negotiated.params;
        let trust =
            self.trust(params.tls?, params.secret, Some(negotiated.peer.node)).expect("this node offered it");
        Some(match negotiated.dialed {
            true => Tls::Client(Arc::new(trust.client(&params.binding))),
            false => Tls::Server(Arc::new(trust.server(&params.binding))),
        })
    }

    #[cfg(not(feature = "tls"))]
    pub fn tls(&self, negotiated: &HandshakeOutcome) -> Option<Tls> {
        assert!(negotiated.params.tls.is_none(), "this build offers no encryption");
        None
    }
}

impl Peers {
    /// Makes new connections use `secret`. Other nodes may connect with `next` as well.
    ///
    /// To replace a secret without downtime, add the new secret as `next`, then swap the two, then drop the old secret.
    /// Finish each step on all nodes before starting the next step.
    pub fn set_secrets(&self, secret: Secret, next: Option<Secret>) {
        self.inner.change_credentials(|credentials| {
            credentials.secrets = std::iter::once(secret).chain(next).collect();
            #[cfg(feature = "tls")]
            {
                credentials.keys = credentials.secrets.iter().map(tls::derive_key).collect();
            }
        });
    }

    /// Sets this node's certificate and trusted CAs for new connections. Removing a CA closes all RPC connections, so
    /// that every peer is verified again.
    ///
    /// The certificate is used only with peers that also have one. With
    /// [`Encryption::Required`](crate::auth::Encryption::Required), other peers are refused.
    #[cfg(feature = "tls")]
    pub fn set_certificate(&self, certificate: impl Into<Arc<Certificate>>) {
        let certificate = certificate.into();
        let before = self.inner.credentials().certificate.clone();
        if before.as_ref().is_some_and(|own| Arc::ptr_eq(own, &certificate)) {
            return;
        }
        if before.is_some_and(|before| !certificate.has_authorities_of(&before)) {
            self.inner.close_links(|_, _| true, "a CA is no longer trusted");
            self.inner.inbound.borrow_mut().close_all();
        }
        self.inner.change_credentials(|credentials| {
            credentials.certificate = Some(certificate);
            credentials.offer.has_certificate = true;
        });
    }
}

impl PeersInner {
    pub(super) fn credentials(&self) -> Rc<NodeCredentials> {
        Rc::clone(&self.credentials.borrow())
    }

    pub(super) fn change_credentials(&self, change: impl FnOnce(&mut NodeCredentials)) {
        change(Rc::make_mut(&mut self.credentials.borrow_mut()));
        #[cfg(feature = "quic")]
        if let Some(quic) = self.quic.get() {
            quic.forget_sessions();
        }
    }
}
