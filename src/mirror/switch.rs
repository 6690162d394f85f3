//! The steps with which an operator switches clients over to copies: `sync`, `promote` and `recopy`.

use std::sync::Arc;

use highwater_metadata::image::{Image, Topic};
use highwater_metadata::mirrors::{CopyState, MirrorChange, MirrorSpec, PROMOTED_AT_ONCE_MAX};
use highwater_metadata::slots::OFFSETS_TOPIC;
use highwater_metadata::topic_config::shorten;
use highwater_metadata::wildcards::{is_chosen, matches};
use highwater_shards::ids::{Offset, PartitionId, TopicId};
use highwater_shards::time::Instant;

use crate::groups::{self, Care, CopiedGroups, GroupsDone};
use crate::history::{check_epoch_end, check_topic, epoch_to_ask};
use crate::leftovers::{self, Concern, Leftover, count};
use crate::offsets::{Bound, Place, bounds, epoch_ends, indexes};
use crate::source::{Layout, Source};
use crate::{Node, Progress, Result, TICK, World, recopy, topics};

pub const SILENT: &str = "the source does not answer in time";

/// The partitions of the chosen copies, on both sides.
#[derive(Default)]
struct Pairs {
    ids: Vec<PartitionId>,
    theirs: Vec<Place>,
    ours: Vec<Place>,
}

/// An order for some topics of a mirror.
pub struct Switch<'a, W> {
    pub(crate) node: &'a Node<W>,
    pub spec: Arc<MirrorSpec>,
    pub patterns: Vec<String>,
    pub source: Source,
    pub deadline: Instant,
    pub groups_done: GroupsDone,
}

