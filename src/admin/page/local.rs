//! Supplies this node's data to the admin web page. Other nodes also query this data, to show it on their own admin
//! pages.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, TopicId};
use highwater_shards::log::storage::space::DiskSpace;
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::Gate;
use highwater_shards::repair::ShardCommand;
use highwater_shards::sort;
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot, watch};

use super::query::{
    Excerpt, ExcerptPosition, GroupFigures, NodeFigures, PageQuery, RepairCommand, SCHEMA, SpaceFigures,
    TopicFigures,
};
use super::sampler::{NodeSample, Sampler};
use super::set_aside::SetAsideFolders;
use super::{QUERY_TIME_MAX, files, messages, off_core};
use crate::config::{Config, CoreId};
use crate::control::Reservations;
use crate::damage::{NoReportReason, NodeRepairReport};
use crate::metadata::groups::request::{FetchOffsets, GroupReply, GroupRequest, ListFilter};
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::net::body::seal;
#[cfg(feature = "remote")]
use crate::runtime::bucket::{BucketHandle, Status};
use crate::runtime::data_dir::{PARTITIONS, space};
use crate::runtime::io_backend::IoStatus;
#[cfg(feature = "mirror")]
use crate::runtime::mirror::MirrorHandle;
use crate::runtime::{Command, ask};

/// Maximum number of queries in progress. Further ones are refused.
const QUERIES_MAX: usize = 64;
/// Limit on the number of committed offsets in one answer. Once it is reached, further groups are listed without
/// offsets.
const OFFSETS_MAX: usize = 20_000;
/// Maximum number of records returned when the admin page asks for a topic's messages.
const MESSAGES_MAX: u64 = 50;
/// Maximum number of partitions to read when a query asks for the messages of a whole topic.
const EXCERPTS_MAX: usize = 8;

#[doc(hidden)]
pub struct LocalQueryHandler {
    started_ms: i64,
    boot_id: Option<String>,
    pub(crate) io: IoStatus,
    /// The node, and its number of shards.
    pub(super) own: (NodeId, u16),
    pub(super) reservations: Reservations,
    data_dir: PathBuf,
    space: DiskSpace,
    pub set_aside: SetAsideFolders,
    pub(super) gates: Vec<Gate>,
    /// Sends commands to the control core. It is weak, because a strong sender would keep the node running after all
    /// its handles are dropped.
    commands: mpsc::WeakSender<Command>,
    images: watch::Receiver<Arc<Image>>,
    sampler: Mutex<Sampler>,
    queries: Semaphore,
    /// A lock that is held while messages are read, so that only one batch at a time is decompressed.
    reading: Mutex<()>,
    #[cfg(feature = "remote")]
    pub bucket: Option<BucketHandle>,
    #[cfg(feature = "mirror")]
    pub mirrors: MirrorHandle,
}

