//! Passes the measured round trips to all that wait for other nodes, and warns of one that is too long for the settings.
//!
//! This code runs on the control core.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::round_trip;
use highwater_shards::time::{Instant, LogLimit};
use serde::{Deserialize, Serialize};

use super::{ClusterDriver, ClusterEffect, ClusterPhase};

/// A queue that fills for a shorter time is not worth a warning.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// How far the other nodes are from this one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DistanceReport {
    pub round_trips_us: BTreeMap<NodeId, u64>,
    pub warning: Option<String>,
}

impl DistanceReport {
    /// Returns the time to add to a wait for one answer of the farthest node.
    pub fn slack(&self) -> Duration {
        round_trip::slack(Duration::from_micros(self.round_trips_us.values().copied().max().unwrap_or(0)))
    }
}

#[derive(Default)]
pub(super) struct Distances {
    report: DistanceReport,
    too_far_since: Option<Instant>,
    warned: LogLimit,
}

impl ClusterDriver {
    pub(super) fn tick_distances(&mut self, now: Instant) -> Option<ClusterEffect> {
        let (ClusterPhase::Running(running), Some(peers)) = (&self.state, &self.peers) else { return None };
        running.raft.set_round_trips(running.gossip.as_ref()?.round_trips());
        let Distances { report, too_far_since, warned } = &mut self.distances;
        *report = DistanceReport::default();
        let measured = running.raft.round_trips().into_iter();
        report.round_trips_us.extend(measured.map(|(node, time)| (node, time.as_micros() as u64)));
        let (&node, &longest_us) = report.round_trips_us.iter().max_by_key(|(_, us)| **us)?;
        let warning = too_far([self.member.node, node], longest_us / 1000, running.members.election_timeout);
        *too_far_since = warning.as_ref().and(too_far_since.or(Some(now)));
        report.warning = warning.filter(|_| too_far_since.is_some_and(|since| since + WARN_AFTER <= now));
        if let Some(warning) = report.warning.as_ref().filter(|_| warned.is_due(now)) {
            highwater_base::warn!("{warning}");
        }
        let slack = running.raft.slack();
        peers.set_slack(slack);
        Some(ClusterEffect::Slack(slack))
    }

    pub fn distance_report(&self) -> DistanceReport {
        self.distances.report.clone()
    }
}

/// Leases and openraft's own timers do not stretch.
fn too_far([from, to]: [NodeId; 2], round_trip_ms: u64, election_timeout: Duration) -> Option<String> {
    let limit_ms = election_timeout.as_millis() as u64 * 5 / 6;
    (round_trip_ms > limit_ms).then(|| {
        format!(
            "the round trip from node {from} to node {to} is {round_trip_ms} ms. Above {limit_ms} ms, elections may fail, \
             and leaders may lose their leases and refuse requests: raise `cluster.raft.election_timeout_ms` to {} on \
             all nodes. If a replica's catch-up fills the link, set `cluster.replication.catch_up_bytes_per_second` instead",
            (2 * round_trip_ms).next_multiple_of(100)
        )
    })
}
