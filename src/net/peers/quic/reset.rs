//! Lets a process end the QUIC connections of its predecessor, as the kernel does for TCP.
//!
//! A packet for an unknown connection gets a stateless reset (RFC 9000, section 10.3). The peer believes that only if
//! both processes have the same key, so the key is derived from the secret.

use std::sync::Arc;

use hmac::{Hmac, Mac as _};
use quinn::EndpointConfig;
use quinn::crypto::{CryptoError, HmacKey};
use quinn_proto::HashedConnectionIdGenerator;
use sha2::Sha256;

use crate::auth::{PeerIdentity, QUIC_RESET, Secret};

struct ResetKey(Hmac<Sha256>);

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature: &mut [u8]) {
        signature.copy_from_slice(&self.0.clone().chain_update(data).finalize().into_bytes());
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        self.0.clone().chain_update(data).verify_slice(signature).map_err(|_| CryptoError)
    }
}

/// Each node has a key of its own, so that none can be made to reset the connections of another.
pub(super) fn endpoint_config(secret: &Secret, me: PeerIdentity, port: u16) -> EndpointConfig {
    let of_node = secret.mac(QUIC_RESET).chain_update(me.node.0.to_le_bytes());
    let key = ResetKey(of_node.chain_update(me.disk.0.to_le_bytes()).chain_update(port.to_le_bytes()));
    // A connection id that another key has made is dropped without a reset.
    let mut signature = [0; 32];
    key.sign(b"the key of connection ids", &mut signature);
    let id_key = u64::from_le_bytes(signature.as_chunks().0[0]);
    let mut config = EndpointConfig::new(Arc::new(key));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
    config
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use highwater_shards::ids::NodeId;
    use tokio::sync::oneshot;

    use super::*;
    use crate::peers::tests::{LONG, SECRET, run};
    use crate::peers::{Config, Peers};
    use crate::{CallError, Class, Network as _};

    #[test]
    fn restarted_peer_is_reached_before_the_old_connection_times_out() {
        let bind = async |node, at: SocketAddr| {
            let config = Config {
                silence_max: LONG,
                connect_timeout: LONG,
                handshake_timeout: LONG,
                ..Config::default()
            };
            Peers::bind_quic(config, Secret::new(SECRET).unwrap(), NodeId(node), at).await.unwrap()
        };
        // Nothing else takes a port of this address while the server is down.
        let [high, low] = (std::process::id() as u16).to_be_bytes();
        let at = SocketAddr::from(([127, high, low, 117], 7117));
        run(async {
            let (client, ..) = bind(2, ([127, 0, 0, 1], 0).into()).await;
            for _ in 0..2 {
                let ((bound, listens), (kill, mut killed)) = (oneshot::channel(), oneshot::channel::<()>());
                // Its runtime ends without a word to the client, as a process that is killed does.
                let server = tokio::task::spawn_blocking(move || {
                    run(async {
                        let (_server, mut calls, at) = bind(1, at).await;
                        bound.send(at).unwrap();
                        loop {
                            tokio::select! {
                                Some(call) = calls.recv() => call.answer("pong".into()),
                                _ = &mut killed => break,
                            }
                        }
                    });
                });
                client.set_peer(NodeId(1), listens.await.unwrap());
                while let Err(error) =
                    client.call(NodeId(1), Class::Append, 0x0400, "".into(), LONG / 2).await
                {
                    assert_ne!(error, CallError::TimedOut);
                }
                assert_eq!(client.stats().peers[0].connections_quic, 1);
                drop(kill);
                server.await.unwrap();
            }
        });
    }
}
