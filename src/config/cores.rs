//! Decides which thread runs on which CPU core. The inputs are the `cores` section of the configuration and the
//! host's available cores. The result is a [`CorePlan`].
//!
//! This code does no I/O: `host.rs` reads the host's properties. Every error case can therefore be tested without the
//! hardware. A plan is made once at start and never changes while the node runs.

use std::collections::BTreeSet;
use std::fmt;

use super::{CoreId, Cores};
use crate::metadata::collect::Collect as _;

/// Parses a list of cores in the kernel's format, such as `0-3,6`, and keeps its order. Empty text gives an empty
/// list. Returns `None` if the text is malformed or lists more than 8192 cores.
pub fn parse_cores(text: &str) -> Option<Vec<CoreId>> {
    let number = |text: &str| -> Option<u16> {
        let text = text.trim();
        let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        digits.then(|| text.parse().ok()).flatten().filter(|n| *n <= CoreId::MAX.0)
    };
    let mut cores = Vec::new();
    if text.trim().is_empty() {
        return Some(cores);
    }
    for part in text.split(',') {
        let (first, last) = match part.split_once('-') {
            Some((first, last)) => (number(first)?, number(last)?),
            None => (number(part)?, number(part)?),
        };
        if first > last || cores.len() + usize::from(last - first) > usize::from(CoreId::MAX.0) {
            return None;
        }
        cores.extend((first..=last).map(CoreId));
    }
    Some(cores)
}

/// Formats cores in the kernel's list format, such as `0-3,6`. If `cores` is sorted, [`parse_cores`] parses the
/// result back into the same list.
pub fn show_cores<'a>(cores: impl IntoIterator<Item = &'a CoreId>) -> String {
    let mut runs: Vec<(u16, u16)> = Vec::new();
    for core in cores {
        match runs.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(core.0) => *last = core.0,
            _ => runs.push((core.0, core.0)),
        }
    }
    let runs: Vec<String> = runs
        .iter()
        .map(|(first, last)| if first == last { first.to_string() } else { format!("{first}-{last}") })
        .collect();
    if runs.is_empty() { "none".into() } else { runs.join(",") }
}

/// The host's CPU cores and CPU limits, as seen by this process.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct HostCpus {
    /// Cores that the kernel has online, whether or not this process may use them.
    pub online: BTreeSet<CoreId>,
    /// Cores on which the main thread's affinity mask (taskset, cpuset) lets this process run. A start adds the cores
    /// that the configuration pins threads to, as far as the cpuset allows them.
    pub allowed: BTreeSet<CoreId>,
    /// Cores to which another node on this host has pinned a thread.
    pub claimed: BTreeSet<CoreId>,
    /// The cgroup CPU quota, rounded up to whole cores. `None` means that there is no quota.
    pub quota: Option<u32>,
    /// Whether this process runs in a container. If so, it cannot see which cores other nodes on the host have
    /// pinned.
    pub hides_nodes: bool,
    /// How the cores are related.
    pub topology: super::Topology,
}

impl HostCpus {
    /// Returns a host with `cores` cores and nothing else running on it.
    pub fn of(cores: u16) -> Self {
        let all: BTreeSet<CoreId> = (0..cores).map(CoreId).collect_tree();
        Self { online: all.clone(), allowed: all, ..Self::default() }
    }

    /// Returns the cores that remain for the control thread, the shards and their helpers.
    #[doc(hidden)]
    pub fn usable(&self, cores: &Cores) -> Vec<CoreId> {
        self.allowed.intersection(&self.online).copied().filter(|core| !cores.keeps(*core)).collect()
    }
}

impl Cores {
    /// Whether `core` is for the program alone, or for the client thread alone.
    pub(super) fn keeps(&self, core: CoreId) -> bool {
        self.program.iter().flatten().any(|kept| *kept == core)
            || (self.client == Some(core) && self.client != self.control)
    }
}

/// The cores on which a node's threads run. A node has one control core and at least one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct CorePlan {
    /// The core to which the control thread is pinned. `None` lets the kernel place the thread.
    pub control: Option<CoreId>,
    /// The core to which each shard is pinned, in the order of the
    /// shards' numbers. `None` lets the kernel place the shard.
    pub shards: Vec<Option<CoreId>>,
    /// Whether every thread is pinned to its own core. Either all threads are pinned, or none.
    pub pinned: bool,
    /// A message that explains why `cores.pin: auto` left the threads unpinned. It is empty if the threads are
    /// pinned or `cores.pin` is `false`.
    pub because: &'static str,
}

