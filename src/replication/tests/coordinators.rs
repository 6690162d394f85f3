//! Whole coordinators in one process, with their sockets, gossip and Raft stores.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;

use futures_util::future::{join_all, try_join_all};
use highwater_base::handle::ErrorKind;

use super::*;
use crate::{Coordinator, CoordinatorConfig};

type Logs = Rc<RefCell<BTreeMap<u64, Memory>>>;

struct Cluster {
    folder: PathBuf,
    /// Each node's address, and then that of its store.
    addresses: Vec<SocketAddr>,
    logs: [Logs; 3],
}

impl Cluster {
    /// Each test has a loopback address of its own, so that no other takes its ports.
    fn new(test: u8) -> Self {
        let [high, low, ..] = (std::process::id() as u16).to_be_bytes();
        let bound =
            [(); 6].map(|()| TcpListener::bind(SocketAddr::from(([127, high, low, test], 0))).unwrap());
        let addresses = bound.iter().map(|listener| listener.local_addr().unwrap()).collect();
        let folder =
            std::env::temp_dir().join(format!("highwater-coordinators-{}-{test}", std::process::id()));
        Self { folder, addresses, logs: Default::default() }
    }

    fn config(&self, node: usize) -> CoordinatorConfig {
        let (folder, seeds) = (self.folder.join(node.to_string()), self.addresses.iter().step_by(2));
        let config = CoordinatorConfig::new(NODES[node], folder, self.addresses[2 * node], seeds, &[7; 16]);
        let mut config = config.unwrap();
        config.store_port = self.addresses[2 * node + 1].port();
        config.uses_quic = cfg!(feature = "quic");
        config.timeout = LONG;
        config.lag_max = LONG;
        config
    }

    async fn start_with(
        &self,
        node: usize,
        config: CoordinatorConfig,
    ) -> highwater_base::handle::Result<Coordinator<Memory>> {
        let logs = Rc::clone(&self.logs[node]);
        Coordinator::start(config, async move |id| Ok(logs.borrow_mut().entry(id).or_default().clone())).await
    }

    async fn start(&self, node: usize) -> Coordinator<Memory> {
        self.start_with(node, self.config(node)).await.unwrap()
    }

    async fn start_all(&self, partitions: u64) -> Vec<Coordinator<Memory>> {
        let nodes = join_all((0..3).map(|node| self.start(node))).await;
        try_join_all(nodes.iter().map(|node| node.ensure_partitions(0..partitions, 3))).await.unwrap();
        nodes
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

/// Appends at the leader. It backs off, so that thousands of retries leave the nodes some of their thread.
async fn append(nodes: &[Coordinator<Memory>], partition: u64) -> u64 {
    let mut pause = Duration::from_millis(100);
    loop {
        if let Some(leader) = nodes[0].status(partition).and_then(|status| status.leader)
            && let Ok(offset) = nodes[leader.0 as usize].append(partition, vec!["a".into()]).await
        {
            return offset;
        }
        sleep(pause).await;
        pause *= 2;
    }
}

#[test]
fn every_disk_is_replaced_in_turn() {
    run_with_time(false, async {
        let cluster = Cluster::new(1);
        let mut nodes = cluster.start_all(1).await;
        for node in 0..3 {
            append(&nodes, 0).await;
            nodes.remove(node).shutdown().await.unwrap();
            std::fs::remove_dir_all(cluster.config(node).data_dir).unwrap();
            cluster.logs[node].take();
            nodes.insert(node, cluster.start(node).await);
            let mut seen = 0;
            nodes[node].ensure_partitions(0..1, 3).await.unwrap();
            let status = nodes[node].store_status().await;
            assert!(status.voters.len() == 3 && !status.is_joint, "the next loss would end the majority");
            while nodes[node].changes(&mut seen).await.unwrap()[0].isr.len() < 3 {}
            assert_eq!(nodes[node].read(0, 0, 0).await.unwrap()[0].payload, "a");
        }
        assert_eq!(nodes[0].ensure_partitions(0..1, 2).await.unwrap_err().kind(), ErrorKind::Exists);
        assert_eq!(nodes[0].append(1, Vec::new()).await.unwrap_err().kind(), ErrorKind::Unknown);
        assert_eq!(nodes[0].trim(0, 99).await.unwrap_err().kind(), ErrorKind::Invalid);
        assert!(
            nodes[2].trim(0, 2).await.unwrap_err().to_string().contains("implement `Log::delete_before`")
        );
    });
}

#[test]
fn ten_thousand_partitions_commit_without_a_read() {
    run_with_time(false, async {
        let cluster = Cluster::new(2);
        let nodes = cluster.start_all(10_000).await;
        join_all((0..10_000).map(|partition| {
            spawn_local({
                let nodes = nodes.clone();
                async move { append(&nodes, partition).await }
            })
        }))
        .await;
        until(|| cluster.logs.iter().all(|logs| logs.borrow().values().all(|log| log.end() > 0))).await;
        // A busy machine may have caused an election, after which a leader reads what a follower lacks.
        for partition in (0..10_000).filter(|partition| nodes[0].status(*partition).unwrap().epoch == 1) {
            assert!(cluster.logs.iter().all(|logs| logs.borrow()[&partition].0.borrow().entries_read == 0));
        }
    });
}

#[test]
fn errors_name_the_setting_or_the_seed() {
    run_with_time(false, async {
        let cluster = Cluster::new(3);
        let refusal = async |change: fn(&mut CoordinatorConfig)| {
            let mut config = cluster.config(0);
            change(&mut config);
            cluster.start_with(0, config).await.err().unwrap().to_string()
        };
        assert!(refusal(|config| config.seeds.clear()).await.contains("`seeds` is empty"));
        assert!(refusal(|config| config.address.set_port(0)).await.contains("`address` must"));
        assert!(refusal(|config| config.isr_min = 0).await.contains("`isr_min` must"));
        let mut config = cluster.config(0);
        config.timeout = Duration::from_millis(100);
        let alone = cluster.start_with(0, config).await.unwrap();
        let seed = cluster.addresses[2].to_string();
        while !alone.ensure_partitions(0..1, 3).await.unwrap_err().to_string().contains(&seed) {}
        alone.shutdown().await.unwrap();
        assert!(refusal(|config| config.node = NodeId(9)).await.contains("belongs to node 0"));
    });
}
