//! The view of queues.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use highwater_metadata::collect::Collect as _;
use highwater_queues::wire::{QueueCall, QueueReply, QueueRequest};
use highwater_shards::ids::PartitionIndex;
use highwater_shards::mail::{Answer, Op};
use highwater_shards::reactor::clock;
use serde_json::json;

use super::query::PageQuery;
use super::{AdminPage, LocalQueryHandler, messages, off_core};
use crate::queues::{QueuePartitionStatus, QueueSummary};

/// So many partitions are asked at once.
const CONCURRENCY_MAX: usize = 256;
/// The most partitions that one view lists.
const ROWS_MAX: usize = 1000;

impl LocalQueryHandler {
    /// Returns the status of each queue whose partition this node leads.
    pub(crate) async fn queues(&self) -> Vec<QueuePartitionStatus> {
        let (image, mut asked, mut all) = (self.image(), Vec::new(), Vec::new());
        for (group, topic) in
            image.share_groups.iter().flat_map(|(group, all)| all.keys().map(move |id| (group, id)))
        {
            let Some(topic) = image.topic_by_id(*topic) else { continue };
            let led = (0..).zip(&topic.partitions).filter(|(_, state)| state.leader == Some(self.own.0));
            asked.extend(led.map(|(index, _)| (group, topic, topic.partition_id(PartitionIndex(index)))));
        }
        for some in asked.chunks(CONCURRENCY_MAX) {
            let statuses = some.iter().map(async |&(group, topic, partition)| {
                let gate = self.gates.get(usize::from(image.local_shard(partition)?.0))?;
                let call = Op::Call(
                    QueueCall { is_relayed: true, ..QueueCall::new(group, 0, QueueRequest::Describe) }
                        .encode(),
                );
                let Answer::Called(Ok(reply)) = messages::run(gate, partition, call).await.ok()? else {
                    return None;
                };
                let status = QueueReply::decode(&reply).0.into_status()?;
                Some(((group.to_string(), topic.name.to_string(), partition.index.0), status))
            });
            all.extend(join_all(statuses).await.into_iter().flatten());
        }
        all
    }
}

impl AdminPage {
    /// Returns all share groups, with the partitions of the one called `name`.
    pub async fn queues(&self, name: String) -> String {
        let image = self.local.image();
        let answers = self.ask_all(&image, PageQuery::Queues).await;
        off_core(move || {
            let (mut nodes, missing) = answers.decode::<Vec<QueuePartitionStatus>>();
            nodes.values_mut().flatten().for_each(|(_, status)| status.decode_stall());
            let (heard, now_ms) =
                (nodes.into_values().flatten().collect_tree::<BTreeMap<_, _>>(), clock::wall_ms());
            let groups = image.share_groups.iter().map(|(group, topics)| {
                let (mut whole, mut rows) = (QueueSummary::default(), Vec::new());
                for topic in topics.keys().filter_map(|id| image.topic_by_id(*id)) {
                    for index in 0..topic.partitions.len() as u32 {
                        let status = heard.get(&(group.to_string(), topic.name.to_string(), index));
                        whole.add(&topic.name, index, status, now_ms);
                        if **group == *name && rows.len() < ROWS_MAX {
                            rows.push(QueueSummary::row(&topic.name, index, status, now_ms));
                        }
                    }
                }
                json!({ "name": group, "whole": whole, "partitions": rows })
            });
            json!({ "queues": Vec::from_iter(groups), "missing": missing }).to_string()
        })
        .await
    }
}
