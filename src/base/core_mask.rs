//! Places the threads of a node or a `Remote` on cores. A new thread inherits the affinity of its creator, which may be
//! a pinned thread of the program, so the masks here derive from the main thread's.
//!
//! Any thread may use this module. It never moves a thread of the program.

use std::io;
use std::thread::{self, JoinHandle};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::CoreId;

/// The cores on which a thread may run. It is `None` if the kernel reports no mask, and then moves no thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoreMask(Option<CpuSet>);

impl CoreMask {
    /// Returns the mask of the process's first thread.
    pub fn of_main_thread() -> Self {
        Self(sched_getaffinity(Some(rustix::process::getpid())).ok())
    }

    fn of_this_thread() -> Self {
        Self(sched_getaffinity(None).ok())
    }

    /// Returns the mask of the threads that are not pinned, given the core of each shard.
    pub fn for_helpers(shards: &[Option<CoreId>]) -> Self {
        Self::of_main_thread().without(shards.iter().flatten())
    }

    /// Returns the mask of the thread that starts the shards. Unpinned shards inherit it, and pinned ones judge by it
    /// where their file threads run and whether there is a spare core for spinning.
    pub fn for_start(shards: &[Option<CoreId>]) -> Self {
        Self::of_main_thread().with(shards.iter().flatten())
    }

    fn with<'a>(self, cores: impl IntoIterator<Item = &'a CoreId>) -> Self {
        let Some(mut set) = self.0 else { return self };
        cores.into_iter().filter_map(index_of).for_each(|core| set.set(core));
        Self(Some(set))
    }

    /// Leaves out `cores`, unless no core would remain.
    pub fn without<'a>(self, cores: impl IntoIterator<Item = &'a CoreId>) -> Self {
        let Some(mut set) = self.0 else { return self };
        cores.into_iter().filter_map(index_of).for_each(|core| set.unset(core));
        if set.count() > 0 { Self(Some(set)) } else { self }
    }

    /// Moves the calling thread. If the kernel refuses, the thread stays where it is, which is slower but works.
    pub fn apply(self) {
        // A thread that has never set its affinity follows its cpuset when that grows.
        if let Some(set) = self.0
            && self != Self::of_this_thread()
            && let Err(error) = sched_setaffinity(None, &set)
        {
            crate::debug!(%error, cores = ?set, "cannot set the affinity of a thread");
        }
    }

    /// Starts a thread with this mask.
    pub fn spawn<T: Send + 'static>(
        self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<JoinHandle<T>> {
        thread::Builder::new().name(name.into()).spawn(move || {
            self.apply();
            work()
        })
    }

    /// Runs `work` under this mask, so that the threads that it starts inherit the mask. If the caller has another mask,
    /// it waits while a new thread does the work. Fails if that thread cannot be started.
    pub fn run<T: Send>(self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        if self == Self::of_this_thread() {
            return Ok(work());
        }
        thread::scope(|scope| {
            let thread =
                thread::Builder::new().name("engine-start".into()).spawn_scoped(scope, move || {
                    self.apply();
                    work()
                })?;
            Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }
}

/// Whether the kernel lets a thread be pinned to `core`. That depends on the cgroup's cpuset, and on no thread's mask.
pub fn can_pin_to(core: CoreId) -> bool {
    let only = CoreMask(Some(CpuSet::new())).with([&core]);
    only.run(CoreMask::of_this_thread).is_ok_and(|granted| granted == only)
}

fn index_of(core: &CoreId) -> Option<usize> {
    let index = usize::from(core.0);
    (index < CpuSet::MAX_CPU).then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask(cores: &[u16]) -> CoreMask {
        CoreMask(Some(CpuSet::new())).with(&Vec::from_iter(cores.iter().copied().map(CoreId)))
    }

    #[test]
    fn cores_are_left_out_only_if_one_remains() {
        assert_eq!(mask(&[0, 1, 2]).without(&[CoreId(1), CoreId(5), CoreId::MAX]), mask(&[0, 2]));
        assert_eq!(mask(&[1, 2]).without(&[CoreId(1), CoreId(2)]), mask(&[1, 2]));
    }

    #[test]
    fn a_thread_whose_mask_is_refused_runs_where_it_started() {
        let thread = mask(&[]).spawn("refused", CoreMask::of_this_thread).unwrap();
        assert_eq!(thread.join().unwrap(), CoreMask::of_this_thread());
        assert!(!can_pin_to(CoreId::MAX));
    }
}
