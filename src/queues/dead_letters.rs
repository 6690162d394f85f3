//! Writes dead letters (KIP-1191), each once.
//!
//! The offsets of a batch of letters, and its producer and sequence, are stored before the batch is sent. So a new leader
//! sends the same batch, and the topic recognises it.

use std::collections::BTreeMap;

use highwater_shards::batch::{Attributes, BatchProducer, BatchWriter};
use highwater_shards::ids::{PartitionId, ProducerEpoch, ProducerId, Sequence};
use highwater_shards::mail::{Acks, Op, PartitionError};
use highwater_shards::time::Instant;

use crate::cache::UnpackedBatch;
use crate::reader::QueueReader;
use crate::slot::DeadLetterCause;
use crate::state::DeadLetterOutbox;
use crate::window::DeliveryWindow;
use crate::{BACKOFF, OPERATION_TIMEOUT, QueueContext, QueueSpec};

const LETTERS_MAX: usize = 200;
/// The copies in one batch, unless it has only one.
const COPIED_BYTES: usize = 128 << 10;
const PREFIX: &str = "__dlq.errors.";

/// The group, the topic and the partition that a letter names.
pub(crate) type DeadLetterOrigin<'a> = (&'a str, &'a str, PartitionId);

pub(crate) enum DeadLetterNeed {
    Producer,
    /// The record at this offset is not in the cache.
    Record(u64),
    Send(PartitionId, Op),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum DeadLetterStep {
    #[default]
    Idle,
    /// An operation is under way.
    Busy,
    /// The outbox has changed. It goes with the next write, and then with the one under way.
    Unwritten,
    Writing,
}

/// A record's key, value and headers.
type DeadLetterContent = (Option<Vec<u8>>, Option<Vec<u8>>, Vec<(Vec<u8>, Option<Vec<u8>>)>);

#[derive(Debug, Default)]
pub(crate) struct DeadLetterWriter {
    step: DeadLetterStep,
    copies: BTreeMap<u64, DeadLetterContent>,
    copied_bytes: usize,
    /// Whether the topic has refused a single letter for its size. It then goes without its copy.
    omits_copy: bool,
    /// The most letters in a batch, since the topic has refused a larger one.
    count_max: Option<usize>,
    pub backoff_until: Instant,
    pub problem: Option<String>,
}

fn copy(batch: &UnpackedBatch, at: usize) -> DeadLetterContent {
    let (record, own) = (batch.record(at), |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec));
    // A dead letter can die again.
    let headers = record.headers().filter(|(name, _)| !name.starts_with(PREFIX.as_bytes()));
    (own(record.key), own(record.value), headers.map(|(name, value)| (name.to_vec(), own(value))).collect())
}

impl DeadLetterWriter {
    pub fn bytes(&self) -> usize {
        self.copied_bytes
    }

    pub fn drop_copies(&mut self) {
        (self.copies, self.copied_bytes) = (BTreeMap::new(), 0);
    }

    pub fn forget(&mut self) {
        self.advance(DeadLetterStep::Busy, DeadLetterStep::Idle);
    }

    pub fn on_write(&mut self) {
        self.advance(DeadLetterStep::Unwritten, DeadLetterStep::Writing);
    }

    pub fn on_stored(&mut self) {
        self.advance(DeadLetterStep::Writing, DeadLetterStep::Idle);
    }

    fn advance(&mut self, from: DeadLetterStep, to: DeadLetterStep) {
        if self.step == from {
            self.step = to;
        }
    }

    fn store(&mut self, window: &mut DeliveryWindow) -> Option<DeadLetterNeed> {
        (self.step, window.wants_write) = (DeadLetterStep::Unwritten, true);
        None
    }

