//! Forwards operations to the replicas of one topic on another node. Each is answered exactly once.
//!
//! Nothing waits for an earlier answer. When the metadata has another leader for a partition, its operations fail at
//! once as doubtful, since a silent node closes no connection.

#![expect(clippy::disallowed_types, reason = "driver: any thread sends, and no I/O happens under the lock")]

pub(super) mod requests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionIndex, Revision, TopicId};
use highwater_shards::mail::{Answer, Op, PartitionError, Token};
use highwater_shards::reactor::outside::Answers;
use tokio::sync::{Notify, watch};

use self::requests::{Append, KafkaCalls, Reply};
use super::handle_env::HandleEnv;
use crate::metadata::image::{Image, Topic};

/// A request takes further partitions' batches up to this size.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Who leads a partition in which epoch. `None` if there is no such partition.
pub(super) type Leadership = Option<(Option<NodeId>, LeaderEpoch)>;

pub(super) fn leadership(image: &Image, topic: TopicId, index: PartitionIndex) -> Leadership {
    image.topic_by_id(topic)?.partition(index).map(|state| (state.leader, state.leader_epoch))
}

pub(super) struct Link(Arc<Shared>);

struct Shared {
    calls: KafkaCalls,
    answers: Arc<dyn Answers>,
    state: Mutex<State>,
    /// Wakes the link's task.
    work: Arc<Notify>,
}

struct State {
    /// The newest metadata that `pending` has been compared with.
    image: Arc<Image>,
    last: u64,
    pending: BTreeMap<u64, PendingOp>,
    /// The appends that the task gathers into its next requests.
    appends: Vec<(u64, Append)>,
    has_stopped: bool,
}

struct PendingOp {
    token: Token,
    index: PartitionIndex,
    /// What its sender knew, and from which metadata.
    leadership: Leadership,
    revision: Revision,
    /// Its answer if the leader is replaced.
    doubt: Answer,
}

impl PendingOp {
    fn is_outdated(&self, image: &Image, topic: TopicId) -> bool {
        image.revision > self.revision && leadership(image, topic, self.index) != self.leadership
    }
}

impl Link {
    pub fn new(env: &Arc<HandleEnv>, node: NodeId, topic: &Topic, answers: &Arc<dyn Answers>) -> Self {
        let mut images = env.images.clone();
        let image = Arc::clone(&images.borrow_and_update());
        let state =
            State { image, last: 0, pending: BTreeMap::new(), appends: Vec::new(), has_stopped: false };
        let shared = Arc::new(Shared {
            calls: KafkaCalls::new(env, node, topic),
            answers: Arc::clone(answers),
            state: Mutex::new(state),
            work: Arc::default(),
        });
        env.spawn(run(Arc::downgrade(&shared), Arc::clone(&shared.work), images));
        Self(shared)
    }

    /// Returns whether an answer will come. `image` is what the sender has chosen the node by.
    pub fn send(&self, image: &Image, index: PartitionIndex, token: Token, op: Op) -> bool {
        let (shared, topic) = (&self.0, self.0.calls.topic_id);
        let (leadership, doubt) =
            (leadership(image, topic, index), Answer::refusal(&op, PartitionError::TimedOut));
        let pending = PendingOp { token, index, leadership, revision: image.revision, doubt };
        let mut state = shared.lock();
        if state.has_stopped || pending.is_outdated(&state.image, topic) {
            return false;
        }
        state.last += 1;
        let (number, is_idle) = (state.last, state.pending.is_empty());
        state.pending.insert(number, pending);
        match Append::try_from_op(index, op) {
            // Others will follow, and share a request.
            Ok(append) if !is_idle => {
                state.appends.push((number, append));
                drop(state);
                shared.work.notify_one();
            }
            Ok(append) => {
                drop(state);
                shared.calls.append(vec![(append, shared.reply(number))]);
            }
            Err(op) => {
                drop(state);
                shared.calls.send(index, op, shared.reply(number));
            }
        }
        true
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.work.notify_one();
    }
}

async fn run(shared: Weak<Shared>, work: Arc<Notify>, mut images: watch::Receiver<Arc<Image>>) {
    loop {
        let changed = tokio::select! {
            biased;
            changed = images.changed() => Some(changed),
            () = work.notified() => None,
        };
        let Some(shared) = shared.upgrade() else { return };
        match changed {
            None => shared.send_appends(),
            Some(Ok(())) => {
                let image = Arc::clone(&images.borrow_and_update());
                shared.on_image(image);
            }
            Some(Err(_)) => return shared.on_stop(),
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns what passes an operation's answer on, unless it has got one.
    fn reply(self: &Arc<Self>, number: u64) -> Reply {
        // What was sent is finished, also without its link: a dropped worker's last calls release its jobs.
        let shared = Arc::clone(self);
        Box::new(move |answer| {
            let pending = shared.lock().pending.remove(&number);
            if let Some(pending) = pending {
                shared.answers.on_answer(pending.token, answer);
            }
        })
    }

    fn send_appends(self: &Arc<Self>) {
        let appends = std::mem::take(&mut self.lock().appends);
        // A request names each partition once, so a partition's next batch goes into a later one.
        let mut requests: Vec<(usize, Vec<(Append, Reply)>)> = Vec::new();
        let mut places = BTreeMap::new();
        for (number, append) in appends {
            let first = places.get(&append.index).map_or(0, |place| place + 1);
            let fits = |(bytes, others): &(usize, Vec<(Append, Reply)>)| {
                bytes + append.records.len() <= REQUEST_BYTES_MAX && others[0].0.shares_request(&append)
            };
            let place = requests[first..].iter().position(fits).map_or(requests.len(), |at| first + at);
            requests.resize_with(requests.len().max(place + 1), Default::default);
            places.insert(append.index, place);
            requests[place].0 += append.records.len();
            requests[place].1.push((append, self.reply(number)));
        }
        requests.into_iter().for_each(|(_, appends)| self.calls.append(appends));
    }

    fn on_image(&self, image: Arc<Image>) {
        let mut state = self.lock();
        let State { pending, appends, .. } = &mut *state;
        let outdated: Vec<u64> = pending
            .iter()
            .filter(|(_, op)| op.is_outdated(&image, self.calls.topic_id))
            .map(|(n, _)| *n)
            .collect();
        let failed = Vec::from_iter(outdated.iter().filter_map(|number| pending.remove(number)));
        appends.retain(|(number, _)| pending.contains_key(number));
        // If the node is silent, later requests would wait behind these, also after its return.
        if !failed.is_empty() && pending.is_empty() {
            self.calls.connection.abort();
        }
        let _before = std::mem::replace(&mut state.image, image);
        drop(state);
        failed.into_iter().for_each(|op| self.answers.on_answer(op.token, op.doubt));
    }

    fn on_stop(&self) {
        let mut state = self.lock();
        state.has_stopped = true;
        let failed = std::mem::take(&mut state.pending);
        drop(state);
        self.calls.connection.abort();
        failed.into_values().for_each(|op| self.answers.on_answer(op.token, op.doubt));
    }
}