impl<W: World> Switch<'_, W> {
    fn chosen<'i>(&'i self, image: &'i Image) -> impl Iterator<Item = (&'i Topic, &'i CopyState)> {
        let all = image
            .mirrors
            .copies_of(&self.spec.name)
            .filter_map(|(id, copy)| Some((&**image.topic_by_id(*id)?, &copy.state)));
        all.filter(|(topic, _)| is_chosen(&self.patterns, &topic.name))
    }

    fn check_choice(&self, accepts_loss: bool) -> Result<()> {
        let image = self.node.world.image();
        let is_idle =
            |pattern: &&String| !self.chosen(&image).any(|(topic, _)| matches(pattern, &topic.name));
        if let Some(pattern) = self.patterns.iter().find(is_idle) {
            return Err(format!("mirror {} has no copy that matches {:?}", self.spec.name, shorten(pattern)));
        }
        self.chosen(&image).try_for_each(|(topic, state)| match state {
            CopyState::Failed(why) if !accepts_loss => {
                Err(format!("topic '{}' has failed: {why}. {}", topic.name, crate::status::REMEDY))
            }
            _ => Ok(()),
        })
    }

    pub fn topic_ids(&self) -> Result<Vec<TopicId>> {
        self.check_choice(true)?;
        Ok(self.chosen(&self.node.world.image()).map(|(topic, _)| topic.id).collect())
    }

    /// Repeats `attempt` until it succeeds. The inner error is why it last did not, when the time is up.
    async fn persist<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<Result<T>> {
        let (mut why, mut had_time) = (SILENT.to_owned(), false);
        loop {
            self.check_choice(false)?;
            match self.node.before(self.deadline, attempt()).await {
                Some(Ok(outcome)) => return Ok(Ok(outcome)),
                Some(Err(newer)) => (why, had_time) = (newer, self.groups_done.take().is_some()),
                None => {
                    let cut = self.groups_done.get().filter(|_| !had_time).map(|(done, all)| {
                        format!(
                            "the offsets of only {done} of {} are copied: give a longer --timeout",
                            count(all, "group")
                        )
                    });
                    return Ok(Err(cut.unwrap_or(why)));
                }
            }
            self.node.world.sleep(2 * TICK).await;
            if self.deadline <= self.node.world.now() {
                return Ok(Err(why));
            }
        }
    }

    /// Asks the source anew, and lets the copies have its topics, partitions and settings.
    async fn pairs(&self) -> Result<Pairs> {
        let layout = self.source.refresh(&self.node.world).await?;
        topics::align(self.node, &self.spec, &layout, &|name| is_chosen(&self.patterns, name)).await?;
        let (image, mut pairs) = (self.node.world.image(), Pairs::default());
        for (topic, _) in self.chosen(&image).filter(|(_, state)| **state == CopyState::Copying) {
            let advice = |why| format!("{why}; if it is gone, promote it alone with --accept-loss");
            let source = layout.topic(&topic.name).map_err(advice)?;
            check_topic(&image.mirrors.topics[&topic.id], source)?;
            for index in indexes(source.leaders.len().max(topic.partitions.len())) {
                pairs.ids.push(topic.partition_id(index));
                pairs.theirs.push(layout.place(&topic.name, index)?);
                pairs.ours.push(Place::local(topic, index)?);
            }
        }
        Ok(pairs)
    }

    async fn bounds(&self, places: &[Place], bound: Bound) -> Result<Vec<Offset>> {
        bounds(&self.node.world, places, bound).await.into_iter().collect()
    }

    /// Returns the copies' high watermarks, if they have reached `ends`.
    async fn reach(&self, pairs: &Pairs, ends: &[Offset]) -> Result<Vec<Offset>> {
        let ours = self.bounds(&pairs.ours, Bound::HighWatermark).await?;
        match (0..ends.len()).find(|at| ours[*at] < ends[*at]) {
            Some(at) => Err(format!(
                "the copy of {} ends at {}, and the source at {}",
                pairs.ours[at], ours[at], ends[at]
            )),
            None => Ok(ours),
        }
    }

    /// Fails while a leader has yet to compare a copy with its source.
    fn check_doubts(&self) -> Result<()> {
        let image = self.node.world.image();
        for (topic, _) in self.chosen(&image).filter(|(_, state)| **state == CopyState::Copying) {
            if let Some((index, compared)) = topics::doubts(topic, &image).next() {
                return Err(format!(
                    "{}/{index} is being compared with the source, which has compacted it during the copy; that has reached offset {compared}",
                    topic.name
                ));
            }
        }
        Ok(())
    }

    /// Call this once the copies have reached their goal.
    async fn copy_groups(&self) -> Result<CopiedGroups> {
        self.check_doubts()?;
        // From here on, no offset that was read earlier, or lowered further, replaces one of these.
        self.node.propose(MirrorChange::NextOffsetsRound).await?;
        // A doubt is noted before its records are appended, but only now is this node sure to know of it.
        self.check_doubts()?;
        let before = self.source.layout();
        let copied = groups::copy(
            self.node,
            &self.spec,
            &before,
            &|name| is_chosen(&self.patterns, name),
            Care::Complete,
            &self.groups_done,
        )
        .await?;
        // No broker lists a group while its coordinator changes.
        let after = self.source.refresh(&self.node.world).await?;
        let coordinators =
            |layout: &Layout| layout.topics.get(OFFSETS_TOPIC).map(|topic| topic.leaders.clone());
        let is_steady = before.brokers.len() == after.brokers.len()
            && coordinators(&before) == coordinators(&after)
            && coordinators(&after).is_none_or(|all| !all.contains(&None));
        if is_steady || self.spec.groups.is_empty() {
            Ok(copied)
        } else {
            Err("groups at the source have no steady coordinator".into())
        }
    }

    /// Returns the skipped topics, and the gaps of the copies for which `counts` holds.
    fn left_of_topics(&self, counts: impl Fn(&CopyState) -> bool) -> Vec<Leftover> {
        let image = self.node.world.image();
        let skipped = topics::skipped(&self.spec, &self.source.layout(), &image);
        let skipped = skipped.iter().filter(|name| is_chosen(&self.patterns, name)).map(Leftover::skipped);
        let gaps = self
            .chosen(&image)
            .filter(|(_, state)| counts(state))
            .filter_map(|(topic, _)| Leftover::gap(topic, &image));
        skipped.chain(gaps).collect()
    }

    /// The source must not be switched off for what was never copied.
    fn done(&self, what: &str, groups: Option<CopiedGroups>) -> Progress {
        let (mut first, mut left) =
            (format!("mirror {} has {what}", self.spec.name), self.left_of_topics(|_| true));
        if let Some(groups) = groups {
            first += &format!(", with the offsets of {}", count(groups.count, "group"));
            if !groups.ahead.is_empty() {
                let names = Vec::from_iter(groups.ahead.iter().take(10).map(|name| shorten(name))).join(", ");
                first += &format!(
                    "; {} kept later offsets, from consumers in this cluster: {names}",
                    count(groups.ahead.len(), "group")
                );
            }
            left.extend(groups.leftovers);
        }
        Progress::Done([vec![first], leftovers::sentences(&left)].concat().join("; "))
    }

    pub async fn sync(&self) -> Result<Progress> {
        // Producers go on, so the goal is where the source has ended at first.
        let (mut ids, mut ends) = (Vec::new(), Vec::new());
        let attempt = async || {
            let pairs = self.pairs().await?;
            if ids != pairs.ids {
                (ends, ids) = (self.bounds(&pairs.theirs, Bound::HighWatermark).await?, pairs.ids.clone());
            }
            self.reach(&pairs, &ends).await?;
            self.copy_groups().await
        };
        let outcome = self.persist(attempt).await?;
        self.check_choice(false)?;
        Ok(outcome.map_or_else(Progress::Waiting, |groups| self.done("caught up", Some(groups))))
    }

    /// Checks, by new answers alone, that nothing would be lost. Returns the partitions and the groups.
    async fn check_level(&self, accepted: &[Concern]) -> Result<(Vec<PartitionId>, CopiedGroups)> {
        let pairs = self.pairs().await?;
        let Pairs { ids, theirs, ours } = &pairs;
        let first = |holds: &dyn Fn(usize) -> bool, what: &str| {
            (0..ids.len()).find(|at| !holds(*at)).map_or(Ok(()), |at| Err(format!("{} {what}", ours[at])))
        };
        let ends = self.bounds(theirs, Bound::HighWatermark).await?;
        let copied = self.reach(&pairs, &ends).await?;
        let stable = self.bounds(theirs, Bound::LastStable).await?;
        first(&|at| stable[at] >= ends[at], "has an open transaction at the source")?;
        let (starts, trimmed) =
            (self.bounds(theirs, Bound::Start).await?, self.bounds(ours, Bound::Start).await?);
        first(&|at| trimmed[at] >= starts[at], "still has records that the source has deleted")?;
        let has_not_grown = async || {
            let again = self.bounds(theirs, Bound::HighWatermark).await?;
            first(
                &|at| again[at] == ends[at] && copied[at] == ends[at],
                "still changes at the source: stop its producers",
            )
        };
        has_not_grown().await?;
        let groups = self.copy_groups().await?;
        leftovers::check(&groups.leftovers, accepted)?;
        // A leader may not have noticed yet that the source has other records up to the same end.
        let image = self.node.world.image();
        let epochs = Vec::from_iter(
            (0..ids.len()).map(|at| epoch_to_ask(image.mirrors.partition(ids[at]), ends[at], &theirs[at])),
        );
        for (at, answer) in epoch_ends(&self.node.world, theirs, &epochs).await.into_iter().enumerate() {
            check_epoch_end(&theirs[at], epochs[at], answer?, ends[at])?;
        }
        has_not_grown().await?;
        Ok((pairs.ids, groups))
    }

    /// No wait mends these.
    fn check_topics(&self, accepted: &[Concern]) -> Result<()> {
        let left = self.left_of_topics(|state| *state == CopyState::Copying);
        leftovers::check(&left, accepted).map_err(|why| format!("nothing is promoted: {why}"))
    }

    pub async fn promote(&self, accepts_loss: bool, accepted: &[Concern]) -> Result<Progress> {
        self.check_choice(accepts_loss)?;
        let accepted = if accepts_loss { &Concern::ALL } else { accepted };
        self.check_topics(accepted)?;
        let (world, image) = (&self.node.world, self.node.world.image());
        let open = self
            .chosen(&image)
            .filter(|(_, state)| matches!(state, CopyState::Copying | CopyState::Failed(_)));
        let (mut topics, mut copied) = (Vec::from_iter(open.map(|(topic, _)| topic.id)), None);
        if !accepts_loss && !topics.is_empty() {
            let (partitions, groups) = match self.persist(async || self.check_level(accepted).await).await? {
                Ok(level) => level,
                Err(why) => return Ok(Progress::Waiting(format!("nothing is promoted: {why}"))),
            };
            self.check_choice(false)?;
            self.check_topics(accepted)?;
            topics = partitions.iter().map(|partition| partition.topic).collect();
            topics.dedup();
            copied = Some(groups);
        }
        for some in topics.chunks(PROMOTED_AT_ONCE_MAX) {
            if let Err(why) =
                self.node.propose(MirrorChange::Promote { topics: some.into(), accepts_loss }).await
            {
                return Ok(Progress::Waiting(format!("the promotion may not have begun: {why}")));
            }
        }
        loop {
            let image = world.image();
            let Some((topic, _)) =
                self.chosen(&image).find(|(_, state)| matches!(state, CopyState::Promoting(_)))
            else {
                let promoted =
                    self.chosen(&image).filter(|(topic, _)| !image.mirrors.is_read_only(topic.id)).count();
                return Ok(self.done(&format!("promoted {}", count(promoted, "topic")), copied));
            };
            if self.deadline <= world.now() {
                return Ok(Progress::Waiting(format!(
                    "the promotion goes on by itself, and topic '{}' waits for its replicas",
                    topic.name
                )));
            }
            world.sleep(TICK).await;
        }
    }

    pub async fn recopy(&self, accepts_loss: bool) -> Result<Progress> {
        self.check_choice(true)?;
        let (layout, image) = (self.source.refresh(&self.node.world).await?, self.node.world.image());
        let mut changes = Vec::new();
        for (topic, _) in self.chosen(&image).filter(|(_, state)| matches!(state, CopyState::Failed(_))) {
            let source = layout.topic(&topic.name)?;
            for index in indexes(topic.partitions.len()).filter(|_| !accepts_loss) {
                if let Some(why) = recopy::loss(self.node, (&image, &layout), topic, index).await? {
                    return Err(format!(
                        "nothing is copied again: {why}. Save what you need of the copy, and then add --accept-loss"
                    ));
                }
            }
            let (first_epoch, partitions) = (topics::first_epoch(source)?, source.leaders.len() as u32);
            changes.push(MirrorChange::Recopy {
                topic: topic.id,
                source_id: source.id,
                first_epoch,
                partitions,
            });
        }
        if changes.is_empty() {
            return Err(format!("none of these copies of mirror {} has failed", self.spec.name));
        }
        let mut words =
            vec![format!("mirror {} copies {} again", self.spec.name, count(changes.len(), "topic"))];
        for change in changes {
            self.node.propose(change).await?;
        }
        // A promotion with `--accept-loss` would keep the settings that the source had when the copy failed.
        words.extend(
            topics::align(self.node, &self.spec, &layout, &|name| is_chosen(&self.patterns, name))
                .await
                .err(),
        );
        Ok(Progress::Done(words.join("; ")))
    }
}
