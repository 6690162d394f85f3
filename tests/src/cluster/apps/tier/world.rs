//! What the tasks of tiered storage see: their node's shards and control plane, and a bucket that fails, delays and repeats.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join_all};
use highwater::metadata::apply::Outcome;
use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::Image;
use highwater::metadata::request::{Reply, Request};
use highwater::metadata::tiers::Change;
use highwater::metadata::topic_config::TopicDefaults;
use highwater_shards::ids::{NodeId, Offset, PartitionId, Revision, ShardId};
use highwater_shards::mail::tier::{Backlog, TierCommand, TierNotice};
use highwater_shards::mail::{Answer, Op, PartitionError, ReadOut};
use highwater_shards::time::Instant;
use highwater_tier::format::{TOPICS, parse_name};
use highwater_tier::{Fault, Listed, Offsets, Safeguards, Settings, Tier, World};

use super::KEPT;
use super::bucket::{DELAY_MS, SimBucket};
use crate::cluster::apps::env::{MS, TaskEnv};
use crate::cluster::apps::topics::read;
use crate::net::{index_of, node_id};

pub const CACHE_BYTES: u64 = 200 << 10;
pub const INTERVAL: Duration = Duration::from_millis(200);

/// What the nodes of one cluster share.
pub struct SimTierStore {
    pub env: Rc<TaskEnv>,
    pub bucket: RefCell<SimBucket>,
    pub object_bytes: u64,
    /// How far the tasks' monotonic clock is ahead. It leaps over waits of minutes.
    pub leap: Cell<Duration>,
    /// Whether the one group whose offsets are saved has a coordinator, which is then the controller.
    pub has_coordinator: Cell<bool>,
}

pub struct TierWorld {
    pub store: Rc<SimTierStore>,
    node: usize,
    /// The metadata of another cluster, which has no shards and no faults. It exists for a drill.
    standby: Option<RefCell<Arc<Image>>>,
    /// What such a cluster has to upload, from the batches that the checker knows.
    pub backlog: Cell<Option<Backlog>>,
    /// The object and the first byte of each range that it has asked for.
    pub downloads: RefCell<Vec<(u64, u64)>>,
}

impl SimTierStore {
    pub fn new(env: &Rc<TaskEnv>, bucket: SimBucket, object_bytes: u64) -> Rc<Self> {
        Rc::new(Self {
            env: Rc::clone(env),
            bucket: bucket.into(),
            object_bytes,
            leap: Cell::default(),
            has_coordinator: true.into(),
        })
    }

    pub fn copy(&self) -> Rc<Self> {
        Self::new(&self.env, SimBucket { refuses: None, ..self.bucket.borrow().clone() }, self.object_bytes)
    }

    pub fn tier(self: &Rc<Self>, node: usize, standby: Option<Arc<Image>>) -> Rc<Tier<TierWorld>> {
        let settings = Settings {
            node: node_id(node),
            interval: INTERVAL,
            object_bytes: self.object_bytes,
            uploads_max: 3,
            cache_bytes: CACHE_BYTES,
            defaults: TopicDefaults::default(),
        };
        let mut safeguards = Safeguards::default();
        (safeguards.delete_delay, safeguards.scrub_bytes_per_second) = (MS * DELAY_MS as u32, 1 << 20);
        Tier::with_safeguards(
            TierWorld {
                store: Rc::clone(self),
                node,
                standby: standby.map(RefCell::new),
                backlog: Cell::new(None),
                downloads: RefCell::default(),
            },
            settings,
            safeguards,
        )
    }
}

impl TierWorld {
    fn env(&self) -> &Rc<TaskEnv> {
        &self.store.env
    }

    fn strikes(&self, per_mille: u32) -> bool {
        self.standby.is_none() && self.env().config.apps.bad_bucket && self.env().strikes(per_mille)
    }

    /// Changes the metadata of a standby.
    pub fn apply(&self, command: Command) -> Outcome {
        let mut image = self.standby.as_ref().expect("it is a standby").borrow_mut();
        let next = Revision(image.revision.0 + 1);
        Arc::make_mut(&mut image).apply(next, &Entry { commands: vec![command] }).1.remove(0)
    }

    /// Runs `effect` never, once or twice, and perhaps after the answer.
    async fn request<T>(&self, effect: impl Fn(&TaskEnv, &mut SimBucket) -> T + 'static) -> Result<T, Fault> {
        let (env, store) = (self.env(), Rc::clone(&self.store));
        if self.standby.is_some() {
            env.sleep(Duration::from_nanos(1)).await;
            return Ok(effect(env, &mut store.bucket.borrow_mut()));
        }
        env.rest(1..if self.strikes(20) { 800 } else { 8 }).await;
        let outcome = (!self.strikes(15)).then(|| effect(env, &mut store.bucket.borrow_mut()));
        if self.strikes(if outcome.is_none() { 500 } else { 20 }) {
            env.spawn(None, async move {
                store.env.rest(0..1500).await;
                effect(&store.env, &mut store.bucket.borrow_mut());
            });
        }
        env.rest(0..if self.strikes(20) { 800 } else { 3 }).await;
        let outcome = outcome.filter(|_| !self.strikes(15));
        env.counts().bucket_requests_failed += u64::from(outcome.is_none());
        outcome.ok_or_else(|| Fault::Other("it does not answer".into()))
    }
}

impl World for TierWorld {
    fn now(&self) -> Instant {
        self.env().now() + self.store.leap.get()
    }

    fn wall_ms(&self) -> i64 {
        self.env().wall_ms()
    }

    fn random(&self) -> u64 {
        self.env().below(u64::MAX)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.env().spawn(self.standby.is_none().then_some(self.node), task);
    }

