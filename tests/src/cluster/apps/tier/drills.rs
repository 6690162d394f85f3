//! Lets other clusters loose on the bucket as the simulated one has left it at some moment: one that restores it, one that
//! has come back from an older backup, and one that takes it over.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use highwater::metadata::command::{Command, CreateTopic, RegisterNode};
use highwater::metadata::image::{FeatureLevel, Image, Incarnation};
use highwater::metadata::tiers::Span;
use highwater_shards::ids::{Offset, PartitionId, TopicId};
use highwater_shards::mail::tier::{Backlog, TierJob};
use highwater_shards::mail::{Answer, ReadOut};
use highwater_tier::format::{object_name, offsets_number, parse_name};
use highwater_tier::{Consent, Fault, Restore, Tier, World as _};

use super::bucket::SimBucket;
use super::world::{INTERVAL, SimTierStore, TierWorld};
use super::{CHECKED, KEPT};
use crate::checkers::batches::offsets;
use crate::checkers::broken;
use crate::checkers::histories::NAME;
use crate::cluster::apps::env::TaskEnv;
use crate::config::Config;
use crate::net::{index_of, node_id};

type StandbyTier = Rc<Tier<TierWorld>>;

/// Restores the bucket into a new cluster of one node.
pub async fn take_over(store: &Rc<SimTierStore>) -> Result<(StandbyTier, Restore), Fault> {
    let (mut image, node, feature_level) = (Image::default(), node_id(0), FeatureLevel::HIGHEST);
    image.cluster_id = "successor".into();
    let tier = store.tier(0, Some(Arc::new(image)));
    let world = &tier.world;
    world.apply(Command::RegisterNode(RegisterNode {
        node,
        incarnation: Incarnation(1),
        feature_level,
        ..Default::default()
    }));
    world.apply(Command::SetFeatureLevel(feature_level));
    world.apply(Command::UnfenceNode { node, epoch: world.image().nodes[&node].epoch });
    world.apply(Command::TakeControl { node, term: 1 });
    let (mut plan, mut consent) = (tier.plan_restore().await?, Consent::default());
    (consent.force, consent.accept_loss) = (true, true);
    plan.confirm(consent)?;
    tier.await_topics(&plan).await?;
    for (id, topic) in (1..).zip(&plan.topics) {
        world.apply(Command::CreateTopics(vec![CreateTopic {
            id: TopicId(id),
            name: topic.name.clone(),
            replicas: vec![vec![node]; topic.partitions],
            config: vec![("remote.storage.enable".into(), "true".into())],
            automatic: false,
        }]));
    }
    tier.take_over(&plan).await?;
    Ok((tier, plan))
}

/// Restores a copy of the bucket, which may lack one object. All committed records of the others must come back.
pub async fn restore(original: &SimTierStore) {
    let (env, store, image) = (&original.env, original.copy(), original.env.image());
    let histories = store.bucket.borrow().histories.clone();
    let (mut owed, mut objects) = (Vec::new(), Vec::new());
    for (name, partition) in
        CHECKED.iter().flat_map(|name| env.partitions(name).into_iter().map(move |of| (name, of)))
    {
        let Some((folder, history)) = image.history(partition) else { continue };
        let live = histories[&partition]
            .live(history)
            .map(|span| Span { base: span.base.max(history.start), ..*span });
        owed.push((name, partition, Vec::from_iter(live)));
        let telling =
            history.spans.iter().filter(|span| span.level > 0).chain(history.spans.iter().rev().take(3));
        objects.extend(telling.map(|span| (folder, span.extent.object)));
    }
    if objects.is_empty() {
        return;
    }
    let is_whole = env.chance(400);
    if !is_whole {
        let (folder, object) = env.pick(&objects);
        env.tell(|| format!("a restore lacks {}", object_name(folder, object)));
        store.bucket.borrow_mut().objects.remove(&object_name(folder, object));
        owed.iter_mut().for_each(|(.., spans)| spans.retain(|span| span.extent.object != object));
    }
    owed.retain(|(.., spans)| !spans.is_empty());
    let has_offsets = store.bucket.borrow().objects.keys().any(|name| offsets_number(name).is_some());
    let (tier, plan) = match take_over(&store).await {
        Ok(restored) => restored,
        Err(fault) => return env.check(owed.is_empty(), NAME, || format!("a restore fails: {fault}")),
    };
    let has_topic = plan.topics.iter().any(|topic| topic.name == KEPT);
    env.check(!(has_offsets && has_topic && plan.offsets.is_empty()), NAME, || {
        "a restore has lost a group's offsets".into()
    });
    tier.world.downloads.take();
    for outcome in
        join_all(owed.iter().map(|(name, partition, spans)| replay(&tier, name, *partition, spans))).await
    {
        env.judge(outcome.map_err(|why| broken(NAME, format!("after a restore: {why}"))));
    }
    let downloads = tier.world.downloads.take();
    for span in owed.iter().flat_map(|(.., spans)| spans).filter(|_| is_whole) {
        let count =
            downloads.iter().filter(|of| **of == (span.extent.object, span.extent.at - span.bytes)).count();
        env.check(count <= 1, NAME, || format!("one replay downloads {span:?} {count} times"));
    }
    env.counts().restores += 1;
}

