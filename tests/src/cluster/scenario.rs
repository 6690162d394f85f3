//! Names the ranges of a cluster's seeds. Seed `n` of a scenario is the run of the raw seed `first + n`.

use super::balancing::BALANCING_SEEDS;
use super::config::{
    AIMED_FROM, DAMAGE_FROM, FAR_FROM, FORGETTING_FROM, GROUPS_FROM, HANDLES_FROM, METADATA_FROM,
    MIRROR_FROM, PRODUCERS_FROM, QUORUM_FROM, SPACE_FROM, SWARM_FROM, TINY_FROM, TRANSACTIONS_FROM,
    WIDE_FROM,
};
use super::users::USER_SEEDS;

/// A range of raw seeds whose runs have the same kind of workload. It ends where the next scenario begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scenario {
    pub name: &'static str,
    /// The raw seed of the scenario's seed 0.
    pub first: u64,
    pub about: &'static str,
}

impl Scenario {
    /// In the order of their seeds.
    pub const ALL: [Self; 18] = [
        Self::new("plain", 0, "producers and consumers"),
        Self::new("groups", GROUPS_FROM, "consumer groups"),
        Self::new("transactions", TRANSACTIONS_FROM, "transactions"),
        Self::new("damage", DAMAGE_FROM, "damaged disks"),
        Self::new("forgetting", FORGETTING_FROM, "compaction and deletions while nodes are away"),
        Self::new("quorum", QUORUM_FROM, "commit by quorum, and disks that stand still"),
        Self::new("wide", WIDE_FROM, "12 nodes of 64 shards"),
        Self::new("aimed", AIMED_FROM, "faults that aim at marks"),
        Self::new("mixed", SWARM_FROM, "a mix of the above, with services, queues and the bucket"),
        Self::new("balancing", BALANCING_SEEDS.start, "the balancer, while nodes join and die"),
        Self::new("users", USER_SEEDS.start, "weak settings, files that differ, and an operator"),
        Self::new("handles", HANDLES_FROM, "as mixed, with programs that use the public handles"),
        Self::new("mirror", MIRROR_FROM, "as mixed, with a mirror of another cluster"),
        Self::new("metadata", METADATA_FROM, "an administrator's requests, and snapshots of the metadata"),
        Self::new("producers", PRODUCERS_FROM, "producers with librdkafka's ways, behind Kafka's protocol"),
        Self::new("space", SPACE_FROM, "small disks that fill, and the deletion of a large topic"),
        Self::new("far", FAR_FROM, "replication over links of up to 200 ms, some narrow"),
        Self::new("tiny", TINY_FROM, "one partition, many elections, and damage beside weak settings"),
    ];

    const fn new(name: &'static str, first: u64, about: &'static str) -> Self {
        Self { name, first, about }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|scenario| scenario.name == name)
    }

    /// Returns the scenario that a raw seed belongs to.
    pub fn of(raw_seed: u64) -> Self {
        Self::ALL.into_iter().rfind(|scenario| scenario.first <= raw_seed).expect("the first begins at 0")
    }

    /// Returns the raw seed of this scenario's `seed`, or `None` if the scenario has fewer seeds.
    pub fn raw_seed(self, seed: u64) -> Option<u64> {
        self.first.checked_add(seed).filter(|&raw_seed| Self::of(raw_seed) == self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::{NodeKind, RunParams};

    fn raw_seed(name: &str, seed: u64) -> Option<u64> {
        Scenario::named(name)?.raw_seed(seed)
    }

    #[test]
    fn each_name_keeps_its_raw_seeds() {
        assert_eq!(raw_seed("plain", 7), Some(7));
        for (name, bit) in [
            ("groups", 32),
            ("transactions", 33),
            ("damage", 34),
            ("forgetting", 35),
            ("quorum", 36),
            ("wide", 37),
            ("aimed", 38),
            ("mixed", 39),
            ("balancing", 44),
            ("users", 45),
            ("handles", 46),
            ("mirror", 47),
            ("metadata", 48),
            ("producers", 49),
            ("space", 50),
            ("far", 51),
            ("tiny", 52),
        ] {
            assert_eq!(raw_seed(name, 7), Some((1 << bit) + 7), "{name}");
        }
    }

    #[test]
    fn a_scenario_ends_where_the_next_begins() {
        for pair in Scenario::ALL.windows(2) {
            let seeds = pair[1].first - pair[0].first;
            assert_eq!(pair[0].raw_seed(seeds - 1), Some(pair[1].first - 1));
            assert_eq!(pair[0].raw_seed(seeds), None);
        }
        assert_eq!(raw_seed("space", u64::MAX), None);
    }

    #[test]
    fn the_command_that_repeats_a_run_names_its_scenario() {
        let command = |node| RunParams { node, ..RunParams::of_seed(SWARM_FROM + 7) }.to_string();
        assert!(command(NodeKind::Cluster).ends_with("-- --scenario mixed --seed 7 --swarm on --trace"));
        assert!(command(NodeKind::Kafka).ends_with("-- --node kafka --seed 549755813895 --swarm on --trace"));
    }
}