impl LocalQueryHandler {
    /// Creates the handler for queries about this node. For each shard, `cores` holds its CPU core and `gates` holds a
    /// handle to reach it.
    pub fn new(
        config: &Config,
        io: IoStatus,
        cores: &[Option<CoreId>],
        gates: &[Gate],
        commands: &mpsc::Sender<Command>,
        images: watch::Receiver<Arc<Image>>,
        space: DiskSpace,
    ) -> Self {
        let cpus = cores.iter().map(|core| core.map(|core| core.0));
        let data_dir = &config.storage.data_dir;
        let shards = u16::try_from(gates.len()).expect("shards are counted in 16 bits");
        Self {
            started_ms: clock::wall_ms(),
            boot_id: super::hosts::boot_id(),
            io,
            own: (config.cluster.node_id, shards),
            reservations: Reservations::new(config.cores.reserved.clone(), shards)
                .expect("the start has checked them"),
            data_dir: std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.clone()),
            space,
            set_aside: SetAsideFolders::new(data_dir),
            gates: gates.to_vec(),
            commands: commands.downgrade(),
            images,
            sampler: Mutex::new(Sampler::new(gates.iter().cloned().zip(cpus))),
            queries: Semaphore::new(QUERIES_MAX),
            reading: Mutex::new(()),
            #[cfg(feature = "remote")]
            bucket: None,
            #[cfg(feature = "mirror")]
            mirrors: MirrorHandle::default(),
        }
    }

    /// Returns `None` if the node neither has nor needs a bucket.
    #[cfg(feature = "remote")]
    pub(crate) fn bucket_status(&self) -> Option<Status> {
        let lack = || Status {
            problem: Some("topics are tiered, and `storage.remote.url` is not set".into()),
            ..Status::default()
        };
        self.bucket
            .as_ref()
            .map(BucketHandle::status)
            .or_else(|| (!self.image().tiers.shelves.is_empty()).then(lack))
    }

    pub fn image(&self) -> Arc<Image> {
        Arc::clone(&self.images.borrow())
    }

    /// Sends a command to the control core. Returns `None` if the node has ended.
    pub async fn command<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        ask(&self.commands.upgrade()?, command).await
    }

    /// Answers a query from the admin page with this node's data, serialized for the wire. Returns an error message if
    /// the node cannot answer, for example because too many queries are in progress.
    pub async fn answer(self: Arc<Self>, query: PageQuery) -> Result<Vec<u8>, String> {
        let _permit = match self.queries.try_acquire() {
            Ok(permit) => permit,
            // A refusal of these queries means that the node does not know them.
            Err(_)
                if matches!(query, PageQuery::Damage | PageQuery::Repair(_) | PageQuery::SetAside { .. }) =>
            {
                return Ok(seal(SCHEMA, &Err::<(), _>(NoReportReason::NoAnswer)));
            }
            Err(_) => return Err("too many queries at once".into()),
        };
        match query {
            PageQuery::Repair(action) => return Ok(seal(SCHEMA, &self.repair(action).await)),
            PageQuery::Io => return Ok(seal(SCHEMA, &self.io)),
            PageQuery::BootId => return Ok(seal(SCHEMA, &self.boot_id)),
            PageQuery::Space => return Ok(seal(SCHEMA, &self.space().await)),
            PageQuery::Shortage => return Ok(seal(SCHEMA, &self.space.shortage())),
            PageQuery::Placed => return Ok(seal(SCHEMA, &self.placed().await)),
            PageQuery::Move(moves) => return Ok(seal(SCHEMA, &self.move_replicas(moves).await)),
            PageQuery::Handoffs => return Ok(seal(SCHEMA, &self.handoffs().await)),
            PageQuery::Queues => return Ok(seal(SCHEMA, &self.queues().await)),
            #[cfg(feature = "mirror")]
            PageQuery::Mirrors => return Ok(seal(SCHEMA, &self.mirrors.report().await)),
            #[cfg(feature = "mirror")]
            PageQuery::MirrorLeftovers => {
                let reports = self.mirrors.report().await.into_iter().flatten();
                return Ok(seal(SCHEMA, &Vec::from_iter(reports.map(|of| (of.mirror, of.leftovers)))));
            }
            #[cfg(not(feature = "mirror"))]
            PageQuery::Mirrors | PageQuery::MirrorLeftovers => {
                return Ok(seal(SCHEMA, &Err::<(), _>("it was built without the feature `mirror`")));
            }
            PageQuery::Bucket => {
                #[cfg(feature = "remote")]
                if let Some(status) = self.bucket_status() {
                    return Ok(seal(SCHEMA, &status));
                }
                return Err("this node has no bucket".into());
            }
            PageQuery::Services => return Ok(seal(SCHEMA, &self.services().await.0)),
            PageQuery::ServiceDetails => return Ok(seal(SCHEMA, &self.services().await.1)),
            PageQuery::SetAside { .. } => return Ok(seal(SCHEMA, &self.set_aside.list().await)),
            PageQuery::SetAsideFiles(of, action) => {
                return Ok(seal(SCHEMA, &self.set_aside.carry_out(of, action).await));
            }
            _ => {}
        }
        let sample = self.sampler.lock().await.sample().await;
        let is_partial = sample.cores.iter().any(|core| core.figures.is_silent);
        Ok(match query {
            // The page names a node that refuses, but could not tell that its answer is incomplete.
            PageQuery::Topics | PageQuery::Messages { .. } if is_partial => {
                return Err("a core does not answer".into());
            }
            PageQuery::Node => seal(SCHEMA, &self.node(&sample).await),
            PageQuery::Links => {
                let distances = self.command(|reply| Command::Distances { reply }).await.unwrap_or_default();
                seal(
                    SCHEMA,
                    &super::links::NodeLinks { distances, silent_seconds: sample.silent_seconds.clone() },
                )
            }
            PageQuery::Files => {
                let data_dir = self.data_dir.clone();
                seal(SCHEMA, &off_core(move || files::measure(&data_dir)).await)
            }
            PageQuery::Damage => {
                let report = NodeRepairReport { started_ms: self.started_ms, shards: sample.repairs.clone() };
                seal(SCHEMA, &Ok::<_, NoReportReason>(report))
            }
            PageQuery::Repair(_)
            | PageQuery::Io
            | PageQuery::BootId
            | PageQuery::Space
            | PageQuery::Shortage
            | PageQuery::Placed
            | PageQuery::Move(_)
            | PageQuery::Handoffs
            | PageQuery::Services
            | PageQuery::ServiceDetails
            | PageQuery::Mirrors
            | PageQuery::MirrorLeftovers
            | PageQuery::Bucket
            | PageQuery::SetAside { .. }
            | PageQuery::SetAsideFiles(..)
            | PageQuery::Queues => {
                unreachable!("it was answered above")
            }
            PageQuery::Cores => seal(SCHEMA, &sample.cores),
            PageQuery::Stalls => seal(SCHEMA, &sample.stalls),
            PageQuery::Turns => seal(SCHEMA, &sample.turns),
            PageQuery::Topics => off_core(move || seal(SCHEMA, &topics(&sample))).await,
            PageQuery::Replicas(ids) => {
                off_core(move || {
                    seal(SCHEMA, &Vec::from_iter(ids.iter().filter_map(|id| sample.replicas.get(id))))
                })
                .await
            }
            PageQuery::Groups(only) => seal(SCHEMA, &self.groups(only).await?),
            PageQuery::Messages { topic, partition, position } => {
                // Queries must not pile up behind a read from a stuck disk.
                let turn = tokio::time::timeout(QUERY_TIME_MAX, self.reading.lock()).await;
                let _reading = turn.map_err(|_| "an earlier read of messages has not ended")?;
                seal(SCHEMA, &self.messages(&sample, topic, partition, position).await)
            }
        })
    }

    async fn repair(&self, action: Option<RepairCommand>) -> Result<NodeRepairReport, NoReportReason> {
        let directives = match action {
            None => Vec::new(),
            Some(RepairCommand::Verify) => vec![ShardCommand::Verify],
            Some(RepairCommand::AcceptLoss(all)) => all.into_iter().map(ShardCommand::AcceptLoss).collect(),
        };
        if self.command(|reply| Command::Repair { directives, reply }).await != Some(true) {
            return Err(NoReportReason::NotReady);
        }
        // A shard gets this request through the same queue as the repair command, and so after it.
        let snapshot =
            self.command(|reply| Command::Snapshot { reply }).await.ok_or(NoReportReason::NotReady)?;
        let shards = snapshot.shards.into_iter().map(|(_, stats)| Some(stats?.repair));
        Ok(NodeRepairReport {
            started_ms: self.started_ms,
            shards: shards.collect::<Option<_>>().ok_or(NoReportReason::NoAnswer)?,
        })
    }

    /// Returns `(total bytes, free bytes)` of the data directory's file system, or of the partitions' if that is fuller.
    pub async fn disk(&self) -> Option<(u64, u64)> {
        let folders = [self.data_dir.join(PARTITIONS), self.data_dir.clone()];
        let free_permille = |&(bytes, free): &(u64, u64)| u128::from(free) * 1000 / u128::from(bytes.max(1));
        off_core(move || folders.iter().filter_map(|folder| space(folder)).min_by_key(free_permille)).await
    }

    pub async fn space(&self) -> SpaceFigures {
        let (data_dir, shared) = (self.data_dir.clone(), self.space.clone());
        off_core(move || files::measure_space(&data_dir, &shared)).await
    }

    async fn node(&self, sample: &NodeSample) -> NodeFigures {
        let (disk_bytes, disk_free_bytes) = self.disk().await.unwrap_or_default();
        NodeFigures {
            version: env!("CARGO_PKG_VERSION").into(),
            data_dir: self.data_dir.display().to_string(),
            disk_bytes,
            disk_free_bytes,
            cores: sample.cores.iter().map(|core| core.figures.clone()).collect(),
            streams: sample.streams.clone(),
        }
    }

    async fn coordinator(&self, request: GroupRequest) -> Option<GroupReply> {
        match self.command(|reply| Command::Request { request: Request::Group(request), reply }).await? {
            Reply::Group(reply) => Some(reply),
            _ => None,
        }
    }

    async fn groups(&self, only: Option<String>) -> Result<Vec<GroupFigures>, String> {
        let Some(GroupReply::List(listed)) =
            self.coordinator(GroupRequest::List(ListFilter::default())).await
        else {
            return Err("the group coordinator is not running".into());
        };
        let (mut groups, mut count) = (Vec::new(), 0);
        for listed in listed.map_err(|error| error.to_string())? {
            if only.as_ref().is_none_or(|name| *name == listed.group) {
                let offsets =
                    if count < OFFSETS_MAX { self.offsets(listed.group.clone()).await } else { None };
                count += 1 + offsets.as_ref().map_or(0, Vec::len);
                groups.push(GroupFigures { name: listed.group, state: listed.state.into(), offsets });
            }
        }
        Ok(groups)
    }

    async fn offsets(&self, group: String) -> Option<Vec<(PartitionId, u64)>> {
        let request = GroupRequest::FetchOffsets(FetchOffsets { group, ..FetchOffsets::default() });
        let GroupReply::FetchOffsets(Ok(topics)) = self.coordinator(request).await? else { return None };
        let (image, mut offsets) = (self.image(), Vec::new());
        for (name, partitions) in topics {
            let Some(topic) = image.topic(&name) else { continue };
            offsets.extend(partitions.into_iter().filter_map(|(index, committed)| {
                let id = topic.partition_id(PartitionIndex(index.try_into().ok()?));
                Some((id, u64::try_from(committed?.offset).ok()?))
            }));
        }
        Some(offsets)
    }

    async fn messages(
        &self,
        sample: &NodeSample,
        topic: TopicId,
        partition: Option<PartitionIndex>,
        position: ExcerptPosition,
    ) -> Vec<Excerpt> {
        let id = |index| PartitionId { topic, index: partition.unwrap_or(PartitionIndex(index)) };
        let mut led: Vec<_> =
            sample.replicas.range(id(0)..=id(u32::MAX)).map(|(_, replica)| replica).collect();
        led.retain(|replica| {
            replica.state.is_leader && (partition.is_some() || replica.state.size_bytes > 0)
        });
        sort::by(&mut led, |a, b| b.bytes_in.total_cmp(&a.bytes_in));
        led.truncate(EXCERPTS_MAX);
        let mut excerpts = Vec::new();
        for replica in &led {
            let gate = &self.gates[usize::from(replica.shard.0)];
            excerpts
                .push(messages::read(gate, &replica.state, position, MESSAGES_MAX / led.len() as u64).await);
        }
        excerpts
    }
}

fn topics(sample: &NodeSample) -> BTreeMap<TopicId, TopicFigures> {
    let mut topics: BTreeMap<TopicId, TopicFigures> = BTreeMap::new();
    for (id, replica) in &sample.replicas {
        topics.entry(id.topic).or_default().include(TopicFigures::of(replica));
    }
    topics
}
