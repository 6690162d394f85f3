//! Tiered topics, their producers and their readers. [`crate::checkers::histories`] and [`bucket`] have most of the rules.

mod bucket;
mod drills;
mod world;

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::{join_all, join5};
use highwater::metadata::image::Image;
use highwater_shards::batch::{Attributes, BatchWriter};
use highwater_shards::ids::{ConnId, Offset, PartitionId, ShardId};
use highwater_shards::mail::tier::{TierCommand, TierJob};
use highwater_shards::mail::{Answer, Locate, Op, PartitionError, ReplyTo, Token};
use highwater_shards::transaction::ledger::CommittedFilter;
use highwater_tier::format::{TOPICS, object_name, parse_name};
use highwater_tier::{REQUEST_TIME_MAX, Tier};

use self::bucket::{DELAY_MS, SimBucket};
pub use self::drills::restore_alone;
use self::world::{CACHE_BYTES, INTERVAL, SimTierStore, TierWorld};
use super::env::{MS, TaskEnv};
use super::topics::{TopicWriter, append, delete_before, read};
use super::when;
use crate::checkers::batches::{Visibility, header, number, offsets, records};
use crate::checkers::histories::{HistoryChecker, NAME};
use crate::net::node_id;
use crate::world::{Intervention, SimFault};

/// Keeps all its records.
pub const KEPT: &str = "kept";
/// Loses records to retention and to DeleteRecords.
const TRIMMED: &str = "trimmed";
const CHECKED: [&str; 2] = [KEPT, TRIMMED];
/// Has unclean elections, so only what is in the bucket is final.
const UNCLEAN: &str = "unclean";

pub struct TierLoad {
    env: Rc<TaskEnv>,
    store: Rc<SimTierStore>,
    tiers: RefCell<BTreeMap<usize, Rc<Tier<TierWorld>>>>,
    /// By the number with which each batch's value begins.
    sent: RefCell<Vec<Rc<Cell<Visibility>>>>,
    acked: RefCell<BTreeMap<(PartitionId, Offset), usize>>,
}

impl TierLoad {
    pub fn new(env: &Rc<TaskEnv>) -> Rc<Self> {
        let (store, (tiers, sent, acked)) =
            (SimTierStore::new(env, SimBucket::default(), env.pick(&[100, 500, 3000])), Default::default());
        Rc::new(Self { env: Rc::clone(env), store, tiers, sent, acked })
    }

    pub async fn create(&self) {
        let (env, tiered) = (&self.env, ("remote.storage.enable", "true"));
        let local = ("local.retention.bytes", env.pick(&["1", "1", "1500"]));
        env.create(KEPT, 1, &[tiered, local]).await;
        env.create(
            TRIMMED,
            2,
            &[tiered, local, env.pick(&[("retention.bytes", "2000"), ("retention.ms", "2500")])],
        )
        .await;
        if env.config.apps.unclean {
            let settings = [
                tiered,
                ("unclean.leader.election.enable", "true"),
                ("min.insync.replicas", "1"),
                ("highwater.commit", "isr"),
            ];
            env.create_on(UNCLEAN, vec![vec![node_id(0), node_id(1)]], &settings).await;
        }
    }

    pub fn start(&self, node: usize) {
        let tier = self.store.tier(node, None);
        self.env.spawn(Some(node), Rc::clone(&tier).run());
        self.tiers.borrow_mut().insert(node, tier);
    }

    pub fn on_job(&self, (node, shard): (usize, ShardId), to: ReplyTo, partition: PartitionId, job: TierJob) {
        let (env, tier) = (Rc::clone(&self.env), Rc::clone(&self.tiers.borrow()[&node]));
        self.env.spawn(Some(node), async move {
            let answer = Rc::clone(&tier).answer(partition, job).await;
            let cached = tier.status().cache_bytes;
            env.check(cached <= CACHE_BYTES, "memory", || {
                format!("node {} caches {cached} bytes of the bucket", node_id(node))
            });
            env.counts().bucket_reads += u64::from(matches!(answer, Answer::Read(Ok(_))));
            env.intervene(Intervention::Op(
                node,
                shard,
                (ConnId(0), Token(0)),
                partition,
                Op::Tier(Box::new(TierCommand::Finish(to, answer))),
            ));
        });
    }

