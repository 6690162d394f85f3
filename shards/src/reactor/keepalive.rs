//! TCP keepalive for the connections of clients. It keeps firewalls from forgetting an idle connection, and ends one whose
//! other host is gone.

use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::sockopt;

/// The kernel's default is two hours, and load balancers forget a connection after as little as a minute.
const IDLE_MAX: Duration = Duration::from_secs(30);
const INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Switches keepalive on. Shorter times that the host has set stay. Accepted sockets inherit all this from their listener.
///
/// # Errors
/// When `socket` is no TCP socket.
pub fn enable(socket: impl AsFd) -> rustix::io::Result<()> {
    let socket = socket.as_fd();
    sockopt::set_tcp_keepidle(socket, sockopt::tcp_keepidle(socket)?.min(IDLE_MAX))?;
    sockopt::set_tcp_keepintvl(socket, sockopt::tcp_keepintvl(socket)?.min(INTERVAL_MAX))?;
    sockopt::set_socket_keepalive(socket, true)
}
