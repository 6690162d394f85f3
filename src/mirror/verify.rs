//! Carries out `highwater mirror verify`. It can take longer than a request, so it is a task that the command polls.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use highwater_metadata::image::Topic;
use highwater_metadata::mirrors::{CopyNote, CopyState, MirrorChange};
use highwater_shards::ids::{Offset, PartitionIndex, TopicId};
use highwater_shards::time::Instant;

use crate::compare::{Comparison, Cursor, DIFFERENCES_MAX};
use crate::history::{check_topic, layout_to_judge};
use crate::leftovers::count;
use crate::mirror::Mirror;
use crate::offsets::{Bound, Place, bounds, indexes};
use crate::reader::Fetches;
use crate::source::NOT_LASTING;
use crate::status::{REMEDY, state_name};
use crate::topics::is_compacted;
use crate::{Node, Progress, Result, TICK, World};

/// Each takes memory.
const AT_ONCE_MAX: usize = 2;
/// A task ends if its command has not asked for so long.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);
const ANSWER_AFTER: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Verification {
    asked_at: Cell<Instant>,
    /// In offsets.
    total: Cell<u64>,
    done: Cell<u64>,
    /// The start of the partition that is being read, and how far it has come.
    current: RefCell<(Offset, Rc<Cursor>)>,
    outcome: RefCell<Option<Result<String>>>,
}

/// A node's verifications, by the numbers that their commands have chosen.
#[derive(Default)]
pub struct Verifications(RefCell<BTreeMap<u64, Rc<Verification>>>);

impl Verifications {
    /// Begins to compare `topics`, unless `run` has begun. `patience` is how long errors may keep it from going on.
    pub async fn poll<W: World>(
        &self,
        mirror: &Rc<Mirror<W>>,
        run: u64,
        topics: Vec<TopicId>,
        patience: Duration,
    ) -> Result<Progress> {
        let (world, now) = (&mirror.node.world, mirror.node.world.now());
        self.0.borrow_mut().retain(|_, known| now < known.asked_at.get() + ABANDONED_AFTER);
        if !self.0.borrow().contains_key(&run) {
            if self.0.borrow().len() >= AT_ONCE_MAX {
                return Err(format!(
                    "this node runs {AT_ONCE_MAX} verifications already: wait, or ask another node"
                ));
            }
            let new = Rc::new(Verification { asked_at: now.into(), ..Default::default() });
            world.spawn(Box::pin(Rc::clone(&new).run(Rc::clone(mirror), topics, patience)));
            self.0.borrow_mut().insert(run, new);
        }
        let this = Rc::clone(&self.0.borrow()[&run]);
        this.asked_at.set(now);
        while this.outcome.borrow().is_none() && world.now() < now + ANSWER_AFTER {
            world.sleep(TICK).await;
        }
        if let Some(outcome) = this.outcome.take() {
            self.0.borrow_mut().remove(&run);
            return outcome.map(Progress::Done);
        }
        let (start, cursor) = &*this.current.borrow();
        let done = this.done.get().saturating_add(cursor.read.get().0.saturating_sub(start.0));
        Ok(Progress::Comparing { done: done.min(this.total.get()), total: this.total.get() })
    }
}

impl Verification {
    async fn run<W: World>(self: Rc<Self>, mirror: Rc<Mirror<W>>, topics: Vec<TopicId>, patience: Duration) {
        let world = &mirror.node.world;
        let abandoned = async {
            while world.now() < self.asked_at.get() + ABANDONED_AFTER {
                world.sleep(ANSWER_AFTER).await;
            }
        };
        if let Either::Left((outcome, _)) =
            select(pin!(self.compare_all(&mirror, &topics, patience)), pin!(abandoned)).await
        {
            self.outcome.replace(Some(outcome));
        }
    }

