//! One node's part in one mirror: a follower for each partition that it leads, and a fetcher for each of their brokers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::image::Image;
use highwater_metadata::mirrors::MirrorSpec;
use highwater_shards::ids::{NodeId, PartitionId, Revision};
use highwater_shards::mail::copy::CopyPhase;
use highwater_shards::time::Instant;

use crate::follower::{Follower, Stage};
use crate::groups::{self, Care};
use crate::leftovers::Leftover;
use crate::offsets::indexes;
use crate::source::Source;
use crate::status::{NodeReport, TopicFigures};
use crate::throttle::Throttle;
use crate::{LOG, Node, Peer, Result, World, audit, fetcher, topics};

const LOG_EVERY: Duration = Duration::from_secs(30);
/// A report names no more groups.
const LEFTOVERS_MAX: usize = 1000;

/// The periodic jobs, which do not wait for each other.
#[derive(Clone, Copy, PartialEq)]
enum Job {
    Layout,
    Topics,
    Groups,
    Comparisons,
}

pub struct Mirror<W> {
    pub(crate) node: Rc<Node<W>>,
    pub source: Rc<Source>,
    pub(crate) followers: RefCell<BTreeMap<PartitionId, Rc<Follower<W>>>>,
    pub throttle: Throttle,
    fetchers: RefCell<Vec<Peer>>,
    /// The metadata that `followers` follow.
    revision: Cell<Revision>,
    /// By [`Job`].
    problems: RefCell<[Option<String>; 4]>,
    /// How many groups the last round has copied, on the controller.
    groups: Cell<Option<usize>>,
    leftovers: RefCell<Vec<Leftover>>,
    log_at: Cell<Instant>,
    is_deleted: Cell<bool>,
}

impl<W: World> Mirror<W> {
    pub fn start(node: &Rc<Node<W>>, spec: &MirrorSpec) -> Rc<Self> {
        let (followers, throttle, fetchers, revision, problems, groups, leftovers, log_at, is_deleted) =
            Default::default();
        let source = Rc::new(Source::new(&spec.name, Some(spec.cluster_id.clone())));
        let this = Rc::new(Self {
            node: Rc::clone(node),
            source,
            followers,
            throttle,
            fetchers,
            revision,
            problems,
            groups,
            leftovers,
            log_at,
            is_deleted,
        });
        for job in [Job::Layout, Job::Topics, Job::Groups, Job::Comparisons] {
            node.world.spawn(Box::pin(Rc::clone(&this).repeat(job)));
        }
        this
    }

    fn spec(&self, image: &Image) -> Option<Arc<MirrorSpec>> {
        let is_own = |spec: &&Arc<MirrorSpec>| Some(&spec.cluster_id) == self.source.cluster_id.as_ref();
        image.mirrors.spec(&self.source.name).filter(is_own).cloned()
    }

    /// Begins what is due. Returns whether the mirror still exists.
    pub fn tick(self: &Rc<Self>, image: &Image) -> bool {
        let Some(spec) = self.spec(image) else {
            self.is_deleted.set(true);
            self.followers.take();
            return false;
        };
        if self.revision.replace(image.revision) != image.revision {
            self.assign(&spec, image);
        }
        let now = self.node.world.now();
        for follower in self.followers.borrow().values() {
            follower.tick(now);
            let state = follower.state.borrow();
            if let Some(place) = state.place.as_ref().filter(|_| state.stage == Stage::Unchecked) {
                self.ensure_fetcher(&place.leader);
            }
        }
        true
    }

    fn assign(&self, spec: &MirrorSpec, image: &Image) {
        let (mut before, mut followers, mut leaders) = (self.followers.take(), BTreeMap::new(), Vec::new());
        for (&id, copy) in image.mirrors.copies_of(&spec.name) {
            let (Some(topic), phase @ (CopyPhase::Copying | CopyPhase::Promoting)) =
                (image.topic_by_id(id), copy.phase())
            else {
                continue;
            };
            let is_compacted = topics::is_compacted(topic, image);
            for (index, state) in indexes(topic.partitions.len()).zip(&topic.partitions) {
                leaders.extend(state.leader.filter(|leader| !leaders.contains(leader)));
                let (id, role) = (topic.partition_id(index), (state.leader_epoch, phase));
                if state.leader == Some(self.node.settings.node) && !image.mirrors.partition(id).is_sealed {
                    let known = before.remove(&id).filter(|known| (known.epoch, known.phase) == role);
                    let follower = known.unwrap_or_else(|| {
                        Follower::new(&self.node, &self.source, &topic.name, id, role, is_compacted)
                    });
                    followers.insert(id, follower);
                }
            }
        }
        self.followers.replace(followers);
        self.throttle.set(spec.bytes_per_second.map(|rate| rate / leaders.len().max(1) as u64));
    }

