//! The host checks of `tune check`. Each check returns a finding, which lists any kernel settings that should change.
//! `tune apply` makes exactly the listed changes, so the two commands cannot disagree.

use std::path::Path;

use highwater_shards::reactor::boot::StartError;

use self::TuneVerdict::{Advice, Fine, Unknown, Wrong};
use super::host::{KernelFiles, KernelSettingChange};
use super::interrupts::{network_cards, of_device, shard_cores};
use super::node::{LimitSource, ResourceLimit};
use highwater_config::show_cores;
use highwater_runtime::io_backend::EPOLL_COST;

const CPUS: &str = "sys/devices/system/cpu";
const IO_URING_DISABLED: &str = "proc/sys/kernel/io_uring_disabled";
const IO_URING_GROUP: &str = "proc/sys/kernel/io_uring_group";
const MEMLOCK: ResourceLimit =
    ResourceLimit { label: "Max locked memory", key: "LimitMEMLOCK", default: "8M", is_raised: false };
const NOFILE: ResourceLimit =
    ResourceLimit { label: "Max open files", key: "LimitNOFILE", default: "1024:524288", is_raised: true };

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TuneVerdict {
    Fine,
    /// A node would work on this host, but a change is recommended.
    Advice,
    /// A node would not start on this host.
    Wrong,
    Unknown,
}

impl TuneVerdict {
    pub fn word(self) -> &'static str {
        match self {
            Fine => "ok",
            Advice => "advice",
            Wrong => "wrong",
            Unknown => "unknown",
        }
    }

    fn because(self, text: impl Into<String>) -> TuneFinding {
        TuneFinding { name: "", verdict: self, text: text.into(), changes: Vec::new() }
    }

    /// Reports on one kernel setting. The finding is `Fine` if `changes` is empty. Otherwise its severity is `self`.
    ///
    /// `now` describes the current value, and `why` is the reason to change it.
    fn unless_set(
        self,
        now: &str,
        why: &str,
        changes: impl IntoIterator<Item = KernelSettingChange>,
    ) -> TuneFinding {
        let changes = Vec::from_iter(changes);
        if changes.is_empty() {
            return Fine.because(now);
        }
        TuneFinding { changes, ..self.because(format!("{now}: {why}; `highwater tune apply` changes it")) }
    }
}

#[derive(Debug)]
pub struct TuneFinding {
    pub name: &'static str,
    pub verdict: TuneVerdict,
    pub text: String,
    pub changes: Vec<KernelSettingChange>,
}

/// Runs all checks on the host. `folder` is the node's data directory, or its nearest existing ancestor.
pub fn all(host: &KernelFiles, folder: &Path) -> Vec<TuneFinding> {
    let node = &LimitSource::find(host, folder);
    let disk = host.disk_under(folder);
    let of_disk = |check: fn(&KernelFiles, &str) -> Option<TuneFinding>| check(host, disk.as_ref()?);
    let findings = [
        ("kernel", kernel(host)),
        ("io_uring", Some(io_uring(host, node))),
        ("io_uring_disabled", Some(io_uring_switch(host, node))),
        ("seccomp", seccomp(host)),
        (
            "memlock",
            limit(
                host,
                node,
                &MEMLOCK,
                (64 << 20, "bytes"),
                "the rings may not fit; set LimitMEMLOCK=infinity",
            ),
        ),
        (
            "nofile",
            limit(
                host,
                node,
                &NOFILE,
                (65_536, "files"),
                "each connection takes one; set LimitNOFILE=1048576",
            ),
        ),
        ("cores", cores(host, node)),
        ("governor", governor(host)),
        (
            "isolcpus",
            Some(boot_option(host, "isolated", "isolcpus=<shard cores> keeps other threads off them")),
        ),
        (
            "nohz_full",
            Some(boot_option(host, "nohz_full", "nohz_full=<shard cores> spares them the timer interrupt")),
        ),
        ("huge_pages", huge_pages(host)),
        ("dirty_ratio", dirty_ratio(host)),
        ("swap", swap(host)),
        ("somaxconn", somaxconn(host)),
        ("interrupts", Some(interrupts(host))),
        ("network_interrupts", network_interrupts(host, node)),
        ("disk_interrupts", of_disk(disk_interrupts)),
        ("file_system", file_system(host, folder)),
        ("disk", of_disk(rotation)),
        ("scheduler", of_disk(scheduler)),
        ("write_cache", of_disk(write_cache)),
    ];
    let hidden = || Unknown.because("not visible on this host");
    findings
        .into_iter()
        .map(|(name, finding)| TuneFinding { name, ..finding.unwrap_or_else(hidden) })
        .collect()
}

