//! Writes dead letters (KIP-1191), each once.
//!
//! The offsets of a batch of letters, and its producer and sequence, are stored before the batch is sent. So a new leader
//! sends the same batch, and the topic recognises it.

use std::collections::BTreeMap;
use std::sync::Arc;

use highwater_shards::batch::{Attributes, BatchProducer, BatchWriter};
use highwater_shards::ids::{PartitionId, ProducerEpoch, ProducerId, Sequence};
use highwater_shards::mail::{Acks, Op, PartitionError};
use highwater_shards::time::Instant;

use crate::reader::Reader;
use crate::shelf::Batch;
use crate::state::{Death, Outbox};
use crate::window::Window;
use crate::{BACKOFF, Conditions, OPERATION_MAX, Terms};

const LETTERS_MAX: usize = 200;
/// The copies in one batch, unless it has only one.
const COPIED_BYTES: usize = 128 << 10;
const PREFIX: &str = "__dlq.errors.";

/// The group, the topic and the partition that a letter names.
pub(crate) type Sender<'a> = (&'a str, &'a str, u32);

pub(crate) enum Need {
    Producer,
    /// The record at this offset is not on the shelf.
    Record(u64),
    Send(PartitionId, Op),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Step {
    #[default]
    Idle,
    /// An operation is under way.
    Busy,
    /// The outbox has changed. It goes with the next write, and then with the one under way.
    Unwritten,
    Writing,
}

/// A record's key, value and headers.
type Copy = (Option<Vec<u8>>, Option<Vec<u8>>, Vec<(Vec<u8>, Option<Vec<u8>>)>);

#[derive(Debug, Default)]
pub(crate) struct Letters {
    step: Step,
    copies: BTreeMap<u64, Copy>,
    /// Whether the topic has refused the outbox for its size. It then goes without copies.
    is_bare: bool,
    pub rests_until: Instant,
    pub problem: Option<String>,
}

fn copy(batch: &Arc<Batch>, at: usize) -> Copy {
    let (record, own) = (batch.record(at), |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec));
    // A dead letter can die again.
    let headers = record.headers().filter(|(name, _)| !name.starts_with(PREFIX.as_bytes()));
    (own(record.key), own(record.value), headers.map(|(name, value)| (name.to_vec(), own(value))).collect())
}

impl Letters {
    pub fn forget(&mut self) {
        self.advance(Step::Busy, Step::Idle);
    }

    pub fn on_write(&mut self) {
        self.advance(Step::Unwritten, Step::Writing);
    }

    pub fn on_stored(&mut self) {
        self.advance(Step::Writing, Step::Idle);
    }

    fn advance(&mut self, from: Step, to: Step) {
        if self.step == from {
            self.step = to;
        }
    }

    fn store(&mut self, window: &mut Window) -> Option<Need> {
        (self.step, window.wants_write) = (Step::Unwritten, true);
        None
    }