    fn ensure_fetcher(self: &Rc<Self>, broker: &Peer) {
        if self.fetchers.borrow().contains(broker) {
            return;
        }
        let (this, broker) = (Rc::clone(self), broker.clone());
        self.fetchers.borrow_mut().push(broker.clone());
        self.node.fetchers.update(|count| count + 1);
        self.node.world.spawn(Box::pin(async move {
            fetcher::run(&this.node, &this.followers, &this.throttle, &broker).await;
            this.fetchers.borrow_mut().retain(|other| *other != broker);
            this.node.fetchers.update(|count| count - 1);
        }));
    }

    async fn repeat(self: Rc<Self>, job: Job) {
        let (world, interval) = (&self.node.world, self.node.settings.interval);
        let mut has_failed = false;
        while !self.is_deleted.get() {
            let problem = self.carry_out(job).await.err();
            // One failure is usual while leaders or coordinators change, on either side.
            let is_told = std::mem::replace(&mut has_failed, problem.is_some()) || job == Job::Layout;
            self.problems.borrow_mut()[job as usize] = problem.filter(|_| is_told);
            self.log_problem();
            for _ in 0..16 {
                world.sleep(interval / 16).await;
                if job == Job::Layout && self.source.is_stale.get() && !has_failed {
                    break;
                }
            }
        }
    }

    async fn carry_out(&self, job: Job) -> Result<()> {
        let (image, layout) = (self.node.world.image(), self.source.layout());
        let Some(spec) = self.spec(&image) else { return Ok(()) };
        let is_reachable =
            !layout.brokers.is_empty() && self.problems.borrow()[Job::Layout as usize].is_none();
        match job {
            Job::Layout => {
                let outcome = self.source.refresh(&self.node.world).await;
                self.followers.borrow().values().for_each(Follower::on_layout);
                outcome?;
            }
            Job::Comparisons => {
                let (followers, mut outcome) =
                    (Vec::from_iter(self.followers.borrow().values().cloned()), Ok(()));
                for follower in followers.iter().filter(|_| is_reachable) {
                    outcome = outcome.and(audit::compare(&self.node, &self.throttle, follower).await);
                }
                outcome.map_err(|why| format!("a copy is not compared with its source: {why}"))?;
            }
            _ if keeper(&image) != Some(self.node.settings.node) || !is_reachable => {
                self.groups.set(None);
                self.leftovers.take();
            }
            Job::Topics => {
                let aligned = topics::align(&self.node, &spec, &layout, &|_| true).await;
                aligned.and(topics::find_stranded(&self.node, &spec, &layout).await)?;
            }
            Job::Groups => {
                let copied =
                    groups::copy(&self.node, &spec, &layout, &|_| true, Care::Routine, &Cell::default())
                        .await?;
                self.groups.set(Some(copied.count));
                self.leftovers.replace(copied.leftovers.into_iter().take(LEFTOVERS_MAX).collect());
            }
        }
        Ok(())
    }

    fn problem(&self) -> Option<String> {
        self.problems.borrow().iter().flatten().next().cloned()
    }

    fn log_problem(&self) {
        let now = self.node.world.now();
        let of_followers = || self.followers.borrow().values().find_map(|follower| follower.problem());
        if self.log_at.get() <= now
            && let Some(problem) = self.problem().or_else(of_followers)
        {
            self.log_at.set(now + LOG_EVERY);
            tracing::warn!(target: LOG, "mirror {} waits: {problem:?}", self.source.name);
        }
    }

    pub fn report(&self) -> NodeReport {
        let mut topics: Vec<(Arc<str>, TopicFigures)> = Vec::new();
        for follower in self.followers.borrow().values() {
            match topics.last_mut().filter(|(topic, _)| *topic == follower.topic) {
                Some((_, figures)) => figures.add(&follower.figures()),
                None => topics.push((Arc::clone(&follower.topic), follower.figures())),
            }
        }
        let image = self.node.world.image();
        let skipped = self.spec(&image).map(|spec| topics::skipped(&spec, &self.source.layout(), &image));
        let (mirror, problem) = (Arc::clone(&self.source.name), self.problem());
        NodeReport {
            mirror,
            problem,
            groups: self.groups.get(),
            topics,
            skipped: skipped.unwrap_or_default(),
            leftovers: self.leftovers.borrow().clone(),
        }
    }
}

/// Returns the node that follows the topics and groups: the controller, unless it cannot reach sources.
fn keeper(image: &Image) -> Option<NodeId> {
    let running = image.nodes.keys().copied().filter(|node| image.is_active(*node));
    image
        .controller
        .into_iter()
        .chain(running)
        .find(|node| !image.lacks_sources(*node))
        .filter(|_| image.controller.is_some())
}
