//! A record whose value the program writes in place.
//!
//! A claim takes the unused memory of a batch away, and the batch is free to leave without it. If the batch is unchanged
//! at the commit, the two are joined again. Otherwise the record is copied like any other.

use std::fmt;
use std::ops::Range;

use highwater_shards::batch::{BatchWriter, HEADER_BYTES};

use super::{Sender, State};
use crate::errands::TryCall;
use crate::handle::Error;
use crate::lock::{lock_soon, try_lock};
use crate::producer::delivery::{Delivery, RecordTicket};
use crate::producer::send_queue::Draft;
use crate::record::{Headers, Record};

/// Room for one record in its batch; see [`Producer::try_claim`](crate::Producer::try_claim).
///
/// A claim holds no lock and delays no other record. Dropping it, also in a panic, publishes nothing.
#[must_use = "only `commit` publishes the record"]
#[non_exhaustive]
pub struct Claim<'a> {
    sender: &'a Sender,
    /// All but the value.
    record: Record<'a>,
    /// `None` once a batch has taken it.
    draft: Option<Draft>,
    value: Range<usize>,
}

impl fmt::Debug for Claim<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a claim of {} bytes", self.value.len())
    }
}

impl<'a> Claim<'a> {
    /// Returns the record if the buffer is full.
    pub(in crate::producer) fn new(
        sender: &'a Sender,
        mut record: Record<'a>,
        len: usize,
    ) -> Result<Self, Record<'a>> {
        assert!(i32::try_from(len).is_ok(), "a value of {len} bytes fits into no batch");
        let bytes = record.bytes() - record.value.map_or(0, <[u8]>::len) + len;
        let state = if sender.is_inherited() { None } else { lock_soon(&sender.state) };
        let lend = |state: &mut State| {
            let (call, index) = sender.route(state, &record, bytes);
            sender.on_try_call(state, bytes);
            sender.may_enter(state, index, bytes).then(|| {
                let queue = state.queues.get_mut(index as usize);
                (queue.map(|(queue, _)| queue.lend(&call, &mut state.spares)), call.wall_ms)
            })
        };
        let lent = match state {
            Some(state) => sender.with_locked(state, lend),
            None => {
                (sender.is_inherited() || sender.overflow.has_room()).then(|| (None, sender.env.wall_ms()))
            }
        };
        let Some((draft, wall_ms)) = lent else { return Err(record) };
        let mut draft = draft.unwrap_or_else(|| Draft::Whole(BatchWriter::with_capacity(bytes)));
        record.value = None;
        let timestamp_ms = *record.timestamp_ms.get_or_insert(wall_ms);
        let value = draft.writer().push_blank(timestamp_ms, record.key, len, &record.headers);
        Ok(Self { sender, record, draft: Some(draft), value })
    }

    /// Returns the value, which begins as zeros.
    pub fn value_mut(&mut self) -> &mut [u8] {
        &mut self.draft.as_mut().expect("only the commit takes it").writer().buffer()[self.value.clone()]
    }

    /// Enqueues the record, behind all that have been enqueued so far.
    pub fn commit(mut self) -> Delivery {
        let (_call, sender) = (TryCall::begin(), self.sender);
        if sender.is_inherited() {
            return RecordTicket::refused(Error::stopped()).into_delivery();
        }
        let ticket = match lock_soon(&sender.state) {
            Some(state) => sender.with_locked(state, |state| self.add(state)),
            None => {
                let mut draft = self.draft.take().expect("there is one commit");
                let ticket = sender.leave_record(&self.whole_record(&mut draft));
                self.draft = Some(draft);
                ticket
            }
        };
        ticket.into_delivery()
    }

    fn whole_record<'b>(&'b self, draft: &'b mut Draft) -> Record<'b> {
        let value = Some(&draft.writer().buffer()[self.value.clone()]);
        Record { value, headers: Headers::Borrowed(&self.record.headers), ..self.record }
    }

    fn add(&mut self, state: &mut State) -> RecordTicket {
        let sender = self.sender;
        let mut draft = self.draft.take().expect("there is one commit");
        let (call, index) = sender.route(state, &self.record, self.record.bytes() + self.value.len());
        if !state.failures.is_stopping() && sender.is_acceptable(state, index, &self.whole_record(&mut draft))
        {
            match state.queues[index as usize].0.adopt(&call, draft, &mut state.spares) {
                Ok(added) => return sender.on_added(state, index as usize, &call, added),
                Err(unfit) => draft = unfit,
            }
        }
        let ticket = sender.accept(state, &self.whole_record(&mut draft));
        self.draft = Some(draft);
        self.give_back(state);
        ticket
    }

    fn give_back(&mut self, state: &mut State) {
        let Some(mut draft) = self.draft.take() else { return };
        let mut buffer = std::mem::take(draft.writer().buffer());
        buffer.clear();
        // If the batch has ended meanwhile, its rest regains the whole buffer.
        let _ = buffer.try_reclaim(buffer.capacity() + HEADER_BYTES);
        state.spares.keep_buffer(buffer.freeze());
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let (_call, sender) = (TryCall::begin(), self.sender);
        if self.draft.is_some()
            && !sender.is_inherited()
            && let Some(state) = try_lock(&sender.state)
        {
            sender.with_locked(state, |state| self.give_back(state));
        }
    }
}
