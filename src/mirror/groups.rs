//! Copies the offsets of the source's groups, and finds the groups that a move would leave behind. The local coordinators
//! decide which offsets they take.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use highwater_kafka::errors::ErrorCode;
use highwater_kafka::messages::groups::{
    ListGroupsRequest, ListedGroup, OffsetCommitRequest, OffsetCommitRequestPartition,
    OffsetCommitRequestTopic, OffsetFetchRequest, OffsetFetchRequestGroup,
};
use highwater_metadata::mirrors::MirrorSpec;
use highwater_metadata::topic_config::shorten;
use highwater_metadata::wildcards::{is_chosen, matches};
use highwater_shards::ids::NodeId;

use crate::codes::check;
use crate::destination::{End, Ends, coordinator};
use crate::history::is_same_topic;
use crate::leftovers::{Concern, Leftover};
use crate::offsets::{Bound, Place, bounds, indexes};
use crate::source::Layout;
use crate::topics::{TopicFilter, copy_of, following};
use crate::{Node, Peer, Result, TICK, World, members, shares};

const FETCHED_AT_ONCE: usize = 64;
const COMMITTED_AT_ONCE: usize = 8;
/// A coordinator refuses a commit that is larger than a batch.
const COMMIT_BYTES: usize = 256 << 10;
/// How often a complete round asks for offsets that wait for a transaction. A group that has stopped soon has none.
const TURNS: usize = 10;

#[derive(Clone, Copy, PartialEq)]
pub enum Care {
    /// The next round makes up for what this one misses.
    Routine,
    /// Every offset has to be copied, or its group has to be named.
    Complete,
}

struct SourceOffset {
    topic: String,
    index: i32,
    offset: i64,
    metadata: Option<String>,
    error_code: i16,
}

#[derive(Default)]
pub struct CopiedGroups {
    /// How many have offsets in the copies.
    pub count: usize,
    pub leftovers: Vec<Leftover>,
    /// Those that have come further here. They have moved, or rehearsed.
    pub ahead: BTreeSet<String>,
}

/// How many groups a round is done with, and how many there are, once it has listed them.
pub type GroupsDone = Cell<Option<(usize, usize)>>;

/// A group's name, and its offsets in the copies, lowered to their ends.
type Wanted<'a> = (&'a String, Vec<SourceOffset>);

/// One pass over the groups of a source.
struct Round<'a, W> {
    world: &'a W,
    care: Care,
    /// Marks the offsets as copied, and in which round.
    epoch: i32,
    ends: Ends<'a>,
    done: &'a GroupsDone,
    /// The groups that have offsets in `ends`, and whether any of them is copied.
    found: RefCell<BTreeMap<String, bool>>,
    /// The first reason of each group.
    leftovers: RefCell<BTreeMap<(Concern, String), Leftover>>,
    ahead: RefCell<BTreeSet<String>>,
}