/// The largest number of unpinned shards that may share fewer cores. Each shard has its own journal files and memory, so
/// a mistyped count would fill the disk.
const SHARING_SHARDS_MAX: usize = 64;

const TOO_FEW_CORES: &str = "there are more threads than cores";
const QUOTA: &str = "a CPU quota applies";
const CLAIMED: &str = "another node is pinned to some of these cores";
const HIDDEN: &str = "nodes in other containers may be pinned to the same cores, which cannot be seen from here; if these \
                      cores are for this node alone, say `cores.pin: true`";

impl fmt::Display for CorePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.control {
            Some(control) => {
                let shards: Vec<CoreId> = self.shards.iter().flatten().copied().collect();
                write!(f, "control on core {control}, shards on cores {} (pinned)", show_cores(&shards))
            }
            None => {
                let (count, s) = (self.shards.len(), if self.shards.len() == 1 { "" } else { "s" });
                write!(f, "control and {count} shard{s}, unpinned")?;
                if self.because.is_empty() { Ok(()) } else { write!(f, ": {}", self.because) }
            }
        }
    }
}

/// A mismatch between the `cores` section and the host. Each error message suggests settings that would work.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[cfg_attr(not(internals), doc(hidden))]
pub enum CoreError {
    /// A configured core does not exist or is offline.
    #[error("`cores.{key}` names core {core}, which does not exist: this host has cores {online}")]
    NoSuchCore {
        /// The setting at fault: `control` for `cores.control`, or `shards` for `cores.shards`.
        key: &'static str,
        /// The missing core.
        core: CoreId,
        /// The host's online cores, as a list such as `0-3,6`.
        online: String,
    },
    /// A configured core is outside the affinity mask of the process.
    #[error(
        "`cores.{key}` names core {core}, which this process may not run on: its affinity mask (taskset, cpuset) allows \
         cores {allowed}"
    )]
    Forbidden {
        /// The setting at fault: `control` for `cores.control`, or `shards` for `cores.shards`.
        key: &'static str,
        /// The forbidden core.
        core: CoreId,
        /// The cores that the process may use, as a list such as `0-3,6`.
        allowed: String,
    },
    /// `cores.shards` names a core twice.
    #[error("`cores.shards` names core {core} twice: each shard needs a core of its own")]
    Duplicate {
        /// The repeated core.
        core: CoreId,
    },
    /// `cores.shards` includes the control core.
    #[error(
        "core {core} is both `cores.control` and in `cores.shards`: give the control core its own, or say `cores: auto`"
    )]
    ControlAmongShards {
        /// The core that both `cores.control` and `cores.shards` name.
        core: CoreId,
    },
    /// More shards are configured than the process has cores, and they are to be pinned or are more than 64.
    #[error("{wanted} shards do not fit on {usable} cores: this process may use cores {allowed}")]
    MoreShardsThanCores {
        /// The configured number of shards.
        wanted: usize,
        /// The number of cores that the process may use.
        usable: usize,
        /// The cores that the process may use, as a list such as `0-3,6`.
        allowed: String,
    },
    /// `cores.shards` takes every usable core and leaves none for the control thread.
    #[error(
        "`cores.shards` takes every core this process may use ({allowed}) and leaves none for the control core: take one \
         out of the list, or say `cores.pin: false`"
    )]
    NoCoreForControl {
        /// The cores that the process may use, as a list such as `0-3,6`.
        allowed: String,
    },
    /// `cores.control` takes the only usable core and leaves none for a shard.
    #[error(
        "`cores.control` takes core {core}, the only one this process may use, and leaves none for a shard: say \
         `cores: auto`, which shares it"
    )]
    NoCoreForShards {
        /// The only core available to the process, which `cores.control` has reserved.
        core: CoreId,
    },
    /// `cores.pin` is `true`, but there are fewer usable cores than threads.
    #[error(
        "`cores.pin: true` needs a core for the control core and one for each of {shards} shards, and this process may \
         use {usable} (cores {allowed}): ask for fewer shards, or say `cores.pin: auto`"
    )]
    CannotPin {
        /// The number of shards. The control thread needs one more core.
        shards: usize,
        /// The number of cores that the process may use.
        usable: usize,
        /// The cores that the process may use, as a list such as `0-3,6`.
        allowed: String,
    },
    /// Two keys name the same core.
    #[error("`cores.{key}` and `cores.{other}` both name core {core}: take it out of one of them")]
    Shared {
        /// One of the settings, such as `program` for `cores.program`.
        key: &'static str,
        /// The other setting.
        other: &'static str,
        /// The core that both name.
        core: CoreId,
    },
    /// `cores.program` and `cores.client` take every usable core.
    #[error(
        "`cores.program` and `cores.client` leave the node none of the cores that the main thread may use ({allowed}): \
         name fewer, and pin the main thread only after the start"
    )]
    NoCoreForNode {
        /// The cores that the process may use, as a list such as `0-3,6`.
        allowed: String,
    },
}

