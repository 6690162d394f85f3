//! Decides on which cores a shard's file calls run. They never take time from another pinned shard.

use rustix::thread::{CpuSet, sched_getaffinity};

/// One core without a shard does the chores of at most so many shards. With more, the chores could fall behind.
pub const SHARDS_PER_SPARE_CORE: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileCores {
    /// For the calls that a client waits for, and the kernel's workers.
    pub urgent: CpuSet,
    /// For background work, such as copies to segments.
    pub chores: CpuSet,
}

impl FileCores {
    /// Divides the cores of the calling thread for a shard on the core `own`. `None` leaves the choice to the kernel.
    pub fn of_shard(own: Option<usize>, pinned: &[usize], polls: bool) -> Option<Self> {
        let allowed = sched_getaffinity(None).unwrap_or_else(|_| CpuSet::new());
        if let Some(own) = own {
            return Some(Self::plan(allowed, own, pinned, polls));
        }
        // The kernel's workers inherit no mask, and would run on the cores that are kept free.
        let is_confined =
            sched_getaffinity(Some(rustix::process::getpid())).is_ok_and(|main| main != allowed);
        is_confined.then_some(Self { urgent: allowed, chores: allowed })
    }

    fn plan(allowed: CpuSet, own: usize, pinned: &[usize], polls: bool) -> Self {
        let mut spare = allowed;
        pinned.iter().filter(|core| **core < CpuSet::MAX_CPU).for_each(|core| spare.unset(*core));
        let mut with_own = spare;
        if own < CpuSet::MAX_CPU {
            with_own.set(own);
        }
        let is_enough = spare.count() as usize * SHARDS_PER_SPARE_CORE >= pinned.len();
        let chores = if is_enough { spare } else { with_own };
        // A shard that sleeps while it waits for a call leaves its core to that call.
        Self { urgent: if polls { chores } else { with_own }, chores }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the urgent cores and those for chores of the last shard, on a host whose first cores have no shard.
    fn plan(cores: usize, spare: usize, polls: bool) -> [Vec<usize>; 2] {
        let mut allowed = CpuSet::new();
        (0..cores).for_each(|core| allowed.set(core));
        let plan = FileCores::plan(allowed, cores - 1, &Vec::from_iter(spare..cores), polls);
        [plan.urgent, plan.chores].map(|set| (0..cores).filter(|core| set.is_set(*core)).collect())
    }

    #[test]
    fn chores_leave_the_core_of_their_shard_and_all_calls_leave_one_that_polls() {
        assert_eq!(plan(2, 1, false), [vec![0, 1], vec![0]]);
        assert_eq!(plan(32, 4, false), [vec![0, 1, 2, 3, 31], vec![0, 1, 2, 3]]);
        assert_eq!(plan(9, 1, true), [[0], [0]]);
    }

    #[test]
    fn chores_keep_the_core_of_their_shard_where_they_could_starve() {
        assert_eq!(plan(32, 1, true), [[0, 31], [0, 31]]);
        assert_eq!(plan(4, 0, false), [[3], [3]]);
    }
}
