//! Remembers the other clusters that a member meets: those that share its secret, and have a node at the address of one
//! of its seeds or members, or call it as one of theirs.
//!
//! This module runs on the control core and is pure. It only reports. Two clusters are never merged, because each may
//! have acknowledged records under the same offsets.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use litemap::LiteMap;
use serde::{Deserialize, Serialize};

use super::ClusterId;

/// A cluster is forgotten once none of its nodes was met for this long. Members meet it several times a second.
const FORGET_AFTER: Duration = Duration::from_secs(5);
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Another cluster, and the node of it that was met last.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OtherCluster {
    /// The id as Kafka clients see it.
    pub cluster_id: String,
    /// The id that the node has in its own cluster.
    pub node: NodeId,
    /// The address of its end of the connection.
    pub host: IpAddr,
}

impl fmt::Display for OtherCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster_id, node, host } = self;
        write!(
            f,
            "node {node} at {host} belongs to another cluster, {cluster_id}. Each has records of its own, and they \
             are never merged. To make one cluster of them, first see with `highwater cluster status` on each which one \
             is to stay. For each that is to go, copy its records out, stop its nodes and move their data directories \
             away. Then start those nodes again, after `highwater cluster replace` if the cluster that stays lists them. \
             If both are to stay, correct `cluster.seeds` and remove the dead nodes whose addresses the other uses"
        )
    }
}

#[derive(Debug)]
struct Meetings {
    other: OtherCluster,
    last: Instant,
    logged: Instant,
}

/// Needs no size limit, because only nodes that know the cluster's secret are met.
#[derive(Debug, Default)]
pub struct OtherClusters(LiteMap<ClusterId, Meetings>);

impl OtherClusters {
    /// Notes a handshake with `node` of `cluster`. Returns what to log, if a line is due.
    pub fn handle_meeting(
        &mut self,
        now: Instant,
        cluster: ClusterId,
        node: NodeId,
        host: IpAddr,
    ) -> Option<OtherCluster> {
        self.0.retain(|_, meetings| now.since(meetings.last) < LOG_INTERVAL);
        let other = OtherCluster { cluster_id: cluster.to_string(), node, host };
        let logged = self.0.get(&cluster).map(|meetings| meetings.logged);
        let logged = logged.filter(|logged| now.since(*logged) < LOG_INTERVAL);
        self.0.insert(cluster, Meetings { other: other.clone(), last: now, logged: logged.unwrap_or(now) });
        logged.is_none().then_some(other)
    }

    /// Returns the clusters that were met lately.
    pub fn list(&self, now: Instant) -> Vec<OtherCluster> {
        let recent = self.0.values().filter(|meetings| now.since(meetings.last) < FORGET_AFTER);
        recent.map(|meetings| meetings.other.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_cluster_is_listed_while_it_is_met_and_logged_twice_a_minute() {
        let (mut others, at) = (OtherClusters::default(), |s| Instant::ZERO + Duration::from_secs(s));
        let mut meet = |s| others.handle_meeting(at(s), ClusterId(7), NodeId(1), [10, 0, 0, 1].into());
        assert_eq!(Vec::from_iter((0..70).filter(|s| meet(*s).is_some())), [0, 30, 60]);
        assert_eq!(others.list(at(70)).len(), 1);
        assert_eq!(others.list(at(69) + FORGET_AFTER), []);
    }
}
