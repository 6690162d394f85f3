//! How a host's cores are related, and which of them `cores: auto` prefers for shards. This module is pure.

use std::collections::{BTreeMap, BTreeSet};

use super::CoreId;
use highwater_shards::sort;

/// What the kernel says about a host's cores. By default all are alike.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Topology {
    /// For each hardware thread, the first thread of its physical core.
    pub physical: BTreeMap<CoreId, CoreId>,
    /// The NUMA node of each core.
    pub numa: BTreeMap<CoreId, u16>,
    /// The cores on which the kernel runs only threads that are pinned there (`isolcpus`, or an isolated cpuset partition).
    pub isolated: BTreeSet<CoreId>,
}

impl Topology {
    /// Returns the cores that are meant for shards: the isolated ones among `usable`, if there are any.
    pub(super) fn for_shards(&self, usable: &[CoreId]) -> Vec<CoreId> {
        let isolated: Vec<CoreId> =
            usable.iter().copied().filter(|core| self.isolated.contains(core)).collect();
        if isolated.is_empty() { usable.to_vec() } else { isolated }
    }

    /// Returns the first thread of the physical core.
    pub(super) fn physical(&self, core: CoreId) -> CoreId {
        *self.physical.get(&core).unwrap_or(&core)
    }

    /// Chooses cores for `count` shards. Isolated cores come first. Then a physical core of its own counts, and then the
    /// control core's NUMA node. Shards with neighbouring numbers share a NUMA node. The `kept` cores have busy threads too.
    pub(super) fn choose(
        &self,
        usable: &[CoreId],
        control: CoreId,
        kept: &[CoreId],
        count: usize,
    ) -> Vec<CoreId> {
        let numa = |core: &CoreId| self.numa.get(core);
        let mut threads = BTreeMap::new();
        for &core in kept.iter().chain([&control]) {
            *threads.entry(self.physical(core)).or_default() += 1;
        }
        let rank = |&core: &CoreId| {
            let siblings: &mut u32 = threads.entry(self.physical(core)).or_default();
            *siblings += 1;
            (!self.isolated.contains(&core), *siblings, numa(&core) != numa(&control), numa(&core), core)
        };
        let mut ranked: Vec<_> = usable.iter().filter(|core| **core != control).map(rank).collect();
        sort::by(&mut ranked, Ord::cmp);
        let mut chosen: Vec<CoreId> = ranked.into_iter().take(count).map(|(.., core)| core).collect();
        sort::by_key(&mut chosen, |core| (numa(core), *core));
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CorePlan, Cores, HostCpus};

    /// Two sockets with four cores of two threads each. Neighbouring numbers are siblings.
    fn host() -> HostCpus {
        let mut host = HostCpus::of(16);
        for core in 0..16 {
            host.topology.physical.insert(CoreId(core), CoreId(core & !1));
            host.topology.numa.insert(CoreId(core), core / 2 % 2);
        }
        host
    }

    fn plan(host: &HostCpus, shard_count: Option<u32>) -> (u16, Vec<u16>) {
        let plan = CorePlan::resolve(&Cores { shard_count, ..Cores::default() }, host).unwrap();
        (plan.control.unwrap().0, plan.shards.iter().map(|core| core.unwrap().0).collect())
    }

    #[test]
    fn shards_take_physical_cores_near_the_control_core_before_any_sibling() {
        assert_eq!(plan(&host(), Some(3)), (0, vec![4, 8, 12]));
        assert_eq!(plan(&host(), Some(7)), (0, vec![4, 8, 12, 2, 6, 10, 14]));
        assert_eq!(plan(&host(), None).1.len(), 15);
    }

    #[test]
    fn the_siblings_of_the_program_and_the_client_thread_come_last() {
        let (program, client) = (Some(vec![CoreId(1), CoreId(4)]), Some(CoreId(8)));
        let cores = Cores { shard_count: Some(4), program, client, ..Cores::default() };
        let plan = CorePlan::resolve(&cores, &host()).unwrap();
        assert_eq!(plan.control, Some(CoreId(2)));
        assert_eq!(plan.shards, [12, 6, 10, 14].map(|core| Some(CoreId(core))));
    }

    #[test]
    fn isolated_cores_get_the_shards_and_threads_are_always_pinned_there() {
        let mut host = HostCpus { hides_nodes: true, ..host() };
        host.topology.isolated = [0, 1, 4, 5].map(CoreId).into();
        assert_eq!(plan(&host, None), (2, vec![0, 1, 4, 5]));
        host.allowed = host.topology.isolated.clone();
        assert_eq!(plan(&host, None), (0, vec![1, 4, 5]));
    }
}
