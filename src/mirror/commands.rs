//! What an operator asks of a mirror. Any node carries it out.

use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::image::{Image, Topic};
use highwater_metadata::mirrors::{CopyState, MirrorChange, MirrorSpec, PROMOTED_AT_ONCE_MAX};
use highwater_metadata::slots::OFFSETS_TOPIC;
use highwater_metadata::topic_config::shorten;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::time::Instant;
use serde::{Deserialize, Serialize};

use crate::groups::{self, Care, CopiedGroups};
use crate::history::{check_epoch_end, check_topic, epoch_to_ask};
use crate::names::{is_chosen, matches};
use crate::offsets::{Bound, Place, bounds, epoch_ends, indexes};
use crate::source::{Layout, Source};
use crate::{LOG, Node, NodeMirrors, Result, TICK, World, topics};

const NAME_BYTES_MAX: usize = 64;
const SILENT: &str = "the source does not answer in time";

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Also changes a mirror that exists.
    Create(MirrorSpec),
    /// Waits until the copies have the records and the groups' offsets that the source has now.
    Sync {
        mirror: String,
        topics: Vec<String>,
    },
    Promote {
        mirror: String,
        topics: Vec<String>,
        accepts_loss: bool,
    },
    Delete {
        mirror: String,
    },
}

/// How far an order has come, in words.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    Done(String),
    /// The time is up. The same order may be given again.
    Waiting(String),
}

fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn about_groups(CopiedGroups { count: all, differing }: &CopiedGroups) -> String {
    let mut words = format!(", with the offsets of {}", count(all - differing.len(), "group"));
    if !differing.is_empty() {
        let names = Vec::from_iter(differing.iter().take(10).map(|name| shorten(name))).join(", ");
        words += &format!(
            "; {} kept other offsets, from consumers in this cluster: {names}",
            count(differing.len(), "group")
        );
    }
    words
}

fn about_skipped(skipped: &[Arc<str>]) -> String {
    let words = |first| {
        format!(
            "; it does not copy {} that this cluster has already, such as {first}",
            count(skipped.len(), "topic")
        )
    };
    skipped.first().map(words).unwrap_or_default()
}

impl<W: World> NodeMirrors<W> {
    /// An error is one that waiting does not mend.
    pub async fn carry_out(&self, order: Order, timeout: Duration) -> Result<Progress> {
        let (node, deadline) = (&*self.node, self.world().now() + timeout);
        let progress = match order {
            Order::Create(spec) => create(node, spec, deadline).await?,
            Order::Sync { mirror, topics } => {
                Switch::new(self, &mirror, topics, deadline).await?.sync().await?
            }
            Order::Promote { mirror, topics, accepts_loss } => {
                Switch::new(self, &mirror, topics, deadline).await?.promote(accepts_loss).await?
            }
            Order::Delete { mirror } => {
                find(node, &mirror).await?;
                node.propose(MirrorChange::Delete(mirror.clone())).await?;
                Progress::Done(format!("mirror {mirror} is deleted, and its topics stay"))
            }
        };
        if let Progress::Done(done) = &progress {
            tracing::info!(target: LOG, "{}", done.escape_debug());
        }
        Ok(progress)
    }
}

async fn find<W: World>(node: &Node<W>, name: &str) -> Result<Arc<MirrorSpec>> {
    // Another node may just have created it.
    if node.world.image().mirrors.spec(name).is_none() {
        node.world.sleep(10 * TICK).await;
    }
    node.world.image().mirrors.spec(name).cloned().ok_or_else(|| crate::status::unknown(name))
}

async fn create<W: World>(node: &Node<W>, mut spec: MirrorSpec, deadline: Instant) -> Result<Progress> {
    let name = spec.name.clone();
    // It names a file.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
        return Err(format!("a mirror's name has 1 to {NAME_BYTES_MAX} letters, digits, '-' and '_'"));
    }
    if let Some(odd) = spec.topics.iter().find(|pattern| {
        *pattern == ".*" || !pattern.bytes().all(|byte| is_plain(byte) || b".*".contains(&byte))
    }) {
        return Err(format!(
            "{:?} is not read as a regular expression: `*` alone stands for any text, and commas part the names",
            shorten(odd)
        ));
    }
    if spec.topics.is_empty() || spec.bytes_per_second.is_some_and(|rate| rate < 1024) {
        return Err("a mirror needs topics, and a throttle at least 1 KiB a second".into());
    }
    let layout =
        node.before(deadline, Source::new(&name, None).refresh(&node.world)).await.ok_or(SILENT)??;
    if *layout.cluster_id == *node.world.image().cluster_id {
        return Err(format!("{name}.yaml leads to this cluster itself"));
    }
    spec.cluster_id.clone_from(&layout.cluster_id);
    let verb = if node.world.image().mirrors.spec(&name).is_some() { "changed" } else { "created" };
    node.propose(MirrorChange::Define(spec.clone())).await?;
    let aligned = node.before(deadline, topics::align(node, &spec, &layout, &|_| true)).await;
    let image = node.world.image();
    let mut words = vec![format!(
        "mirror {name} is {verb}, with {}",
        count(image.mirrors.copies_of(&name).count(), "topic")
    )];
    let is_idle = |pattern: &&String| {
        !layout.topics.keys().any(|topic| is_chosen(std::slice::from_ref(pattern), topic))
    };
    words.extend(
        spec.topics
            .iter()
            .filter(is_idle)
            .map(|pattern| format!("no topic that its user may read matches {pattern} yet")),
    );
    words.extend(aligned.and_then(Result::err));
    Ok(Progress::Done(words.join("; ") + &about_skipped(&topics::skipped(&spec, &layout, &image))))
}

