//! Decides where the threads run to which a [`CorePlan`] gives no core of their own. This module is pure.

use super::{CoreId, CorePlan, Cores};

/// The cores of each kind of thread.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)]
pub struct ThreadCores {
    /// For the thread that starts the shards. Unpinned shards inherit these cores, and pinned ones judge by them where
    /// their file threads run and whether there is a spare core for spinning.
    pub start: Vec<CoreId>,
    pub helpers: Vec<CoreId>,
    /// For long computations, which should not delay the control thread either.
    pub background: Vec<CoreId>,
    /// For the thread through which the handles reach other nodes.
    pub client: Vec<CoreId>,
}

impl ThreadCores {
    /// `main` are the cores of the process's main thread.
    pub fn plan(cores: &Cores, plan: &CorePlan, main: impl Iterator<Item = CoreId>) -> Self {
        let mut helpers =
            Vec::from_iter(main.filter(|core| !cores.keeps(*core) && !plan.shards.contains(&Some(*core))));
        if helpers.is_empty() {
            helpers.extend(plan.control);
        }
        let mut background = helpers.clone();
        background.retain(|core| helpers.len() == 1 || plan.control != Some(*core));
        Self {
            start: helpers.iter().chain(plan.shards.iter().flatten()).copied().collect(),
            client: cores.client.map_or_else(|| helpers.clone(), |core| vec![core]),
            background,
            helpers,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HostCpus, parse_cores, show_cores};

    /// Returns the cores of the helpers, the background and the client thread on a host with 32 cores.
    fn places(cores: &Cores, main: &str) -> [String; 3] {
        let plan = CorePlan::resolve(cores, &HostCpus::of(32)).unwrap();
        let threads = ThreadCores::plan(cores, &plan, parse_cores(main).unwrap().into_iter());
        assert!(!threads.start.iter().any(|core| cores.keeps(*core)));
        [threads.helpers, threads.background, threads.client].map(|cores| show_cores(&cores))
    }

    #[test]
    fn helpers_avoid_the_shards_the_program_and_the_client_thread() {
        let mut cores = Cores::pinned(0, 1..=24);
        assert_eq!(places(&cores, "0-31"), ["0,25-31", "25-31", "0,25-31"]);
        (cores.program, cores.client) = (parse_cores("28-31"), Some(CoreId(27)));
        assert_eq!(places(&cores, "0-31"), ["0,25-26", "25-26", "27"]);
        assert_eq!(places(&cores, "31"), ["0", "0", "27"], "the main thread was pinned before the start");
        cores.pin = Some(false);
        assert_eq!(places(&cores, "0-31"), ["0-26", "0-26", "27"]);
    }
}
