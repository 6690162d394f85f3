//! Cluster events, as observed by the embedded node.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use highwater_base::fork::Owner;
use highwater_base::handle::on_any_thread;
use highwater_shards::ids::NodeId;
use tokio::sync::watch;

use super::handle_env::HandleEnv;
use crate::handle::{Error, Result, until_stopped, wait_on, wait_on_for};
use crate::metadata::image::{Image, Topic};

/// A change in the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the fields of a change name themselves")]
pub enum Event {
    /// The partition has a new leader, a new leader epoch, or no leader. After a crash, the new leader compares its log
    /// with the others before it serves. Producers and consumers wait for that.
    LeaderChanged { topic: Arc<str>, partition: u32, leader: Option<NodeId>, epoch: u32 },
    /// The partition's set of in-sync replicas changed.
    IsrChanged { topic: Arc<str>, partition: u32, isr: Vec<NodeId> },
    /// There is a new topic.
    TopicCreated { topic: Arc<str> },
    /// The topic and its records were deleted.
    TopicDeleted { topic: Arc<str> },
    /// The node died, stopped, or was removed.
    NodeLeft { node: NodeId },
    /// The node started or resumed serving.
    NodeCame { node: NodeId },
}

/// A stream of the cluster changes that occur after its creation. Events do not pile up: a slow reader sees only the
/// net change since its last read, and misses intermediate states.
pub struct Events {
    seen: Arc<Image>,
    queue: VecDeque<Event>,
    watcher: ImageWatcher,
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}

impl Events {
    #[doc(hidden)]
    pub fn new(env: &HandleEnv) -> Self {
        let mut images = env.images.clone();
        let seen = Arc::clone(&images.borrow_and_update());
        Self { watcher: ImageWatcher::new(images), seen, queue: VecDeque::new() }
    }

    /// Returns the next change, as soon as there is one.
    #[expect(clippy::should_implement_trait, reason = "an iterator could not be awaited")]
    pub fn next(&mut self) -> NextChange<'_> {
        NextChange(Box::pin(std::future::poll_fn(|cx| self.poll(cx))))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Event>> {
        loop {
            if let Some(event) = self.queue.pop_front() {
                return Poll::Ready(Ok(event));
            }
            let new = std::task::ready!(self.watcher.poll(cx))?;
            differences(&self.seen, &new, |event| self.queue.push_back(event));
            self.seen = new;
        }
    }
}

/// Yields what [`Events::next`] does, and ends with the engine.
impl Stream for Events {
    type Item = Result<Event>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll(cx).map(until_stopped)
    }
}

type ImageReceiver = watch::Receiver<Arc<Image>>;

/// Waits for metadata that a receiver has not seen.
pub(super) struct ImageWatcher(Pin<Box<dyn Future<Output = (bool, ImageReceiver)> + Send + Sync>>, Owner);

impl ImageWatcher {
    pub fn new(mut images: ImageReceiver) -> Self {
        Self(
            Box::pin(on_any_thread(async move { (images.changed().await.is_ok(), images) })),
            Owner::default(),
        )
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Arc<Image>>> {
        if self.1.is_parent() {
            return Poll::Ready(Err(Error::stopped()));
        }
        let (is_running, mut images) = std::task::ready!(self.0.as_mut().poll(cx));
        let image = Arc::clone(&images.borrow_and_update());
        *self = Self::new(images);
        Poll::Ready(is_running.then_some(image).ok_or_else(Error::stopped))
    }
}

/// A future that resolves to the next change. Await it, or block on it with [`NextChange::wait`].
#[must_use = "nothing is looked for before somebody waits"]
pub struct NextChange<'a>(Pin<Box<dyn Future<Output = Result<Event>> + Send + 'a>>);

impl fmt::Debug for NextChange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NextChange")
    }
}

impl NextChange<'_> {
    /// Blocks this thread until something changes.
    ///
    /// # Errors
    /// Fails if the engine has stopped.
    pub fn wait(self) -> Result<Event> {
        wait_on(self.0)
    }

    /// Blocks this thread until something changes, or returns `None` after `time`.
    pub fn wait_for(mut self, time: Duration) -> Option<Result<Event>> {
        wait_on_for(&mut self.0, time)
    }
}

