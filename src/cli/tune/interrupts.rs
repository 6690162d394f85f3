//! Finds the cores that take the interrupts of the network cards and of the data directory's disk.

use std::collections::BTreeSet;
use std::fs;

use super::host::KernelFiles;
use super::node::LimitSource;
use highwater_config::{CoreId, parse_cores};
use highwater_metadata::collect::Collect as _;

type CoreSet = BTreeSet<CoreId>;

fn cores(list: &str) -> CoreSet {
    parse_cores(list).unwrap_or_default().into_iter().collect_tree()
}

/// Returns the interrupts of a device in `sys`, and the cores on which they fall.
pub fn of_device(host: &KernelFiles, device: &str) -> Option<(Vec<String>, CoreSet)> {
    // They belong to the PCI function, which lies above a virtio or NVMe device.
    let path = host.root.join(device).join("device").canonicalize().ok()?;
    let listed = path.ancestors().take(3).find_map(|above| fs::read_dir(above.join("msi_irqs")).ok())?;
    let mut numbers: Vec<u32> =
        listed.flatten().filter_map(|irq| irq.file_name().to_str()?.parse().ok()).collect();
    numbers.sort_unstable();
    let falls_on = |irq: &u32| {
        let list = |file: &str| host.value(&format!("proc/irq/{irq}/{file}")).filter(|list| !list.is_empty());
        cores(&list("effective_affinity_list").or_else(|| list("smp_affinity_list")).unwrap_or_default())
    };
    let all: CoreSet = numbers.iter().flat_map(falls_on).collect_tree();
    (!all.is_empty()).then(|| (numbers.iter().map(u32::to_string).collect(), all))
}

pub fn network_cards(host: &KernelFiles) -> BTreeSet<String> {
    let cards = fs::read_dir(host.root.join("sys/class/net")).into_iter().flatten().flatten();
    cards.filter_map(|card| card.file_name().into_string().ok()).collect_tree()
}

/// Returns the cores to which the running node has pinned shards.
pub fn shard_cores(host: &KernelFiles, node: &LimitSource) -> CoreSet {
    let tasks = host.numbered(&node.file("task"), "").into_iter();
    let shards = tasks
        .filter(|task| host.value(&format!("{task}/comm")).is_some_and(|name| name.starts_with("shard-")));
    let allowed = shards.filter_map(|task| {
        Some(cores(&host.words(&format!("{task}/status"), "Cpus_allowed_list:")?.concat()))
    });
    allowed.filter(|cores| cores.len() == 1).flatten().collect_tree()
}