impl CorePlan {
    /// Resolves the `cores` section into a plan for this host.
    ///
    /// Cores that are named in the configuration are checked and pinned. With `auto`, the control thread gets the
    /// first usable core, and each remaining core gets a shard. If some of them are isolated, only those do. `auto`
    /// pins the threads only if all of these hold:
    ///
    /// - Every thread gets its own core. (On a single core, the control thread and one shard run unpinned.)
    /// - No CPU quota applies.
    /// - No other node on the host has pinned threads to these cores.
    /// - The process is not in a container. (A container hides which cores other nodes have pinned.)
    pub fn resolve(cores: &Cores, host: &HostCpus) -> Result<Self, CoreError> {
        let usable = host.usable(cores);
        check_named(cores, host)?;
        check_kept(cores, host)?;
        let allowed = || show_cores(&usable);
        let named = cores.control.is_some() || cores.shards.is_some();

        let wanted = match (&cores.shards, cores.shard_count) {
            (Some(list), _) => list.len(),
            (None, Some(count)) => count as usize,
            (None, None) => shards_by_default(cores, host, &usable),
        };
        let must_pin = cores.pin.unwrap_or(named);
        if wanted > usable.len().max(if must_pin { 1 } else { SHARING_SHARDS_MAX }) {
            return Err(CoreError::MoreShardsThanCores { wanted, usable: usable.len(), allowed: allowed() });
        }
        if let (Some(core), None, true) = (cores.control, &cores.shards, usable.len() < 2) {
            return Err(CoreError::NoCoreForShards { core });
        }

        let unpinned = |because| Self { control: None, shards: vec![None; wanted], pinned: false, because };
        if cores.pin == Some(false) {
            return Ok(unpinned(""));
        }
        let listed = cores.shards.clone().unwrap_or_default();
        let is_isolated = |core: &CoreId| host.topology.isolated.contains(core);
        let free = usable.iter().copied().filter(|core| !listed.contains(core));
        let kept = Vec::from_iter(host.online.iter().copied().filter(|core| cores.keeps(*core)));
        let is_sibling_kept = |core: &CoreId| {
            kept.iter().any(|kept| host.topology.physical(*kept) == host.topology.physical(*core))
        };
        let control =
            cores.control.or_else(|| free.min_by_key(|core| (is_isolated(core), is_sibling_kept(core))));
        let Some(control) = control.filter(|_| wanted < usable.len()) else {
            return match (cores.pin, &cores.shards) {
                (_, Some(_)) => Err(CoreError::NoCoreForControl { allowed: allowed() }),
                (Some(true), None) => {
                    Err(CoreError::CannotPin { shards: wanted, usable: usable.len(), allowed: allowed() })
                }
                (_, None) => Ok(unpinned(TOO_FEW_CORES)),
            };
        };
        let shards: Vec<CoreId> = match cores.shards {
            Some(_) => listed,
            None => host.topology.choose(&usable, control, &kept, wanted),
        };
        let is_claimed =
            host.claimed.contains(&control) || shards.iter().any(|core| host.claimed.contains(core));
        // The kernel does not spread unpinned threads over isolated cores.
        let may_float = !shards.iter().any(is_isolated);
        let shared = [
            (host.quota.is_some() && may_float, QUOTA),
            (is_claimed, CLAIMED),
            (host.hides_nodes && may_float, HIDDEN),
        ];
        if let Some((_, because)) = shared.into_iter().find(|(is_so, _)| *is_so)
            && !named
            && cores.pin.is_none()
        {
            return Ok(unpinned(because));
        }
        let shards = shards.into_iter().map(Some).collect();
        Ok(Self { control: Some(control), shards, pinned: true, because: "" })
    }
}

