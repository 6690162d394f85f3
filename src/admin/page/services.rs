//! The view of services.

use std::collections::BTreeMap;

use futures_util::future::{join, join_all};
use highwater_services::wire::{ServiceDetails, ServiceReplicaStatus, ServiceRequest, ServiceResponse};
use highwater_shards::ids::{PartitionId, PartitionIndex};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::reactor::clock;
use serde_json::json;

use super::query::PageQuery;
use super::{AdminPage, LocalQueryHandler, messages, off_core};
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Topic;
use crate::metadata::services::Purpose;
use crate::services::ServiceSummary;

impl LocalQueryHandler {
    pub(super) async fn services(
        &self,
    ) -> (BTreeMap<PartitionId, ServiceReplicaStatus>, BTreeMap<PartitionId, ServiceDetails>) {
        let image = self.image();
        let is_log = |id: &PartitionId| {
            image.topic_by_id(id.topic).is_some_and(|topic| Purpose::of(topic) == Some(Purpose::Log))
        };
        let describe = |(partition, shard): (PartitionId, highwater_shards::ids::ShardId)| async move {
            let op = Op::Call(ServiceRequest::Describe.encode(&[]));
            let answer = messages::run(self.gates.get(usize::from(shard.0))?, partition, op).await.ok()?;
            let Answer::Called(Ok(response)) = answer else { return None };
            let (ServiceResponse::Status(status), rest) = ServiceResponse::decode(&response) else {
                return None;
            };
            Some(((partition, *status), (partition, ServiceDetails::decode(&rest))))
        };
        let asked: Vec<_> = image.local_shards().filter(|(id, _)| is_log(id)).map(describe).collect();
        join_all(asked).await.into_iter().flatten().collect()
    }
}

impl AdminPage {
    /// Returns all services, with the replicas of the one called `name`.
    pub async fn services(&self, name: String) -> String {
        let image = self.local.image();
        let (answers, details) =
            join(self.ask_all(&image, PageQuery::Services), self.ask_all(&image, PageQuery::ServiceDetails))
                .await;
        off_core(move || {
            let (nodes, missing) = answers.decode::<BTreeMap<PartitionId, ServiceReplicaStatus>>();
            let (details, _) = details.decode::<BTreeMap<PartitionId, ServiceDetails>>();
            let summary = |topic: &Topic| {
                let heard = (0..).zip(&topic.partitions).map(|(index, state)| {
                    let id = topic.partition_id(PartitionIndex(index));
                    let details = |node| details.get(node)?.get(&id).cloned();
                    let status =
                        |node| Some((nodes.get(node)?.get(&id)?.clone(), details(node).unwrap_or_default()));
                    (state.leader, state.replicas.iter().map(|node| (*node, status(node))).collect_tree())
                });
                let mut service = ServiceSummary::new(&topic.name, heard.collect(), clock::wall_ms());
                service.replicas.retain(|_| service.name == name);
                service
            };
            let logs = image.topics().filter(|topic| Purpose::of(topic) == Some(Purpose::Log));
            json!({ "services": Vec::from_iter(logs.map(|topic| summary(topic))), "missing": missing })
                .to_string()
        })
        .await
    }
}