fn kernel(host: &KernelFiles) -> Option<TuneFinding> {
    let release = host.value("proc/sys/kernel/osrelease")?;
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>().ok());
    Some(match (numbers.next()??, numbers.next()??) {
        (5, 14) => Advice.because(format!("{release} works only with a backported io_uring, as in RHEL 9")),
        version if version < (5, 15) => {
            Advice.because(format!("{release}: io_uring needs 5.15 or newer, so a node falls back to epoll"))
        }
        version if version < (6, 1) => {
            Advice.because(format!("{release} works; from 6.1 on, completions cost fewer interrupts"))
        }
        _ => Fine.because(&release),
    })
}

fn io_uring(host: &KernelFiles, node: &LimitSource) -> TuneFinding {
    match highwater_shards::reactor::uring::check_host() {
        Ok(()) => Fine.because("this process can set up a ring"),
        Err(_) if !matches!(node, LimitSource::Shell) && host.number(IO_URING_DISABLED) == Some(1) => {
            Unknown.because("this shell may not use io_uring; `io_uring_disabled` says whether the node may")
        }
        Err(error @ StartError::Resources { .. }) => Wrong.because(error.to_string()),
        Err(error) => Advice.because(format!("a node falls back to epoll: {error}. {EPOLL_COST}")),
    }
}

/// The switch is 0 for everybody, 1 for the members of `io_uring_group`, and 2 for nobody. Whoever set it wanted to keep
/// the host's other users out, so no change opens io_uring to more than the node's own group.
fn io_uring_switch(host: &KernelFiles, node: &LimitSource) -> TuneFinding {
    let Some(now) = host.value(IO_URING_DISABLED) else {
        return Fine.because("this kernel has no such switch");
    };
    if now == "0" {
        return Fine.because(now);
    }
    let groups = node.groups(host);
    let own = groups.first().filter(|own| **own != 0 && !matches!(node, LimitSource::Shell));
    let allowed = match (host.value(IO_URING_GROUP).and_then(|group| group.parse::<u32>().ok()), own) {
        (Some(allowed), _) if groups.contains(&allowed) => allowed,
        (Some(allowed), _) => {
            return Advice.because(format!(
                "{now}: io_uring needs 1 here, and is then only for group {allowed}, which {node} lacks: add the \
                 node's user to that group, or set SupplementaryGroups={allowed} in the unit"
            ));
        }
        (None, Some(own)) => *own,
        (None, None) => {
            return Advice.because(format!(
                "{now}: ordinary processes may not use io_uring; allow it to the node's group with \
                 `sysctl kernel.io_uring_group=GID kernel.io_uring_disabled=1`"
            ));
        }
    };
    let changes = [host.change(IO_URING_GROUP, &allowed.to_string()), host.change(IO_URING_DISABLED, "1")];
    Advice.unless_set(
        &format!("{now}, and {node} has group {allowed}"),
        "io_uring is not open to that group",
        changes.into_iter().flatten(),
    )
}

fn seccomp(host: &KernelFiles) -> Option<TuneFinding> {
    Some(match host.words("proc/self/status", "Seccomp:")? == ["0"] {
        true => Fine.because("no filter on this process"),
        false => Advice.because(
            "a filter is active: a node is faster if it allows io_uring, as Highwater's seccomp.json does",
        ),
    })
}

