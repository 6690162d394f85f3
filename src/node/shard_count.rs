//! Fits the default number of shards to the limits of the process. A small container sees all cores of a large host.

use highwater_shards::ids::ShardId;
use highwater_shards::reactor::file_cores::SHARDS_PER_SPARE_CORE;
use rustix::process::{Resource, getrlimit};

use crate::config::{Config, CoreError, CorePlan, Cores, HostCpus, Memory, memory_limit};

/// The descriptors that a shard needs for its ring, its listeners, its journal and the fewest segments.
const SHARD_DESCRIPTORS: u64 = 32;

/// `None` means no limit.
#[derive(Clone, Copy)]
pub(super) struct ProcessLimits {
    memory_bytes: Option<u64>,
    open_files: Option<u64>,
}

impl ProcessLimits {
    pub fn of_process(config: &Config) -> Self {
        let files = getrlimit(Resource::Nofile);
        let open_files = if config.raise_file_limit { files.maximum } else { files.current };
        Self { memory_bytes: memory_limit(), open_files }
    }

    /// Returns an error message if even the smallest node would wait for descriptors for ever.
    pub fn too_few_files(self) -> Option<String> {
        let least = 2 * SHARD_DESCRIPTORS;
        let limit = self.open_files.filter(|limit| *limit < least)?;
        Some(format!(
            "the process may open {limit} files, and a node needs {least}: raise `ulimit -n` or `LimitNOFILE=`"
        ))
    }
}

/// Plans the cores. If the default number of shards would exceed a limit, the node takes half as many as fit, which
/// leaves the other half to partitions and clients.
pub(super) fn plan(config: &Config, host: &HostCpus, limits: ProcessLimits) -> Result<CorePlan, CoreError> {
    let plan = CorePlan::resolve(&config.cores, host)?;
    let by_memory = Memory::plan(config, limits.memory_bytes, 1).shards_max() as u64;
    let by_files = limits.open_files.unwrap_or(u64::MAX) / SHARD_DESCRIPTORS;
    let (most, limit) = (by_memory, "memory").min((by_files, "open files"));
    let is_chosen = config.cores.shards.is_some() || config.cores.shard_count.is_some();
    let by_cores = plan.shards.len();
    if is_chosen || by_cores as u64 <= most.max(1) {
        return Ok(plan);
    }
    let count = u32::try_from(most / 2).expect("it is below the number of cores").max(1);
    highwater_base::info!(
        "running {count} shards instead of {by_cores} because of the limit on {limit}: raise it to use all cores"
    );
    CorePlan::resolve(&Cores { shard_count: Some(count), ..config.cores.clone() }, host)
}

/// Lowers the default number of shards until their chores fit on the other cores. A data directory that has a journal for
/// each shard of `plan` keeps that number, so that an upgrade changes nothing.
pub(super) fn spare_cores(
    plan: CorePlan,
    cores: &Cores,
    host: &HostCpus,
    has_journal: impl Fn(ShardId) -> bool,
) -> Result<CorePlan, CoreError> {
    let (usable, count) = (host.usable(cores).len(), plan.shards.len());
    let most = (usable - usable.div_ceil(SHARDS_PER_SPARE_CORE + 1)).max(1);
    // Isolated cores are meant for shards, and the kernel would move no chore there.
    let is_isolated = plan.shards.iter().flatten().any(|core| host.topology.isolated.contains(core));
    // A node may be older than the isolation of its cores, or than a release that sees it.
    let has_spared = has_journal(ShardId(most as u16 - 1)) && !has_journal(ShardId(most as u16));
    let is_chosen = cores.shards.is_some() || cores.shard_count.is_some() || (is_isolated && !has_spared);
    if is_chosen || count <= most || has_journal(ShardId(count as u16 - 1)) {
        return Ok(plan);
    }
    CorePlan::resolve(&Cores { shard_count: Some(most as u32), ..cores.clone() }, host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shards(config: &Config, cores: u16, mib: u64, open_files: Option<u64>) -> usize {
        plan(config, &HostCpus::of(cores), ProcessLimits { memory_bytes: Some(mib << 20), open_files })
            .unwrap()
            .shards
            .len()
    }

    #[test]
    fn a_small_container_on_a_large_host_gets_shards_that_fit() {
        let config = Config::default();
        assert_eq!(shards(&config, 128, 1024, None), 23);
        assert_eq!(shards(&config, 128, 65_536, Some(1024)), 16);
        for mib in 54..3000 {
            let fits = |count| Memory::plan(&config, Some(mib << 20), count).too_little().is_none();
            let count = shards(&config, 128, mib, None);
            assert!(fits(count), "{count} shards in {mib} MiB");
            assert_eq!(count == 127, fits(127), "a node that fits keeps its shards, at {mib} MiB");
        }
    }

    #[test]
    fn a_new_node_spares_cores_and_no_node_changes_its_shards_at_a_restart() {
        let shards = |cores: &Cores, host, journals: usize| {
            let host = HostCpus::of(host);
            let plan = CorePlan::resolve(cores, &host).unwrap();
            spare_cores(plan, cores, &host, |shard| usize::from(shard.0) < journals).unwrap().shards.len()
        };
        let auto = Cores::default();
        assert_eq!([1, 2, 9, 10, 16, 32, 64].map(|host| shards(&auto, host, 0)), [1, 1, 8, 8, 14, 28, 56]);
        for host in 2..200 {
            for journals in [usize::from(host) - 1, shards(&auto, host, 0)] {
                assert_eq!(shards(&auto, host, journals), journals);
            }
        }
        assert_eq!(shards(&Cores::pinned(0, 1..32), 32, 0), 31);
        assert_eq!(shards(&Cores { shard_count: Some(31), ..auto }, 32, 0), 31);
    }

    #[test]
    fn a_node_keeps_its_shards_when_its_cores_turn_out_to_be_isolated() {
        let (auto, mut host) = (Cores::default(), HostCpus::of(16));
        host.topology.isolated = host.online.clone();
        let shards = |journals: usize| {
            let plan = CorePlan::resolve(&auto, &host).unwrap();
            spare_cores(plan, &auto, &host, |shard| usize::from(shard.0) < journals).unwrap().shards.len()
        };
        assert_eq!([0, 14, 15].map(shards), [15, 14, 15]);
    }

    #[test]
    fn what_is_configured_wins() {
        let mut config = Config { memory_bytes: Some(256 << 20), ..Config::default() };
        assert_eq!(shards(&config, 128, 65_536, None), 5);
        config.cores.shard_count = Some(100);
        assert_eq!(shards(&config, 128, 1024, Some(1024)), 100);
    }
}
