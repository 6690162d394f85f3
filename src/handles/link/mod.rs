//! Forwards operations to the replicas of one topic on another node. Each is answered exactly once.
//!
//! Nothing waits for an earlier answer. When the metadata has another leader for a partition, its operations fail at
//! once as doubtful, since a silent node closes no connection.

#![expect(clippy::disallowed_types, reason = "driver: any thread sends, and no I/O happens under the lock")]

pub(super) mod requests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionIndex, Revision, TopicId};
use highwater_shards::mail::{Answer, Op, PartitionError, Token};
use highwater_shards::reactor::outside::Answers;
use tokio::sync::{Notify, watch};

use self::requests::{Append, KafkaCalls, Reply, TopicCalls};
use super::connection::PipelinedConnection;
use super::pool::{Lease, Pool, Tenant};
use crate::metadata::image::Image;

/// A request takes further partitions' batches up to this size.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Who leads a partition in which epoch. `None` if there is no such partition.
pub(super) type Leadership = Option<(Option<NodeId>, LeaderEpoch)>;

pub(super) fn leadership(image: &Image, topic: TopicId, index: PartitionIndex) -> Leadership {
    image.topic_by_id(topic)?.partition(index).map(|state| (state.leader, state.leader_epoch))
}

/// An operation, with what its sender has chosen the node by.
pub(super) struct FarOp {
    pub index: PartitionIndex,
    pub token: Token,
    pub leadership: Leadership,
    pub revision: Revision,
    pub op: Op,
}

/// The size of its batches, its appends, and its connection.
type GatheredRequest = (usize, Vec<(Append, Reply)>, KafkaCalls);

pub(super) struct Link(Arc<Shared>);

struct Shared {
    topic: TopicCalls,
    node: NodeId,
    pool: Arc<Pool>,
    tenant: Tenant,
    /// For the operations that may wait for more than their partition, such as the polls of a queue.
    private: OnceLock<PipelinedConnection>,
    answers: Arc<dyn Answers>,
    state: Mutex<State>,
    /// Wakes the link's task.
    work: Arc<Notify>,
}

#[derive(Default)]
struct State {
    /// The newest metadata that `pending` has been compared with.
    image: Arc<Image>,
    last: u64,
    pending: BTreeMap<u64, PendingOp>,
    /// The appends that the task gathers into its next requests.
    appends: Vec<(u64, Append, KafkaCalls)>,
    /// The connections of `pending`: this link's own, and those that it shares for one partition.
    own_lease: Weak<Lease>,
    shared_leases: BTreeMap<PartitionIndex, Weak<Lease>>,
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
    lease: Option<Arc<Lease>>,
}

impl PendingOp {
    fn is_outdated(&self, image: &Image, topic: TopicId) -> bool {
        image.revision > self.revision && leadership(image, topic, self.index) != self.leadership
    }
}

impl Link {
    pub fn new(topic: TopicCalls, node: NodeId, answers: &Arc<dyn Answers>) -> Self {
        let (mut images, pool) = (topic.env.images.clone(), topic.env.pools.of(node));
        let state = State { image: Arc::clone(&images.borrow_and_update()), ..State::default() };
        let shared = Arc::new(Shared {
            topic,
            node,
            tenant: pool.new_handle(),
            pool,
            private: OnceLock::new(),
            answers: Arc::clone(answers),
            state: Mutex::new(state),
            work: Arc::default(),
        });
        shared.topic.env.spawn(run(Arc::downgrade(&shared), Arc::clone(&shared.work), images));
        Self(shared)
    }

