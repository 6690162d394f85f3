//! A TCP connection to a broker, with TLS and a login if the command line asks for them.

#![expect(clippy::disallowed_types, reason = "the lock is taken only to open a connection")]

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use highwater::cli::AccessArgs;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

/// Maximum size of one read or write with TLS, in bytes.
const CHUNK_BYTES: usize = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

static TLS: OnceLock<(Arc<ClientConfig>, Option<ServerName<'static>>)> = OnceLock::new();
static LOGIN: OnceLock<AccessArgs> = OnceLock::new();
/// The host name from which each address was resolved.
static NAMES: Mutex<BTreeMap<SocketAddr, ServerName<'static>>> = Mutex::new(BTreeMap::new());

/// Makes all later connections use `tls` and `login`. Each broker's certificate must be valid for `name`, or for the
/// broker's own name if `name` is `None`.
pub fn secure(tls: Option<ClientConfig>, name: Option<String>, login: Option<AccessArgs>) -> Result<()> {
    let name = name.map(ServerName::try_from).transpose().context("--tls-name")?;
    if let Some(config) = tls {
        TLS.get_or_init(|| (Arc::new(config), name));
    }
    if let Some(login) = login {
        LOGIN.get_or_init(|| login);
    }
    Ok(())
}

/// Returns whether a connection needs a handshake or a login before its first request.
pub fn is_secured() -> bool {
    TLS.get().is_some() || LOGIN.get().is_some()
}

/// Resolves `HOST:PORT` to at least one address, and remembers the host for the check of its certificate.
pub fn resolve_all(server: &str) -> Result<Vec<SocketAddr>> {
    let failed = || format!("`{server}` is no HOST:PORT, or does not resolve");
    let found: Vec<SocketAddr> = server.to_socket_addrs().with_context(failed)?.collect();
    let (host, _) = server.rsplit_once(':').filter(|_| !found.is_empty()).with_context(failed)?;
    if let Ok(name @ ServerName::DnsName(_)) = ServerName::try_from(host.to_owned()) {
        NAMES.lock().expect("no holder panics").extend(found.iter().map(|at| (*at, name.clone())));
    }
    Ok(found)
}

pub fn resolve(server: &str) -> Result<SocketAddr> {
    Ok(resolve_all(server)?[0])
}

/// A blocking or non-blocking TCP socket with optional TLS. These rules hold with and without TLS:
/// - A short read means that no more data is available.
/// - A write succeeds only once the kernel has the bytes.
/// - After `WouldBlock`, the next write must begin with the same bytes.
pub struct BrokerSocket {
    pub tcp: TcpStream,
    tls: Option<Box<BrokerSocketTls>>,
}

struct BrokerSocketTls {
    session: ClientConnection,
    received: Vec<u8>,
    /// The part of `received` that is not decrypted yet.
    unread: Range<usize>,
    /// Number of plaintext bytes that are already encrypted, but not yet fully sent. The next successful `write`
    /// returns this count.
    writing: usize,
}

impl BrokerSocket {
    /// Opens a blocking connection that is ready for requests. `timeout` limits each step.
    pub fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let mut socket = Self::open(address, timeout)?;
        if let Some(login) = LOGIN.get() {
            socket.tcp.set_read_timeout(Some(timeout))?;
            login.log_in(&mut socket, &address.to_string()).map_err(io::Error::other)?;
        }
        Ok(socket)
    }

    fn open(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let tcp = || {
            let tcp = TcpStream::connect_timeout(&address, timeout.min(CONNECT_TIMEOUT))?;
            highwater::shards::reactor::keepalive::enable(&tcp)?;
            tcp.set_nodelay(true).map(|()| tcp)
        };
        let Some((config, name)) = TLS.get() else { return Ok(tcp()?.into()) };
        let with = |name| Self::handshake(tcp()?, config, name, timeout);
        let host = NAMES.lock().expect("no holder panics").get(&address).cloned();
        match (name, host) {
            (Some(name), _) => with(name.clone()),
            (None, None) => with(address.ip().into()),
            (None, Some(host)) => with(host).or_else(|error| match error.kind() {
                // A certificate for the IP address alone is enough, unless a password would be sent.
                ErrorKind::InvalidData if LOGIN.get().is_none() => with(address.ip().into()).or(Err(error)),
                _ => Err(error),
            }),
        }
    }

    fn handshake(
        mut tcp: TcpStream,
        config: &Arc<ClientConfig>,
        name: ServerName<'static>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let mut session = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
        session.set_buffer_limit(Some(CHUNK_BYTES));
        tcp.set_read_timeout(Some(timeout))?;
        while session.is_handshaking() || session.wants_write() {
            session.complete_io(&mut tcp)?;
        }
        Ok(Self {
            tcp,
            tls: Some(Box::new(BrokerSocketTls {
                session,
                received: vec![0; CHUNK_BYTES],
                unread: 0..0,
                writing: 0,
            })),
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

impl From<TcpStream> for BrokerSocket {
    fn from(tcp: TcpStream) -> Self {
        Self { tcp, tls: None }
    }
}

impl Read for BrokerSocket {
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

impl Write for BrokerSocket {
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
