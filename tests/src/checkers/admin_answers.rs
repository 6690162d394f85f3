//! Checks the answers to administrative requests against the metadata log (invariant I9).
//!
//! An acknowledged creation or deletion of a topic is in the log. A creation that was refused for lack of a controller
//! or of storage never enters the log. No producer id is issued twice.

use std::collections::{BTreeMap, BTreeSet};

use highwater::metadata::image::Image;
use highwater::metadata::request::{Reply, Request, Why};
use highwater_shards::ids::{ProducerId, TopicId};

use super::answered::NAME;
use super::{CheckResult, broken};

/// Relies on a name of its own for each topic that a request creates.
#[derive(Debug, Default)]
pub struct AdminAnswerChecker {
    /// All topics that the log has ever had.
    made: BTreeMap<String, TopicId>,
    /// The topics whose deletion was acknowledged.
    deleted: BTreeSet<TopicId>,
    /// The topics whose creation was definitely refused.
    refused: BTreeSet<String>,
    producers: BTreeSet<ProducerId>,
}

impl AdminAnswerChecker {
    /// Checks the entry that has turned `old` into `new`.
    pub fn on_entry(&mut self, old: &Image, new: &Image) -> CheckResult {
        for topic in new.topics_changed_since(old) {
            if self.refused.contains(&*topic.name) {
                return refused_in_vain(&topic.name);
            }
            if self.deleted.contains(&topic.id) {
                return Err(broken(NAME, format!("the deletion of topic {} came undone", topic.id)));
            }
            self.made.insert(topic.name.to_string(), topic.id);
        }
        Ok(())
    }

    /// `newest` is the image at the end of the log.
    pub fn on_reply(&mut self, request: &Request, reply: &Reply, newest: &Image) -> CheckResult {
        match (request, reply) {
            (_, Reply::NewProducerId(Ok((id, _)))) if !self.producers.insert(*id) => {
                Err(broken(NAME, format!("producer id {id} was given twice")))
            }
            (Request::CreateTopics { topics, validate_only: false, .. }, Reply::CreateTopics(results)) => {
                topics.iter().zip(results).try_for_each(|(topic, result)| {
                    self.on_creation(&topic.name, result.as_ref().map(|it| it.id).map_err(|it| it.why))
                })
            }
            (_, Reply::DeleteTopics(results)) => {
                results.iter().flatten().try_for_each(|deleted| self.on_deleted(deleted.id, newest))
            }
            _ => Ok(()),
        }
    }

    fn on_creation(&mut self, name: &str, result: Result<TopicId, Why>) -> CheckResult {
        match result {
            Ok(id) if self.made.get(name) != Some(&id) => Err(broken(
                NAME,
                format!("the creation of topic {name} was acknowledged, and is not in the log"),
            )),
            Err(Why::NoController | Why::StorageFailed) => {
                self.refused.insert(name.to_owned());
                if self.made.contains_key(name) { refused_in_vain(name) } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }

    fn on_deleted(&mut self, id: TopicId, newest: &Image) -> CheckResult {
        self.deleted.insert(id);
        if newest.topic_by_id(id).is_some() || !self.made.values().any(|made| *made == id) {
            return Err(broken(
                NAME,
                format!("the deletion of topic {id} was acknowledged, and is not in the log"),
            ));
        }
        Ok(())
    }
}

fn refused_in_vain(name: &str) -> CheckResult {
    Err(broken(NAME, format!("the creation of topic {name} was refused for good, and is in the log")))
}
