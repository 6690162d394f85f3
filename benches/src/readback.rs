//! Reads from the cluster what a run really measures: the topic's settings, and its replicas while the load lasts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::kafka::client::{LeaderDirectory, SetupClient};
use crate::kafka::describe::{self, SettingsOf};
use crate::load::steering::RunSteering;
use crate::units::counted;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);
/// These say what an acknowledgement means, so every report has them.
const DURABILITY_KEYS: [&str; 4] =
    ["highwater.durability", "highwater.commit", "flush.messages", "min.insync.replicas"];

/// What the command line has asked of the topic.
#[derive(Clone, Default)]
pub struct TopicRequest {
    pub is_created: bool,
    /// Not above 0 if it was left to the cluster.
    pub replicas: i16,
    pub settings: Vec<(String, String)>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TopicFacts {
    /// The fewest replicas that a partition had, or `None` if the cluster never answered.
    pub replicas: Option<usize>,
    pub in_sync_min: Option<usize>,
    /// The brokers that had a replica outside of an ISR at some time.
    pub nodes_out_of_sync: BTreeSet<i32>,
    pub nodes_down: BTreeSet<i32>,
    pub leader_changes: usize,
    /// The values of the keys that were asked for, and of those on durability.
    pub settings: BTreeMap<String, String>,
    /// The flags that had no effect, because the topic existed.
    pub not_applied: Vec<String>,
    /// The partitions that the run was to use, and did not.
    pub idle_partitions: Vec<i32>,
}

impl TopicFacts {
    /// Adds what was seen in a later run.
    pub fn include(&mut self, later: &TopicFacts) {
        self.replicas = self.replicas.into_iter().chain(later.replicas).min();
        self.in_sync_min = self.in_sync_min.into_iter().chain(later.in_sync_min).min();
        self.nodes_out_of_sync.extend(&later.nodes_out_of_sync);
        self.nodes_down.extend(&later.nodes_down);
        self.leader_changes += later.leader_changes;
        self.settings.extend(later.settings.clone());
    }

    pub fn line(&self) -> String {
        let replicas = match self.replicas.zip(self.in_sync_min) {
            Some((all, in_sync)) if in_sync < all => {
                format!("{}, of which only {in_sync} stayed in sync", counted(all, "replica"))
            }
            Some((all, _)) => format!("{} in sync", counted(all, "replica")),
            None => "replicas not known".to_owned(),
        };
        let is_highwater = self.settings.contains_key("highwater.durability");
        let durability = DURABILITY_KEYS.into_iter().filter_map(|key| match self.settings.get(key)? {
            _ if is_highwater && key == "flush.messages" => None,
            never if never.parse() == Ok(i64::MAX) => Some(", not flushed".to_owned()),
            value => Some(format!(", {key}={value}")),
        });
        replicas + &String::from_iter(durability)
    }
}

/// Looks at the topic before a run, once a second during it, and after it. What the cluster refuses to tell stays unknown.
pub struct TopicWatch {
    /// Dropping this ends the thread.
    running: Sender<()>,
    thread: JoinHandle<TopicFacts>,
}

impl TopicWatch {
    pub fn start(directory: &LeaderDirectory, asked: &TopicRequest) -> TopicWatch {
        TopicWatch::start_for(None, directory, asked)
    }

    /// Also keeps a steered run informed of the leaders.
    pub fn start_for(
        steering: Option<Arc<RunSteering>>,
        directory: &LeaderDirectory,
        asked: &TopicRequest,
    ) -> TopicWatch {
        let mut watcher = TopicWatcher {
            steering,
            directory: directory.clone(),
            client: directory.connect().and_then(|client| client.with_timeout(LOOK_TIMEOUT)).ok(),
            leaders: BTreeMap::new(),
            facts: TopicFacts::default(),
        };
        let _ = watcher.look();
        watcher.read_settings(asked);
        let (running, ended) = channel();
        let thread = std::thread::spawn(move || {
            loop {
                let is_over = ended.recv_timeout(LOOK_INTERVAL) != Err(RecvTimeoutError::Timeout);
                if watcher.look().is_err() {
                    // The broker that was asked may have fallen silent.
                    watcher.directory.brokers.rotate_left(1);
                }
                if is_over {
                    return watcher.facts;
                }
            }
        });
        TopicWatch { running, thread }
    }

    pub fn finish(self) -> TopicFacts {
        drop(self.running);
        self.thread.join().expect("the watcher does not panic")
    }
}

struct TopicWatcher {
    steering: Option<Arc<RunSteering>>,
    directory: LeaderDirectory,
    client: Option<SetupClient>,
    leaders: BTreeMap<i32, i32>,
    facts: TopicFacts,
}

impl TopicWatcher {
    fn look(&mut self) -> Result<()> {
        let (LeaderDirectory { brokers, client_id, topic }, facts) = (&self.directory, &mut self.facts);
        let mut client =
            self.client.take().map_or_else(|| SetupClient::connect(brokers, client_id, LOOK_TIMEOUT), Ok)?;
        let (metadata, addresses) = client.metadata(topic, false)?;
        for partition in metadata.topics.iter().flat_map(|topic| &topic.partitions) {
            let (replicas, in_sync, leader) =
                (&partition.replica_nodes, &partition.isr_nodes, partition.leader_id.0);
            if let Some((steering, address)) = self.steering.as_ref().zip(addresses.get(&partition.leader_id))
            {
                steering.set_leader(partition.partition_index, *address);
            }
            let before = self.leaders.insert(partition.partition_index, leader);
            facts.include(&TopicFacts {
                replicas: Some(replicas.len()),
                in_sync_min: Some(in_sync.len()),
                nodes_out_of_sync: replicas
                    .iter()
                    .filter(|id| !in_sync.contains(id))
                    .map(|id| id.0)
                    .collect(),
                leader_changes: usize::from(leader >= 0 && before.is_some_and(|before| before != leader)),
                ..TopicFacts::default()
            });
        }
        let nodes = describe::cluster(&mut client)?.nodes;
        facts.nodes_down.extend(nodes.iter().filter(|node| node.is_down).map(|node| node.id));
        self.client = Some(client);
        Ok(())
    }

    fn read_settings(&mut self, asked: &TopicRequest) {
        let read = |client| describe::settings(client, SettingsOf::Topic, &self.directory.topic).ok();
        let facts = &mut self.facts;
        facts.settings = self.client.as_mut().and_then(read).unwrap_or_default();
        facts.settings.retain(|key, _| {
            DURABILITY_KEYS.contains(&key.as_str()) || asked.settings.iter().any(|it| it.0 == *key)
        });
        for (key, value) in &asked.settings {
            if asked.is_created {
                facts.settings.entry(key.clone()).or_insert_with(|| value.clone());
            } else if facts.settings.get(key) != Some(value) {
                facts.not_applied.push(format!("--topic-config {key}={value}"));
            }
        }
        if !asked.is_created && asked.replicas > 0 && facts.replicas != Some(asked.replicas as usize) {
            facts.not_applied.push(format!("--replication {}", asked.replicas));
        }
    }
}
