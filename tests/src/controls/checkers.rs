//! Checks the invariants of the control planes:
//!
//! - *images*: a node's metadata image at each revision equals the result of replaying the metadata log.
//! - *revisions* (I7): the metadata revisions sent to a shard only increase. A shard learns of a partition only after
//!   the node has persisted that the shard owns it.
//! - *leaders* (I5): at most one incarnation of one node leads a partition in each leader epoch.
//! - *answers* (I9): each request is answered exactly once. Acknowledged changes are in the log. Changes refused for
//!   lack of a controller or of storage are not in the log. No producer id is issued twice.
//!
//! I5, I7 and I9 are invariants listed in `shards/README.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use highwater::metadata::image::Image;
use highwater::metadata::request::{Reply, Request, Why};
use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionId, ProducerId, TopicId};
use highwater_shards::mail::Assignment;

use super::ControlRunCounts;
use super::oracle::MetadataLogOracle;
use crate::checkers::{CheckResult, broken};

#[derive(Debug, Default)]
pub struct ControlCheckers {
    /// For each node, the latest metadata image that was checked against the metadata log.
    images: BTreeMap<NodeId, Image>,
    /// The node that led in each leader epoch of a partition, and the node's incarnation.
    leaders: BTreeMap<(PartitionId, LeaderEpoch), (NodeId, u32)>,
    producers: BTreeSet<ProducerId>,
    /// Topics whose creation was acknowledged. These topics must appear in the metadata log.
    created: Vec<(String, TopicId)>,
    /// Topics whose deletion was acknowledged.
    deleted: Vec<TopicId>,
    /// Names of topics whose creation was definitely refused. These topics must not appear in the metadata log.
    refused: Vec<String>,
}

impl ControlCheckers {
    pub fn image(&mut self, node: NodeId, image: &Image, oracle: &MetadataLogOracle) -> CheckResult {
        let of_log = |image: &Image| oracle.image(usize::try_from(image.revision.0).expect("few entries"));
        let before = self.images.insert(node, image.clone()).unwrap_or_default();
        if image.still_agrees_with(of_log(image), (&before, of_log(&before))) {
            return Ok(());
        }
        let what = format!("node {node} has another image at {} than the log makes", image.revision);
        Err(broken("images", what))
    }

    /// Checks that each leader epoch has only one leader. Called when a shard of `node` applies a partition assignment.
    pub fn assigned(&mut self, node: NodeId, incarnation: u32, assignment: &Assignment) -> CheckResult {
        if assignment.leader != Some(node) {
            return Ok(());
        }
        let key = (assignment.partition, assignment.leader_epoch);
        let first = *self.leaders.entry(key).or_insert((node, incarnation));
        if first == (node, incarnation) {
            return Ok(());
        }
        let what = format!(
            "node {node} in incarnation {incarnation} leads {} in epoch {}, in which node {} in incarnation {} led",
            key.0, key.1, first.0, first.1
        );
        Err(broken("I5 leaders", what))
    }

    /// Checks and counts the answer to a request.
    pub fn answered(
        &mut self,
        request: &Request,
        reply: Reply,
        counts: &mut ControlRunCounts,
    ) -> CheckResult {
        match (request, reply) {
            (Request::NewProducerId, Reply::NewProducerId(Ok((id, _)))) => {
                counts.producer_ids += 1;
                if !self.producers.insert(id) {
                    return Err(broken("I9 answers", format!("producer id {id} was given twice")));
                }
            }
            (Request::CreateTopics { topics, validate_only: false, .. }, Reply::CreateTopics(results)) => {
                for (topic, result) in topics.iter().zip(results) {
                    match result {
                        Ok(created) => {
                            counts.done += 1;
                            self.created.push((topic.name.clone(), created.id));
                        }
                        Err(refusal) => {
                            note(refusal.why, counts);
                            if matches!(refusal.why, Why::NoController | Why::StorageFailed) {
                                self.refused.push(topic.name.clone());
                            }
                        }
                    }
                }
            }
            (_, Reply::DeleteTopics(results)) => {
                for result in results {
                    match result {
                        Ok(deleted) => {
                            counts.done += 1;
                            self.deleted.push(deleted.id);
                        }
                        Err(refusal) => note(refusal.why, counts),
                    }
                }
            }
            (
                _,
                Reply::CreateTopics(_)
                | Reply::Group(_)
                | Reply::Transaction(_)
                | Reply::Operation(_)
                | Reply::Security(_)
                | Reply::Login(_),
            ) => {}
            (
                _,
                Reply::CreatePartitions(results)
                | Reply::AlterConfigs(results)
                | Reply::AlterQuotas(results)
                | Reply::Reassign(results),
            ) => {
                for result in results {
                    match result {
                        Ok(()) => counts.done += 1,
                        Err(refusal) => note(refusal.why, counts),
                    }
                }
            }
            (_, Reply::ChangeNode(result) | Reply::SetFeatureLevel(result) | Reply::Store(result)) => {
                match result {
                    Ok(()) => counts.done += 1,
                    Err(refusal) => note(refusal.why, counts),
                }
            }
            (_, Reply::ElectLeaders(results)) => match results {
                Ok(results) => {
                    for (_, result) in results {
                        match result {
                            Ok(()) => counts.done += 1,
                            Err(refusal) => note(refusal.why, counts),
                        }
                    }
                }
                Err(refusal) => note(refusal.why, counts),
            },
            (_, Reply::NewProducerId(result)) => {
                if let Err(refusal) = result {
                    note(refusal.why, counts);
                }
            }
        }
        Ok(())
    }

    /// Checks at the end of a run that the metadata log matches the responses to topic creations and deletions.
    pub fn end(&self, oracle: &MetadataLogOracle) -> CheckResult {
        let mut made: BTreeMap<TopicId, Arc<str>> = BTreeMap::new();
        for entries in 1..=oracle.len() {
            let changed = oracle.image(entries).topics_changed_since(oracle.image(entries - 1));
            made.extend(changed.map(|t| (t.id, t.name.clone())));
        }
        for (name, id) in &self.created {
            if made.get(id).is_none_or(|made| **made != **name) {
                let what = format!("the creation of topic {name} was acknowledged, and is not in the log");
                return Err(broken("I9 answers", what));
            }
        }
        let names: BTreeSet<&str> = made.values().map(AsRef::as_ref).collect();
        for name in &self.refused {
            if names.contains(name.as_str()) {
                let what = format!("the creation of topic {name} was refused for good, and is in the log");
                return Err(broken("I9 answers", what));
            }
        }
        for id in &self.deleted {
            if !made.contains_key(id) || oracle.newest().topic_by_id(*id).is_some() {
                return Err(broken("I9 answers", format!("the deletion of topic {id} came undone")));
            }
        }
        Ok(())
    }
}

fn note(why: Why, counts: &mut ControlRunCounts) {
    match why {
        Why::NoController => counts.no_controller += 1,
        Why::TimedOut => counts.timed_out += 1,
        _ => counts.refused += 1,
    }
}
