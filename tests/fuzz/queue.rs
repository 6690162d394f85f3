//! Fuzzes a queue with the entries of its ledger and the calls of its workers, and a worker with its replies.

use std::time::Duration;

use bytes::Bytes;
use highwater::metadata::group_config::{DEAD_LETTERS, DELIVER_AT_HEADER, GroupConfig, ShareSettings};
use highwater::metadata::queues::Origin;
use highwater_queues::wire::{Call, Kind, Reply, Verb, Verdict, Want};
use highwater_queues::{Context, Desk, Limits, Output, Paging, Place, QueueBudget, Terms};
use highwater_shards::batch::{Attributes, BatchWriter};
use highwater_shards::ids::{NodeId, PartitionId, Revision};
use highwater_shards::time::Instant;
use highwater_sim::checkers::batches::records;
use highwater_sim::rng::Rng;

use crate::frames::{self, Log};
use crate::target::{Target, hold};

pub struct Worked;

struct Queue {
    desk: Desk<usize>,
    cx: Context,
    records: Log,
    ledger: Log,
    replies: Vec<(usize, Bytes)>,
}

impl Queue {
    /// Loads the frames that are no calls as the ledger, and then makes the calls.
    fn run(file: &[u8]) -> (Self, usize) {
        let (calls, entries): (Vec<_>, Vec<_>) = frames::split(file).partition(|frame| Call::is_one(frame));
        let (mut batch, mut ledger) = (BatchWriter::default(), Log::default());
        entries.into_iter().for_each(|entry| ledger.push(&[], entry));
        for due in
            ["0", "0", "0", "0", "0", "0", "0", "900", "60000", "700", "1500", "800", "1400", "1300", "50000"]
        {
            batch.push(0, None, Some(b"job"), &[(DELIVER_AT_HEADER.as_bytes(), Some(due.as_bytes()))]);
        }
        let records = Log { batches: vec![batch.finish(Attributes::default(), None)], ..Log::default() };
        let config = [(DEAD_LETTERS, "dlq.t"), ("highwater.share.deliver.at.enable", "true")];
        let settings =
            ShareSettings::of(&GroupConfig::from_iter(config.map(|(key, value)| (key.into(), value.into()))));
        let terms = Terms {
            origin: Origin { revision: Revision(1), offset: Some(0) },
            leader_epoch: 1,
            settings,
            letters_to: Some(Ok(PartitionId::default())),
            paging: Paging::Enabled,
            is_compacted: false,
        };
        let cx = Context { now: Instant::ZERO, wall_ms: 0, may_lead: true, is_tight: false };
        let mut queue = Self {
            desk: Desk::new(NodeId(1), "t".into(), 0).with_limits(&Limits::SMALL),
            cx,
            records,
            ledger,
            replies: Vec::new(),
        };
        queue.desk.set_budget(QueueBudget::alone(4 << 10));
        queue.desk.set_groups(cx, Revision(1), [("g".to_owned(), terms)].into());
        let mut made = 0;
        for call in calls.into_iter().filter_map(Call::decode) {
            (0..6).for_each(|_| queue.step());
            queue.desk.on_call(queue.cx, made, call);
            made += 1;
        }
        queue.step();
        queue.desk.let_go(queue.cx.now);
        queue.step();
        (queue, made)
    }

    fn step(&mut self) {
        (self.cx.now, self.cx.wall_ms) = (self.cx.now + Duration::from_millis(30), self.cx.wall_ms + 30);
        self.desk.drive(self.cx);
        while let Some(output) = self.desk.poll_output() {
            match output {
                Output::Respond(caller, reply) => self.replies.push((caller, reply)),
                Output::EnablePaging | Output::Warn(..) => {}
                Output::NewProducer(ticket) => self.desk.on_producer(self.cx, ticket, Ok(1)),
                Output::Run(ticket, Place::Records, op) => {
                    self.desk.on_answer(self.cx, ticket, self.records.run(op))
                }
                Output::Run(ticket, Place::Ledger, op) => {
                    self.desk.on_answer(self.cx, ticket, self.ledger.run(op))
                }
                Output::Run(ticket, Place::Letters(_), op) => {
                    self.desk.on_answer(self.cx, ticket, Log::default().run(op))
                }
            }
        }
    }
}

impl Target for Worked {
    fn name(&self) -> &'static str {
        "queue"
    }

    fn has_checksums(&self) -> bool {
        false
    }

    fn generate(&self) -> Vec<(&'static str, Vec<u8>)> {
        let kinds = (0..).zip([Kind::Accept, Kind::Release, Kind::Reject, Kind::Renew]);
        let settle = Verb::Settle(kinds.map(|(at, kind)| Verdict { first: at, last: at, kind }).collect());
        let take = Verb::Take(Want { records: 5, bytes: 1000, has_company: false });
        let verbs = [
            Verb::Watch(100),
            take.clone(),
            settle,
            Verb::Revive(vec![0]),
            take,
            Verb::Leave,
            Verb::Describe,
        ];
        let calls = frames::join(verbs.map(|verb| Call::new("g", 1, verb).encode()));
        let (queue, _) = Queue::run(&calls);
        assert!(
            matches!(Reply::decode(&queue.replies[6].1).0, Reply::Status(of) if of.counts.rejected == 1),
            "the calls have their effects"
        );
        let ledger =
            frames::join(queue.ledger.batches.iter().filter_map(|batch| records(batch).next()?.value));
        assert!(frames::split(&ledger).any(|entry| entry[0] == 2), "the ledger has pages");
        let replies = frames::join(queue.replies.iter().map(|(_, reply)| reply));
        vec![("pages", [&ledger[..], &calls].concat()), ("calls", calls), ("replies", replies)]
    }

    fn hostile(&self, _: &mut Rng, bytes: &[u8]) -> Result<(), String> {
        frames::split(bytes).for_each(|frame| drop(Reply::decode(&Bytes::copy_from_slice(frame))));
        let (queue, made) = Queue::run(bytes);
        let mut answered = Vec::from_iter(queue.replies.iter().map(|(caller, _)| *caller));
        answered.sort_unstable();
        hold(answered.iter().copied().eq(0..made), || format!("of {made} calls, {answered:?} are answered"))
    }
}
