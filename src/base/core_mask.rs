//! Places the threads of a node or a `Remote` on cores. A new thread inherits the affinity of its creator, which may be
//! a pinned thread of the program, so the masks here derive from the main thread's.
//!
//! Any thread may use this module. It never moves a thread of the program.

use std::io;
use std::thread::{self, JoinHandle};

use highwater_shards::threads;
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

    /// Returns the mask with these cores. Without any, it moves no thread.
    pub fn of<'a>(cores: impl IntoIterator<Item = &'a CoreId>) -> Self {
        let mut set = CpuSet::new();
        cores.into_iter().filter_map(index_of).for_each(|core| set.set(core));
        Self(Some(set))
    }

    /// Returns the cores in ascending order.
    pub fn cores(self) -> impl Iterator<Item = CoreId> {
        (0..CpuSet::MAX_CPU as u16)
            .filter(move |core| self.0.is_some_and(|set| set.is_set((*core).into())))
            .map(CoreId)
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

    /// Starts a thread with this mask. Call this on a thread of the engine, such as that of [`Self::run`].
    pub fn spawn<T: Send + 'static>(
        self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<JoinHandle<T>> {
        threads::spawn(name, move || {
            self.apply();
            work()
        })
    }

    /// Runs `work` on a new thread, and waits for it. That thread has this mask and inherits nothing else from the caller,
    /// so neither do the threads that it starts. Fails if it cannot be started.
    ///
    /// The wait also lets the thread leave the core of a caller that polls with a real-time policy.
    pub fn run<T: Send>(self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        const NAME: &str = "engine-start";
        thread::scope(|scope| {
            let thread = threads::builder(NAME).spawn_scoped(scope, move || {
                self.apply();
                crate::inheritance::renounce();
                work()
            });
            let thread = thread.map_err(|error| threads::explain(NAME, &error))?;
            Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }
}

/// Whether the kernel lets a thread be pinned to `core`. That depends on the cgroup's cpuset, and on no thread's mask.
pub fn can_pin_to(core: CoreId) -> bool {
    let only = CoreMask::of([&core]);
    // Without a thread, the start fails anyway, and says why.
    only.run(CoreMask::of_this_thread).map_or(true, |granted| granted == only)
}

fn index_of(core: &CoreId) -> Option<usize> {
    let index = usize::from(core.0);
    (index < CpuSet::MAX_CPU).then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_whose_mask_is_refused_runs_where_it_started() {
        let thread = CoreMask::of(&[]).spawn("refused", CoreMask::of_this_thread).unwrap();
        assert_eq!(thread.join().unwrap(), CoreMask::of_this_thread());
        assert!(!can_pin_to(CoreId::MAX));
    }
}
