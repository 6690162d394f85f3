//! A TCP connection to a broker, with TLS if the command line asks for it.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

/// Maximum size of one read or write with TLS, in bytes.
const CHUNK_BYTES: usize = 256 << 10;

static TLS: OnceLock<(Arc<ClientConfig>, Option<ServerName<'static>>)> = OnceLock::new();

/// Makes all later connections use TLS. Each broker's certificate must be valid for `name`, or for the broker's IP
/// address if `name` is `None`.
pub fn use_tls(ca_file: &Path, name: Option<String>) -> Result<()> {
    let mut roots = RootCertStore::empty();
    for ca in
        CertificateDer::pem_file_iter(ca_file).with_context(|| format!("--tls-ca {}", ca_file.display()))?
    {
        roots.add(ca?)?;
    }
    let config = ClientConfig::builder_with_provider(highwater_shards::reactor::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = name.map(ServerName::try_from).transpose().context("--tls-name")?;
    TLS.get_or_init(|| (Arc::new(config), name));
    Ok(())
}

/// A blocking or non-blocking TCP socket with optional TLS. These rules hold with and without TLS:
/// - A short read means that no more data is available.
/// - A write succeeds only once the kernel has the bytes.
/// - After `WouldBlock`, the next write must begin with the same bytes.
pub struct Socket {
    pub tcp: TcpStream,
    tls: Option<Box<Tls>>,
}

struct Tls {
    session: ClientConnection,
    received: Vec<u8>,
    /// The part of `received` that is not decrypted yet.
    unread: Range<usize>,
    /// Number of plaintext bytes that are already encrypted, but not yet fully sent. The next successful `write`
    /// returns this count.
    writing: usize,
}

impl Socket {
    pub fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let mut tcp = TcpStream::connect_timeout(&address, timeout)?;
        tcp.set_nodelay(true)?;
        let Some((config, name)) = TLS.get() else { return Ok(tcp.into()) };
        let name = name.clone().unwrap_or_else(|| address.ip().into());
        let mut session = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
        session.set_buffer_limit(Some(CHUNK_BYTES));
        tcp.set_read_timeout(Some(timeout))?;
        while session.is_handshaking() || session.wants_write() {
            session.complete_io(&mut tcp)?;
        }
        Ok(Self {
            tcp,
            tls: Some(Box::new(Tls { session, received: vec![0; CHUNK_BYTES], unread: 0..0, writing: 0 })),
        })
    }

    /// Encrypts `parts` ahead of time, without sending anything. The caller must pass the same plaintext to the next
    /// write, which then sends the prepared ciphertext. Does nothing without TLS.
    pub fn encrypt(&mut self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        if let Some(tls) = self.tls.as_mut().filter(|tls| tls.writing == 0) {
            tls.writing = tls.session.writer().write_vectored(parts)?;
        }
        Ok(())
    }
}

impl From<TcpStream> for Socket {
    fn from(tcp: TcpStream) -> Self {
        Self { tcp, tls: None }
    }
}

impl Read for Socket {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.tcp.read(out) };
        let mut len = 0;
        loop {
            match tls.session.reader().read(&mut out[len..]) {
                Ok(0) => return Ok(len),
                Ok(more) => len += more,
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                Err(_) if !tls.unread.is_empty() => {
                    tls.unread.start += tls.session.read_tls(&mut &tls.received[tls.unread.clone()])?;
                    tls.session.process_new_packets().map_err(io::Error::other)?;
                }
                Err(_) if len > 0 && tls.unread.end < CHUNK_BYTES => return Ok(len),
                Err(_) => match self.tcp.read(&mut tls.received) {
                    Ok(read @ 1..) => tls.unread = 0..read,
                    ended => return if len > 0 { Ok(len) } else { ended },
                },
            }
        }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.tls.is_some() { self.write_vectored(&[IoSlice::new(bytes)]) } else { self.tcp.write(bytes) }
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.encrypt(parts)?;
        let Some(tls) = &mut self.tls else { return self.tcp.write_vectored(parts) };
        while tls.session.wants_write() {
            tls.session.write_tls(&mut self.tcp)?;
        }
        Ok(std::mem::take(&mut tls.writing))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