/// Returns the default shard count: one for each core that is meant for shards, except the control core. A cgroup CPU
/// quota can lower the count, but not below one.
fn shards_by_default(cores: &Cores, host: &HostCpus, usable: &[CoreId]) -> usize {
    let by_quota = match (host.quota, cores.pin) {
        (Some(quota), None | Some(false)) => usable.len().min(quota as usize),
        _ => usable.len(),
    };
    by_quota.saturating_sub(1).min(host.topology.for_shards(usable).len()).max(1)
}

/// Checks the cores that the configuration names. Fails if a core does not exist, is outside the affinity mask, or
/// is named twice.
fn check_named(cores: &Cores, host: &HostCpus) -> Result<(), CoreError> {
    let listed = cores.shards.iter().flatten().map(|core| ("shards", *core));
    let mut seen = BTreeSet::new();
    for (key, core) in cores.control.iter().map(|core| ("control", *core)).chain(listed) {
        if !host.online.contains(&core) {
            return Err(CoreError::NoSuchCore { key, core, online: show_cores(&host.online) });
        }
        if !host.allowed.contains(&core) {
            return Err(CoreError::Forbidden { key, core, allowed: show_cores(&host.allowed) });
        }
        if !seen.insert(core) {
            return Err(match cores.control {
                Some(control) if control == core => CoreError::ControlAmongShards { core },
                _ => CoreError::Duplicate { core },
            });
        }
    }
    Ok(())
}

