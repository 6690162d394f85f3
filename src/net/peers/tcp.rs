//! Opens and configures the sockets between peers. No other file here sets TCP options.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use highwater_base::blocking::lookup_host;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use super::PeersInner;
use crate::auth::Purpose;
use crate::frame::FRAME_MAX;
use highwater_metadata::image::Endpoint;

/// Maximum number of addresses that are tried for one host name.
const ADDRESSES_MAX: usize = 8;
const KEEPALIVE_PROBES: u32 = 3;
/// Longest keepalive time that the kernel accepts, in whole seconds (about nine hours).
const KEEPALIVE_SECONDS_MAX: u64 = 32_767;

/// Resolves the endpoint's host name, without caching, and tries its addresses in order until a connection succeeds.
/// Resolving and connecting each take at most `limit`.
pub(super) async fn connect(endpoint: &Endpoint, limit: Duration) -> io::Result<(TcpStream, SocketAddr)> {
    let Endpoint { host, port } = endpoint;
    let resolve = lookup_host(host, *port);
    let found = tokio::time::timeout(limit, resolve).await.map_err(|_| {
        io::Error::new(io::ErrorKind::TimedOut, format!("the name {host} was not resolved in time"))
    })?;
    let addresses: Vec<SocketAddr> = found
        .map_err(|error| io::Error::new(error.kind(), format!("the name {host} was not resolved: {error}")))?
        .take(ADDRESSES_MAX)
        .collect();
    let each = limit / u32::try_from(addresses.len().max(1)).expect("few addresses");
    let mut last = io::Error::new(io::ErrorKind::NotFound, format!("the name {host} has no address"));
    for address in addresses {
        last = match tokio::time::timeout(each, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok((stream, address)),
            Ok(Err(error)) => error,
            Err(_) => io::Error::new(io::ErrorKind::TimedOut, "the connection was not made in time"),
        };
    }
    Err(last)
}

impl PeersInner {
    /// Configures a socket so that small writes are not delayed and a dead host is detected.
    ///
    /// On a stream between shards, only TCP keepalive detects a dead host while the stream is idle, because shards send
    /// no pings. The follower, which opened the stream, also sets `TCP_USER_TIMEOUT` to limit how long its bytes may
    /// remain unacknowledged. The leader must not set this option: the timeout would also fire when a slow follower
    /// keeps its receive window at zero.
    ///
    /// RPC connections detect a dead host with their own pings, so their TCP timeouts are longer. They also limit the
    /// unsent bytes in the kernel (`TCP_NOTSENT_LOWAT`), because urgent calls would queue behind those bytes.
    pub(super) fn set_up(&self, stream: &TcpStream, purpose: Purpose, dialed: bool) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let socket = SockRef::from(stream);
        let (idle, step) = (self.config.ping_after, self.config.silence_max / 6);
        let (idle, between, unacknowledged) = match purpose {
            Purpose::Calls => (idle.saturating_mul(5), step * 5, Some(step.saturating_mul(10))),
            Purpose::Stream { .. } => (idle, step, dialed.then_some(step * 5)),
            Purpose::Kafka => (idle, step, None),
        };
        let seconds = |time: Duration| Duration::from_secs(time.as_secs().clamp(1, KEEPALIVE_SECONDS_MAX));
        let keepalive = TcpKeepalive::new().with_time(seconds(idle)).with_interval(seconds(between));
        socket.set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_PROBES))?;
        socket.set_tcp_user_timeout(unacknowledged.map(seconds))?;
        if purpose == Purpose::Calls {
            socket.set_tcp_notsent_lowat(u32::try_from(FRAME_MAX).expect("64 KiB"))?;
        }
        self.options.congestion.map_or(Ok(()), |name| socket.set_tcp_congestion(name.as_bytes()))
    }
}