    async fn compare_all<W: World>(
        &self,
        mirror: &Mirror<W>,
        topics: &[TopicId],
        patience: Duration,
    ) -> Result<String> {
        let (world, image) = (&mirror.node.world, mirror.node.world.image());
        let topics = Vec::from_iter(topics.iter().filter_map(|id| image.topic_by_id(*id)));
        let partitions = Vec::from_iter(
            topics
                .iter()
                .flat_map(|topic| indexes(topic.partitions.len()).map(move |index| (&***topic, index))),
        );
        // These only serve the progress.
        let places =
            Vec::from_iter(partitions.iter().filter_map(|(topic, index)| Place::local(topic, *index).ok()));
        let (starts, ends) =
            (bounds(world, &places, Bound::Start).await, bounds(world, &places, Bound::HighWatermark).await);
        let mut ranges = BTreeMap::new();
        for ((place, start), end) in places.iter().zip(starts).zip(ends) {
            let start = start.unwrap_or_default();
            let size = end.map_or(0, |end| end.0.saturating_sub(start.0));
            ranges.insert((&*place.topic, place.index), (start, size));
            self.total.update(|total| total.saturating_add(size));
        }
        let (mut differences, mut has_failed) = (Vec::new(), false);
        for &(topic, index) in &partitions {
            let ((start, size), cursor) =
                (ranges.get(&(&*topic.name, index)).copied().unwrap_or_default(), Rc::default());
            self.current.replace((start, Rc::clone(&cursor)));
            let found = compare(mirror, topic, index, &cursor, patience).await?;
            self.done.update(|done| done.saturating_add(size));
            if let Some(first) = found.first() {
                has_failed |= fail(&mirror.node, topic, index, first).await;
            }
            differences.extend(found);
            // Each partition of a topic that was made again says so.
            differences.dedup();
            if differences.len() >= DIFFERENCES_MAX {
                break;
            }
        }
        let name = &mirror.source.name;
        if differences.is_empty() {
            let mut words = format!(
                "mirror {name} has compared {} of {} as far as both sides are stable, and found no difference",
                count(partitions.len(), "partition"),
                count(topics.len(), "topic")
            );
            // Such a copy equals its source only up to where one of the two ends.
            let image = world.image();
            let unequal =
                topics.iter().filter_map(|topic| match &image.mirrors.topics.get(&topic.id)?.state {
                    state @ (CopyState::Failed(why) | CopyState::Stranded(why)) => {
                        Some(format!("; but topic '{}' is `{}`: {why}", topic.name, state_name(state)))
                    }
                    _ => None,
                });
            words.extend(unequal.take(DIFFERENCES_MAX));
            return Ok(words);
        }
        differences.truncate(DIFFERENCES_MAX);
        let remedy = if has_failed { format!(". Such a copy has failed. {REMEDY}") } else { String::new() };
        Err(format!("mirror {name} differs from its source: {}{remedy}", differences.join("; ")))
    }
}

/// Keeps a planned promotion from taking a copy that differs. Returns whether the topic has failed.
async fn fail<W: World>(node: &Node<W>, topic: &Topic, index: PartitionIndex, difference: &str) -> bool {
    let id = topic.partition_id(index);
    loop {
        let image = node.world.image();
        match (image.mirrors.topics.get(&topic.id).map(|copy| &copy.state), image.partition(id)) {
            (Some(CopyState::Copying), Some(state)) => {
                let note = MirrorChange::Note(id, state.leader_epoch, CopyNote::Failed(difference.into()));
                if node.propose(note).await.is_err() {
                    node.world.sleep(TICK).await;
                }
            }
            (state, _) => return matches!(state, Some(CopyState::Failed(_))),
        }
    }
}

/// Returns the first differences of a partition.
async fn compare<W: World>(
    mirror: &Mirror<W>,
    topic: &Topic,
    index: PartitionIndex,
    cursor: &Cursor,
    patience: Duration,
) -> Result<Vec<String>> {
    let (node, partitions, mut end) = (&*mirror.node, topic.partitions.len(), None);
    let mut attempt = async || -> Result<Vec<String>> {
        let image = node.world.image();
        let (Some(topic), Some(copy)) = (image.topic_by_id(topic.id), image.mirrors.topics.get(&topic.id))
        else {
            return Err(format!("topic '{}' is deleted here", topic.name));
        };
        let layout = layout_to_judge(&node.world, &mirror.source, &topic.name, Some(copy)).await?;
        if let Err(difference) = check_topic(copy, layout.topic(&topic.name)?) {
            return Ok(vec![format!("{}: {difference}", topic.name)]);
        }
        let sides = [Place::local(topic, index)?, layout.place(&topic.name, index)?];
        let fetches = Fetches { node, throttle: &mirror.throttle };
        let comparison = Comparison { fetches, sides, is_by_key: is_compacted(topic, &image) };
        let differences = loop {
            let end = match end {
                Some(end) => end,
                None => match comparison.stable_end().await? {
                    // What follows a promotion is no copy.
                    Ok(stable) => *end.insert(
                        stable.min(image.mirrors.partition(topic.partition_id(index)).end.unwrap_or(stable)),
                    ),
                    Err(difference) => break vec![difference],
                },
            };
            let differences = comparison.round(cursor, end).await?;
            if !differences.is_empty() || cursor.compared.get() >= end {
                break differences;
            }
        };
        // The comparison names the topic without its id. One look after the last partition covers the earlier ones.
        let is_verdict = !differences.is_empty() || index.0 as usize + 1 == partitions;
        if is_verdict && !layout.lasting_topics(&node.world, Some(&topic.name)).await?.contains(&topic.name) {
            return Err(NOT_LASTING.into());
        }
        Ok(differences)
    };
    let (mut read, mut stuck_since) = (None, node.world.now());
    loop {
        let why = match attempt().await {
            Ok(differences) => return Ok(differences),
            Err(why) => why,
        };
        if read.replace(cursor.read.get()) != Some(cursor.read.get()) {
            stuck_since = node.world.now();
        }
        if node.world.now() >= stuck_since + patience {
            return Err(format!("{}/{index} is not compared: {why}", topic.name));
        }
        mirror.source.is_stale.set(true);
        node.world.sleep(4 * TICK).await;
    }
}