/// Checks `cores.program` and `cores.client`. The program's cores may lie outside the affinity mask.
fn check_kept(cores: &Cores, host: &HostCpus) -> Result<(), CoreError> {
    let program = cores.program.iter().flatten().map(|core| ("program", *core));
    for (key, core) in program.chain(cores.client.map(|core| ("client", core))) {
        if !host.online.contains(&core) {
            return Err(CoreError::NoSuchCore { key, core, online: show_cores(&host.online) });
        }
        let is_client = key == "client";
        if is_client && !host.allowed.contains(&core) {
            return Err(CoreError::Forbidden { key, core, allowed: show_cores(&host.allowed) });
        }
        let others = [
            ("shards", cores.shards.as_ref().is_some_and(|shards| shards.contains(&core))),
            ("control", !is_client && cores.control == Some(core)),
            ("client", !is_client && cores.client == Some(core)),
        ];
        if let Some((other, _)) = others.into_iter().find(|(_, names_it)| *names_it) {
            return Err(CoreError::Shared { key, other, core });
        }
    }
    if (cores.program.is_some() || cores.client.is_some()) && host.usable(cores).is_empty() {
        return Err(CoreError::NoCoreForNode { allowed: show_cores(&host.allowed) });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auto() -> Cores {
        Cores::default()
    }

    fn named(control: u16, shards: &[u16]) -> Cores {
        let shards = shards.iter().copied().map(CoreId).collect();
        Cores { control: Some(CoreId(control)), shards: Some(shards), ..auto() }
    }

    fn pinned(control: u16, shards: &[u16]) -> CorePlan {
        let shards = shards.iter().map(|core| Some(CoreId(*core))).collect();
        CorePlan { control: Some(CoreId(control)), shards, pinned: true, because: "" }
    }

    fn unpinned(shards: usize, because: &'static str) -> CorePlan {
        CorePlan { control: None, shards: vec![None; shards], pinned: false, because }
    }

    fn refusal(cores: &Cores, host: &HostCpus) -> String {
        CorePlan::resolve(cores, host).unwrap_err().to_string()
    }

    #[test]
    fn auto_gives_control_the_first_core_and_shards_the_rest() {
        assert_eq!(CorePlan::resolve(&auto(), &HostCpus::of(2)), Ok(pinned(0, &[1])));
        assert_eq!(CorePlan::resolve(&auto(), &HostCpus::of(4)), Ok(pinned(0, &[1, 2, 3])));
        let masked = HostCpus { allowed: [CoreId(2), CoreId(5)].into(), ..HostCpus::of(8) };
        assert_eq!(CorePlan::resolve(&auto(), &masked), Ok(pinned(2, &[5])));
    }

    #[test]
    fn a_single_core_is_shared_unpinned() {
        assert_eq!(CorePlan::resolve(&auto(), &HostCpus::of(1)), Ok(unpinned(1, TOO_FEW_CORES)));
        let why = refusal(&Cores { pin: Some(true), ..auto() }, &HostCpus::of(1));
        assert!(
            why.contains("needs a core for the control core") && why.contains("`cores.pin: auto`"),
            "{why}"
        );
    }

    #[test]
    fn auto_does_not_pin_beside_another_node_or_under_a_quota() {
        let beside = HostCpus { claimed: [CoreId(1)].into(), ..HostCpus::of(4) };
        assert_eq!(CorePlan::resolve(&auto(), &beside), Ok(unpinned(3, CLAIMED)));
        let quota = HostCpus { quota: Some(2), ..HostCpus::of(64) };
        assert_eq!(
            CorePlan::resolve(&auto(), &quota),
            Ok(unpinned(1, QUOTA)),
            "64 shards would share 2 cores of time"
        );
        let container = HostCpus { hides_nodes: true, ..HostCpus::of(4) };
        let plan = CorePlan::resolve(&auto(), &container).unwrap();
        assert_eq!(plan, unpinned(3, HIDDEN));
        assert!(plan.to_string().contains("`cores.pin: true`"), "{plan}");
        assert_eq!(
            CorePlan::resolve(&named(0, &[1, 2]), &container),
            Ok(pinned(0, &[1, 2])),
            "named, it pins"
        );
        let explicit = Cores { pin: Some(true), ..auto() };
        assert_eq!(CorePlan::resolve(&explicit, &beside), Ok(pinned(0, &[1, 2, 3])), "told to, it pins");
    }

    #[test]
    fn named_cores_are_pinned_as_named() {
        assert_eq!(CorePlan::resolve(&named(0, &[1, 2]), &HostCpus::of(4)), Ok(pinned(0, &[1, 2])));
        assert_eq!(CorePlan::resolve(&named(3, &[2, 0]), &HostCpus::of(4)), Ok(pinned(3, &[2, 0])));
        let shards_only = Cores { control: None, ..named(0, &[0, 2]) };
        assert_eq!(CorePlan::resolve(&shards_only, &HostCpus::of(4)), Ok(pinned(1, &[0, 2])));
        let control_only = Cores { control: Some(CoreId(1)), ..auto() };
        assert_eq!(CorePlan::resolve(&control_only, &HostCpus::of(3)), Ok(pinned(1, &[0, 2])));
    }

    #[test]
    fn a_shard_count_takes_the_first_free_cores() {
        let two = Cores { shard_count: Some(2), ..auto() };
        assert_eq!(CorePlan::resolve(&two, &HostCpus::of(8)), Ok(pinned(0, &[1, 2])));
        assert_eq!(
            CorePlan::resolve(&two, &HostCpus::of(2)),
            Ok(unpinned(2, TOO_FEW_CORES)),
            "no core is left"
        );
        let loose = Cores { pin: Some(false), ..two.clone() };
        assert_eq!(CorePlan::resolve(&loose, &HostCpus::of(8)), Ok(unpinned(2, "")));
        let why = refusal(&Cores { pin: Some(true), ..two }, &HostCpus::of(2));
        assert!(why.contains("ask for fewer shards"), "{why}");
    }

    #[test]
    fn unpinned_shards_may_outnumber_the_cores() {
        let nine = Cores { shard_count: Some(9), ..auto() };
        assert_eq!(CorePlan::resolve(&nine, &HostCpus::of(4)), Ok(unpinned(9, TOO_FEW_CORES)));
        let most = Cores { shard_count: Some(64), pin: Some(false), ..auto() };
        assert_eq!(CorePlan::resolve(&most, &HostCpus::of(1)), Ok(unpinned(64, "")));
    }

    #[test]
    fn more_shards_than_cores_is_refused_if_they_are_pinned_or_very_many() {
        let nine = Cores { shard_count: Some(9), pin: Some(true), ..auto() };
        assert_eq!(
            refusal(&nine, &HostCpus::of(4)),
            "9 shards do not fit on 4 cores: this process may use cores 0-3"
        );
        let beside_control = Cores { control: Some(CoreId(0)), pin: None, ..nine };
        assert!(refusal(&beside_control, &HostCpus::of(4)).contains("do not fit"));
        let loose = Cores { shard_count: Some(65), pin: Some(false), ..auto() };
        assert!(refusal(&loose, &HostCpus::of(4)).contains("do not fit"));
        let every = Cores { control: None, ..named(0, &[0, 1]) };
        assert!(refusal(&every, &HostCpus::of(2)).contains("leaves none for the control core"));
    }

    #[test]
    fn a_core_that_does_not_exist_is_refused() {
        let why = refusal(&named(0, &[1, 7]), &HostCpus::of(2));
        assert_eq!(why, "`cores.shards` names core 7, which does not exist: this host has cores 0-1");
        assert!(refusal(&named(9, &[1]), &HostCpus::of(2)).starts_with("`cores.control` names core 9"));
    }

    #[test]
    fn a_core_outside_the_affinity_mask_is_refused() {
        let masked = HostCpus { allowed: [CoreId(0), CoreId(1)].into(), ..HostCpus::of(4) };
        let why = refusal(&named(0, &[1, 2]), &masked);
        assert!(
            why.contains("core 2, which this process may not run on") && why.ends_with("cores 0-1"),
            "{why}"
        );
    }

    #[test]
    fn duplicates_and_control_among_shards_are_refused() {
        assert!(refusal(&named(0, &[1, 1]), &HostCpus::of(4)).contains("names core 1 twice"));
        assert!(
            refusal(&named(1, &[1, 2]), &HostCpus::of(4))
                .contains("both `cores.control` and in `cores.shards`")
        );
        let only = Cores { control: Some(CoreId(0)), ..auto() };
        assert!(refusal(&only, &HostCpus::of(1)).contains("leaves none for a shard"));
    }

    #[test]
    fn the_cores_of_the_program_and_of_the_client_thread_get_no_shard() {
        let keeping = |program, client, cores| Cores {
            program: parse_cores(program),
            client: Some(CoreId(client)),
            ..cores
        };
        let host = HostCpus::of(6);
        assert_eq!(CorePlan::resolve(&keeping("0,3", 2, auto()), &host), Ok(pinned(1, &[4, 5])));
        assert_eq!(CorePlan::resolve(&keeping("2-5", 0, named(0, &[1])), &host), Ok(pinned(0, &[1])));
        for (cores, words) in [
            (keeping("1", 2, named(0, &[1])), "`cores.program` and `cores.shards` both name core 1"),
            (keeping("0", 2, named(0, &[1])), "`cores.program` and `cores.control`"),
            (keeping("3", 1, named(0, &[1])), "`cores.client` and `cores.shards`"),
            (keeping("2", 2, auto()), "`cores.program` and `cores.client` both"),
            (keeping("6", 2, auto()), "`cores.program` names core 6, which does not exist"),
            (keeping("0-4", 5, auto()), "leave the node none"),
        ] {
            assert!(refusal(&cores, &host).contains(words), "{words}");
        }
    }

    #[test]
    fn core_lists_round_trip_through_the_kernels_format() {
        for text in ["0", "0-3", "0-1,4,6-7", "none"] {
            let cores = parse_cores(text.trim_start_matches("none")).unwrap();
            assert_eq!(show_cores(&cores), text);
        }
        assert_eq!(parse_cores("1-3,6").unwrap().len(), 4);
    }

    #[test]
    fn every_plan_pins_all_or_nothing_and_never_shares_a_pinned_core() {
        for online in 1..=4u16 {
            for allowed in 1u16..1 << online {
                let allowed = (0..online).filter(|core| allowed >> core & 1 == 1).map(CoreId).collect();
                let host = HostCpus { allowed, ..HostCpus::of(online) };
                for count in [None, Some(1), Some(2), Some(4)] {
                    for pin in [None, Some(true), Some(false)] {
                        let Ok(plan) = CorePlan::resolve(&Cores { shard_count: count, pin, ..auto() }, &host)
                        else {
                            continue;
                        };
                        let used: BTreeSet<CoreId> =
                            plan.control.iter().chain(plan.shards.iter().flatten()).copied().collect();
                        assert!(!plan.shards.is_empty());
                        assert_eq!(
                            used.len(),
                            if plan.pinned { plan.shards.len() + 1 } else { 0 },
                            "{plan:?}"
                        );
                        assert!(used.is_subset(&host.allowed), "{plan:?}");
                    }
                }
            }
        }
    }
}
