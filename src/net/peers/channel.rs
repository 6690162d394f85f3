//! An authenticated byte stream that is ready to carry RPC frames.

use std::io;

use highwater_shards::reactor::tls::Tls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::auth::session::Keys;
use crate::stats::FrameTransport;

pub(super) trait AsyncStream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncStream for S {}

pub(super) struct RpcChannel {
    pub stream: Box<dyn AsyncStream>,
    pub keys: Keys,
    pub transport: FrameTransport,
    /// The RPC types allowed on this channel, or `None` to allow all. Only QUIC streams opened with 0-RTT data are
    /// restricted, because an attacker can replay such data.
    pub early_kinds: Option<&'static [u16]>,
}

impl RpcChannel {
    pub fn plain(stream: impl AsyncStream + 'static, keys: Keys) -> Self {
        Self { stream: Box::new(stream), keys, transport: FrameTransport::Tcp, early_kinds: None }
    }

    pub fn encrypted(stream: Box<dyn AsyncStream>, transport: FrameTransport) -> Self {
        Self { stream, keys: Keys::untagged(), transport, early_kinds: None }
    }

    /// Creates a channel from a TCP connection. If `tls` is set, runs the TLS handshake first. Without TLS, the channel
    /// authenticates its frames with `keys`.
    pub async fn over_tcp(stream: TcpStream, tls: Option<Tls>, keys: Keys) -> io::Result<Self> {
        Ok(match tls {
            None => Self::plain(stream, keys),
            Some(tls) => Self::encrypted(begin_tls(stream, tls).await?, FrameTransport::Tls),
        })
    }
}

async fn begin_tls(stream: TcpStream, tls: Tls) -> io::Result<Box<dyn AsyncStream>> {
    match (tls, stream) {
        #[cfg(feature = "tls")]
        (Tls::Client(config), stream) => Ok(Box::new(
            tokio_rustls::TlsConnector::from(config).connect(crate::tls::server_name(), stream).await?,
        )),
        #[cfg(feature = "tls")]
        (Tls::Server(config), stream) => {
            Ok(Box::new(tokio_rustls::TlsAcceptor::from(config).accept(stream).await?))
        }
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}
