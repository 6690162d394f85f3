//! `highwater cluster lag`: queries every leader for its followers' lag, and reports the slowest follower.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use serde::Serialize;
use serde_json::json;

use crate::AdminArgs;
use crate::moves::summary;
use crate::output::{TextTable, count, or_dash, show};
use crate::progress::ProgressLine;
use crate::supervisor_command::{FollowerLagTotals, SupervisorCommand};
use highwater_base::error::Failure;

/// The period over which acknowledgement latency is measured.
const WINDOW: Duration = Duration::from_secs(1);
/// The lag in ms at which a follower counts as behind. A shorter lag is normal while records are in flight.
const BEHIND_MS: u64 = 500;
/// A follower counts as slow if its acknowledgement latency is at least this multiple of the fastest follower's.
/// Latencies below [`SLOW_US`] never count as slow.
const SLOW_FACTOR: u64 = 3;
const SLOW_US: u64 = 2000;

#[derive(Debug, Default, Serialize)]
struct ReplicationLink {
    follower: NodeId,
    leader: NodeId,
    out_of_sync: u64,
    lag_records: u64,
    lag_ms: u64,
    /// The mean time to acknowledge records; `None` if none were acknowledged.
    ack_us: Option<u64>,
}

pub(super) fn run(admin: &AdminArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let sample = || SupervisorCommand::Followers.send_to_all::<BTreeMap<NodeId, FollowerLagTotals>>(admin);
    let (before, mut progress) = (sample()?, ProgressLine::new());
    while progress.elapsed() < WINDOW {
        progress.wait("timing acknowledgements");
    }
    drop(progress);
    let (mut links, mut findings) = (Vec::new(), Vec::new());
    for (leader, followers) in sample()? {
        let followers = followers.map_err(|failure| findings.push(failure.message));
        for (follower, now) in followers.unwrap_or_default() {
            let then = before.get(&leader).and_then(|all| all.as_ref().ok()?.get(&follower));
            let ack_us = then.and_then(|then| {
                now.acks_us.checked_sub(then.acks_us)?.checked_div(now.acks.checked_sub(then.acks)?)
            });
            let FollowerLagTotals { out_of_sync, lag_records, lag_ms, .. } = now;
            links.push(ReplicationLink { follower, leader, out_of_sync, lag_records, lag_ms, ack_us });
        }
    }
    let (slowest, verdict) = worst_follower(&mut links).unzip();
    findings.extend(verdict.or_else(|| findings.is_empty().then(|| "no follower is behind".into())));
    let nodes = summary(admin)?.nodes;
    let is_up = |id| nodes.get(&id).is_some_and(|node| node.is_up);
    let mut table =
        TextTable::figures(&["FOLLOWER", "LEADER", "OUT OF SYNC", "RECORDS BEHIND", "MS BEHIND", "ACK MS"]);
    for link in &links {
        table.row([
            link.follower.to_string(),
            link.leader.to_string(),
            link.out_of_sync.to_string(),
            // A leader knows nothing of a follower that has been down since its election.
            or_dash(is_up(link.follower).then_some(link.lag_records)),
            link.lag_ms.to_string(),
            or_dash(link.ack_us.map(millis)),
        ]);
    }
    let text = table.render("") + &findings.join("\n");
    show(out, admin.json, &text, &json!({"slowest": slowest, "findings": findings, "links": links}))
}

/// Sorts the leader-follower pairs, worst first. If the worst follower is out of sync, behind or slow, returns its id
/// and an explanation.
fn worst_follower(links: &mut [ReplicationLink]) -> Option<(NodeId, String)> {
    links.sort_by_key(|link| Reverse((link.out_of_sync, link.lag_ms / BEHIND_MS, link.ack_us)));
    let worst = links.first()?;
    let node = worst.follower;
    let why = if worst.out_of_sync > 0 {
        let all: u64 = links.iter().filter(|link| link.follower == node).map(|link| link.out_of_sync).sum();
        format!(
            "it is out of sync in {}; `highwater partition list --unhealthy` lists them",
            count(all, "partition")
        )
    } else if worst.lag_ms >= BEHIND_MS {
        format!(
            "it is {} ms behind, and producers wait for it; check its disk, CPU and network",
            worst.lag_ms
        )
    } else {
        let best = links.iter().filter(|link| link.follower != node).filter_map(|link| link.ack_us).min()?;
        let own = worst.ack_us.filter(|own| *own >= SLOW_US && own / SLOW_FACTOR >= best)?;
        format!(
            "it acknowledges in {} ms, the fastest in {} ms; check its disk, CPU and network",
            millis(own),
            millis(best)
        )
    };
    Some((node, format!("node {node} is the slowest follower: {why}")))
}

fn millis(micros: u64) -> String {
    format!("{:.1}", micros as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_follower_that_stands_out_is_named() {
        let slowest = |second: ReplicationLink| {
            let first = ReplicationLink {
                follower: NodeId(1),
                lag_ms: 3,
                ack_us: Some(1000),
                ..ReplicationLink::default()
            };
            worst_follower(&mut [first, ReplicationLink { follower: NodeId(2), ..second }])
                .map(|(node, _)| node.0)
        };
        assert_eq!(slowest(ReplicationLink { ack_us: Some(2500), ..ReplicationLink::default() }), None);
        assert_eq!(slowest(ReplicationLink { ack_us: Some(100), ..ReplicationLink::default() }), None);
        assert_eq!(slowest(ReplicationLink { ack_us: Some(9000), ..ReplicationLink::default() }), Some(2));
        assert_eq!(slowest(ReplicationLink { lag_ms: 900, ..ReplicationLink::default() }), Some(2));
        assert_eq!(slowest(ReplicationLink { out_of_sync: 1, ..ReplicationLink::default() }), Some(2));
    }
}
