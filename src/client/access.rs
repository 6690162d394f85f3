//! How a client opens a connection: with or without TLS, and as which user.

use std::fmt::Debug;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use zeroize::Zeroizing;

use crate::error::{ExitStatus, Failure};

/// Maximum number of IP addresses to try for one host name.
const ADDRESSES_MAX: usize = 16;
/// Extra time to wait for a response, beyond the timeout in the request.
pub const ANSWER_GRACE: Duration = Duration::from_secs(5);

/// A blocking byte stream.
pub trait BlockingStream: Read + Write + Send + Debug {}

impl<T: Read + Write + Send + Debug> BlockingStream for T {}

/// A client's TLS settings and login.
#[derive(Clone, Default)]
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "only TLS reads the files"))]
#[doc(hidden)]
pub struct ConnectionSecurity {
    pub tls: bool,
    /// Whether PLAIN may send the password without TLS.
    pub is_network_trusted: bool,
    /// The CA certificates for verifying nodes; `None` means the system's trust store.
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    /// The private key for `cert_file`; `None` if `cert_file` also contains the key.
    pub key_file: Option<PathBuf>,
    pub login: Option<ClientCredentials>,
    /// Verifies the peer in the place of webpki and `ca_file`.
    pub verifier: Option<PeerVerifier>,
}

#[cfg(feature = "tls")]
type PeerVerifier = std::sync::Arc<dyn rustls::client::danger::ServerCertVerifier>;
#[cfg(not(feature = "tls"))]
type PeerVerifier = std::convert::Infallible;

#[derive(Clone)]
#[doc(hidden)]
pub struct ClientCredentials {
    pub user: String,
    pub password: Zeroizing<String>,
    /// The name of a SASL mechanism, such as `SCRAM-SHA-256`.
    pub mechanism: String,
}

impl Debug for ClientCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the login of {}", self.user)
    }
}

#[doc(hidden)]
impl ConnectionSecurity {
    /// Connects to `address`, and performs the TLS handshake if TLS is enabled. `timeout` limits each step.
    pub fn open(&self, address: &str, timeout: Duration) -> Result<Box<dyn BlockingStream>, Failure> {
        self.open_shared(address, timeout).map(|(stream, _)| stream)
    }

    /// Like `open`, and also returns a second descriptor of the socket.
    pub(super) fn open_shared(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<(Box<dyn BlockingStream>, Option<OwnedFd>), Failure> {
        let stream = open(address, timeout)?;
        let socket = stream.try_clone().ok().map(OwnedFd::from);
        Ok((if self.tls { self.encrypt(stream, address)? } else { Box::new(stream) }, socket))
    }

    #[cfg(not(feature = "tls"))]
    fn encrypt(&self, _: TcpStream, _: &str) -> Result<Box<dyn BlockingStream>, Failure> {
        Err(Failure::new(ExitStatus::Usage, crate::pem::NO_TLS))
    }

    #[cfg(feature = "tls")]
    fn encrypt(&self, mut stream: TcpStream, address: &str) -> Result<Box<dyn BlockingStream>, Failure> {
        let config = self.config().map_err(|why| Failure::new(ExitStatus::Usage, why))?;
        let failed = |why| Failure::new(ExitStatus::Unreachable, format!("no TLS with {address}: {why}"));
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name =
            host.to_owned().try_into().map_err(|_| failed("no certificate can have this name".into()))?;
        let mut tls =
            rustls::ClientConnection::new(config.into(), name).map_err(|e| failed(e.to_string()))?;
        while tls.is_handshaking() {
            tls.complete_io(&mut stream).map_err(|e| {
                failed(match e.get_ref().and_then(|inner| inner.downcast_ref()) {
                    Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
                        "its certificate is from an unknown CA; name that with --tls-ca FILE".into()
                    }
                    // rustls does not export the type of this error.
                    Some(error) if format!("{error:?}").contains("CaUsedAsEndEntity") => {
                        "its certificate is marked as a CA, so a node cannot use it; make it again, and add \
                         `-addext basicConstraints=CA:FALSE` to `openssl req`"
                            .into()
                    }
                    Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other)))
                        if other.0.is::<io::Error>() =>
                    {
                        other.to_string()
                    }
                    Some(rustls::Error::InvalidMessage(_)) | None => {
                        format!("is it a port without TLS? ({e})")
                    }
                    Some(_) => e.to_string(),
                })
            })?;
        }
        Ok(Box::new(rustls::StreamOwned::new(tls, stream)))
    }

    #[cfg(feature = "tls")]
    pub fn roots(&self) -> Result<rustls::RootCertStore, String> {
        let mut roots = rustls::RootCertStore::empty();
        match &self.ca_file {
            Some(path) => roots = crate::pem::Pem::read(path)?.roots()?,
            None => _ = roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
        }
        Ok(roots)
    }

    #[cfg(feature = "tls")]
    pub fn config(&self) -> Result<rustls::ClientConfig, String> {
        use crate::pem::Pem;
        let config = rustls::ClientConfig::builder_with_provider(highwater_shards::reactor::tls::provider())
            .with_safe_default_protocol_versions()
            .expect("the provider has ciphers for TLS 1.2 and 1.3");
        let config = match self.verifier.clone() {
            Some(verifier) => config.dangerous().with_custom_certificate_verifier(verifier),
            None => config.with_root_certificates(self.roots()?),
        };
        let Some(chain) = &self.cert_file else { return Ok(config.with_no_client_auth()) };
        let identity = Pem::read(chain)?.with_key(&Pem::read(self.key_file.as_ref().unwrap_or(chain))?)?;
        Ok(config
            .with_client_cert_resolver(std::sync::Arc::new(rustls::sign::SingleCertAndKey::from(identity))))
    }
}

fn open(address: &str, timeout: Duration) -> Result<TcpStream, Failure> {
    let unreachable = |e: &io::Error| Failure::new(ExitStatus::Unreachable, why_unreachable(address, e, ""));
    let resolved = address.to_socket_addrs().map_err(|e| match e.kind() {
        ErrorKind::InvalidInput => Failure::new(
            ExitStatus::Usage,
            format!("--bootstrap {address}: expected HOST:PORT, such as 127.0.0.1:9092"),
        ),
        _ => Failure::new(ExitStatus::Unreachable, format!("the name in {address} cannot be resolved: {e}")),
    })?;
    let mut last = io::Error::new(ErrorKind::NotFound, "the name has no address");
    for resolved in resolved.take(ADDRESSES_MAX) {
        match TcpStream::connect_timeout(&resolved, timeout) {
            Ok(stream) => {
                let prepared = stream
                    .set_read_timeout(Some(timeout + ANSWER_GRACE))
                    .and_then(|()| stream.set_write_timeout(Some(timeout)))
                    .and_then(|()| stream.set_nodelay(true))
                    .and_then(|()| Ok(highwater_shards::reactor::keepalive::enable(&stream)?));
                return prepared.map(|()| stream).map_err(|e| unreachable(&e));
            }
            Err(e) => last = e,
        }
    }
    Err(unreachable(&last))
}

pub(super) fn why_unreachable(address: &str, e: &io::Error, advice: &str) -> String {
    match e.kind() {
        ErrorKind::ConnectionRefused => format!("nothing listens on {address}"),
        ErrorKind::TimedOut | ErrorKind::WouldBlock => {
            format!(
                "{address} did not answer in time: no node is there, it is overloaded, or a firewall is between"
            )
        }
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
            format!(
                "{address} closed the connection; is it a port for Kafka clients, and is its node ready?{advice}"
            )
        }
        _ => format!("{address}: {e}"),
    }
}