    /// Returns whether an answer will come.
    pub fn send(&self, FarOp { index, token, leadership, revision, op }: FarOp) -> bool {
        let (shared, doubt) = (&self.0, Answer::refusal(&op, PartitionError::TimedOut));
        let mut pending = PendingOp { token, index, leadership, revision, doubt, lease: None };
        let mut state = shared.lock();
        if state.has_stopped || pending.is_outdated(&state.image, shared.topic.id) {
            return false;
        }
        pending.lease = shared.lease(&mut state, index, &op);
        let calls = shared.calls(pending.lease.as_deref());
        state.last += 1;
        let (number, is_idle) = (state.last, state.pending.is_empty());
        state.pending.insert(number, pending);
        match Append::try_from_op(index, op) {
            // Others will follow, and share a request.
            Ok(append) if !is_idle => {
                state.appends.push((number, append, calls));
                drop(state);
                shared.work.notify_one();
            }
            Ok(append) => {
                drop(state);
                calls.append(vec![(append, shared.reply(number))]);
            }
            Err(op) => {
                drop(state);
                calls.send(index, op, shared.reply(number));
            }
        }
        true
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.pool.leave(self.tenant);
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

    /// Chooses a connection of the pool. A partition stays on one while it has operations there, which keeps their order.
    fn lease(&self, state: &mut State, index: PartitionIndex, op: &Op) -> Option<Arc<Lease>> {
        let acks = match op {
            Op::Call(_) | Op::InTransaction(..) => return None,
            Op::Append { acks, .. } => Some(*acks),
            _ => None,
        };
        let in_use =
            state.shared_leases.get(&index).and_then(Weak::upgrade).or_else(|| state.own_lease.upgrade());
        Some(in_use.unwrap_or_else(|| {
            let (env, tenants) =
                (&self.topic.env, [self.tenant, Tenant::Partition(self.topic.id, index, acks)]);
            let (lease, is_own) =
                self.pool.lease(env.now(), tenants, || env.connection_with(self.node, true));
            let lease = Arc::new(lease);
            let known =
                if is_own { &mut state.own_lease } else { state.shared_leases.entry(index).or_default() };
            *known = Arc::downgrade(&lease);
            lease
        }))
    }

    fn calls(&self, lease: Option<&Lease>) -> KafkaCalls {
        let private = || self.private.get_or_init(|| self.topic.env.connection(self.node));
        KafkaCalls::new(&self.topic, lease.map_or_else(private, Lease::connection).clone())
    }

    /// Returns what passes an operation's answer on, unless it has got one.
    fn reply(self: &Arc<Self>, number: u64) -> Reply {
        // What was sent is finished, also without its link: a dropped worker's last calls release its jobs.
        let shared = Arc::clone(self);
        Box::new(move |answer| {
            let pending = shared.lock().pending.remove(&number);
            if let Some(pending) = pending {
                pending.lease.into_iter().for_each(|lease| lease.on_moved(shared.topic.env.now()));
                shared.answers.on_answer(pending.token, answer);
            }
        })
    }

    fn send_appends(self: &Arc<Self>) {
        let appends = std::mem::take(&mut self.lock().appends);
        // A request names each partition once, so a partition's next batch goes into a later one.
        let mut requests: Vec<GatheredRequest> = Vec::new();
        let mut places = BTreeMap::new();
        for (number, append, calls) in appends {
            let first = places.get(&append.index).map_or(0, |place| place + 1);
            let fitting = requests[first..].iter().position(|(bytes, others, on)| {
                bytes + append.records.len() <= REQUEST_BYTES_MAX
                    && others[0].0.shares_request(&append)
                    && on.connection.is(&calls.connection)
            });
            let place = fitting.map_or(requests.len(), |at| first + at);
            requests.extend(fitting.is_none().then(|| (0, Vec::new(), calls)));
            places.insert(append.index, place);
            requests[place].0 += append.records.len();
            requests[place].1.push((append, self.reply(number)));
        }
        requests.into_iter().for_each(|(_, appends, calls)| calls.append(appends));
    }

    /// Answers operations whose node may be silent. Later requests would wait behind them, also after its return.
    fn give_up(&self, ops: impl IntoIterator<Item = PendingOp>) {
        let retire = |op: PendingOp| {
            op.lease.iter().for_each(|lease| self.pool.retire(lease));
            (op.token, op.doubt)
        };
        for (token, doubt) in Vec::from_iter(ops.into_iter().map(retire)) {
            self.answers.on_answer(token, doubt);
        }
    }

    fn on_image(&self, image: Arc<Image>) {
        let mut state = self.lock();
        let State { pending, appends, .. } = &mut *state;
        let outdated: Vec<u64> =
            pending.iter().filter(|(_, op)| op.is_outdated(&image, self.topic.id)).map(|(n, _)| *n).collect();
        let failed = Vec::from_iter(outdated.iter().filter_map(|number| pending.remove(number)));
        appends.retain(|(number, ..)| pending.contains_key(number));
        if !failed.is_empty() && pending.is_empty() {
            self.private.get().into_iter().for_each(PipelinedConnection::abort);
        }
        let _before = std::mem::replace(&mut state.image, image);
        drop(state);
        self.give_up(failed);
    }

    fn on_stop(&self) {
        let mut state = self.lock();
        state.has_stopped = true;
        let failed = std::mem::take(&mut state.pending);
        drop(state);
        self.private.get().into_iter().for_each(PipelinedConnection::abort);
        self.give_up(failed.into_values());
    }
}
