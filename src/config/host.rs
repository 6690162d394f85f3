//! Detects the CPU cores and memory available to this process. Also takes an advisory lock (a *claim*) on each
//! core that the node pins a thread to. Other nodes on the host avoid claimed cores.
//!
//! This I/O code runs once, before the control thread and the shards start. It changes no host settings, and the
//! claims end with the process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};

use super::CoreId;
use super::Topology;
use super::cores::{CorePlan, HostCpus, parse_cores};
use crate::metadata::collect::Collect as _;

/// Maximum size in bytes of a file in /proc or /sys. Larger files are ignored. In practice, these
/// files are far smaller.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Claims on CPU cores: one abstract Unix socket per core, held by this process. Other nodes in the same network
/// namespace see these cores as taken. The kernel closes the sockets when the process exits, so a crash leaves no
/// claim behind.
#[derive(Debug, Default)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct CoreClaims {
    held: BTreeMap<CoreId, UnixDatagram>,
}

impl CoreClaims {
    /// Unlocks the CPU cores that `plan` does not pin a thread to, so that other nodes can use them. The pinned
    /// cores stay locked.
    pub fn keep(&mut self, plan: &CorePlan) {
        let pinned: BTreeSet<CoreId> =
            plan.control.iter().chain(plan.shards.iter().flatten()).copied().collect_tree();
        self.held.retain(|core, _| pinned.contains(core));
    }
}

impl HostCpus {
    /// Reads the online cores, the affinity mask and the cgroup quota. Also takes an advisory lock on each free,
    /// usable core, so that other nodes on this host avoid it.
    ///
    /// After assigning threads, call [`CoreClaims::keep`] to keep only the locks of the cores in use. Hold those
    /// locks as long as the node runs.
    pub fn detect() -> (Self, CoreClaims) {
        let mut host = Self::read();
        let claims = host.claim();
        (host, claims)
    }

    /// Locks each free, usable core, and adds the others to `claimed`.
    #[doc(hidden)]
    pub fn claim(&mut self) -> CoreClaims {
        let mut claims = CoreClaims::default();
        // Two nodes that start together may each lock only some of the cores. Each then finds cores taken and
        // leaves its threads unpinned, which is safe.
        for core in self.allowed.intersection(&self.online) {
            let name = format!("highwater/pinned-core/{core}");
            let address = SocketAddr::from_abstract_name(name).expect("the name is far below 108 bytes");
            match UnixDatagram::bind_addr(&address) {
                Ok(socket) => _ = claims.held.insert(*core, socket),
                Err(e) if e.kind() == std::io::ErrorKind::AddrInUse => _ = self.claimed.insert(*core),
                // Without abstract sockets, as in a sandbox, this node cannot see the claims of other nodes.
                Err(_) => break,
            }
        }
        claims
    }

    /// Like [`HostCpus::detect`], but does not check which CPU cores other nodes on this host have reserved, and
    /// reserves none itself. The `claimed` set is empty.
    pub fn read() -> Self {
        let fallback = || {
            let count = std::thread::available_parallelism().map_or(1, |n| n.get());
            (0..u16::try_from(count).unwrap_or(CoreId::MAX.0)).map(CoreId).collect_tree::<BTreeSet<_>>()
        };
        // This file describes the main thread, whichever thread reads it.
        let allowed =
            text("/proc/self/status").and_then(|status| allowed_in_status(&status)).unwrap_or_else(fallback);
        let online = text("/sys/devices/system/cpu/online")
            .and_then(|list| parse_cores(list.trim()))
            .map_or_else(|| allowed.clone(), |cores| cores.into_iter().collect_tree());
        let quota = groups("cpu").iter().filter_map(|group| quota_in(group)).min();
        let mut topology = topology_in(Path::new("/sys/devices/system"), &online);
        topology.isolated.extend(isolated_partition(&groups("cpuset")));
        Self {
            topology,
            online,
            allowed,
            claimed: BTreeSet::new(),
            quota,
            hides_nodes: is_in_container(Path::new("/proc")),
        }
    }
}