/// The partitions of the chosen copies, on both sides.
#[derive(Default)]
struct Pairs {
    ids: Vec<PartitionId>,
    theirs: Vec<Place>,
    ours: Vec<Place>,
}

/// The steps with which clients are switched over to some topics of a mirror.
struct Switch<'a, W> {
    node: &'a Node<W>,
    spec: Arc<MirrorSpec>,
    patterns: Vec<String>,
    source: Source,
    deadline: Instant,
}

impl<'a, W: World> Switch<'a, W> {
    async fn new(
        all: &'a NodeMirrors<W>,
        mirror: &str,
        patterns: Vec<String>,
        deadline: Instant,
    ) -> Result<Self> {
        if patterns.is_empty() {
            return Err("name some topics, or '*' for all".into());
        }
        let spec = find(&all.node, mirror).await?;
        all.tick();
        // It knows the brokers, but no late answer to the periodic job replaces one of its own.
        let source =
            all.running.borrow().iter().map(|of| &*of.source).find(|of| *of.name == *mirror).cloned();
        Ok(Self {
            node: &all.node,
            source: source.ok_or_else(|| crate::status::unknown(mirror))?,
            spec,
            patterns,
            deadline,
        })
    }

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

    /// Repeats `attempt` until it succeeds. The inner error is why it last did not, when the time is up.
    async fn persist<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<Result<T>> {
        let mut why = SILENT.to_owned();
        loop {
            self.check_choice(false)?;
            match self.node.before(self.deadline, attempt()).await {
                Some(Ok(outcome)) => return Ok(Ok(outcome)),
                Some(Err(newer)) => why = newer,
                None => return Ok(Err(why)),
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

    async fn copy_groups(&self) -> Result<CopiedGroups> {
        // From here on, no offset that was read earlier, or lowered further, replaces one of these.
        self.node.propose(MirrorChange::NextOffsetsRound).await?;
        let before = self.source.layout();
        let copied = groups::copy(
            self.node,
            &self.spec,
            &before,
            &|name| is_chosen(&self.patterns, name),
            Care::Complete,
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

    /// The source must not be switched off for topics that were never copied.
    fn done(&self, what: &str) -> Progress {
        let mut skipped = topics::skipped(&self.spec, &self.source.layout(), &self.node.world.image());
        skipped.retain(|name| is_chosen(&self.patterns, name));
        Progress::Done(format!("mirror {} has {what}{}", self.spec.name, about_skipped(&skipped)))
    }

    async fn sync(&self) -> Result<Progress> {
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
        Ok(self.persist(attempt).await?.map_or_else(Progress::Waiting, |groups| {
            self.done(&format!("caught up{}", about_groups(&groups)))
        }))
    }

    /// Checks, by new answers alone, that nothing would be lost. Returns the partitions and the groups.
    async fn check_level(&self) -> Result<(Vec<PartitionId>, CopiedGroups)> {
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

    async fn promote(&self, accepts_loss: bool) -> Result<Progress> {
        self.check_choice(accepts_loss)?;
        let (world, image) = (&self.node.world, self.node.world.image());
        let open = self
            .chosen(&image)
            .filter(|(_, state)| matches!(state, CopyState::Copying | CopyState::Failed(_)));
        let (mut topics, mut with) = (Vec::from_iter(open.map(|(topic, _)| topic.id)), String::new());
        if !accepts_loss && !topics.is_empty() {
            let (partitions, groups) = match self.persist(async || self.check_level().await).await? {
                Ok(level) => level,
                Err(why) => return Ok(Progress::Waiting(format!("nothing is promoted: {why}"))),
            };
            self.check_choice(false)?;
            topics = partitions.iter().map(|partition| partition.topic).collect();
            topics.dedup();
            with = about_groups(&groups);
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
                return Ok(self.done(&format!("promoted {}{with}", count(promoted, "topic"))));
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
}