    async fn sleep(&self, time: Duration) {
        self.env().sleep(time).await;
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Fault> {
        let name = name.to_owned();
        if name.starts_with(TOPICS) && self.strikes(20) {
            self.store.bucket.borrow_mut().stragglers.push((name, bytes));
            return Err(Fault::Other("it does not answer".into()));
        }
        self.request(move |env, bucket| bucket.put(env, &name, &bytes)).await?
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Fault> {
        let own = name.to_owned();
        let (whole, _) = self
            .request(move |_, bucket| bucket.objects.get(&own).cloned())
            .await?
            .ok_or_else(|| Fault::Missing(name.into()))?;
        let Some(range) = range else { return Ok(whole) };
        self.downloads.borrow_mut().extend(parse_name(name).map(|(_, object, _)| (object, range.start)));
        let part = whole
            .get(range.start as usize..whole.len().min(range.end as usize))
            .filter(|part| !part.is_empty());
        let mut bytes = part.ok_or_else(|| Fault::Damaged(name.into()))?.to_vec();
        if self.strikes(30) {
            let at = self.env().below(bytes.len() as u64);
            bytes[at as usize] ^= 1;
        }
        Ok(bytes.into())
    }

    async fn list(&self, folder: &str) -> Result<Vec<(String, u64)>, Fault> {
        Ok(self.list_dated(folder, None).await?.into_iter().map(|of| (of.name, of.bytes)).collect())
    }

    async fn list_dated(&self, folder: &str, after: Option<&str>) -> Result<Vec<Listed>, Fault> {
        let folder = format!("{folder}/");
        let first = after.map_or(folder.clone(), |after| format!("{after}\0"));
        self.request(move |_, bucket| {
            let within =
                bucket.objects.range(first.clone()..).take_while(|(name, _)| name.starts_with(&folder));
            within
                .map(|(name, (bytes, at_ms))| Listed::new(name.clone(), bytes.len() as u64, *at_ms))
                .collect()
        })
        .await
    }

    async fn delete(&self, names: Vec<String>) -> Result<(), Fault> {
        if names.is_empty() {
            return Ok(());
        }
        if self.standby.is_none() {
            self.store.bucket.borrow().check_unneeded(self.env(), &names);
        }
        self.request(move |env, bucket| bucket.delete(env, &names)).await
    }

    fn image(&self) -> Arc<Image> {
        self.standby
            .as_ref()
            .map_or_else(|| self.env().image_of(self.node), |image| Arc::clone(&image.borrow()))
    }

    async fn propose(&self, change: Change) -> Result<(), Fault> {
        self.env().tell(|| format!("node {} proposes {change:?}", node_id(self.node)));
        // The controller may give up an upload at any time, also the first of several in a row.
        if let Change::Commit(object, _) = change
            && object % 8 == 0
            && self.standby.is_none()
            && self.env().config.apps.deposals
            && self.env().has_faults.get()
        {
            self.env().commit(vec![Command::Tier(Change::Abandon(object))]).await;
        }
        let outcome = if self.standby.is_some() {
            let Outcome::Stored(outcome) = self.apply(Command::Tier(change)) else {
                unreachable!("it is of the tier")
            };
            outcome
        } else if let Some(Reply::Store(outcome)) = self.env().request(self.node, Request::Tier(change)).await
        {
            outcome
        } else {
            return Err(Fault::Other("the control plane does not answer".into()));
        };
        outcome.map_err(|refusal| Fault::Other(refusal.to_string()))
    }

    async fn survey(&self) -> Vec<Backlog> {
        if self.standby.is_some() {
            return self.backlog.get().into_iter().collect();
        }
        let survey = |shard| {
            self.env().visit(
                self.node,
                ShardId(shard),
                PartitionId::default(),
                Op::Tier(Box::new(TierCommand::Survey)),
            )
        };
        let mut all = Vec::new();
        for answer in join_all((0..self.env().config.shards[self.node]).map(survey)).await {
            if let Some(Answer::Tier(notice)) = answer
                && let TierNotice::Backlog(backlog) = *notice
            {
                all.extend(backlog);
            }
        }
        all
    }

    async fn run(&self, partition: PartitionId, op: Op) -> Answer {
        if self.standby.is_none() {
            return self.env().send(Some(self.node), (self.node, partition), op).await;
        }
        let Some(backlog) = self.backlog.take() else {
            return Answer::refusal(&op, PartitionError::NotOwned);
        };
        let records =
            self.store.bucket.borrow().histories[&partition].from(backlog.from).take(1).cloned().collect();
        Answer::Read(Ok(ReadOut { records, ..ReadOut::default() }))
    }

    async fn offsets(&self) -> Offsets {
        let coordinates =
            self.store.has_coordinator.get() && self.image().controller == Some(node_id(self.node));
        coordinates.then(|| ("readers".into(), [((KEPT.into(), 0), 0)].into())).into_iter().collect()
    }

    async fn fetch(
        &self,
        node: NodeId,
        partition: PartitionId,
        from: Offset,
        bytes_max: u32,
    ) -> Result<Option<ReadOut>, Fault> {
        if self.standby.is_some() {
            return Ok(None);
        }
        let mut op = read(from, bytes_max);
        if let Op::Read { from_follower, .. } = &mut op {
            *from_follower = true;
        }
        match self.env().send(Some(self.node), (index_of(node), partition), Op::Committed(Box::new(op))).await
        {
            Answer::Read(Ok(out)) if !out.records.is_empty() => Ok(Some(out)),
            other => Err(Fault::Other(format!("{other:?}"))),
        }
    }

    fn disk_free_bytes(&self) -> Option<u64> {
        None
    }
}
