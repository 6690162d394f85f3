//! Sends the batches that are ready, and takes over what their queues have ended.

use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::PartitionIndex;
use highwater_shards::mail::{Op, PartitionError, Token};
use highwater_shards::time::Instant;

use super::notices::{Due, Notice};
use super::{Sender, State};
use crate::handle::{Error, Result};
use crate::handle_env::ProducerIdAndEpoch;
use crate::pool::NO_DESCRIPTORS;
use crate::producer::send_queue::PartitionSendQueue;

/// How long a batch may wait for replication before it is sent again.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Backoff after a failure to get a producer id.
const IDENTITY_RETRY: Duration = Duration::from_millis(20);
/// Spare memory that was not needed for so long is freed, so that an idle producer keeps none.
const SPARES_KEPT_FOR: Duration = Duration::from_secs(60);

/// The time for which a quota has held any partition back, and the end of the last pause.
#[derive(Default)]
pub(super) struct Pause {
    pub total: Duration,
    pub until: Instant,
}

impl Sender {
    /// Ends the linger of all batches.
    pub(super) fn send_all(&self, state: &mut State) {
        // A partition that becomes idle on the way is replaced by one that has had its turn.
        for place in (0..state.busy.members().len()).rev() {
            if let Some(&index) = state.busy.members().get(place)
                && state.queues[index].0.end_linger()
            {
                self.work(state, index, self.env.now());
            }
        }
    }

    pub(super) fn end_holds(&self, state: &mut State) {
        while let Some(&index) = state.held.members().last() {
            state.queues[index].0.end_hold();
            self.work(state, index, self.env.now());
        }
    }

    /// Sends what a partition has ready, and sets its timer.
    pub(super) fn work(&self, state: &mut State, index: usize, now: Instant) {
        let queue = &mut state.queues[index].0;
        let is_held = queue.holds(now);
        state.held.set(index, is_held);
        if !is_held
            && !queue.is_idle()
            && let Err(error) = self.send(queue, index as u32, now)
        {
            self.end(state, &error);
        }
        state.take_ended(index);
        self.watch_spares(state, now);
        state.share_pause(index, now);
        let (queue, timer) = &mut state.queues[index];
        if let Some(at) = queue.poll_timeout(now) {
            self.arm(timer, at, Due::Queue(index));
        }
        if queue.has_unsent() {
            self.notices.want_answers();
        }
        if queue.needs_identity() && !queue.is_idle() {
            self.request_identity(state);
        }
    }

    fn send(&self, queue: &mut PartitionSendQueue, index: u32, now: Instant) -> Result<()> {
        let image = self.env.image();
        let topic = image.topic_by_id(self.routes.id).ok_or_else(|| Error::deleted(&self.topic))?;
        let (leader, epoch) =
            topic.partition(PartitionIndex(index)).map(|of| (of.leader, of.leader_epoch)).unwrap_or_default();
        while let Some((attempt, records)) = queue.poll_send(now, epoch) {
            let op = Op::Append {
                acks: self.acks,
                deadline: now + APPEND_TIMEOUT.min(self.options.timeout),
                records,
            };
            let token = Token(u64::from(attempt) << 32 | u64::from(index));
            if !leader.is_some_and(|leader| self.routes.submit_to(topic, &image, leader, index, token, op)) {
                self.env.mark_metadata_stale();
                queue.on_answer(now, attempt, Err(PartitionError::NotOwned));
            }
        }
        if let Some(rework) = queue.rework.take() {
            self.reworks.send((index as usize, rework));
        }
        Ok(())
    }

    pub(super) fn watch_spares(&self, state: &mut State, now: Instant) {
        if !state.spares.is_empty() {
            self.arm(&mut state.spares_timer, now + SPARES_KEPT_FOR, Due::Spares);
        }
    }

    pub(super) fn on_timer(&self, state: &mut State, index: usize) {
        // A record that waits in line may have room once its partition has a leader again.
        self.refresh(state);
        let queue = &mut state.queues[index].0;
        queue.lacks_descriptors = self.env.pools.shortage.lasts(self.env.now());
        let why = if queue.needs_identity() && queue.lacks_descriptors {
            NO_DESCRIPTORS
        } else if queue.needs_identity() {
            "the cluster has given out no producer id"
        } else {
            "the leader has not answered"
        };
        queue.on_timeout(self.env.now(), why);
        self.work(state, index, self.env.now());
    }

    pub(super) fn request_identity(&self, state: &mut State) {
        if std::mem::replace(&mut state.awaits_identity, true) {
            return;
        }
        let (notices, env) = (Arc::clone(&self.notices), Arc::clone(&self.env));
        self.env.spawn(async move {
            while notices.sender.strong_count() > 0 {
                match env.new_identity().await {
                    Err(error) if error.is_retriable() => env.sleep(IDENTITY_RETRY).await,
                    identity => return notices.send(Notice::Identity(identity)),
                }
            }
        });
    }

    pub(super) fn on_identity(&self, state: &mut State, identity: Result<ProducerIdAndEpoch>) {
        let identity = match identity {
            Ok(identity) => identity,
            Err(error) => return self.end(state, &error),
        };
        (state.identity, state.awaits_identity) = (Some(identity), false);
        for index in 0..state.queues.len() {
            state.queues[index].0.on_identity(identity);
            self.work(state, index, self.env.now());
        }
    }

    pub(super) fn end(&self, state: &mut State, error: &Error) {
        state.ended.get_or_insert_with(|| error.clone());
        for index in 0..state.queues.len() {
            let (queue, timer) = &mut state.queues[index];
            queue.fail_all(error);
            *timer = None;
            state.take_ended(index);
        }
        (state.spares, state.spares_timer) = Default::default();
        state.waiting.may_admit = true;
    }
}

impl State {
    /// A node pauses the whole connection, so a pause that one partition has heard of holds for all.
    fn share_pause(&mut self, index: usize, now: Instant) {
        let (from, until) = (self.pause.until.max(now), self.queues[index].0.throttled_until);
        if until > from {
            (self.pause.total, self.pause.until) = (self.pause.total + until.since(from), until);
            self.queues.iter_mut().for_each(|(queue, _)| queue.on_pause(now, until));
        }
    }

    fn take_ended(&mut self, index: usize) {
        let queue = &mut self.queues[index].0;
        self.busy.set(index, !queue.is_idle());
        let (own_bytes, ended) = (queue.buffered_bytes(), &mut queue.ended);
        self.waiting.may_admit |= ended.freed_bytes > 0 && !self.waiting.lines.is_empty();
        self.fill.free(own_bytes, std::mem::take(&mut ended.freed_bytes));
        self.woken.append(&mut ended.woken);
        if !ended.spent.is_empty() {
            ended.spent.drain(..).for_each(|(ticket, bytes)| self.spares.keep(ticket, bytes));
        }
        if let Some(error) = ended.error.take() {
            self.failures.add(std::mem::take(&mut ended.failed), error);
        }
    }
}
