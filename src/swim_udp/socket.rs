//! A non-blocking UDP socket.
//!
//! This code runs on the control core. Reads bypass tokio's cached readiness, which may be out of date after this
//! process has stalled. Datagrams that arrived during a stall must be handled before any timer fires.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
#[cfg(feature = "quic")]
use std::sync::Arc;

use socket2::{Domain, Protocol, Type};
use tokio::io::Interest;

#[cfg(feature = "quic")]
use highwater_net::peers::quic::SharedSocket;

/// Requested size of the kernel's receive buffer in bytes. The kernel may provide less.
const RECEIVE_BYTES: usize = 1 << 20;

/// A bound socket, which gossip may share with QUIC.
pub struct GossipPort {
    pub udp: UdpSocket,
    /// The socket wrapper that gossip shares with QUIC, or `None` if gossip has the port to itself. If the port is
    /// shared, gossip must receive datagrams through this wrapper instead of `udp`.
    #[cfg(feature = "quic")]
    shared: Option<Arc<SharedSocket>>,
}

impl From<UdpSocket> for GossipPort {
    fn from(udp: UdpSocket) -> Self {
        Self {
            udp,
            #[cfg(feature = "quic")]
            shared: None,
        }
    }
}

#[cfg(feature = "quic")]
impl GossipPort {
    /// Starts sharing the socket with QUIC, and returns the shared socket.
    pub fn share(&mut self) -> io::Result<Arc<SharedSocket>> {
        let shared = Arc::new(SharedSocket::new(self.udp.try_clone()?)?);
        Ok(Arc::clone(self.shared.insert(shared)))
    }
}

pub(super) struct GossipSocket {
    port: GossipPort,
    /// A second handle to the socket, used only to wait for readiness.
    ready: tokio::net::UdpSocket,
    is_v6: bool,
}

/// Binds a socket for gossip. A socket on the IPv6 wildcard address receives IPv4 as well.
///
/// # Errors
/// Fails if the operating system refuses, for example because the port is taken.
pub fn bind(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = socket2::Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    if addr.is_ipv6() {
        socket.set_only_v6(!addr.ip().is_unspecified())?;
    }
    // If this fails, the smaller buffer works too, but loses more datagrams when this process is stalled.
    let _ = socket.set_recv_buffer_size(RECEIVE_BYTES);
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket.into())
}

impl GossipSocket {
    /// Wraps a bound socket. Call this inside the runtime that will drive the socket.
    pub(super) fn new(port: impl Into<GossipPort>) -> io::Result<Self> {
        let port = port.into();
        let socket = &port.udp;
        socket.set_nonblocking(true)?;
        let is_v6 = socket.local_addr()?.is_ipv6();
        let ready = tokio::net::UdpSocket::from_std(socket.try_clone()?)?;
        Ok(Self { port, ready, is_v6 })
    }

    pub(super) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.port.udp.local_addr()
    }

    /// Waits until a datagram may have arrived. Afterwards [`Self::receive`] must be called until it returns `None`,
    /// because readiness is edge-triggered.
    pub(super) async fn readable(&self) {
        #[cfg(feature = "quic")]
        if let Some(shared) = &self.port.shared {
            return shared.gossip_readable().await;
        }
        if self.ready.readable().await.is_err() {
            // The runtime is shutting down, and this future with it.
            std::future::pending::<()>().await;
        }
        // Nothing is read here: this only tells the runtime that its notification was seen.
        let _ = self.ready.try_io(Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
    }

    /// Reads the next waiting datagram, and returns its length and
    /// sender. A datagram that is longer than the buffer is truncated.
    pub(super) fn receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        #[cfg(feature = "quic")]
        if let Some(shared) = &self.port.shared {
            return shared.receive_gossip(buffer).map(|(len, from)| (len, plain(from)));
        }
        loop {
            match self.port.udp.recv_from(buffer) {
                Ok((len, from)) => return Some((len, plain(from))),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The network reported an error about an earlier datagram.
                // Each error is reported once, so reading continues.
                Err(error) if is_reported(&error) => {}
                Err(_) => return None,
            }
        }
    }

    /// Sends a datagram. Returns `false` if the send fails. There is no retry: a failure is treated like packet loss.
    pub(super) fn send(&self, to: SocketAddr, bytes: &[u8]) -> bool {
        let to = match to {
            SocketAddr::V4(v4) if self.is_v6 => SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port()),
            to => to,
        };
        self.port.udp.send_to(bytes, to).is_ok()
    }
}

/// Converts an IPv4-mapped address to plain IPv4. An IPv6 socket reports IPv4 senders in the mapped form.
fn plain(from: SocketAddr) -> SocketAddr {
    let ip: IpAddr = from.ip().to_canonical();
    SocketAddr::new(ip, from.port())
}

fn is_reported(error: &io::Error) -> bool {
    use io::ErrorKind as Kind;
    matches!(
        error.kind(),
        Kind::ConnectionRefused | Kind::ConnectionReset | Kind::HostUnreachable | Kind::NetworkUnreachable
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_ipv6_wildcard_socket_talks_to_ipv4_under_its_plain_address() {
        let Ok(both) = bind("[::]:0".parse().unwrap()) else { return };
        let both = GossipSocket::new(both).unwrap();
        let four = GossipSocket::new(bind("127.0.0.1:0".parse().unwrap()).unwrap()).unwrap();
        let to: SocketAddr = ([127, 0, 0, 1], both.local_addr().unwrap().port()).into();
        assert!(four.send(to, b"to v6"));
        let mut buffer = [0; 16];
        both.readable().await;
        let (len, from) = both.receive(&mut buffer).unwrap();
        assert_eq!((&buffer[..len], from), (&b"to v6"[..], four.local_addr().unwrap()));
        assert!(both.send(from, b"back"));
        four.readable().await;
        assert_eq!(four.receive(&mut buffer), Some((4, to)));
        assert!(!four.send("[::1]:1".parse().unwrap(), b"x"), "no way from IPv4 to IPv6");
    }

    #[tokio::test]
    async fn a_datagram_longer_than_the_buffer_is_cut_and_the_next_one_is_whole() {
        let [one, two] =
            [(); 2].map(|()| GossipSocket::new(bind("127.0.0.1:0".parse().unwrap()).unwrap()).unwrap());
        let to = two.local_addr().unwrap();
        assert!(one.send(to, &[1; 100]) && one.send(to, &[2; 8]));
        two.readable().await;
        let mut buffer = [0; 10];
        assert_eq!(two.receive(&mut buffer).unwrap().0, 10);
        assert_eq!(two.receive(&mut buffer).unwrap().0, 8);
        assert_eq!(two.receive(&mut buffer), None);
    }
}