/// One group's problem holds up no other.
pub async fn copy<W: World>(
    node: &Node<W>,
    spec: &MirrorSpec,
    layout: &Layout,
    only: TopicFilter<'_>,
    care: Care,
    done: &GroupsDone,
) -> Result<CopiedGroups> {
    // The round is known before anything else is read, so that a later round has no older facts.
    let (world, image) = (&node.world, node.world.image());
    let chosen = || layout.topics.iter().filter(|(name, _)| only(name));
    let topics = chosen().filter_map(|(name, source)| following(spec, &image, name, source));
    let places =
        topics.flat_map(|topic| indexes(topic.partitions.len()).map(|index| Place::local(topic, index)));
    let places =
        places.filter(|place| place.is_ok() || care == Care::Complete).collect::<Result<Vec<_>>>()?;
    let mut ends = Ends::new();
    for (name, source) in chosen() {
        let Some((topic, _)) = copy_of(spec, &image, name).filter(|(_, copy)| is_same_topic(copy, source))
        else {
            continue;
        };
        for index in indexes(topic.partitions.len()) {
            let promoted = image.mirrors.partition(topic.partition_id(index)).end;
            ends.extend(
                promoted.map(|offset| ((&**name, index.0.cast_signed()), End { offset, is_copying: false })),
            );
        }
    }
    if (places.is_empty() && ends.is_empty()) || spec.groups.is_empty() {
        return Ok(CopiedGroups::default());
    }
    for (place, end) in places.iter().zip(bounds(world, &places, Bound::HighWatermark).await) {
        if end.is_ok() || care == Care::Complete {
            ends.insert((&place.topic, place.index.0.cast_signed()), End { offset: end?, is_copying: true });
        }
    }
    let (found, leftovers, ahead) = Default::default();
    let round =
        Round { world, care, epoch: image.mirrors.offsets_epoch(), ends, done, found, leftovers, ahead };
    let lists = join_all(layout.brokers.iter().map(|broker| list(world, broker, &spec.groups))).await;
    done.set(Some((0, lists.iter().flatten().map(Vec::len).sum())));
    let mut outcome = Ok(());
    for (broker, groups) in layout.brokers.iter().zip(&lists) {
        outcome = outcome.and(async { round.copy_from(broker, groups.as_ref()?).await }.await);
    }
    outcome?;
    // A source leaves the groups out of its lists that the user may not describe.
    let is_idle =
        |pattern: &&String| !lists.iter().flatten().flatten().any(|group| matches(pattern, &group.group_id));
    for pattern in spec.groups.iter().filter(is_idle) {
        let answers = round.fetch(&layout.informant, &[pattern]).await?;
        if answers[0].0 == ErrorCode::GroupAuthorizationFailed.wire() {
            return Err(format!(
                "the source hides the groups {pattern:?}: give its user the right Describe on them, or change --groups"
            ));
        }
    }
    let count = round.found.take().into_values().filter(|is_copied| *is_copied).count();
    Ok(CopiedGroups {
        count,
        leftovers: round.leftovers.take().into_values().collect(),
        ahead: round.ahead.take(),
    })
}

async fn list(world: &impl World, broker: &Peer, patterns: &[String]) -> Result<Vec<ListedGroup>> {
    let mut answer = world.call(broker, 0..=5, ListGroupsRequest::default()).await?;
    check(answer.error_code).map_err(|why| format!("the source does not list its groups: {why}"))?;
    answer
        .groups
        .retain(|group| is_chosen(patterns, &group.group_id) && i16::try_from(group.group_id.len()).is_ok());
    Ok(answer.groups)
}

fn not_copied(group: &str) -> impl Fn(String) -> String {
    move |why| format!("the offsets of group {:?} are not copied: {why}", shorten(group))
}