/// Reads the topology from the kernel's folder of system devices. What it does not say stays at the default.
fn topology_in(system: &Path, online: &BTreeSet<CoreId>) -> Topology {
    let cores =
        |file: String| text(system.join(file)).and_then(|list| parse_cores(list.trim())).unwrap_or_default();
    let first_of =
        |core: CoreId| cores(format!("cpu/cpu{core}/topology/thread_siblings_list")).into_iter().min();
    let of_node =
        |CoreId(node)| cores(format!("node/node{node}/cpulist")).into_iter().map(move |core| (core, node));
    Topology {
        physical: online.iter().filter_map(|&core| Some((core, first_of(core)?))).collect_tree(),
        // NUMA nodes are listed like cores.
        numa: cores("node/online".into()).into_iter().flat_map(of_node).collect_tree(),
        isolated: cores("cpu/isolated".into()).into_iter().collect_tree(),
    }
}

/// Returns the cores of the cpuset partition that the first of the nested `groups` lies in, if that is an isolated one.
fn isolated_partition(groups: &[PathBuf]) -> Vec<CoreId> {
    let cores_if_root = |group: &PathBuf| match text(group.join("cpuset.cpus.partition"))?.trim() {
        "isolated" => parse_cores(text(group.join("cpuset.cpus.effective"))?.trim()),
        "root" => Some(Vec::new()),
        _ => None,
    };
    groups.iter().find_map(cores_if_root).unwrap_or_default()
}

/// Returns the name of this host, or of the container.
pub(super) fn host_name() -> Option<String> {
    text("/proc/sys/kernel/hostname").map(|name| name.trim().to_owned()).filter(|name| !name.is_empty())
}

/// Returns the host's total memory in bytes, or the container's limit if that is lower.
pub fn memory_limit() -> Option<u64> {
    let total = text("/proc/meminfo").and_then(|info| total_in(&info));
    groups("memory").iter().flat_map(|group| limits_in(group)).chain(total).min()
}

/// Whether this process runs in a container, which can hide other nodes on the same host. Either sign counts:
///
/// - The process is outside the initial PID namespace.
/// - The process's network namespace differs from that of PID 1. This also matches an isolated system service.
fn is_in_container(proc: &Path) -> bool {
    // The initial PID namespace has a fixed id.
    const HOST: &str = "pid:[4026531836]";
    let namespace = |of: &str| fs::read_link(proc.join(of)).ok();
    let network = namespace("self/ns/net");
    // Only root can read the namespaces of process 1.
    let is_other_network = namespace("1/ns/net").is_some_and(|host| Some(host) != network);
    namespace("self/ns/pid").is_none_or(|own| own != Path::new(HOST)) || is_other_network
}

/// Returns the directory of this process's cgroup for `controller`, followed by the directories of its ancestors.
fn groups(controller: &str) -> Vec<PathBuf> {
    let groups = text("/proc/self/cgroup").unwrap_or_default();
    cgroup_dirs_in(&groups, Path::new("/sys/fs/cgroup"), controller)
}

/// Finds the directories of this process's cgroup and its ancestors, for one controller such as `memory`.
///
/// `groups` is the text of /proc/self/cgroup. With cgroup v2 it has one line, `0::/PATH`. With v1 it has one line
/// per controller, such as `4:memory:/PATH`.
fn cgroup_dirs_in(groups: &str, root: &Path, controller: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let root = match controllers {
            "" => root.to_owned(),
            _ if controllers.split(',').any(|one| one == controller) => root.join(controller),
            _ => continue,
        };
        let own = root.join(path.trim_start_matches('/'));
        // In a container, `own` may not exist, because the container's cgroup is mounted at `root`. Including
        // `root` covers that case.
        found.extend(own.ancestors().take_while(|folder| folder.starts_with(&root)).map(Path::to_owned));
    }
    found
}

fn text(path: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(path).ok().filter(|text| text.len() <= FILE_BYTES_MAX)
}

/// Returns the cores in the line `Cpus_allowed_list:` of /proc/self/status.
fn allowed_in_status(status: &str) -> Option<BTreeSet<CoreId>> {
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
    let cores: BTreeSet<CoreId> = parse_cores(list.trim())?.into_iter().collect_tree();
    (!cores.is_empty()).then_some(cores)
}

