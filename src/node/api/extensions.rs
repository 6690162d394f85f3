//! Derives the settings of a program's extensions from the node's configuration.

use highwater_handles::ExtensionSettings;

use crate::config::{Cluster, Config, Memory, Mode, memory_limit};
use crate::core_mask::CoreMask;

pub(super) fn settings(config: &Config, shards: usize, helpers: CoreMask) -> ExtensionSettings {
    let memory = Memory::plan(config, memory_limit(), shards);
    let kafka = memory.bound(config).kafka;
    ExtensionSettings {
        node: config.cluster.node_id,
        is_standalone: config.cluster.mode == Mode::Standalone,
        replicas_min: replicas_min(&config.cluster),
        data_dir: config.clone().with_absolute_paths().storage.data_dir,
        defaults: config.topic_defaults(),
        // The seed is for SCRAM, which the program's protocols do not speak.
        security: config.security.clients.of_sessions([0; 32]),
        shards,
        helpers,
        connection_memory: memory.of_connections(),
        queue_bytes_max: memory.of_queues(),
        frame_bytes_max: kafka.request_bytes_max as usize,
        unsent_bytes_max: kafka.unsent_bytes_max as usize,
    }
}

/// Returns three in a cluster that has as many founders.
fn replicas_min(cluster: &Cluster) -> u16 {
    // A node may leave itself out of its seeds.
    let others = cluster.seeds.iter().filter(|seed| **seed != cluster.cluster_advertised()).count();
    if cluster.mode == Mode::Cluster { (1 + others).min(3) as u16 } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_founders_give_three_replicas_whether_or_not_a_node_names_itself() {
        let replicas = |hosts: &[u8]| {
            let at = |host: u8| std::net::SocketAddr::from(([127, 0, 0, host], 9093));
            let mut cluster = Config::default().cluster;
            (cluster.mode, cluster.cluster_addr) = (Mode::Cluster, at(1));
            cluster.seeds = hosts.iter().map(|host| at(*host).into()).collect();
            replicas_min(&cluster)
        };
        assert_eq!([&[1][..], &[1, 2], &[1, 2, 3], &[2, 3], &[2, 3, 4]].map(replicas), [1, 2, 3, 3, 3]);
    }
}
