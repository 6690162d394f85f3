//! Tests of what handles report of records that no replica has, on the leader's node and on another.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use highwater_shards::ids::PartitionIndex;
use highwater_shards::repair::ShardCommand;

use super::*;

const PATIENCE: Duration = Duration::from_secs(120);

fn start(folder: &Path, peers: &[String]) -> Vec<Engine> {
    let node = |id: usize| {
        let mut builder = builder(&folder.join((id + 1).to_string()));
        builder.settings.extend([
            setting("cluster.mode", "cluster".to_owned()),
            setting("cluster.node_id", (id + 1).to_string()),
            setting("cluster.cluster_addr", peers[id].clone()),
            setting("cluster.seeds", format!("[{}]", peers.join(","))),
            setting("security.cluster_secret", "a secret of the unit tests".to_owned()),
            setting("cores.shard_count", "1".to_owned()),
            setting("cluster.raft.election_timeout_ms", "2000".to_owned()),
        ]);
        Engine::launch(&builder.load().expect("valid settings")).expect("the node starts")
    };
    let nodes: Vec<Engine> = (0..peers.len()).map(node).collect();
    assert!(nodes.iter().all(|node| block_on(node.ready())), "all serve");
    nodes
}

/// Flips a bit of `value` in the segment that holds it.
fn flip(data: &Path, value: &[u8]) {
    let entries = |folder: PathBuf| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    for path in entries(data.join("partitions")).flat_map(entries) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(value.len()).position(|window| window == value) {
            bytes[at] ^= 1;
            return fs::write(path, bytes).unwrap();
        }
    }
    panic!("no segment has the value");
}

#[track_caller]
fn assert_names_the_range(error: &Error) {
    assert!(error.kind() == ErrorKind::Damaged && error.to_string().contains("from offset 1 on"), "{error}");
}

#[test]
fn a_loss_is_named_on_every_node_and_reading_goes_on_once_it_is_accepted() {
    let folder = std::env::temp_dir().join(format!("highwater-loss-{}", std::process::id()));
    let peers = [free_address(), free_address()];
    let nodes = start(&folder, &peers);
    nodes[0].create_topic(Topic::new("t").partitions(1).replicas(1)).wait().unwrap();
    let producer = nodes[0].producer("t").open().unwrap();
    for value in ["first record", "second record", "third record"] {
        producer.publish(Record::new(value)).wait().unwrap();
    }
    let topic = Arc::clone(nodes[0].env.image().topic("t").unwrap());
    let (partition, leader) = (topic.partition_id(PartitionIndex(0)), topic.partitions[0].replicas[0]);
    let stops: Vec<_> = nodes.into_iter().map(Engine::shutdown).collect();
    stops.into_iter().for_each(|stop| stop.wait().unwrap());
    let data = folder.join(leader.to_string());
    flip(&data, b"second record");
    // Without its journal and checkpoint, the replica cannot tell where its log ended, so it serves nothing.
    fs::remove_dir_all(data.join("journal-0")).unwrap();

    let nodes = start(&folder, &peers);
    let consume = |node: &Engine| node.consumer("t").from(Start::Offset(1)).open().unwrap();
    let mut consumers: Vec<Consumer> = nodes.iter().map(consume).collect();
    for (node, consumer) in nodes.iter().zip(&mut consumers) {
        assert_names_the_range(&consumer.next().wait_for(PATIENCE).unwrap().unwrap_err());
        let mut lookup = node.consumer("t").from(Start::Earliest).open().unwrap();
        assert_names_the_range(&lookup.next().wait_for(PATIENCE).unwrap().unwrap_err());
        assert_names_the_range(
            &node.producer("t").open().unwrap().publish(Record::new("x")).wait().unwrap_err(),
        );
    }
    let directives = vec![ShardCommand::AcceptLoss(partition)];
    let commands = nodes[leader.0 as usize - 1].client().commands;
    let order = crate::runtime::ask(&commands, |reply| crate::runtime::Command::Repair { directives, reply });
    assert_eq!(block_on(order), Some(true));
    // The shard answers this after it has taken the order.
    nodes[leader.0 as usize - 1].client().snapshot_blocking().unwrap();
    assert_eq!(nodes[0].producer("t").open().unwrap().publish(Record::new("new")).wait().unwrap().offset, 1);
    for consumer in &mut consumers {
        let records = consumer.next().wait_for(PATIENCE).unwrap().unwrap();
        assert_eq!(records.iter().next().unwrap().value(), Some(&b"new"[..]));
    }
    drop(nodes);
    fs::remove_dir_all(&folder).unwrap();
}
