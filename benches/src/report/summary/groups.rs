//! What a run with consumer groups reports besides its load: its members, how often they had to join again, and how
//! long they were without a coordinator.

use serde::{Deserialize, Serialize};

use super::{RunConfig, RunMode};
use crate::cli::GroupsArgs;
use crate::units::{grouped, nanos, unix_ms};

/// The parameters of a consumer group benchmark.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupShape {
    pub members: usize,
    pub groups: usize,
    pub heartbeat_s: f64,
    /// Whether the members only send heartbeats. If so, the benchmark measures heartbeats instead of offset commits.
    pub is_idle: bool,
}

impl GroupShape {
    pub fn unit(&self) -> &'static str {
        if self.is_idle { "heartbeats" } else { "commits" }
    }

    pub fn title(&self, rate: Option<f64>) -> String {
        let pace = match rate {
            _ if self.is_idle => format!("idle, each with a heartbeat every {} s", self.heartbeat_s),
            Some(rate) => format!("open loop at {} commits/s", grouped(rate)),
            None => "closed loop, each with 1 commit in flight".to_owned(),
        };
        let groups = if self.groups == 1 { "group" } else { "groups" };
        let (members, count) = (grouped(self.members as f64), grouped(self.groups as f64));
        format!("groups: {members} members in {count} {groups}, {pace}")
    }

    pub fn latency_meaning(&self, rate: Option<f64>) -> &'static str {
        match rate {
            _ if self.is_idle => "from a heartbeat's due time to its answer",
            Some(_) => "from a commit's intended send time to its answer",
            None => "from a commit's send time to its answer",
        }
    }
}

impl RunConfig {
    pub fn of_groups(
        args: &GroupsArgs,
        api_version: i16,
        partitions: usize,
        connections: usize,
    ) -> RunConfig {
        RunConfig {
            mode: RunMode::Groups,
            label: args.output.label.clone(),
            started_unix_ms: unix_ms(),
            brokers: args.bootstrap.brokers.clone(),
            topic: args.topic.clone(),
            topic_config: Vec::new(),
            partitions,
            connections,
            threads: args.threads,
            rate: args.rate,
            record_bytes: 0,
            batch: 1,
            in_flight: 1,
            acks: String::new(),
            idempotent: false,
            fetch_bytes: 0,
            api_version,
            warmup_s: args.warmup.as_secs_f64(),
            duration_s: Some(args.duration.as_secs_f64()),
            records: None,
            shaping: Default::default(),
            groups: Some(GroupShape {
                members: args.members,
                groups: args.groups,
                heartbeat_s: args.heartbeat.as_secs_f64(),
                is_idle: args.idle,
            }),
        }
    }
}

/// One member's loss of its coordinator, and the member's recovery.
#[derive(Clone, Copy, Debug)]
pub struct CoordinatorOutage {
    pub broke_ns: u64,
    /// The time of the member's first successful commit after the outage, or `None` if it has not recovered. For idle
    /// members, a heartbeat counts instead of a commit.
    pub back_ns: Option<u64>,
    pub has_rejoined: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupsReport {
    /// How often members had to join again during the load.
    pub rejoins: u64,
    /// How long members were without a coordinator. `None` without `--failover`.
    pub failover: Option<CoordinatorFailover>,
}

/// How long members were without a coordinator. All times count from the first broken connection of any member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CoordinatorFailover {
    /// Number of members that lost their coordinator.
    pub members: usize,
    /// Seconds until 99 % of the affected members were served again, or `None` if fewer recovered during the run.
    pub p99_s: Option<f64>,
    pub all_s: Option<f64>,
    pub rejoined: usize,
}

impl CoordinatorFailover {
    pub fn of(outages: &[CoordinatorOutage]) -> CoordinatorFailover {
        let broke_ns = outages.iter().map(|outage| outage.broke_ns).min().unwrap_or(0);
        let mut back_s: Vec<f64> = outages
            .iter()
            .filter_map(|outage| Some(outage.back_ns?.saturating_sub(broke_ns) as f64 / 1e9))
            .collect();
        back_s.sort_by(f64::total_cmp);
        let members = outages.len();
        let after = |count: usize| back_s.get(count.checked_sub(1)?).copied();
        CoordinatorFailover {
            members,
            p99_s: after((members * 99).div_ceil(100)),
            all_s: after(members),
            rejoined: outages.iter().filter(|outage| outage.has_rejoined).count(),
        }
    }

    fn text(&self) -> String {
        if self.members == 0 {
            return "no connection to a coordinator broke".to_owned();
        }
        let after = |seconds: Option<f64>| match seconds {
            Some(seconds) => format!("after {}", nanos((seconds * 1e9) as u64)),
            None => "not within the run".to_owned(),
        };
        format!(
            "of {} members without coordinator, 99 % were served again {}, all {}; {} had to join again",
            grouped(self.members as f64),
            after(self.p99_s),
            after(self.all_s),
            grouped(self.rejoined as f64)
        )
    }
}

impl GroupsReport {
    /// Returns the report as names and values, for the terminal and the page.
    pub fn facts(&self) -> Vec<(&'static str, String)> {
        let rejoins = match self.rejoins {
            0 => "never".to_owned(),
            1 => "once".to_owned(),
            rejoins => format!("{} times", grouped(rejoins as f64)),
        };
        let failover = self.failover.iter().map(|failover| ("failover", failover.text()));
        [("rejoined", rejoins)].into_iter().chain(failover).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outages(back_ms: impl Iterator<Item = Option<u64>>) -> Vec<CoordinatorOutage> {
        let outage = |back_ms: Option<u64>| CoordinatorOutage {
            broke_ns: 5_000_000_000,
            back_ns: back_ms.map(|ms| 5_000_000_000 + ms * 1_000_000),
            has_rejoined: back_ms == Some(7),
        };
        back_ms.map(outage).collect()
    }

    #[test]
    fn a_failover_is_over_for_all_when_the_last_member_is_served() {
        let failover = CoordinatorFailover::of(&outages((1..=200).rev().map(Some)));
        assert_eq!((failover.p99_s, failover.all_s, failover.rejoined), (Some(0.198), Some(0.2), 1));
        let failover = CoordinatorFailover::of(&outages((1..=200).map(|ms| (ms > 1).then_some(ms))));
        assert_eq!((failover.p99_s, failover.all_s), (Some(0.199), None));
        assert!(failover.text().contains("all not within the run"), "{}", failover.text());
        assert_eq!(CoordinatorFailover::of(&[]), CoordinatorFailover::default());
    }
}