    pub fn poll(
        &mut self,
        cx: QueueContext,
        (window, reader): (&mut DeliveryWindow, &mut QueueReader),
        spec: &QueueSpec,
        sender: DeadLetterOrigin<'_>,
    ) -> Option<DeadLetterNeed> {
        if window.dying.is_empty() || self.step != DeadLetterStep::Idle || cx.now < self.backoff_until {
            return None;
        }
        let to = match &spec.letters_to {
            Some(Ok(to)) => *to,
            Some(Err(why)) => {
                self.problem = Some(format!("its dead letters wait: {why}"));
                self.drop_copies();
                return None;
            }
            None => {
                window.state.outbox = DeadLetterOutbox {
                    offsets: window.dying.iter().copied().collect(),
                    ..DeadLetterOutbox::default()
                };
                self.finish(window, reader);
                window.state.outbox = DeadLetterOutbox::default();
                return None;
            }
        };
        if self.problem.is_some() && spec.settings.copies_record && !cx.grant.may_retry {
            self.drop_copies();
            self.backoff_until = cx.now + BACKOFF;
            return None;
        }
        let outbox = &window.state.outbox;
        let is_usable = outbox.sequence < i32::MAX as u32 - LETTERS_MAX as u32;
        let Some((producer, _)) = outbox.producer.filter(|(_, at)| *at == to && is_usable) else {
            self.step = DeadLetterStep::Busy;
            return Some(DeadLetterNeed::Producer);
        };
        let (is_chosen, mut bytes) = (!outbox.offsets.is_empty(), 0);
        let mut offsets: Vec<u64> = if is_chosen {
            outbox.offsets.clone()
        } else {
            let count = self.count_max.unwrap_or(LETTERS_MAX).min(cx.grant.slots / 4);
            window.dying.iter().copied().take(count).collect()
        };
        for (count, offset) in offsets.clone().into_iter().enumerate() {
            let is_lost = reader.gone.contains(&offset) || !window.dying.contains(&offset);
            if !spec.settings.copies_record || self.omits_copy || is_lost || self.copies.contains_key(&offset)
            {
                continue;
            }
            let found = window.cache.find(offset);
            let size = found.as_ref().map_or(0, |(batch, at)| batch.encoded(*at).len());
            bytes += size;
            if !is_chosen
                && count > 0
                && (found.is_none() || bytes > COPIED_BYTES.min(cx.grant.record_bytes / 4))
            {
                offsets.truncate(count);
                break;
            }
            let Some((batch, at)) = found else { return Some(DeadLetterNeed::Record(offset)) };
            self.copies.insert(offset, copy(&batch, at));
            self.copied_bytes += size;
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
        self.step = DeadLetterStep::Busy;
        Some(DeadLetterNeed::Send(
            to,
            Op::Append { acks: Acks::All, deadline: cx.now + OPERATION_TIMEOUT, records },
        ))
    }

    fn push(
        &self,
        batch: &mut BatchWriter,
        cx: QueueContext,
        window: &DeliveryWindow,
        (group, topic, partition): DeadLetterOrigin<'_>,
        offset: u64,
    ) {
        let slot = window.state.slots().get(&offset).copied().unwrap_or_default();
        let message = match slot.dead_letter_cause {
            Some(DeadLetterCause::Rejected) => "Offset rejected by client.",
            _ => "Offset delivery count exceeded the threshold.",
        };
        let own = [
            ("topic", topic.to_owned()),
            ("partition", partition.index.0.to_string()),
            ("offset", offset.to_string()),
            ("group", group.to_owned()),
            ("delivery.count", slot.attempts.to_string()),
            ("message", message.to_owned()),
            ("topic.id", format!("{:032x}", partition.topic.0)),
        ];
        let own = own.map(|(name, value)| (format!("{PREFIX}{name}").into_bytes(), Some(value.into_bytes())));
        let none = DeadLetterContent::default();
        let (key, value, headers) = self.copies.get(&offset).unwrap_or(&none);
        let headers =
            Vec::from_iter(own.iter().chain(headers).map(|(name, value)| (&name[..], value.as_deref())));
        batch.push(cx.wall_ms, key.as_deref(), value.as_deref(), &headers);
    }

    fn finish(&mut self, window: &mut DeliveryWindow, reader: &mut QueueReader) {
        for offset in std::mem::take(&mut window.state.outbox.offsets) {
            window.state.outbox.sequence += 1;
            reader.gone.remove(&offset);
            window.dying.remove(&offset).then(|| window.finish(offset));
        }
        let count_max =
            self.count_max.map(|count| count + count / 4 + 1).filter(|count| *count < LETTERS_MAX);
        *self = Self { count_max, ..Self::default() };
    }

    pub fn on_producer(
        &mut self,
        cx: QueueContext,
        window: &mut DeliveryWindow,
        spec: &QueueSpec,
        id: Result<u64, String>,
    ) {
        match (id, &spec.letters_to) {
            (Ok(id), Some(Ok(to))) => {
                (window.state.outbox.producer, window.state.outbox.sequence) = (Some((id, *to)), 0);
                self.store(window);
            }
            (id, _) => self.fail(cx, id.err()),
        }
    }

    pub fn on_sent(
        &mut self,
        cx: QueueContext,
        (window, reader): (&mut DeliveryWindow, &mut QueueReader),
        error: Option<PartitionError>,
    ) {
        match error {
            None => return self.finish(window, reader),
            Some(PartitionError::BatchTooLarge) if !self.omits_copy => return self.shorten(window),
            // Not even that fits. Once the operator has raised the limit, the copy may fit too.
            Some(PartitionError::BatchTooLarge) => self.omits_copy = false,
            // The topic has lost records, or forgotten the producer.
            Some(PartitionError::OutOfOrderSequence) => window.state.outbox.producer = None,
            Some(_) => {}
        }
        self.fail(cx, error.map(|error| error.to_string()));
    }

    /// Halves a batch that was refused for its size, so that only a letter that is too large by itself loses its copy.
    fn shorten(&mut self, window: &mut DeliveryWindow) {
        let offsets = &mut window.state.outbox.offsets;
        self.drop_copies();
        if offsets.len() == 1 {
            (self.step, self.omits_copy) = (DeadLetterStep::Idle, true);
            return;
        }
        offsets.truncate(*self.count_max.insert(offsets.len() / 2));
        self.store(window);
    }

    fn fail(&mut self, cx: QueueContext, why: Option<String>) {
        self.drop_copies();
        (self.step, self.backoff_until) = (DeadLetterStep::Idle, cx.now + 4 * BACKOFF);
        self.problem = why.map(|why| format!("its dead letters wait: {why}"));
    }
}