    pub fn on_committed(&self, before: &Image, after: &Image) {
        let is_unclean = |image: &Image| {
            image.topic(UNCLEAN).is_some_and(|topic| topic.partitions.iter().any(|state| state.recovering))
        };
        self.env.counts().unclean_elections += u64::from(is_unclean(after) && !is_unclean(before));
        let (SimBucket { histories, objects, decided, .. }, wall_ms) =
            (&mut *self.store.bucket.borrow_mut(), self.env.wall_ms());
        for partition in after.histories_changed_since(before) {
            let object =
                |folder, number| objects.get(&object_name(folder, number)).map(|(bytes, _)| bytes.clone());
            self.env.judge(histories.entry(partition).or_default().on_change(
                partition,
                (before, after),
                wall_ms,
                object,
            ));
        }
        after.tiers.garbage.keys().for_each(|garbage| _ = decided.entry(garbage.clone()).or_insert(wall_ms));
    }

    fn checker(&self, partition: PartitionId) -> RefMut<'_, HistoryChecker> {
        RefMut::map(self.store.bucket.borrow_mut(), |bucket| bucket.histories.entry(partition).or_default())
    }

    fn history(&self, partition: PartitionId) -> std::ops::Range<Offset> {
        self.env
            .image()
            .tiered(partition)
            .map(|tiered| tiered.start..tiered.end)
            .expect("the topic is tiered")
    }

    /// Produces and reads while there is load, and returns when all records are uploaded and were read back.
    pub async fn run(&self) {
        let (env, all) = (&self.env, CHECKED.map(|name| self.env.partitions(name)).concat());
        join5(
            join_all(all.iter().map(|partition| self.produce(*partition))),
            self.browse(&all),
            when(env.config.apps.bad_bucket, self.disturb()),
            self.drill(),
            when(env.config.apps.unclean, self.diverge()),
        )
        .await;
        for partition in all {
            let end = env.eventually(async || env.high_watermark(partition).await).await;
            let lacks = || {
                format!(
                    "{partition} ends at {end}, and the bucket has {:?}: {:?}",
                    self.history(partition),
                    self.problems()
                )
            };
            env.eventually(async || if self.history(partition).end >= end { Ok(()) } else { Err(lacks()) })
                .await;
            let mut next = Offset::ZERO;
            while next < end {
                next = env.eventually(async || self.read(partition, next).await).await;
            }
            let beyond = self.acked.borrow().range((partition, end)..(partition, Offset(u64::MAX))).count();
            env.check(beyond == 0, NAME, || {
                format!("{partition} has lost acknowledged records from {end} on")
            });
        }
    }

    fn problems(&self) -> Vec<String> {
        self.tiers.borrow().values().filter_map(|tier| tier.status().problem).collect()
    }

    fn batch(&self, records: u64) -> (usize, BatchWriter) {
        let (id, mut batch) = (self.sent.borrow().len(), BatchWriter::default());
        self.sent.borrow_mut().push(Rc::default());
        let (mut value, at_ms) = (id.to_be_bytes().to_vec(), self.env.wall_ms() - self.env.below(300) as i64);
        value.resize(8 + self.env.below(100) as usize, 0);
        (0..records).for_each(|_| batch.push(at_ms, None, Some(&value), &[]));
        (id, batch)
    }

    async fn produce(&self, partition: PartitionId) {
        let (env, mut writer) = (&self.env, TopicWriter::new(&self.env));
        let is_kept = env.partitions(KEPT).contains(&partition);
        while env.is_loading() {
            let (id, batch) = self.batch(1 + env.below(2));
            let visibility = Rc::clone(&self.sent.borrow()[id]);
            if let Some(base) = writer.write(partition, batch, &visibility).await {
                self.acked.borrow_mut().insert((partition, base), id);
                if partition.index.0 == 1 && env.strikes(150) {
                    self.checker(partition).deleted = base.plus(1);
                    env.ask_leader(partition, delete_before(base.plus(env.below(2)))).await;
                }
            }
            env.sleep(env.pace(if is_kept { 70 } else { 35 })).await;
        }
    }

    async fn browse(&self, all: &[PartitionId]) {
        let env = &self.env;
        while env.is_loading() {
            let partition = env.pick(all);
            // A refusal is no fault while nodes fail.
            let _ = self.read(partition, Offset(env.below(self.history(partition).end.0 + 2))).await;
            when(env.chance(200), self.search(all[0])).await;
            env.sleep(env.pace(60)).await;
        }
    }

    /// Reads as a `read_committed` consumer, and returns the offset to go on at.
    async fn read(&self, partition: PartitionId, from: Offset) -> Result<Offset, String> {
        let env = &self.env;
        let answer =
            env.ask_leader(partition, Op::Committed(Box::new(read(from, env.pick(&[1, 400, 5000]))))).await;
        let start = self.history(partition).start;
        let out = match answer {
            Answer::Read(Ok(out)) if !out.records.is_empty() => out,
            Answer::Read(Err(refusal))
                if refusal.error == PartitionError::OffsetOutOfRange && from < start =>
            {
                return Ok(start);
            }
            other => return Err(format!("{partition} cannot be read at {from}: {other:?}")),
        };
        let next = self.checker(partition).on_batches(from, out.records.iter().map(|batch| &batch[..]));
        let next = next.inspect_err(|why| env.check(false, NAME, || format!("{partition}: {why}")))?;
        let mut filter = CommittedFilter::new(&out.aborted);
        for batch in &out.records {
            let (base, id) = (offsets(batch).start, records(batch).next().as_ref().and_then(number));
            let is_acked_one =
                self.acked.borrow().get(&(partition, base)).is_none_or(|acked| Some(*acked) == id);
            env.check(is_acked_one, NAME, || {
                format!("{partition} has lost the batch that was acknowledged at {base}")
            });
            let wrong =
                if filter.delivers(&header(batch)) { Visibility::Aborted } else { Visibility::Visible };
            let is_wrong = id.is_some_and(|id| self.sent.borrow()[id].get() == wrong);
            env.check(!is_wrong, NAME, || {
                format!("{partition}: a read at {from} mistakes the batch at {base}, which is {wrong:?}")
            });
        }
        Ok(next)
    }

    /// Looks up a time in a partition that keeps all its records.
    async fn search(&self, partition: PartitionId) {
        let (env, end) = (&self.env, self.history(partition).end);
        let at_ms = env.wall_ms() - env.below(5000) as i64;
        let is_match = |batch: &&bytes::Bytes| header(batch).max_timestamp_ms >= at_ms;
        let first = self
            .checker(partition)
            .from(Offset::ZERO)
            .find(is_match)
            .map(|batch| (offsets(batch).start, header(batch)));
        let Some((first, _)) = first.filter(|(at, header)| *at < end && !header.attributes.is_control())
        else {
            return;
        };
        let current_epoch = env.image().partition(partition).map(|state| state.leader_epoch);
        if let Answer::Located(Ok(found)) =
            env.ask_leader(partition, Op::Locate { current_epoch, at: Locate::Timestamp(at_ms) }).await
        {
            env.check(found.map(|found| found.offset) == Some(first), NAME, || {
                format!("{partition}: a search by time finds {found:?}, and not {first}")
            });
        }
    }

    async fn disturb(&self) {
        let (env, store) = (&self.env, &self.store);
        while env.has_faults.get() {
            store.bucket.borrow_mut().refuses =
                env.pick(&[None, None, None, Some("manifest"), Some("manifest"), Some(TOPICS), Some("")]);
            store.has_coordinator.set(env.chance(400));
            env.rest(200..2000).await;
        }
        store.bucket.borrow_mut().refuses = None;
    }

    async fn drill(&self) {
        let env = &self.env;
        while env.has_faults.get() {
            let backup = (env.image(), self.store.copy());
            env.sleep(env.pace(6)).await;
            drills::restore(&self.store).await;
            when(env.chance(200), drills::go_back(&self.store, backup)).await;
        }
    }

    /// Cuts off one leader after the other, each with a long tail that only it has. Whoever leads must serve what the
    /// bucket has.
    async fn diverge(&self) {
        let (env, partition) = (&self.env, self.env.partitions(UNCLEAN)[0]);
        let write = async |records| {
            let op = append(self.batch(records).1.finish(Attributes::default(), None));
            env.within(50 * MS, env.ask_leader(partition, op)).await;
        };
        while env.has_faults.get() {
            let lasts = 2 * env.config.session + 1000 * MS;
            let until = env.now() + lasts;
            if let Some(node) = env.leader(partition) {
                env.intervene(Intervention::Fault(
                    SimFault::Isolate { node, unheard: true, deaf: true },
                    lasts,
                ));
                write(40).await;
            }
            while env.now() < until {
                write(1).await;
                let last = self.history(partition).end.0.checked_sub(1).map(Offset);
                let (mut op, epoch) = (
                    read(last.unwrap_or_default(), 1),
                    env.image().partition(partition).map(|state| state.leader_epoch),
                );
                if let Op::Read { current_epoch, .. } = &mut op {
                    *current_epoch = epoch;
                }
                if let (Some(last), Answer::Read(Ok(out))) = (last, env.ask_leader(partition, op).await) {
                    let is_same = out
                        .records
                        .first()
                        .is_none_or(|batch| Some(batch) == self.checker(partition).from(last).next());
                    env.check(is_same, NAME, || {
                        format!("the leader of {partition} does not continue the history at {last}")
                    });
                }
                env.rest(50..150).await;
            }
        }
    }

    /// Checks that all garbage goes, and that the cluster leaves the bucket alone once another has taken it over.
    pub async fn audit(&self) {
        let (env, store) = (&self.env, &self.store);
        drills::restore(store).await;
        let stragglers = std::mem::take(&mut store.bucket.borrow_mut().stragglers);
        if !stragglers.is_empty() {
            // They arrive after the first attempt to delete them.
            env.sleep(2 * MS * DELAY_MS as u32).await;
            stragglers.iter().for_each(|(name, bytes)| _ = store.bucket.borrow_mut().put(env, name, bytes));
        }
        env.eventually(async || {
            env.sleep(2 * INTERVAL).await;
            store.leap.set(store.leap.get() + 2 * REQUEST_TIME_MAX);
            self.check_tidy()
        })
        .await;
        if env.chance(300) {
            let fault = drills::take_over(store).await.err();
            env.check(fault.is_none(), NAME, || format!("the bucket cannot be taken over: {fault:?}"));
            env.sleep(5 * INTERVAL).await;
            store.bucket.borrow_mut().frozen = Some("a cluster that was superseded");
            env.load_until.set(env.now() + 5 * INTERVAL);
            self.produce(env.partitions(KEPT)[0]).await;
        }
    }

    fn check_tidy(&self) -> Result<(), String> {
        let (image, bucket) = (self.env.image(), self.store.bucket.borrow());
        let needed = bucket.needed(&image);
        // A patch is needed as long as its original is.
        let is_left = |name: &&String| {
            parse_name(name).is_some_and(|(folder, object, _)| !needed.contains(&object_name(folder, object)))
        };
        let (left, tiers) = (Vec::from_iter(bucket.objects.keys().filter(is_left)), &image.tiers);
        if left.is_empty()
            && tiers.intents.is_empty()
            && tiers.garbage.is_empty()
            && self.problems().is_empty()
        {
            return Ok(());
        }
        Err(format!(
            "the bucket keeps {left:?}, with {:?}, {:?} and {:?}",
            tiers.intents,
            tiers.garbage,
            self.problems()
        ))
    }
}