/// Returns a cgroup's CPU quota, rounded up to whole cores, or `None` if there is no limit.
///
/// - With cgroup v2, `cpu.max` contains `QUOTA PERIOD` in microseconds. A quota of `max` means no limit.
/// - With cgroup v1, quota and period are in separate files. A quota of -1 means no limit.
fn quota_in(group: &Path) -> Option<u32> {
    let max = text(group.join("cpu.max")).or_else(|| {
        let quota = text(group.join("cpu.cfs_quota_us"))?;
        Some(format!("{} {}", quota.trim(), text(group.join("cpu.cfs_period_us"))?))
    })?;
    let mut words = max.split_whitespace();
    let quota: u64 = words.next()?.parse().ok()?;
    let period: u64 = words.next()?.parse().ok().filter(|period| *period > 0)?;
    u32::try_from(quota.div_ceil(period)).ok().map(|cores| cores.max(1))
}

/// Returns the memory limits of a cgroup, in bytes.
///
/// - With cgroup v2, the kernel throttles processes above `memory.high` and kills them at `memory.max`. The value
///   `max` means no limit.
/// - With cgroup v1, there is only `memory.limit_in_bytes`. A huge number means no limit.
fn limits_in(group: &Path) -> impl Iterator<Item = u64> {
    let files = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|name| group.join(name));
    files.into_iter().filter_map(|file| text(file)?.trim().parse().ok())
}