impl<W: World> Round<'_, W> {
    fn leave(&self, leftover: Leftover) {
        self.leftovers.borrow_mut().entry((leftover.concern, leftover.name.clone())).or_insert(leftover);
    }

    fn count_done(&self, more: usize) {
        self.done.update(|done| done.map(|(done, all)| (all.min(done + more), all)));
    }

    async fn copy_from(&self, broker: &Peer, listed: &[ListedGroup]) -> Result<()> {
        let (of_shares, listed): (Vec<_>, Vec<_>) =
            listed.iter().partition(|group| group.protocol_type == "share");
        // Members are looked for first, so that the offsets of a group without any are its last.
        let live = members::live(self.world, broker, &listed).await;
        let (mut groups, mut outcome) = (Vec::from_iter(listed.iter().map(|group| &group.group_id)), Ok(()));
        for turn in 1..=TURNS {
            let (mut rest, mut unstable) = (&groups[..], Vec::new());
            while !rest.is_empty() {
                let answers = self.fetch(broker, &rest[..rest.len().min(FETCHED_AT_ONCE)]).await?;
                let some = rest.split_off(..answers.len()).expect("each answer is that of a group");
                outcome = outcome.and(self.copy_some(some, answers, &mut unstable).await);
            }
            groups = unstable;
            if groups.is_empty() || self.care == Care::Routine || turn == TURNS {
                break;
            }
            self.world.sleep(TICK).await;
        }
        for (group, topics) in live? {
            let is_copied = |topic: &&String| {
                self.ends.range((&***topic, 0)..).next().is_some_and(|((first, _), _)| first == topic)
            };
            let what = match topics {
                Some(topics) => topics
                    .iter()
                    .find(is_copied)
                    .map(|topic| format!("still consumes '{topic}' at the source")),
                None => {
                    self.found.borrow().contains_key(&group).then(|| "still has members at the source".into())
                }
            };
            what.into_iter().for_each(|what| self.leave(Leftover::of_group(Concern::Groups, &group, &what)));
        }
        for group in groups {
            self.leave(Leftover::of_group(
                Concern::Groups,
                group,
                "still commits offsets in transactions at the source",
            ));
        }
        for group in of_shares {
            let left = shares::copy(self.world, broker, group, &self.ends)
                .await
                .map_err(not_copied(&group.group_id));
            outcome =
                outcome.and(left.map(|left| left.into_iter().for_each(|leftover| self.leave(leftover))));
            self.count_done(1);
        }
        outcome
    }

    /// Adds the groups to `unstable` of which an offset waits for a transaction.
    async fn copy_some<'g>(
        &self,
        groups: &[&'g String],
        answers: Vec<(i16, Vec<SourceOffset>)>,
        unstable: &mut Vec<&'g String>,
    ) -> Result<()> {
        let (mut wanted, mut outcome, waiting) = (Vec::new(), Ok(()), unstable.len());
        for (&group, (code, offsets)) in groups.iter().zip(answers) {
            match self.sift(code, offsets).map_err(not_copied(group)) {
                Ok((offsets, is_stable)) => {
                    unstable.extend((!is_stable).then_some(group));
                    wanted.extend((!offsets.is_empty()).then_some((group, offsets)));
                }
                Err(why) => outcome = outcome.and(Err(why)),
            }
        }
        let mut by_node = BTreeMap::<NodeId, Vec<&Wanted<'_>>>::new();
        for some in wanted.chunks(COMMITTED_AT_ONCE) {
            let each = some.iter().map(async |(group, offsets)| {
                self.copy_group(group, offsets).await.map_err(not_copied(group))
            });
            for (one, node) in some.iter().zip(join_all(each).await) {
                outcome = outcome.and(node.map(|node| by_node.entry(node).or_default().push(one)));
            }
        }
        for (node, wanted) in by_node {
            outcome = outcome.and(self.read_back(node, &wanted).await);
        }
        self.count_done(groups.len() - (unstable.len() - waiting));
        outcome
    }

    /// Returns a group's stable offsets in the copies, and whether those are all.
    fn sift(&self, code: i16, offsets: Vec<SourceOffset>) -> Result<(Vec<SourceOffset>, bool)> {
        let (mut kept, mut is_stable) = (Vec::new(), true);
        if code != ErrorCode::GroupIdNotFound.wire() {
            check(code).map_err(|why| format!("the source refuses: {why}"))?;
        }
        for of in offsets {
            let Some(end) = self.ends.get(&(&of.topic, of.index)).map(|end| end.offset.wire()) else {
                continue;
            };
            if of.error_code == ErrorCode::UnstableOffsetCommit.wire() {
                is_stable = false;
                continue;
            }
            check(of.error_code)
                .map_err(|why| format!("the source refuses {}/{}: {why}", of.topic, of.index))?;
            kept.extend((of.offset >= 0).then(|| SourceOffset { offset: of.offset.min(end), ..of }));
        }
        Ok((kept, is_stable))
    }

    /// Returns the error code and the offsets of each group, or from a source before Kafka 3.0 those of the first.
    async fn fetch(&self, broker: &Peer, groups: &[&String]) -> Result<Vec<(i16, Vec<SourceOffset>)>> {
        // The two forms of the answer have types of their own.
        macro_rules! offsets {
            ($of:expr) => {{
                let all =
                    $of.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |one| (topic, one)));
                let all = all.map(|(topic, one)| SourceOffset {
                    topic: topic.name.clone(),
                    index: one.partition_index,
                    offset: one.committed_offset,
                    metadata: one.metadata.clone(),
                    error_code: one.error_code,
                });
                ($of.error_code, all.collect())
            }};
        }
        let whole = |group: &&String| OffsetFetchRequestGroup {
            group_id: (*group).clone(),
            topics: None,
            ..Default::default()
        };
        let request = OffsetFetchRequest {
            group_id: groups[0].clone(),
            topics: None,
            groups: groups.iter().map(whole).collect(),
            // Within a round, the offset from before a transaction must not replace that from after it.
            require_stable: true,
        };
        let answer = self.world.call(broker, 2..=8, request).await?;
        if answer.groups.is_empty() {
            return Ok(vec![offsets!(answer)]);
        }
        let of = |name: &String| {
            answer.groups.iter().find(|group| group.group_id == *name).map(|group| offsets!(group))
        };
        groups
            .iter()
            .map(|&name| of(name).ok_or_else(|| "the source leaves a group out of its answer".into()))
            .collect()
    }

    /// Returns the group's coordinator.
    async fn copy_group(&self, group: &str, offsets: &[SourceOffset]) -> Result<NodeId> {
        let (node, mut topics, mut bytes) =
            (coordinator(self.world, group).await?, Vec::<OffsetCommitRequestTopic>::new(), 0);
        for SourceOffset { topic, index, offset, metadata, .. } in offsets {
            if !self.ends[&(&**topic, *index)].is_copying {
                continue;
            }
            if bytes > COMMIT_BYTES {
                self.commit(node, group, std::mem::take(&mut topics)).await?;
                bytes = 0;
            }
            bytes += 96 + group.len() + topic.len() + metadata.as_ref().map_or(0, String::len);
            let partition = OffsetCommitRequestPartition {
                partition_index: *index,
                committed_offset: *offset,
                committed_leader_epoch: self.epoch,
                committed_metadata: metadata.clone(),
            };
            match topics.last_mut().filter(|last| last.name == *topic) {
                Some(last) => last.partitions.push(partition),
                None => {
                    topics.push(OffsetCommitRequestTopic { name: topic.clone(), partitions: vec![partition] })
                }
            }
        }
        self.found.borrow_mut().insert(group.into(), !topics.is_empty());
        if !topics.is_empty() {
            self.commit(node, group, topics).await?;
        }
        Ok(node)
    }

    async fn commit(&self, node: NodeId, group: &str, topics: Vec<OffsetCommitRequestTopic>) -> Result<()> {
        let request = OffsetCommitRequest { group_id: group.into(), topics, ..Default::default() };
        let answer = self.world.call(&Peer::Node(node), 8..=8, request).await?;
        let mut all = answer.topics.iter().flat_map(|topic| &topic.partitions);
        all.try_for_each(|partition| check(partition.error_code))
            .map_err(|why| format!("node {node} refuses: {why}"))
    }

    /// Finds the groups that have kept other offsets here.
    async fn read_back(&self, node: NodeId, wanted: &[&Wanted<'_>]) -> Result<()> {
        let answers =
            self.fetch(&Peer::Node(node), &Vec::from_iter(wanted.iter().map(|(group, _)| *group))).await?;
        for ((group, theirs), (code, ours)) in wanted.iter().zip(answers) {
            if code != ErrorCode::GroupIdNotFound.wire() {
                check(code).map_err(|why| not_copied(group)(format!("node {node} refuses: {why}")))?;
            }
            // An offset that waits for a transaction here is that of an application that has moved.
            let waiting = BTreeSet::from_iter(
                ours.iter().filter(|of| of.error_code != 0).map(|of| (&*of.topic, of.index)),
            );
            let stored = BTreeMap::from_iter(ours.iter().map(|of| ((&*of.topic, of.index), of.offset)));
            if theirs.iter().any(|of| stored.get(&(&*of.topic, of.index)) > Some(&of.offset)) {
                self.ahead.borrow_mut().insert((*group).clone());
            }
            let behind = theirs.iter().find_map(|SourceOffset { topic, index, offset, .. }| {
                let here = stored.get(&(&**topic, *index)).filter(|here| **here >= 0);
                (here < Some(offset) && !waiting.contains(&(&**topic, *index))).then(|| {
                    let here = here.map_or("nothing".into(), i64::to_string);
                    format!("has committed offset {offset} of {topic}/{index} at the source, and {here} here")
                })
            });
            behind.into_iter().for_each(|what| self.leave(Leftover::of_group(Concern::Groups, group, &what)));
        }
        Ok(())
    }
}
