//! The address of a node as users write it.

use std::fmt::Display;
use std::net::SocketAddr;

use highwater_metadata::image::Endpoint;

/// A host name or IP address, and a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    /// An unresolved host name or an IP address. An IPv6 address has no brackets.
    pub host: String,
    /// The TCP or UDP port.
    pub port: u16,
}

impl Display for HostPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl HostPort {
    /// Parses `host:port`, `1.2.3.4:port` or `[v6]:port`. Returns `None` if there is no port, or if the host contains
    /// characters that are invalid in a host name.
    pub fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let port: u16 = port.parse().ok().filter(|port| *port != 0)?;
        let host = match host.strip_prefix('[') {
            Some(v6) => v6.strip_suffix(']').filter(|v6| v6.parse::<std::net::Ipv6Addr>().is_ok())?,
            None => {
                let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
                (!host.is_empty() && host.len() <= 253 && host.chars().all(plain)).then_some(host)?
            }
        };
        Some(Self { host: host.into(), port })
    }
}

impl From<SocketAddr> for HostPort {
    fn from(addr: SocketAddr) -> Self {
        Self { host: addr.ip().to_string(), port: addr.port() }
    }
}

impl From<&HostPort> for Endpoint {
    fn from(at: &HostPort) -> Self {
        Self { host: at.host.clone(), port: at.port }
    }
}