/// Returns the value of the line `MemTotal:` of /proc/meminfo, in bytes.
fn total_in(meminfo: &str) -> Option<u64> {
    let kib = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.trim().strip_suffix("kB")?;
    kib.trim().parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_affinity_list_is_found_in_proc_status() {
        let status = "Name:\tx\nCpus_allowed:\tff\nCpus_allowed_list:\t0-1,4\nMems_allowed:\t1\n";
        let cores: Vec<u16> = allowed_in_status(status).unwrap().iter().map(|core| core.0).collect();
        assert_eq!(cores, [0, 1, 4]);
        assert_eq!(allowed_in_status("Name:\tx\n"), None);
        assert_eq!(allowed_in_status("Cpus_allowed_list:\t\n"), None);
    }

    /// Creates a directory with `files`, given as `(name, content)`. The caller must remove the directory.
    fn folder(name: &str, files: &[(&str, &str)]) -> PathBuf {
        let root = std::env::temp_dir().join(format!("highwater-{name}-{}", std::process::id()));
        for (path, text) in files {
            let path = root.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn a_quota_is_rounded_up_to_whole_cores() {
        for (files, want) in [
            (&[("cpu.max", "150000 100000\n")][..], Some(2)),
            (&[("cpu.max", "10000 100000")], Some(1)),
            (&[("cpu.max", "max 100000")], None),
            (&[("cpu.max", "1 0")], None),
            (&[("cpu.cfs_quota_us", "250000\n"), ("cpu.cfs_period_us", "100000\n")], Some(3)),
            (&[("cpu.cfs_quota_us", "-1\n"), ("cpu.cfs_period_us", "100000\n")], None),
        ] {
            let group = folder("quota", files);
            assert_eq!(quota_in(&group), want, "{files:?}");
            fs::remove_dir_all(group).unwrap();
        }
    }

    #[test]
    fn limits_come_from_the_cgroups_of_either_version_and_from_those_above() {
        let root = folder(
            "cgroups",
            &[
                ("memory/docker/abc/memory.limit_in_bytes", "209715200\n"),
                ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
                ("pod/app/memory.max", "max\n"),
                ("pod/app/memory.high", "300000000\n"),
                ("pod/memory.max", "400000000\n"),
            ],
        );
        let least = |groups: &str| {
            cgroup_dirs_in(groups, &root, "memory").iter().flat_map(|group| limits_in(group)).min()
        };
        assert_eq!(least("5:cpu,cpuacct:/x\n4:memory:/docker/abc\n0::/\n"), Some(200 << 20));
        assert_eq!(least("0::/pod/app\n"), Some(300_000_000));
        assert_eq!(least("0::/pod\n"), Some(400_000_000));
        assert_eq!(
            least("4:memory:/not/mounted/here\n"),
            Some(9_223_372_036_854_771_712),
            "that of the mount's root"
        );
        assert_eq!(least(""), None);
        fs::remove_dir_all(root).unwrap();
        assert_eq!(total_in("MemTotal:       24683572 kB\nMemFree: 1 kB\n"), Some(24_683_572 * 1024));
        assert!(memory_limit().is_some_and(|bytes| bytes > 1 << 20));
    }

    #[test]
    fn a_container_is_recognised_by_its_namespaces() {
        let (host, other) = (Some("pid:[4026531836]"), Some("pid:[4026532201]"));
        for (pid, first_network, want) in [
            (host, Some("net:[1]"), false),
            (host, None, false),
            (host, Some("net:[2]"), true),
            (other, Some("net:[1]"), true),
            (None, None, true),
        ] {
            let proc = folder("namespaces", &[("self/ns/mnt", ""), ("1/ns/mnt", "")]);
            for (link, to) in
                [("self/ns/pid", pid), ("self/ns/net", Some("net:[1]")), ("1/ns/net", first_network)]
            {
                if let Some(to) = to {
                    std::os::unix::fs::symlink(to, proc.join(link)).unwrap();
                }
            }
            assert_eq!(is_in_container(&proc), want, "{pid:?}, {first_network:?}");
            fs::remove_dir_all(proc).unwrap();
        }
    }

    #[test]
    fn this_host_has_a_core_that_this_process_may_use() {
        let host = HostCpus::read();
        assert!(host.allowed.intersection(&host.online).next().is_some(), "{host:?}");
    }

    #[test]
    fn a_claimed_core_is_seen_until_it_is_let_go() {
        let (first, mut claims) = HostCpus::detect();
        let Some(core) = claims.held.keys().next().copied() else { return };
        assert!(!first.claimed.contains(&core));
        assert!(HostCpus::detect().0.claimed.contains(&core));
        claims.keep(&CorePlan { control: None, shards: vec![None], pinned: false, because: "" });
        assert!(claims.held.is_empty());
    }

    #[test]
    fn the_nearest_valid_cpuset_partition_says_whether_cores_are_isolated() {
        let cores = |kinds: [&str; 2]| {
            let groups =
                [("inner", kinds[0], "2\n"), ("outer", kinds[1], "2-3\n")].map(|(name, kind, cores)| {
                    folder(name, &[("cpuset.cpus.partition", kind), ("cpuset.cpus.effective", cores)])
                });
            let cores = isolated_partition(&groups).len();
            groups.iter().for_each(|group| fs::remove_dir_all(group).unwrap());
            cores
        };
        assert_eq!(cores(["isolated\n", "root\n"]), 1);
        assert_eq!(cores(["member\n", "isolated\n"]), 2);
        assert_eq!(cores(["root\n", "isolated\n"]), 0);
        assert_eq!(cores(["isolated invalid (Parent is not a partition root)\n", "member\n"]), 0);
    }

    #[test]
    fn the_topology_is_read_as_far_as_the_kernel_tells_it() {
        let system = std::env::temp_dir().join(format!("highwater-topology-{}", std::process::id()));
        for (file, list) in [
            ("cpu/cpu2/topology/thread_siblings_list", "0,2\n"),
            ("cpu/isolated", "\n"),
            ("node/online", "0,4\n"),
            ("node/node4/cpulist", "1-2\n"),
        ] {
            fs::create_dir_all(system.join(file).parent().unwrap()).unwrap();
            fs::write(system.join(file), list).unwrap();
        }
        let Topology { physical, numa, isolated } = topology_in(&system, &HostCpus::of(3).online);
        fs::remove_dir_all(system).unwrap();
        assert_eq!(physical, [(CoreId(2), CoreId(0))].into());
        assert_eq!((numa, isolated.len()), ([(CoreId(1), 4), (CoreId(2), 4)].into(), 0));
    }
}