impl Future for NextChange<'_> {
    type Output = Result<Event>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

/// Calls `tell` for each difference between two metadata images. Unchanged topics are skipped.
fn differences(old: &Image, new: &Image, mut tell: impl FnMut(Event)) {
    for (id, info) in &new.nodes {
        if !info.fenced && !old.serves(*id) {
            tell(Event::NodeCame { node: *id });
        }
    }
    for (id, info) in &old.nodes {
        if !info.fenced && !new.serves(*id) {
            tell(Event::NodeLeft { node: *id });
        }
    }
    for topic in old.topics().filter(|topic| new.topic_by_id(topic.id).is_none()) {
        tell(Event::TopicDeleted { topic: Arc::clone(&topic.name) });
    }
    for topic in new.topics() {
        match old.topic_by_id(topic.id) {
            Some(before) if Arc::ptr_eq(before, topic) => {}
            Some(before) => changes_of(before, topic, &mut tell),
            None => tell(Event::TopicCreated { topic: Arc::clone(&topic.name) }),
        }
    }
}

fn changes_of(old: &Topic, new: &Topic, tell: &mut impl FnMut(Event)) {
    for ((partition, before), after) in (0..).zip(&old.partitions).zip(&new.partitions) {
        let topic = || Arc::clone(&new.name);
        if (before.leader, before.leader_epoch) != (after.leader, after.leader_epoch) {
            let (leader, epoch) = (after.leader, after.leader_epoch.0);
            tell(Event::LeaderChanged { topic: topic(), partition, leader, epoch });
        }
        if before.isr != after.isr {
            tell(Event::IsrChanged { topic: topic(), partition, isr: after.isr.clone() });
        }
    }
}

#[cfg(test)]
mod tests {
    use highwater_shards::ids::{LeaderEpoch, TopicId};

    use super::*;
    use crate::metadata::image::{NodeInfo, PartitionState};

    fn image(leader: u32, epoch: u32, isr: &[u32], serving: &[u32]) -> Image {
        let mut image = Image::default();
        for id in 1..=3 {
            let info = NodeInfo { id: NodeId(id), fenced: !serving.contains(&id), ..NodeInfo::default() };
            image.nodes.insert(NodeId(id), Arc::new(info));
        }
        let state = PartitionState {
            leader: Some(NodeId(leader)),
            leader_epoch: LeaderEpoch(epoch),
            isr: isr.iter().copied().map(NodeId).collect(),
            ..PartitionState::default()
        };
        let partitions = [PartitionState::default(), state].into_iter().collect();
        image.put_topic(Topic { id: TopicId(7), name: "orders".into(), partitions, config: Arc::default() });
        image
    }

    #[test]
    fn each_change_is_told_once() {
        let events_between = |old: &Image, new: &Image| {
            let mut all = Vec::new();
            differences(old, new, |event| all.push(event));
            all
        };
        let (before, after) = (image(1, 4, &[1, 2, 3], &[1, 2, 3]), image(2, 5, &[2, 3], &[2, 3]));
        assert_eq!(events_between(&before, &before.clone()), []);
        let topic: Arc<str> = "orders".into();
        let want = [
            Event::NodeLeft { node: NodeId(1) },
            Event::LeaderChanged { topic: topic.clone(), partition: 1, leader: Some(NodeId(2)), epoch: 5 },
            Event::IsrChanged { topic: topic.clone(), partition: 1, isr: vec![NodeId(2), NodeId(3)] },
        ];
        assert_eq!(events_between(&before, &after), want);
        assert_eq!(events_between(&after, &before)[0], Event::NodeCame { node: NodeId(1) });
        let mut empty = before.clone();
        empty.remove_topic(TopicId(7));
        assert_eq!(events_between(&before, &empty), [Event::TopicDeleted { topic: topic.clone() }]);
        assert_eq!(events_between(&empty, &before), [Event::TopicCreated { topic }]);
    }
}