fn limit(
    host: &KernelFiles,
    node: &LimitSource,
    limit: &ResourceLimit,
    (wanted, unit): (u64, &str),
    why: &str,
) -> Option<TuneFinding> {
    Some(match node.limit(host, limit)? {
        u64::MAX => Fine.because(format!("unlimited in {node}")),
        now if now < wanted => {
            Advice.because(format!("{now} {unit} in {node}: {why} in the unit, or use ulimit"))
        }
        now => Fine.because(format!("{now} {unit} in {node}")),
    })
}

fn cores(host: &KernelFiles, node: &LimitSource) -> Option<TuneFinding> {
    let allowed = host.words(&node.file("status"), "Cpus_allowed_list:")?.concat();
    let who = if matches!(node, LimitSource::Running(_)) { "the running node" } else { "this process" };
    Some(Fine.because(format!("online {}, {who} may use {allowed}", host.value(&format!("{CPUS}/online"))?)))
}

fn governor(host: &KernelFiles) -> Option<TuneFinding> {
    let files: Vec<String> =
        host.numbered(CPUS, "cpu").into_iter().map(|cpu| cpu + "/cpufreq/scaling_governor").collect();
    let changes: Vec<KernelSettingChange> =
        files.iter().filter_map(|file| host.change(file, "performance")).collect();
    let now = changes.first().map(|change| change.old.clone()).or_else(|| host.value(files.first()?))?;
    Some(Advice.unless_set(&now, "a core that clocks down answers its first requests late", changes))
}

fn boot_option(host: &KernelFiles, file: &str, why: &str) -> TuneFinding {
    match host.value(&format!("{CPUS}/{file}")).filter(|cores| !matches!(&**cores, "" | "(null)")) {
        Some(cores) => Fine
            .because(format!("{cores} (shards go there if CPUAffinity or taskset lets the node use them)")),
        None => Advice.because(format!("none: on a dedicated host, the kernel option {why}")),
    }
}

fn huge_pages(host: &KernelFiles) -> Option<TuneFinding> {
    let now = host.value("sys/kernel/mm/transparent_hugepage/enabled")?;
    Some(Fine.because(format!("{now}; a node switches them off for itself")))
}

fn dirty_ratio(host: &KernelFiles) -> Option<TuneFinding> {
    let paths = ["proc/sys/vm/dirty_background_ratio", "proc/sys/vm/dirty_ratio"];
    let (background, limit) = (host.number(paths[0])?, host.number(paths[1])?);
    let changes = [
        host.change(paths[0], "5").filter(|_| background > 5),
        host.change(paths[1], "20").filter(|_| limit > 20),
    ];
    let now = format!("background {background} %, limit {limit} %");
    Some(Advice.unless_set(
        &now,
        "writes pile up in the page cache and then stall",
        changes.into_iter().flatten(),
    ))
}

fn swap(host: &KernelFiles) -> Option<TuneFinding> {
    let path = "proc/sys/vm/swappiness";
    let now = host.number(path)?;
    if host.words("proc/swaps", "/").is_none() {
        return Some(Fine.because("off"));
    }
    Some(Advice.unless_set(
        &format!("swappiness {now}"),
        "a swapped-out page stalls its core",
        host.change(path, "1").filter(|_| now > 10),
    ))
}

fn somaxconn(host: &KernelFiles) -> Option<TuneFinding> {
    let path = "proc/sys/net/core/somaxconn";
    let now = host.number(path)?;
    let change = host.change(path, "4096").filter(|_| now < 4096);
    Some(Advice.unless_set(&now.to_string(), "bursts of new connections overflow the accept queue", change))
}

fn interrupts(host: &KernelFiles) -> TuneFinding {
    let mut names =
        host.numbered("proc", "").into_iter().filter_map(|process| host.value(&(process + "/comm")));
    match names.any(|name| name == "irqbalance") {
        true => Advice.because("irqbalance runs: keep it off the shard cores (IRQBALANCE_BANNED_CPULIST)"),
        false => Fine.because("irqbalance does not run"),
    }
}

