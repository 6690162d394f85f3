//! Fetches from one broker of a source, for all partitions that it leads there and this node leads here.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater_kafka::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use highwater_shards::ids::{PartitionId, TopicId};

use crate::batches::Served;
use crate::codes::check;
use crate::follower::{Follower, Stage};
use crate::history::{check_epoch_end, epoch_to_ask};
use crate::offsets::{Bound, Place, bounds, epoch_ends};
use crate::throttle::Throttle;
use crate::{CallError, Node, Peer, ROOM_POLL, TICK, Trouble, World, topics};

/// A partition that is ready meanwhile waits for the next fetch.
const WAIT_MAX: Duration = Duration::from_millis(200);
const FETCH_BYTES_MAX: usize = 4 << 20;

/// A follower's attempt when a request was made for it.
struct Member<W> {
    follower: Rc<Follower<W>>,
    attempt: u64,
    place: Place,
}

impl<W: World> Member<W> {
    fn handle(&self, answer: impl FnOnce() -> Result<(), Trouble>) {
        let is_current = self.follower.state.borrow().attempt == self.attempt;
        if is_current && let Err(trouble) = answer() {
            self.follower.end_attempt(self.attempt, trouble);
        }
    }
}

/// Returns when the broker leads none of these partitions any more.
pub async fn run<W: World>(
    node: &Node<W>,
    followers: &RefCell<BTreeMap<PartitionId, Rc<Follower<W>>>>,
    throttle: &Throttle,
    broker: &Peer,
) {
    let half = node.settings.memory_bytes / 2;
    loop {
        let bytes_max = throttle.limit((half / node.fetchers.get()).min(FETCH_BYTES_MAX));
        let (mut unchecked, mut ready, mut wait) = (Vec::new(), Vec::new(), WAIT_MAX);
        for follower in followers.borrow().values() {
            let state = follower.state.borrow();
            let Some(place) = state.place.as_ref().filter(|place| place.leader == *broker) else { continue };
            let member =
                Member { follower: Rc::clone(follower), attempt: state.attempt, place: place.clone() };
            // A partition that cannot commit takes only a part of the memory.
            let has_room = state.uncommitted_bytes < half / 4 && node.uncommitted_bytes.get() < half;
            match state.stage {
                Stage::Unchecked => unchecked.push(member),
                Stage::Fetching if has_room => ready.push(member),
                Stage::Fetching => wait = ROOM_POLL,
                Stage::Busy => wait = wait.min(TICK),
                Stage::Resting => {}
            }
        }
        if !unchecked.is_empty() {
            compare_histories(&node.world, &unchecked).await;
            wait = Duration::ZERO;
        }
        if !ready.is_empty() {
            let bytes = match fetch(&node.world, &mut ready, bytes_max, wait).await {
                Some(bytes) => bytes,
                None => fetch_singly(&node.world, &mut ready, bytes_max).await,
            };
            throttle.charge(node.world.now(), bytes);
            while throttle.is_spent(node.world.now()) {
                node.world.sleep(TICK).await;
            }
        } else if wait == WAIT_MAX {
            return;
        } else {
            node.world.sleep(ROOM_POLL).await;
        }
    }
}

/// All requests of an attempt name one leader epoch of the source, so the result holds as long as they succeed.
async fn compare_histories<W: World>(world: &W, members: &[Member<W>]) {
    let end = |member: &Member<W>| member.follower.state.borrow().next;
    let places = Vec::from_iter(members.iter().map(|member| member.place.clone()));
    let epochs =
        Vec::from_iter(members.iter().map(|of| epoch_to_ask(of.follower.noted(), end(of), &of.place)));
    let answers = epoch_ends(world, &places, &epochs).await;
    let starts = bounds(world, &places, Bound::Start).await;
    for (((member, epoch), answer), start) in members.iter().zip(epochs).zip(answers).zip(starts) {
        member.handle(|| {
            // Without ids, this is also how a topic shows that was made again.
            if member.place.epoch < epoch && member.follower.state.borrow().source_id != TopicId::default() {
                return Err(format!(
                    "the source names a leader of {} from before its leader epoch {epoch}",
                    member.place
                )
                .into());
            }
            check_epoch_end(&member.place, epoch, answer?, end(member)).map_err(Trouble::Lasting)?;
            member.follower.state.borrow_mut().on_checked(start?);
            Ok(())
        });
    }
}

/// A copy's settings lag behind the source's. So a compacted copy takes records only if the broker that has served them
/// says afterwards that it keeps no more of them than the copy does. One answer covers a whole backlog.
async fn confirm_compaction<W: World>(world: &W, parts: &[(&Member<W>, Served)]) {
    let image = world.image();
    let unconfirmed = Vec::from_iter(parts.iter().filter_map(|(member, part)| {
        let (state, copy) = (member.follower.state.borrow(), image.topic_by_id(member.follower.id.topic)?);
        let is_new = part.batches.last()?.end > state.next.max(state.compactable_end);
        (is_new && topics::is_compacted(copy, &image)).then_some((member, copy, part.log.end))
    }));
    let Some((first, ..)) = unconfirmed.first() else { return };
    let names = BTreeSet::from_iter(unconfirmed.iter().map(|(_, copy, _)| &*copy.name));
    let described = topics::describe(world, &first.place.leader, names, &topics::COMPACTION_SETTINGS).await;
    for (member, copy, end) in unconfirmed {
        member.handle(|| {
            topics::check_compaction(described.as_ref().map_err(String::clone)?, copy, &image)?;
            member.follower.state.borrow_mut().compactable_end = end;
            Ok(())
        });
    }
}

