//! Fuzzes a queue with the entries of its ledger and the calls of its workers, and a worker with its replies.

use std::time::Duration;

use bytes::Bytes;
use highwater::metadata::group_config::{DEAD_LETTERS, DELIVER_AT_HEADER, GroupConfig, ShareSettings};
use highwater::metadata::queues::Origin;
use highwater_queues::wire::{AckRange, AcknowledgeType, QueueCall, QueueReply, QueueRequest, TakeLimits};
use highwater_queues::{
    Output, Paging, QueueBudget, QueueLimits, QueueOpTarget, QueueSet, QueueSetContext, QueueSpec,
};
use highwater_shards::batch::{Attributes, BatchWriter};
use highwater_shards::ids::{NodeId, PartitionId, Revision};
use highwater_shards::time::Instant;
use highwater_sim::checkers::batches::records;
use highwater_sim::rng::Rng;

use crate::frames::{self, FuzzLog};
use crate::target::{FuzzTarget, hold};

pub struct QueueTarget;

struct QueueHarness {
    queue_set: QueueSet<usize>,
    cx: QueueSetContext,
    records: FuzzLog,
    ledger: FuzzLog,
    replies: Vec<(usize, Bytes)>,
}

impl QueueHarness {
    /// Loads the frames that are no calls as the ledger, and then makes the calls.
    fn run(file: &[u8]) -> (Self, usize) {
        let (calls, entries): (Vec<_>, Vec<_>) =
            frames::split(file).partition(|frame| QueueCall::is_one(frame));
        let (mut batch, mut ledger) = (BatchWriter::default(), FuzzLog::default());
        entries.into_iter().for_each(|entry| ledger.push(&[], entry));
        for due in
            ["0", "0", "0", "0", "0", "0", "0", "900", "60000", "700", "1500", "800", "1400", "1300", "50000"]
        {
            batch.push(0, None, Some(b"job"), &[(DELIVER_AT_HEADER.as_bytes(), Some(due.as_bytes()))]);
        }
        let records =
            FuzzLog { batches: vec![batch.finish(Attributes::default(), None)], ..FuzzLog::default() };
        let config = [(DEAD_LETTERS, "dlq.t"), ("highwater.share.deliver.at.enable", "true")];
        let settings =
            ShareSettings::of(&GroupConfig::from_iter(config.map(|(key, value)| (key.into(), value.into()))));
        let spec = QueueSpec {
            origin: Origin { revision: Revision(1), offset: Some(0) },
            leader_epoch: 1,
            settings,
            letters_to: Some(Ok(PartitionId::default())),
            paging: Paging::Enabled,
            is_compacted: false,
        };
        let cx = QueueSetContext { now: Instant::ZERO, wall_ms: 0, may_lead: true, is_tight: false };
        let mut queue = Self {
            queue_set: QueueSet::new(NodeId(1), "t".into(), 0).with_limits(&QueueLimits::SMALL),
            cx,
            records,
            ledger,
            replies: Vec::new(),
        };
        queue.queue_set.set_budget(QueueBudget::alone(4 << 10));
        queue.queue_set.set_groups(cx, Revision(1), [("g".to_owned(), spec)].into());
        let mut made = 0;
        for call in calls.into_iter().filter_map(QueueCall::decode) {
            (0..6).for_each(|_| queue.step());
            queue.queue_set.on_call(queue.cx, made, call);
            made += 1;
        }
        queue.step();
        queue.queue_set.let_go(queue.cx.now);
        queue.step();
        (queue, made)
    }

    fn step(&mut self) {
        (self.cx.now, self.cx.wall_ms) = (self.cx.now + Duration::from_millis(30), self.cx.wall_ms + 30);
        self.queue_set.drive(self.cx);
        while let Some(output) = self.queue_set.poll_output() {
            match output {
                Output::Respond(caller, reply) => self.replies.push((caller, reply)),
                Output::EnablePaging | Output::Warn(..) => {}
                Output::NewProducer(ticket) => self.queue_set.on_producer(self.cx, ticket, Ok(1)),
                Output::Run(ticket, QueueOpTarget::Records, op) => {
                    self.queue_set.on_answer(self.cx, ticket, self.records.run(op))
                }
                Output::Run(ticket, QueueOpTarget::Ledger, op) => {
                    self.queue_set.on_answer(self.cx, ticket, self.ledger.run(op))
                }
                Output::Run(ticket, QueueOpTarget::Letters(_), op) => {
                    self.queue_set.on_answer(self.cx, ticket, FuzzLog::default().run(op))
                }
            }
        }
    }
}

impl FuzzTarget for QueueTarget {
    fn name(&self) -> &'static str {
        "queue"
    }

    fn has_checksums(&self) -> bool {
        false
    }

    fn generate(&self) -> Vec<(&'static str, Vec<u8>)> {
        let kinds = (0..).zip([
            AcknowledgeType::Accept,
            AcknowledgeType::Release,
            AcknowledgeType::Reject,
            AcknowledgeType::Renew,
        ]);
        let settle =
            QueueRequest::Settle(kinds.map(|(at, kind)| AckRange { first: at, last: at, kind }).collect());
        let take = QueueRequest::Take(TakeLimits { records: 5, bytes: 1000, has_company: false });
        let verbs = [
            QueueRequest::Watch(100),
            take.clone(),
            settle,
            QueueRequest::Revive(vec![0]),
            take,
            QueueRequest::Leave,
            QueueRequest::Describe,
        ];
        let calls = frames::join(verbs.map(|verb| QueueCall::new("g", 1, verb).encode()));
        let (queue, _) = QueueHarness::run(&calls);
        assert!(
            matches!(QueueReply::decode(&queue.replies[6].1).0, QueueReply::Status(of) if of.counts.rejected == 1),
            "the calls have their effects"
        );
        let ledger =
            frames::join(queue.ledger.batches.iter().filter_map(|batch| records(batch).next()?.value));
        assert!(frames::split(&ledger).any(|entry| entry[0] == 2), "the ledger has pages");
        let replies = frames::join(queue.replies.iter().map(|(_, reply)| reply));
        vec![("pages", [&ledger[..], &calls].concat()), ("calls", calls), ("replies", replies)]
    }

    fn hostile(&self, _: &mut Rng, bytes: &[u8]) -> Result<(), String> {
        frames::split(bytes).for_each(|frame| drop(QueueReply::decode(&Bytes::copy_from_slice(frame))));
        let (queue, made) = QueueHarness::run(bytes);
        let mut answered = Vec::from_iter(queue.replies.iter().map(|(caller, _)| *caller));
        answered.sort_unstable();
        hold(answered.iter().copied().eq(0..made), || format!("of {made} calls, {answered:?} are answered"))
    }
}