fn network_interrupts(host: &KernelFiles, node: &LimitSource) -> Option<TuneFinding> {
    let (shards, mut said, mut advice) = (shard_cores(host, node), Vec::new(), None);
    for card in network_cards(host) {
        let Some((irqs, cores)) = of_device(host, &format!("sys/class/net/{card}")) else { continue };
        said.push(format!("{card} on cores {}", show_cores(&cores)));
        // Spread over all shards, they cost each the same. On a few, they make those the slowest.
        let hit: Vec<_> = cores.intersection(&shards).copied().collect();
        if !hit.is_empty() && hit.len() < shards.len() {
            advice = Some(format!(
                "the shards on cores {} take them for all others; spread them with `ethtool -L {card}`, or write \
                 other cores to /proc/irq/{{{}}}/smp_affinity_list",
                show_cores(&hit),
                irqs.join(",")
            ));
        }
    }
    let said = Some(said.join(", ")).filter(|said| !said.is_empty())?;
    Some(advice.map_or_else(|| Fine.because(&said), |advice| Advice.because(format!("{said}: {advice}"))))
}

fn disk_interrupts(host: &KernelFiles, disk: &str) -> Option<TuneFinding> {
    let (_, cores) = of_device(host, &format!("sys/block/{disk}"))?;
    Some(Fine.because(format!("{disk} on cores {}", show_cores(&cores))))
}

fn file_system(host: &KernelFiles, folder: &Path) -> Option<TuneFinding> {
    let kind = host.mount_of(folder)?.kind;
    let now = format!("{kind} at {}", folder.display());
    let why = match &*kind {
        "ext3" | "ext4" | "xfs" if lacks_direct_io(folder) => {
            "no direct I/O in units of 4 KiB, so the journal goes through the page cache and is slower; use sectors of at \
             most 4 KiB"
        }
        "ext3" | "ext4" | "xfs" | "btrfs" => return Some(Fine.because(now)),
        "tmpfs" | "ramfs" => "nothing survives a restart of the host",
        _ if ["nfs", "cifs", "smb", "fuse"].iter().any(|remote| kind.starts_with(remote)) => {
            "a flush may not make records durable; use a local disk"
        }
        _ => "not measured; ext4 and xfs are known to work",
    };
    Some(Advice.because(format!("{now}: {why}")))
}

/// Only a file tells. One without a name leaves nothing behind.
fn lacks_direct_io(folder: &Path) -> bool {
    use rustix::fs::{Mode, OFlags};
    let file = rustix::fs::open(folder, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR);
    file.is_ok_and(|file| !highwater_shards::reactor::file_system::fits_direct_io(file))
}

fn rotates(host: &KernelFiles, disk: &str) -> Option<bool> {
    Some(host.number(&format!("sys/block/{disk}/queue/rotational"))? == 1)
}

fn rotation(host: &KernelFiles, disk: &str) -> Option<TuneFinding> {
    Some(match rotates(host, disk)? {
        true => Advice
            .because(format!("{disk} reports that it rotates; `highwater tune disk` measures its flushes")),
        false => Fine.because(format!("{disk}, no rotating parts")),
    })
}

fn scheduler(host: &KernelFiles, disk: &str) -> Option<TuneFinding> {
    let path = format!("sys/block/{disk}/queue/scheduler");
    let change = host.change(&path, "none").filter(|_| rotates(host, disk) == Some(false));
    Some(Advice.unless_set(
        &host.value(&path)?,
        "the journal writes in order, so a scheduler only delays it",
        change,
    ))
}

fn write_cache(host: &KernelFiles, disk: &str) -> Option<TuneFinding> {
    match &*host.value(&format!("sys/block/{disk}/queue/write_cache"))? {
        "write through" => {
            Some(Fine.because("write through: a finished write is durable, and flushes are free"))
        }
        "write back" => Some(Fine.because("write back: each durable acknowledgement pays one flush")),
        _ => None,
    }
}
