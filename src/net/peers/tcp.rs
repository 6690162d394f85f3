//! Opens and configures the sockets between peers. No other file here sets TCP options.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, lookup_host};

use crate::auth::Purpose;
use crate::frame::FRAME_MAX;
use highwater_metadata::image::Endpoint;

/// Maximum number of addresses that are tried for one host name.
const ADDRESSES_MAX: usize = 8;
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_BETWEEN: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;
/// How long sent bytes may remain unacknowledged by the other host.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(10);

/// How long a stream is idle before TCP keepalive probes the other host. Shards
/// send nothing on an idle stream, so only keepalive detects a dead host.
///
/// The follower opened the stream. If the leader's host is dead, the follower closes the stream after at most this
/// time plus [`STREAM_UNACKNOWLEDGED_MAX`]. Then it opens the next stream, which replaces the old one at the leader.
///
/// The leader sends the records, and has no time limit for unacknowledged bytes. The kernel would count a live
/// follower's zero receive window against such a time limit. So a limit would break the streams of slow followers.
const STREAM_KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
const STREAM_KEEPALIVE_BETWEEN: Duration = Duration::from_secs(1);
const STREAM_UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(5);

/// Connects to the first address of the endpoint that answers. The name is resolved
/// anew each time. Resolving it takes at most `limit`, and so does connecting.
pub(super) async fn connect(endpoint: &Endpoint, limit: Duration) -> io::Result<(TcpStream, SocketAddr)> {
    let Endpoint { host, port } = endpoint;
    let resolve = lookup_host((host.as_str(), *port));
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

/// Configures a socket so that small writes are not delayed and a dead host is detected.
/// For calls, only few unsent bytes may wait in the kernel, because urgent calls would
/// queue behind them. A stream has only one queue, so it may fill the kernel's buffer.
pub(super) fn set_up(stream: &TcpStream, purpose: Purpose, dialed: bool) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let (idle, between, unacknowledged) = match purpose {
        Purpose::Calls => (KEEPALIVE_IDLE, KEEPALIVE_BETWEEN, Some(UNACKNOWLEDGED_MAX)),
        Purpose::Stream { .. } => {
            (STREAM_KEEPALIVE_IDLE, STREAM_KEEPALIVE_BETWEEN, dialed.then_some(STREAM_UNACKNOWLEDGED_MAX))
        }
    };
    let keepalive = TcpKeepalive::new().with_time(idle).with_interval(between).with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(unacknowledged)?;
    if purpose == Purpose::Calls {
        socket.set_tcp_notsent_lowat(u32::try_from(FRAME_MAX).expect("64 KiB"))?;
    }
    Ok(())
}
