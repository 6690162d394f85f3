//! TLS handshakes without entropy, so that the target `tls` can play back the other end, and knows all keys.

use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{ActiveKeyExchange, GetRandomFailed, SecureRandom, SharedSecret, SupportedKxGroup};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CipherSuite, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, Error, KeyLog,
    NamedGroup, ServerConfig, ServerConnection, SignatureScheme,
};

use crate::tls::{Tls, provider};

/// A handshake for each cipher and each side.
pub static RECORDINGS: LazyLock<Vec<Recording>> = LazyLock::new(|| {
    let suites = provider().cipher_suites.clone().into_iter().filter(|suite| suite.tls13().is_some());
    suites.flat_map(|suite| [true, false].map(|is_client| Recording::new(suite.suite(), is_client))).collect()
});

pub struct Recording {
    pub settings: Tls,
    pub suite: CipherSuite,
    /// What the other end has sent.
    pub records: Vec<Vec<u8>>,
    /// The other end's secret of the handshake, its secret of the traffic, and ours of the traffic.
    pub secrets: [Vec<u8>; 3],
}

impl Recording {
    fn new(suite: CipherSuite, is_client: bool) -> Self {
        let mut provider = (*provider()).clone();
        provider.cipher_suites.retain(|known| known.suite() == suite);
        provider.secure_random = &Fixed;
        provider.kx_groups = vec![&Fixed];
        // An Ed25519 key in PKCS #8.
        let key =
            [&b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20"[..], &[7; 32]].concat();
        let key = provider.key_provider.load_private_key(PrivateKeyDer::Pkcs8(key.into())).unwrap();
        let certified = SingleCertAndKey::from(CertifiedKey::new(vec![vec![0].into()], key));
        let provider = Arc::new(provider);
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let mut client = client
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Fixed))
            .with_no_client_auth();
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let mut server = server.unwrap().with_no_client_auth().with_cert_resolver(Arc::new(certified));
        (client.enable_secret_extraction, server.enable_secret_extraction) = (true, true);
        (client.resumption, server.send_tls13_tickets) = (rustls::client::Resumption::disabled(), 0);
        let log = Arc::new(SecretLog::default());
        client.key_log = log.clone();
        let (client, server) = (Arc::new(client), Arc::new(server));
        let mut ends: [Connection; 2] = [
            ClientConnection::new(client.clone(), Ipv4Addr::UNSPECIFIED.into()).unwrap().into(),
            ServerConnection::new(server.clone()).unwrap().into(),
        ];
        let (other, mut records) = (usize::from(is_client), Vec::new());
        for sender in [0, 1, 0] {
            let mut flight = Vec::new();
            ends[sender].write_tls(&mut flight).unwrap();
            ends[1 - sender].read_tls(&mut &flight[..]).unwrap();
            ends[1 - sender].process_new_packets().unwrap();
            if sender == other {
                records.extend(split(&flight).map(<[u8]>::to_vec));
            }
        }
        let secrets = [other, 2 + other, 3 - other].map(|index| log.0[index].get().unwrap().clone());
        Self {
            settings: if is_client { Tls::Client(client) } else { Tls::Server(server) },
            suite,
            records,
            secrets,
        }
    }
}

/// Splits `bytes`, which must be whole records.
pub fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let &[_, _, _, high, low] = bytes.first_chunk()?;
        Some(bytes.split_off(..5 + usize::from(u16::from_be_bytes([high, low]))).unwrap())
    })
}

#[derive(Debug, Default)]
struct SecretLog([OnceLock<Vec<u8>>; 4]);

impl KeyLog for SecretLog {
    fn log(&self, label: &str, _: &[u8], secret: &[u8]) {
        let labels = ["CLIENT_HANDSHAKE", "SERVER_HANDSHAKE", "CLIENT_TRAFFIC", "SERVER_TRAFFIC"];
        if let Some(index) = labels.iter().position(|start| label.starts_with(start)) {
            self.0[index].get_or_init(|| secret.to_vec());
        }
    }
}

/// Takes the place of entropy, of the key exchange, and of the check of certificates.
#[derive(Debug)]
struct Fixed;

impl SecureRandom for Fixed {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        bytes.fill(7);
        Ok(())
    }
}

impl SupportedKxGroup for Fixed {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        Ok(Box::new(Self))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

impl ActiveKeyExchange for Fixed {
    fn complete(self: Box<Self>, _: &[u8]) -> Result<SharedSecret, Error> {
        Ok(self.pub_key().into())
    }

    fn pub_key(&self) -> &[u8] {
        &[7; 32]
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

impl ServerCertVerifier for Fixed {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        unreachable!("only TLS 1.3 is offered")
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