    pub fn poll(
        &mut self,
        cx: Conditions,
        (window, reader): (&mut Window, &mut Reader),
        terms: &Terms,
        sender: Sender<'_>,
    ) -> Option<Need> {
        if window.dying.is_empty() || self.step != Step::Idle || cx.now < self.rests_until {
            return None;
        }
        let to = match &terms.letters_to {
            Some(Ok(to)) => *to,
            Some(Err(why)) => {
                self.problem = Some(format!("its dead letters wait: {why}"));
                return None;
            }
            None => {
                window.state.outbox =
                    Outbox { offsets: window.dying.iter().copied().collect(), ..Outbox::default() };
                self.finish(window, reader);
                window.state.outbox = Outbox::default();
                return None;
            }
        };
        let outbox = &window.state.outbox;
        let is_usable = outbox.sequence < i32::MAX as u32 - LETTERS_MAX as u32;
        let Some((producer, _)) = outbox.producer.filter(|(_, at)| *at == to && is_usable) else {
            self.step = Step::Busy;
            return Some(Need::Producer);
        };
        let (is_chosen, mut bytes) = (!outbox.offsets.is_empty(), 0);
        let mut offsets: Vec<u64> = if is_chosen {
            outbox.offsets.clone()
        } else {
            window.dying.iter().copied().take(LETTERS_MAX).collect()
        };
        for (count, offset) in offsets.clone().into_iter().enumerate() {
            let is_lost = reader.gone.contains(&offset) || !window.dying.contains(&offset);
            if !terms.settings.copies_record || self.is_bare || is_lost || self.copies.contains_key(&offset) {
                continue;
            }
            let found = reader.shelf.find(offset);
            bytes += found.map_or(0, |(batch, at)| batch.encoded(at).len());
            if !is_chosen && count > 0 && (found.is_none() || bytes > COPIED_BYTES) {
                offsets.truncate(count);
                break;
            }
            let Some((batch, at)) = found else { return Some(Need::Record(offset)) };
            self.copies.insert(offset, copy(batch, at));
        }
        if !is_chosen {
            window.state.outbox.offsets = offsets;
            return self.store(window);
        }
        let mut batch = BatchWriter::default();
        offsets.into_iter().for_each(|offset| self.push(&mut batch, cx, window, sender, offset));
        let (id, base_sequence) = (ProducerId(producer), Sequence(outbox.sequence));
        let records = batch.finish(
            Attributes::default(),
            Some(BatchProducer { id, epoch: ProducerEpoch(0), base_sequence }),
        );
        self.step = Step::Busy;
        Some(Need::Send(to, Op::Append { acks: Acks::All, deadline: cx.now + OPERATION_MAX, records }))
    }

    fn push(
        &self,
        batch: &mut BatchWriter,
        cx: Conditions,
        window: &Window,
        (group, topic, index): Sender<'_>,
        offset: u64,
    ) {
        let slot = window.state.slots().get(&offset).copied().unwrap_or_default();
        let message = match slot.death {
            Some(Death::Rejected) => "Offset rejected by client.",
            _ => "Offset delivery count exceeded the threshold.",
        };
        let own = [
            ("topic", topic.to_owned()),
            ("partition", index.to_string()),
            ("offset", offset.to_string()),
            ("group", group.to_owned()),
            ("delivery.count", slot.attempts.to_string()),
            ("message", message.to_owned()),
        ];
        let own = own.map(|(name, value)| (format!("{PREFIX}{name}").into_bytes(), Some(value.into_bytes())));
        let none = Copy::default();
        let (key, value, headers) = self.copies.get(&offset).unwrap_or(&none);
        let headers =
            Vec::from_iter(own.iter().chain(headers).map(|(name, value)| (&name[..], value.as_deref())));
        batch.push(cx.wall_ms, key.as_deref(), value.as_deref(), &headers);
    }

    fn finish(&mut self, window: &mut Window, reader: &mut Reader) {
        for offset in std::mem::take(&mut window.state.outbox.offsets) {
            window.state.outbox.sequence += 1;
            reader.gone.remove(&offset);
            window.dying.remove(&offset).then(|| window.finish(offset));
        }
        *self = Self::default();
    }

    pub fn on_producer(
        &mut self,
        cx: Conditions,
        window: &mut Window,
        terms: &Terms,
        id: Result<u64, String>,
    ) {
        match (id, &terms.letters_to) {
            (Ok(id), Some(Ok(to))) => {
                (window.state.outbox.producer, window.state.outbox.sequence) = (Some((id, *to)), 0);
                self.store(window);
            }
            (id, _) => self.fail(cx, id.err()),
        }
    }

    pub fn on_sent(
        &mut self,
        cx: Conditions,
        (window, reader): (&mut Window, &mut Reader),
        error: Option<PartitionError>,
    ) {
        match error {
            None => return self.finish(window, reader),
            Some(PartitionError::BatchTooLarge) => (self.is_bare, self.copies) = (true, BTreeMap::new()),
            // The topic has lost records, or forgotten the producer.
            Some(PartitionError::OutOfOrderSequence) => window.state.outbox.producer = None,
            Some(_) => {}
        }
        self.fail(cx, error.map(|error| error.to_string()));
    }

    fn fail(&mut self, cx: Conditions, why: Option<String>) {
        (self.step, self.rests_until) = (Step::Idle, cx.now + 4 * BACKOFF);
        self.problem = why.map(|why| format!("its dead letters wait: {why}"));
    }
}
