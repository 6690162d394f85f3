//! Certificates for tests, and TLS clients that use them.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use highwater::shards::reactor::{clock, tls::provider};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ECDSA_P256_SHA256,
};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::wire::Conn;

pub const DAY: i64 = 86_400;

pub type TlsConn = Conn<StreamOwned<ClientConnection, TcpStream>>;

pub struct Ca(CertifiedIssuer<'static, KeyPair>);

pub struct Leaf {
    pub cert: rcgen::Certificate,
    pub key: KeyPair,
}

fn named(name: &str) -> (CertificateParams, KeyPair) {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    (params, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap())
}

impl Ca {
    pub fn new(name: &str) -> Self {
        let (mut params, key) = named(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Signs a certificate that is valid from 30 days ago until `left_s` seconds from now.
    pub fn sign(&self, name: &str, left_s: i64) -> Leaf {
        let at = |s: i64| {
            rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs((clock::wall_ms() / 1000 + s) as u64)
        };
        let (mut params, key) = named(name);
        (params.not_before, params.not_after) = (at(-30 * DAY), at(left_s));
        Leaf { cert: params.signed_by(&key, &self.0).unwrap(), key }
    }

    /// Returns the settings of a client that trusts this CA.
    pub fn client(&self, shows: Option<&Leaf>) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        let config =
            ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().unwrap();
        let config = config.with_root_certificates(roots);
        let Some(Leaf { cert, key }) = shows else { return config.with_no_client_auth() };
        config
            .with_client_auth_cert(vec![cert.der().clone()], key.serialize_der().try_into().unwrap())
            .unwrap()
    }
}

impl Leaf {
    /// Writes `cert.pem` and `key.pem`.
    pub fn write(&self, folder: &Path) {
        replace(&folder.join("cert.pem"), self.cert.pem());
        replace(&folder.join("key.pem"), self.key.serialize_pem());
    }
}

/// Replaces a file atomically. The modification time is always set to the Unix epoch, so that a node can detect the
/// change only by the content.
pub fn replace(path: &Path, content: impl AsRef<[u8]>) {
    let new = path.with_extension("new");
    fs::write(&new, content).unwrap();
    fs::File::open(&new).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::rename(new, path).unwrap();
}

/// Opens a connection. The handshake happens with the first request.
pub fn connect(to: SocketAddr, config: ClientConfig) -> TlsConn {
    let session = ClientConnection::new(config.into(), to.ip().into()).unwrap();
    Conn::open(to).unwrap().wrap(|tcp| StreamOwned::new(session, tcp))
}
