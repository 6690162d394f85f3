//! The admin page's views of consumer groups. Lag is the leader's high watermark minus the committed offset.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex};
use highwater_shards::sort;
use serde_json::{Value, json};

use super::query::{GroupFigures, PageQuery};
use super::{AdminPage, FiguresByReplica, ROWS_MAX, off_core, topic_name};
use crate::groups::subscription::Assignment;
use crate::metadata::collect::Collect as _;
use crate::metadata::groups::{CONSUMER, StoredGroup};
use crate::metadata::image::Image;

struct GroupViewData {
    image: Arc<Image>,
    /// The consumer groups, by the node that coordinates them.
    groups: BTreeMap<NodeId, Vec<GroupFigures>>,
    leaders: FiguresByReplica,
    missing: Vec<NodeId>,
}

impl AdminPage {
    pub async fn groups(&self) -> String {
        let all = self.gather(None).await;
        off_core(move || json!({ "groups": all.rows(), "missing": all.missing }).to_string()).await
    }

    /// Renders a group as JSON, or returns `None` if no node reports the group. The JSON lists one page of the group's
    /// partitions, largest lag first. `skip` is the number of partitions before that page.
    pub async fn group(&self, name: &str, skip: usize) -> Option<String> {
        let one = self.gather(Some(name.to_owned())).await;
        off_core(move || one.detail(skip)).await
    }

    async fn gather(&self, only: Option<String>) -> GroupViewData {
        let image = self.local.image();
        let (answers, shared) = (self.ask_all(&image, PageQuery::Groups(only)).await, Arc::clone(&image));
        let (groups, missing, queries) = off_core(move || {
            let (groups, missing) = answers.decode::<Vec<GroupFigures>>();
            let mut wanted: BTreeMap<NodeId, BTreeSet<PartitionId>> = BTreeMap::new();
            for (id, _) in groups.values().flatten().flat_map(|group| group.offsets.iter().flatten()) {
                if let Some(leader) = shared.partition(*id).and_then(|state| state.leader) {
                    wanted.entry(leader).or_default().insert(*id);
                }
            }
            let queries =
                wanted.into_iter().map(|(leader, ids)| (leader, PageQuery::Replicas(Vec::from_iter(ids))));
            (groups, missing, queries.collect())
        })
        .await;
        let answers = self.ask(queries).await;
        GroupViewData { image, groups, leaders: off_core(move || answers.replicas()).await, missing }
    }
}

impl GroupViewData {
    fn high_watermark(&self, id: PartitionId) -> Option<u64> {
        Some(self.leaders.leader(&self.image, id)?.state.high_watermark.0)
    }

    fn lag(&self, id: PartitionId, committed: u64) -> Option<u64> {
        Some(self.high_watermark(id)?.saturating_sub(committed))
    }

    fn rows(&self) -> Vec<Value> {
        let count = |group: &StoredGroup| match group {
            StoredGroup::Classic(group) => group.members.len(),
            StoredGroup::Consumer(group) => group.members.len(),
        };
        let members: BTreeMap<&str, usize> =
            self.image.groups().map(|(name, group)| (&**name, count(group))).collect_tree();
        let mut rows = Vec::new();
        for (coordinator, groups) in &self.groups {
            for GroupFigures { name, state, offsets } in groups {
                let topics: BTreeSet<_> =
                    offsets.iter().flatten().map(|(id, _)| topic_name(&self.image, *id)).collect_tree();
                // A sum without one of its partitions would be too low, so it is unknown instead.
                let lag: Option<u64> =
                    offsets.as_ref().and_then(|all| all.iter().map(|(id, at)| self.lag(*id, *at)).sum());
                rows.push(json!({
                    "name": name,
                    "state": state,
                    "coordinator": coordinator,
                    "members": members.get(name.as_str()).unwrap_or(&0),
                    "topics": topics,
                    "lag": lag,
                }));
            }
        }
        rows
    }

    fn detail(&self, skip: usize) -> Option<String> {
        let group = self.groups.values().flatten().next()?;
        let owners = owners(&self.image, &group.name);
        let mut offsets: BTreeMap<PartitionId, Option<u64>> =
            owners.keys().map(|id| (*id, None)).collect_tree();
        offsets.extend(group.offsets.iter().flatten().map(|(id, at)| (*id, Some(*at))));
        let mut partitions: Vec<_> =
            offsets.into_iter().map(|(id, at)| (id, at, at.and_then(|at| self.lag(id, at)))).collect();
        sort::by_key(&mut partitions, |(.., lag)| Reverse(*lag));
        let rows = partitions.iter().skip(skip).take(ROWS_MAX).map(|&(id, committed, lag)| {
            json!({
                "topic": topic_name(&self.image, id),
                "partition": id.index,
                "committed": committed,
                "high_watermark": self.high_watermark(id),
                "lag": lag,
                "member": owners.get(&id),
            })
        });
        let rows = Value::from_iter(rows);
        Some(
            json!({ "group": self.rows().first(), "total": partitions.len(), "partitions": rows })
                .to_string(),
        )
    }
}

/// Returns the client to which each partition is assigned.
fn owners(image: &Image, name: &str) -> BTreeMap<PartitionId, Arc<str>> {
    let client = |id: &str, host: &str| Arc::<str>::from(format!("{id} at {}", host.trim_start_matches('/')));
    let mut owners = BTreeMap::new();
    match image.groups().find(|(known, _)| &***known == name).map(|(_, group)| &**group) {
        Some(StoredGroup::Classic(group)) if group.protocol_type == CONSUMER => {
            for member in &group.members {
                let client = client(&member.client_id, &member.client_host);
                for (topic, indexes) in
                    Assignment::decode(&member.assignment).into_iter().flat_map(|all| all.partitions)
                {
                    let id = |index: i32| {
                        Some(image.topic(&topic)?.partition_id(PartitionIndex(index.try_into().ok()?)))
                    };
                    owners.extend(indexes.into_iter().filter_map(id).map(|id| (id, Arc::clone(&client))));
                }
            }
        }
        Some(StoredGroup::Consumer(group)) => {
            for member in group.members.values() {
                let client = client(&member.client_id, &member.client_host);
                for (&topic, indexes) in &member.assigned {
                    let ids =
                        indexes.keys().map(|&index| PartitionId { topic, index: PartitionIndex(index) });
                    owners.extend(ids.map(|id| (id, Arc::clone(&client))));
                }
            }
        }
        _ => {}
    }
    owners
}
