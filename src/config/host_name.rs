//! Derives settings from the host name: the node id, and the advertised address of a wildcard listener.
//!
//! This code does no I/O; the `host` module reads the name.

use super::shape::{HostPort, RawSetting, ValueShape};
use super::{Config, Mode, NODE_ID_MAX};

/// Parses a node id: a number, or a pod or host name with a numeric suffix.
pub struct NodeNumber;

/// The `cluster.node_id` value that derives the id from this host's name.
pub const HOST_NAME: &str = "auto";

impl ValueShape for NodeNumber {
    type Value = u32;

    fn expected(&self) -> String {
        format!(
            "a number from 0 to {NODE_ID_MAX}, a name that ends in one such as node-1, or `{HOST_NAME}` for that of this host"
        )
    }

    fn read(&self, raw: &RawSetting) -> Option<u32> {
        let text = raw.text()?;
        let number = text.parse().ok().or_else(|| number_in(text))?;
        (number <= NODE_ID_MAX).then_some(number)
    }

    fn show(&self, value: &u32) -> String {
        value.to_string()
    }
}

/// Returns the number at the end of a name's first label, such as 3 for `node-3.example.com`. A name like `b7f31` gives
/// `None`: its digits are not an ordinal.
fn number_in(name: &str) -> Option<u32> {
    let label = name.split('.').next().unwrap_or(name);
    let last = label.rsplit(['-', '_']).next().unwrap_or(label);
    let digits = last.trim_start_matches(|c: char| c.is_ascii_alphabetic());
    let is_name = label.starts_with(|c: char| c.is_ascii_alphabetic());
    (is_name && digits.chars().all(|c| c.is_ascii_digit())).then(|| digits.parse().ok())?
}

impl Config {
    /// Advertises the host name `name` for each listener that binds a wildcard address and has no advertised
    /// address. Returns one tuple per changed listener, with these parts:
    ///
    /// 1. the configuration key of the advertised address
    /// 2. the configuration key of the listen address
    /// 3. a message to log
    pub(super) fn advertise_host(&mut self, name: Option<&str>) -> Vec<(&'static str, &'static str, String)> {
        let mut notices = Vec::new();
        let at = |port| HostPort::parse(&format!("{}:{port}", name?)).filter(|at| at.host != "localhost");
        let cluster = &mut self.cluster;
        let is_open = cluster.client_addr.ip().is_unspecified() && cluster.client_addr_advertised.is_none();
        if is_open && let Some(at) = at(cluster.client_addr.port()) {
            let (key, of) = ("cluster.client_addr_advertised", "cluster.client_addr");
            notices.push((key, of, sentence("clients", &at, key)));
            cluster.client_addr_advertised = Some(at);
        }
        let is_open = cluster.mode == Mode::Cluster
            && cluster.cluster_addr.ip().is_unspecified()
            && cluster.cluster_addr_advertised.is_none();
        if is_open && let Some(at) = at(cluster.cluster_addr.port()) {
            let (key, of) = ("cluster.cluster_addr_advertised", "cluster.cluster_addr");
            notices.push((key, of, sentence("other nodes", &at, key)));
            cluster.cluster_addr_advertised = Some(at);
        }
        for listener in self.kafka.listeners.iter_mut().filter(|listener| listener.addr.ip().is_unspecified())
        {
            if listener.advertised.is_none()
                && let Some(at) = at(listener.addr.port())
            {
                let who = format!("clients of listener {}", listener.name);
                notices.push(("kafka.listeners", "kafka.listeners", sentence(&who, &at, "advertised")));
                listener.advertised = Some(at);
            }
        }
        notices
    }
}

fn sentence(who: &str, at: &HostPort, key: &str) -> String {
    format!(
        "{who} are told to connect to {at}, the name of this host; if they know it by another one, set `{key}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_id_is_a_number_or_a_name_that_ends_in_one() {
        let read = |text: &str| NodeNumber.read(&RawSetting::Text(text.into()));
        for (text, number) in [
            ("7", 7),
            ("node-1", 1),
            ("broker_12", 12),
            ("node3", 3),
            ("hw-0.hw.default.svc", 0),
            ("rack2-node-04", 4),
        ] {
            assert_eq!(read(text), Some(number), "{text}");
        }
        for bad in
            ["", "x", "-1", "node-", "1.5", "10.0.0.1", "4f2a91", "f2a9c81", "node-2097151", "7up", "node-1a"]
        {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