/// Finds the partition whose next batch makes an answer too large, so that it holds up no other. Returns the bytes.
async fn fetch_singly<W: World>(world: &W, members: &mut [Member<W>], bytes_max: usize) -> usize {
    let (mut bytes, share) = (0, (bytes_max / members.len()).max(1));
    for one in members.chunks_mut(1) {
        match fetch(world, one, share, Duration::ZERO).await {
            Some(more) => bytes += more,
            None => one[0].handle(|| {
                Err(Trouble::Lasting(format!(
                    "{} has a batch that is too large for this cluster to replicate",
                    one[0].place
                )))
            }),
        }
    }
    bytes
}

/// Reads uncommitted, since a committed transaction's marker can lie behind the last stable offset. Returns the bytes, or
/// `None` if the answer is too large.
async fn fetch<W: World>(
    world: &W,
    members: &mut [Member<W>],
    bytes_max: usize,
    wait: Duration,
) -> Option<usize> {
    // A broker fills its answer in the order of the request, so the partition that has waited longest comes first.
    let is_behind = |member: &Member<W>| member.follower.state.borrow().is_behind();
    let longest = (0..members.len())
        .min_by_key(|at| (!is_behind(&members[*at]), members[*at].follower.state.borrow().served_at));
    members.rotate_left(longest.unwrap_or(0));
    let share = bytes_max / members.iter().filter(|member| is_behind(member)).count().clamp(1, 4);
    let (mut topics, mut names, mut asked) = (Vec::<FetchTopic>::new(), BTreeMap::new(), BTreeMap::new());
    for member in &*members {
        let (Place { topic, index, epoch, .. }, state) = (&member.place, member.follower.state.borrow());
        let partition = FetchPartition {
            partition: index.0.cast_signed(),
            current_leader_epoch: epoch.wire(),
            fetch_offset: state.fetch_offset().wire(),
            partition_max_bytes: share.max(1) as i32,
            ..Default::default()
        };
        asked.insert((Arc::clone(topic), partition.partition), member);
        match topics.last_mut().filter(|last| last.topic == *topic && last.topic_id == state.source_id) {
            Some(last) => last.partitions.push(partition),
            None => {
                names.insert(state.source_id, topic);
                topics.push(FetchTopic {
                    topic: Arc::clone(topic),
                    topic_id: state.source_id,
                    partitions: vec![partition],
                });
            }
        }
    }
    let versions = if names.contains_key(&TopicId::default()) { 10..=12 } else { 10..=13 };
    let (max_wait_ms, max_bytes) = (wait.as_millis() as i32, bytes_max as i32);
    let request = FetchRequest { max_wait_ms, min_bytes: 1, max_bytes, topics, ..Default::default() };
    let owed_to_first = || is_behind(&members[0]).then(|| members[0].follower.state.borrow().fetch_offset());
    let (owed, asked_ms, mut bytes) = (owed_to_first(), world.wall_ms(), 0);
    let answer = world.call(&members[0].place.leader, versions, request).await.and_then(|answer| {
        check(answer.error_code)
            .map(|()| answer)
            .map_err(|why| CallError::Failed(format!("the source refuses to be fetched: {why}")))
    });
    let answer = match answer {
        Ok(answer) => answer,
        Err(CallError::Oversized) => return None,
        Err(CallError::Failed(why)) => {
            members.iter().for_each(|member| member.handle(|| Err(why.clone().into())));
            return Some(0);
        }
    };
    let mut parts = Vec::new();
    for topic in answer.responses {
        let name =
            names.get(&topic.topic_id).filter(|_| topic.topic.is_empty()).map_or(&topic.topic, |name| name);
        for data in topic.partitions {
            bytes += data.records.as_ref().map_or(0, |records| records.len());
            if let Some(member) = asked.remove(&(Arc::clone(name), data.partition_index)) {
                member.handle(|| Served::of(&member.place, data).map(|part| parts.push((member, part))));
            }
        }
    }
    confirm_compaction(world, &parts).await;
    for (member, part) in parts {
        member.handle(|| member.follower.on_fetched(&member.place, part, asked_ms));
    }
    // A Kafka answers with no partitions when a quota is used up.
    if answer.throttle_time_ms > 0 {
        world.sleep(Duration::from_millis(answer.throttle_time_ms.min(30_000) as u64)).await;
        return Some(bytes);
    }
    for member in asked.values() {
        member.handle(|| Err(format!("the source leaves {} out of its answers", member.place).into()));
    }
    // The first partition gets a whole batch whatever its size. If it does not, the fetches must not spin.
    if owed.is_some()
        && owed_to_first() == owed
        && members[0].follower.state.borrow().stage == Stage::Fetching
    {
        members[0].handle(|| {
            Err(format!("the source has more of {}, but sends no whole batch: if its log ends in a gap, write a record there", members[0].place).into())
        });
    }
    Some(bytes)
}
