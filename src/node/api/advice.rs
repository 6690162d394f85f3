//! Recommended process settings for a program that embeds a node. The engine changes none but the limit on
//! open files.

use crate::config::{Config, CorePlan};

/// Returns one sentence of advice for each process setting that slows the node down or limits its connections.
pub(super) fn of(config: &Config, plan: &CorePlan) -> Vec<String> {
    let mut advice = Vec::new();
    if matches!(rustix::thread::transparent_huge_pages_are_disabled(), Ok(false)) {
        advice.push(
            "transparent huge pages are on for this process: a shard that touches new memory waits while the kernel zeroes \
             2 MiB. Switch them off before the first thread starts (prctl PR_SET_THP_DISABLE)"
                .to_owned(),
        );
    }
    let files = u64::from(config.storage.open_files_max) + u64::from(config.kafka.connections_max);
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    if let Some(limit) = limit.filter(|limit| *limit < files) {
        advice.push(format!(
            "this process may open {limit} files, and the node is set to use up to {files} for partitions and connections: \
             raise the limit (ulimit -n), or lower `storage.open_files_max` and `kafka.connections_max`"
        ));
    }
    if !plan.pinned && !plan.because.is_empty() {
        advice.push(format!(
            "the node's threads are not pinned, because {}: name cores of its own in `cores`",
            plan.because
        ));
    }
    advice
}