fn read_one(from: Offset) -> TierJob {
    let ends = ReadOut { high_watermark: Offset(u64::MAX), ..ReadOut::default() };
    TierJob::Read { from, bytes_max: 1, first_whole: true, is_committed: false, ends }
}

/// Restores these objects without a cluster around them, for the fuzzer. Returns the first batches that can be read then.
pub fn restore_alone(objects: impl IntoIterator<Item = (String, Bytes)>) -> Vec<Bytes> {
    let env = TaskEnv::new(&Config::of_seed(0, false));
    let objects = objects.into_iter().map(|(name, bytes)| (name, (bytes, 0))).collect();
    let (store, (served, batches)) = (
        SimTierStore::new(&env, SimBucket { objects, ..SimBucket::default() }, 1000),
        std::sync::mpsc::channel(),
    );
    env.spawn(None, async move {
        let Ok((tier, _)) = take_over(&store).await else { return };
        let (partition, mut from) =
            (PartitionId { topic: TopicId(1), ..PartitionId::default() }, Offset::ZERO);
        for _ in 0..4 {
            let Answer::Read(Ok(mut out)) = Rc::clone(&tier).answer(partition, read_one(from)).await else {
                break;
            };
            let Some(batch) = out.records.pop() else { break };
            from = offsets(&batch).end;
            served.send(batch).expect("the receiver outlives the task");
        }
        tier.answer(partition, TierJob::Search { at_ms: 1, below: from, local: Ok(None) }).await;
    });
    let mut next = Some(env.now());
    while let Some(now) = next {
        next = env.executor.run(now, &|_| now);
    }
    env.executor.kill(None);
    batches.try_iter().collect()
}

async fn replay(
    tier: &StandbyTier,
    topic: &str,
    original: PartitionId,
    spans: &[Span],
) -> Result<(), String> {
    let restored =
        tier.world.image().topic(topic).ok_or(format!("{topic} is missing"))?.partition_id(original.index);
    for span in spans {
        let mut from = span.base;
        while from < span.end {
            // Reading ahead goes as far as it may meanwhile.
            tier.world.store.env.rest(1..3).await;
            let records = match Rc::clone(tier).answer(restored, read_one(from)).await {
                Answer::Read(Ok(out)) if !out.records.is_empty() => out.records,
                other => return Err(format!("{original} cannot be read at {from}: {other:?}")),
            };
            let mut bucket = tier.world.store.bucket.borrow_mut();
            from = bucket
                .histories
                .entry(original)
                .or_default()
                .on_batches(from, records.iter().map(|batch| &batch[..]))
                .map_err(|why| format!("{original}: {why}"))?;
        }
    }
    Ok(())
}

/// Starts a node from the metadata `backup`, which was taken together with the copy `then` of the bucket.
pub async fn go_back(original: &SimTierStore, (backup, then): (Arc<Image>, Rc<SimTierStore>)) {
    let (env, now, image) = (&original.env, original.copy(), original.env.image());
    let partition = env.partitions(KEPT)[0];
    let (Some(state), Some(was), Some(controller)) =
        (backup.partition(partition), backup.tiered(partition), backup.controller)
    else {
        return;
    };
    let last = image.history(partition).and_then(|(_, history)| history.spans.last());
    let Some(last) = last.filter(|span| span.extent.object >= backup.tiers.object_next) else { return };

    now.bucket.borrow_mut().frozen = Some("a cluster from an older backup");
    env.within(6 * INTERVAL, now.tier(index_of(controller), Some(Arc::clone(&backup))).run()).await;

    // If the bucket shows no trace of later uploads, they may still be on their way.
    let Some(leader) = state.leader else { return };
    then.bucket.borrow_mut().histories = now.bucket.take().histories;
    let tier = then.tier(index_of(leader), Some(Arc::clone(&backup)));
    let backlog =
        Backlog { partition, leads: Some(state.leader_epoch), from: was.end, below: last.end, bytes: 1 };
    tier.world.backlog.set(Some(backlog));
    env.within(6 * INTERVAL, tier.run()).await;
    for (_, object, _) in then.bucket.borrow().objects.keys().filter_map(|name| parse_name(name)) {
        let is_taken = (backup.tiers.object_next..image.tiers.object_next).contains(&object);
        env.check(!is_taken, NAME, || {
            format!("a cluster from an older backup uses the number {object} again")
        });
    }
}
