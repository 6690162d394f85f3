//! Finds the address at which other nodes reach this node's gossip socket, from the advertised host name.
//!
//! This code runs on the control core. Right after a node has moved, as a Kubernetes pod does at each rollout, DNS may
//! still give its old address. Behind address translation the name never gives an address of this host. The two cases
//! look the same, so the address is used at once, and the name is resolved again while the address is not local.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::config::{HostPort, can_be_told};
use crate::gossip_udp::resolver::NameResolver;

/// The pause between two looks at the address. It doubles after each look, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);

pub(super) struct OwnAddress {
    names: NameResolver,
    /// The address to which the socket is bound.
    bound: Option<IpAddr>,
    /// The address that `next` returned last.
    announced: Option<SocketAddr>,
    /// When to check whether `announced` is local. It is `None` while the name is being resolved.
    check_at: Option<Instant>,
    pause: Duration,
    has_warned: bool,
}

impl OwnAddress {
    pub fn new(advertised: HostPort, bound: Option<IpAddr>, seed: u64) -> Self {
        let mut names = NameResolver::new(vec![advertised], seed);
        names.ask();
        Self { names, bound, announced: None, check_at: None, pause: PAUSE_MIN, has_warned: false }
    }

    /// Waits for the first address, and after that for a different one. The future is cancel-safe.
    pub async fn next(&mut self) -> SocketAddr {
        loop {
            if self.names.are_ip_literals() && self.announced.is_some() {
                std::future::pending::<()>().await;
            }
            if let Some(at) = self.check_at {
                sleep_until(at).await;
                if self.announced.is_some_and(|announced| is_local(announced.ip())) {
                    self.check_later();
                    continue;
                }
                self.check_at = None;
                self.names.ask();
            }
            let found = self.names.next().await;
            self.check_later();
            if let Some(addr) = self.on_found(&found, is_local) {
                return addr;
            }
        }
    }

    fn check_later(&mut self) {
        self.check_at = Some(Instant::now() + self.pause);
        self.pause = (2 * self.pause).min(PAUSE_MAX);
    }

    /// Chooses among the addresses of the name. Returns the choice if it is a new one.
    fn on_found(&mut self, found: &[SocketAddr], is_local: impl Fn(IpAddr) -> bool) -> Option<SocketAddr> {
        // An address that the operator configured is used as it is. A name has to be checked,
        // because it may resolve to another address on this host than on other hosts.
        let usable = found.iter().copied().filter(|addr| {
            self.names.are_ip_literals() || self.bound.is_some_and(|bound| fits(addr.ip(), bound))
        });
        let best = usable.min_by_key(|addr| (!is_local(addr.ip()), self.announced != Some(*addr)));
        if best.is_none() && self.announced.is_none() && !std::mem::replace(&mut self.has_warned, true) {
            highwater_base::warn!(
                "gossip has not started: on this host the advertised name resolves only to addresses \
                 that other nodes cannot reach: {found:?}; set `cluster.swim.addr_advertised`"
            );
        }
        best.filter(|best| self.announced.replace(*best) != Some(*best))
    }
}

fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Whether `ip` can be advertised as the address of the gossip socket. The socket must support that address family. A
/// loopback address is allowed only if the socket listens on loopback.
fn fits(ip: IpAddr, bound: IpAddr) -> bool {
    let family = bound.is_ipv6() || ip.is_ipv4();
    family && can_be_told(ip) && (!ip.is_loopback() || bound.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_address_wins_and_any_other_is_kept_while_the_name_has_it() {
        let mut own = OwnAddress::new(HostPort::parse("pod.example:1").unwrap(), Some([0; 4].into()), 1);
        let [old, other, local] = [1, 2, 3].map(|host| SocketAddr::from(([10, 0, 0, host], 1)));
        let mut choose = |found: &[SocketAddr]| own.on_found(found, |ip| ip == local.ip());
        assert_eq!(choose(&[old]), Some(old));
        assert_eq!(choose(&[other, old]), None);
        assert_eq!(choose(&["127.0.1.1:1".parse().unwrap()]), None);
        assert_eq!(choose(&[other]), Some(other));
        assert_eq!(choose(&[other, local]), Some(local));
    }

    #[test]
    fn only_addresses_that_mean_something_elsewhere_are_told() {
        let fits = |ip: &str, bound: &str| fits(ip.parse().unwrap(), bound.parse().unwrap());
        assert!(fits("10.0.0.1", "0.0.0.0") && fits("10.0.0.1", "::") && fits("fd00::1", "::"));
        assert!(fits("127.0.0.1", "127.0.0.1"), "all nodes on one host");
        assert!(!fits("127.0.1.1", "0.0.0.0"), "what many hosts call themselves");
        assert!(!fits("fd00::1", "0.0.0.0") && !fits("fe80::1", "::") && !fits("0.0.0.0", "0.0.0.0"));
    }
}
