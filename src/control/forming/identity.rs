//! Identities of nodes that do not belong to a cluster yet.
//!
//! This module is pure. A node is identified by both its node id and its disk id. The node id is not enough: a node
//! that restarts with a different disk has lost everything that it had acknowledged.

use std::hash::Hasher as _;

use highwater_shards::ids::NodeId;
use highwater_shards::sort;
use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128 as _, SipHasher24};

pub use highwater_metadata::cluster_id::{ClusterId, NotAClusterId};
use highwater_metadata::image::{DiskId, Endpoint};

/// A node that creates a cluster or joins one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// The node's configured id (`cluster.node_id`).
    pub node: NodeId,
    /// The random id of the node's data directory; an emptied directory gets a new id.
    pub disk: DiskId,
    /// The address that other nodes connect to.
    pub at: Endpoint,
}

/// The members that create a cluster, sorted by node id. No id occurs twice.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Founders(Vec<Member>);

impl Founders {
    /// Creates the list of a cluster's initial members, sorted by node id. Returns `None` if two members have the same
    /// node id.
    pub fn new(mut members: Vec<Member>) -> Option<Self> {
        sort::by_key(&mut members, |member| member.node);
        let unique = members.windows(2).all(|pair| pair[0].node != pair[1].node);
        unique.then_some(Self(members))
    }

    /// Whether a list received from a peer is valid. It must have at most [`SEEDS_MAX`](super::SEEDS_MAX) members,
    /// sorted by id and without duplicate ids.
    pub fn is_valid(&self) -> bool {
        self.0.len() <= super::SEEDS_MAX && self.0.windows(2).all(|pair| pair[0].node < pair[1].node)
    }

    /// Returns the founders, sorted by node id.
    pub fn members(&self) -> &[Member] {
        &self.0
    }

    /// Returns the founder with this id, or `None` if the node is not a founder.
    pub fn get(&self, node: NodeId) -> Option<&Member> {
        self.0.iter().find(|member| member.node == node)
    }

    /// Returns the id of the cluster that these founders create. It is derived from their node and disk ids, so every
    /// founder computes the same id.
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId(self.hash(b"highwater-cluster", |_, _| {}))
    }

    /// Returns a hash of the members and their addresses. Nodes that
    /// agree on this hash begin the metadata log with the same members.
    pub fn digest(&self) -> Digest {
        Digest(self.hash(b"highwater-founders", |hasher, member| {
            let host = member.at.host.as_bytes();
            hasher.write(&u64::try_from(host.len()).expect("a host name is short").to_be_bytes());
            hasher.write(host);
            hasher.write(&member.at.port.to_be_bytes());
        }))
    }

    /// Hashes each member's node id and disk id, plus whatever the closure `more` adds. `purpose` is a prefix that
    /// keeps different uses of the hash apart.
    fn hash(&self, purpose: &[u8], more: impl Fn(&mut SipHasher24, &Member)) -> u128 {
        // No key is needed against deliberate collisions: all input comes from nodes that know the cluster's secret.
        let mut hasher = SipHasher24::new();
        hasher.write(purpose);
        for member in &self.0 {
            hasher.write(&member.node.0.to_be_bytes());
            hasher.write(&member.disk.0.to_be_bytes());
            more(&mut hasher, member);
        }
        hasher.finish128().as_u128()
    }
}

/// A hash that identifies a set of founders, the members that create a cluster. See [`Founders::digest`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Digest(pub u128);

/// Formats an address as `host:port`, with brackets around an IPv6 address.
pub fn show(at: &Endpoint) -> String {
    match at.host.contains(':') {
        true => format!("[{}]:{}", at.host, at.port),
        false => format!("{}:{}", at.host, at.port),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u32, disk: u128) -> Member {
        Member {
            node: NodeId(node),
            disk: DiskId(disk),
            at: Endpoint { host: format!("n{node}"), port: 9093 },
        }
    }

    #[test]
    fn the_cluster_id_follows_from_the_disks_alone_whatever_their_order() {
        let id = |members: &[Member]| Founders::new(members.to_vec()).unwrap().cluster_id();
        let (a, b) = (member(1, 10), member(2, 20));
        assert_eq!(id(&[a.clone(), b.clone()]), id(&[b.clone(), a.clone()]));
        let moved = Member { at: Endpoint { host: "x".into(), port: 1 }, ..b.clone() };
        assert_eq!(id(&[a.clone(), b.clone()]), id(&[a.clone(), moved.clone()]));
        assert_ne!(id(&[a.clone(), b.clone()]), id(&[a.clone(), member(2, 21)]));
        let digest = |members: &[Member]| Founders::new(members.to_vec()).unwrap().digest();
        assert_ne!(digest(&[a.clone(), b.clone()]), digest(&[a.clone(), moved]));
        assert_eq!(Founders::new(vec![a.clone(), member(1, 11)]), None);
        // A new release must compute the same id.
        assert_eq!(id(&[a, b]).to_string(), "wFIKNcAsu8HcoUwHhr5vUA");
    }

    #[test]
    fn founders_of_a_peer_are_checked() {
        assert!(Founders(vec![member(1, 1), member(2, 2)]).is_valid());
        assert!(!Founders(vec![member(2, 1), member(1, 2)]).is_valid());
        assert!(!Founders(vec![member(1, 1), member(1, 2)]).is_valid());
        assert!(!Founders((0..10).map(|n| member(n, 1)).collect()).is_valid());
    }
}
