//! A simulated producer, either plain or idempotent.
//!
//! A plain producer sends each batch once. An idempotent producer retries each batch, at the current leader, until the
//! batch is acknowledged.
//!
//! With [`Config::like_librdkafka`], an idempotent producer has the ways of that client:
//!
//! - It has five batches in flight from the start, and waits for their answers before it turns to another leader.
//! - An acknowledgement also covers the partition's earlier batches.
//! - After a gap behind a failed batch, it raises its epoch and renumbers what waits in all partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::BytesMut;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{Acks, PartitionError};
use highwater_shards::time::Instant;

use crate::checkers::{self, CheckResult, broken, content};
use crate::client::{ClientContext, ClientStep, OpenCall};
use crate::cluster::space::{self, INTERNAL, INTERNAL_EVERY};
use crate::config::Config;
use crate::records::{self, Uid};
use crate::rng::Rng;
use crate::sent_batches::{NewBatchParams, OrderingLane};
use crate::sequence_tracker::{OPEN_MAX, SequenceTracker};
use crate::wire::{WireAnswer, WireCall};
use crate::world::Counts;

/// Maximum number of batches between two long pauses.
const BURST_MAX: u64 = 12;
/// Maximum number of batches in one append.
const MULTI_MAX: u64 = 4;
/// Delay before a failed batch is sent again.
const BACKOFF: Duration = Duration::from_millis(3);

#[derive(Debug)]
pub struct SimProducer {
    client: u64,
    /// Number of batches that this producer has yet to create.
    budget: u32,
    /// Number of batches left in the current burst. The producer takes a long pause between bursts.
    burst: u32,
    pipeline: usize,
    lanes_made: u64,
    /// Whether an idempotent producer uses `acks=1` instead of `acks=all`. Unlike Kafka's own client, the simulated
    /// producer allows this combination.
    acks_leader: bool,
    idempotent: bool,
    id: Option<(u64, u16)>,
    asked: bool,
    /// Whether it raises its epoch as soon as all its requests are answered.
    is_draining: bool,
    tracks: BTreeMap<PartitionId, SequenceTracker>,
    backoff: Duration,
    /// When the next batch for [`INTERNAL`] is due.
    internal_at: Instant,
    /// How often in a row [`INTERNAL`] had no space.
    internal_refusals: u32,
    /// Number of batches that were acknowledged.
    pub acked: u64,
    /// Number of append requests that were answered with an error.
    pub refused: u64,
    /// The batches that were made for `acks=0`.
    pub unanswered: Vec<Uid>,
}

impl SimProducer {
    pub fn new(client: usize, config: &Config, rng: &mut Rng) -> Self {
        Self {
            client: client as u64,
            budget: config.batches,
            burst: 0,
            pipeline: if config.like_librdkafka { 3 * OPEN_MAX } else { 1 + rng.index(OPEN_MAX) },
            lanes_made: 0,
            acks_leader: config.features.acks_leader && rng.chance(200),
            idempotent: !rng.chance(config.plain_producers),
            id: None,
            asked: false,
            is_draining: false,
            tracks: BTreeMap::new(),
            backoff: if config.space.is_some() { space::BACKOFF } else { BACKOFF },
            internal_at: Instant::ZERO,
            internal_refusals: 0,
            acked: 0,
            refused: 0,
            unanswered: Vec::new(),
        }
    }

    pub fn is_done(&self) -> bool {
        self.budget == 0 && self.is_settled()
    }

    fn is_settled(&self) -> bool {
        self.tracks.values().all(SequenceTracker::is_settled)
    }

    fn acks(&self) -> Acks {
        if self.acks_leader { Acks::Leader } else { Acks::All }
    }

    fn new_lane(&mut self) -> OrderingLane {
        self.lanes_made += 1;
        self.lane()
    }

    fn lane(&self) -> OrderingLane {
        OrderingLane(self.client << 32 | self.lanes_made)
    }

    pub fn connected(&mut self) {
        self.new_lane();
    }

    /// Handles a call that could not be sent, or whose answer is lost.
    pub fn lost(&mut self, call: &WireCall, uids: &[Uid], now: Instant) {
        match call {
            WireCall::NewProducer => self.asked = false,
            WireCall::Append { partition, .. } => {
                let Some(track) = self.tracks.get_mut(partition) else { return };
                if let Some(at) = track.place(uids[0]) {
                    track.failed(at, now + self.backoff);
                }
            }
            _ => {}
        }
    }

    pub fn next_move(&mut self, context: &mut ClientContext<'_>, rng: &mut Rng, open: usize) -> ClientStep {
        let pause = rng.between(Duration::from_micros(50), context.config.producer_rests);
        if context.healing {
            self.budget = 0;
        }
        // Batches for a partition that is deleted, or offline for good, will never be acknowledged.
        self.tracks.retain(|partition, _| context.partitions.contains(partition));
        if self.is_draining && open == 0 {
            self.raise_epoch(context);
        }
        if self.is_draining || open >= self.pipeline || context.partitions.is_empty() {
            return ClientStep::Rest(pause);
        }
        if let Some(call) = self.again(context, rng) {
            return call;
        }
        if self.budget == 0 || self.is_ahead(context) || rng.chance(300) {
            return ClientStep::Rest(pause);
        }
        if self.burst == 0 {
            // The application restarts, so that first batches meet faults too.
            if context.config.like_librdkafka && self.is_settled() && rng.chance(300) {
                self.id = None;
                self.tracks.clear();
            }
            self.burst = 1 + u32::try_from(rng.below(BURST_MAX)).expect("small");
            // The pauses spread the batches over the time until the faults end.
            let mean = context.config.duration * self.burst / context.config.batches;
            return ClientStep::Rest(rng.between(Duration::ZERO, mean * 2));
        }
        let partition = self.next_partition(context, rng);
        if !context.partitions.contains(&partition) {
            // The share of a deleted topic goes to no other, which would fill the disks again.
            self.budget -= 1;
            return ClientStep::Rest(pause);
        }
        let made = if self.idempotent {
            self.fresh(partition, context, rng)
        } else {
            Some(self.plain(partition, context, rng))
        };
        let Some(call) = made else { return ClientStep::Rest(pause) };
        if !matches!(call, ClientStep::Call(_, WireCall::NewProducer, _)) {
            self.budget -= 1;
            self.burst -= 1;
        }
        call
    }

    /// Whether disks would fill too soon. Answers cut the pauses short, so those alone keep no steady rate.
    fn is_ahead(&self, context: &ClientContext<'_>) -> bool {
        let config = context.config;
        config.space.is_some()
            && context.now < Instant::ZERO + config.duration * (config.batches - self.budget) / config.batches
    }

    fn next_partition(&mut self, context: &ClientContext<'_>, rng: &mut Rng) -> PartitionId {
        let Some(run) = &context.config.space else { return *rng.pick(context.partitions) };
        if context.now < self.internal_at {
            return run.draw_partition(rng);
        }
        self.internal_at = context.now + INTERNAL_EVERY;
        INTERNAL
    }

    fn raise_epoch(&mut self, context: &mut ClientContext<'_>) {
        let (id, epoch) = self.id.expect("a batch has met a gap");
        let raised = *self.id.insert((id, epoch + 1));
        self.tracks.values_mut().for_each(|track| track.renumber(raised, context.judge.sent_batches()));
        self.is_draining = false;
        context.counts.producer_epochs_raised += 1;
    }

    /// Returns a request that resends a failed batch, or `None` if no retry is due.
    fn again(&mut self, context: &mut ClientContext<'_>, rng: &mut Rng) -> Option<ClientStep> {
        let acks = self.acks();
        for (&partition, track) in &mut self.tracks {
            let Some((uid, records)) = track.again(context.now) else { continue };
            let call = WireCall::Append { partition, acks, timeout: Duration::from_millis(500), records };
            return Some(ClientStep::Call(destination(track, partition, context, rng), call, vec![uid]));
        }
        None
    }

    fn plain(
        &mut self,
        partition: PartitionId,
        context: &mut ClientContext<'_>,
        rng: &mut Rng,
    ) -> ClientStep {
        // Batches that go to different nodes may overtake each other. Over one connection they stay in order.
        let lane = if context.config.nodes > 1 { self.new_lane() } else { self.lane() };
        let features = context.config.features;
        let acks = match rng.below(4) {
            0 if features.acks_none => Acks::None,
            1 if features.acks_leader => Acks::Leader,
            _ => Acks::All,
        };
        let count = if features.multi_batches && rng.chance(150) { rng.range(2..MULTI_MAX + 1) } else { 1 };
        let mut uids = Vec::new();
        let mut records = BytesMut::new();
        for _ in 0..count {
            let wanted = wanted(partition, lane, context, rng);
            let (uid, batch) = context.judge.sent_batches().make(&wanted);
            uids.push(uid);
            records.extend_from_slice(&batch);
        }
        self.unanswered.extend(uids.iter().filter(|_| acks == Acks::None));
        let mut records = records.freeze();
        if features.damaged_batches && rng.chance(30) {
            // One damaged batch must make the node refuse the whole append.
            records = records::damage(records, rng.draw());
            uids.iter().for_each(|&uid| context.judge.sent_batches().of_mut(uid).refused = true);
        }
        let call = WireCall::Append { partition, acks, timeout: timeout(rng), records };
        ClientStep::Call(context.leader(partition, rng), call, uids)
    }

    fn fresh(
        &mut self,
        partition: PartitionId,
        context: &mut ClientContext<'_>,
        rng: &mut Rng,
    ) -> Option<ClientStep> {
        let Some(id) = self.id else {
            let ask = !std::mem::replace(&mut self.asked, true) && !context.serving.is_empty();
            self.asked = ask || self.asked && !context.serving.is_empty();
            return ask
                .then(|| ClientStep::Call(*rng.pick(&context.serving), WireCall::NewProducer, Vec::new()));
        };
        if !self.tracks.contains_key(&partition) {
            let lane = self.new_lane();
            let is_eager = context.config.like_librdkafka;
            self.tracks.insert(
                partition,
                if is_eager { SequenceTracker::eager(lane) } else { SequenceTracker::new(lane) },
            );
        }
        let acks = self.acks();
        let track = self.tracks.get_mut(&partition).expect("it is there now");
        let wanted = wanted(partition, track.lane(), context, rng);
        let (uid, records) = track.make(id, wanted, context.judge.sent_batches())?;
        let call = WireCall::Append { partition, acks, timeout: timeout(rng), records };
        Some(ClientStep::Call(destination(track, partition, context, rng), call, vec![uid]))
    }

    pub fn hear(
        &mut self,
        open: &OpenCall,
        said: WireAnswer,
        context: &mut ClientContext<'_>,
    ) -> CheckResult {
        match (said, &open.call) {
            (WireAnswer::Producer(id, epoch), _) => {
                self.id = Some((id.0, epoch.0));
                self.asked = false;
                Ok(())
            }
            (WireAnswer::Appended(result), &WireCall::Append { partition, .. }) => {
                match result {
                    Ok(_) => self.acked += open.uids.len() as u64,
                    Err(_) => self.refused += 1,
                }
                self.count(open, result, context.counts);
                if context.config.space.as_ref().is_some_and(|run| run.hidden_limit.is_none())
                    && partition == INTERNAL
                {
                    let is_full = result == Err(PartitionError::StorageFull);
                    let is_own_doing = is_full && context.counts.disks_filled_by_another == 0;
                    self.internal_refusals = if is_own_doing { self.internal_refusals + 1 } else { 0 };
                    checkers::space::check_internal(partition, self.internal_refusals)?;
                }
                if self.idempotent {
                    self.hear_idempotent(open, partition, result, context)
                } else {
                    hear_plain(open, result, context)
                }
            }
            (said, call) => Err(broken("wire", format!("{call:?} was answered with {said:?}"))),
        }
    }

    fn count(&self, open: &OpenCall, result: Result<Offset, PartitionError>, counts: &mut Counts) {
        if let Err(error) = result {
            counts.damaged_batches_refused += u64::from(is_fault_of_batch(error));
            counts.appends_without_space += u64::from(error == PartitionError::StorageFull);
            return;
        }
        let batches = open.uids.len() as u64;
        counts.multi_batch_appends += u64::from(batches > 1);
        if !open.is_for_all() {
            counts.batches_acked_by_the_leader += batches;
        }
        if self.idempotent {
            counts.idempotent_batches_acked += batches;
        } else {
            counts.plain_batches_acked += batches;
        }
    }

    fn hear_idempotent(
        &mut self,
        open: &OpenCall,
        partition: PartitionId,
        result: Result<Offset, PartitionError>,
        context: &mut ClientContext<'_>,
    ) -> CheckResult {
        let uid = open.uids[0];
        let Some(track) = self.tracks.get_mut(&partition) else { return Ok(()) };
        let Some(mut at) = track.place(uid) else { return Ok(()) };
        if context.config.like_librdkafka {
            let is_gap = result == Err(PartitionError::OutOfOrderSequence);
            // The real client never goes back to an older leader, which this one may do.
            track.is_misled = if at == 0 { is_gap } else { track.is_misled };
            self.is_draining |= is_gap && !track.is_misled;
            if result.is_ok() {
                context.counts.batches_covered += at as u64;
                track.cover(std::mem::take(&mut at), context.judge.sent_batches());
            }
        }
        match result {
            Ok(base) => {
                track.acked(at, !context.config.forgets && context.config.space.is_none());
                context.judge.on_acked(open, uid, base.0, context.now)
            }
            // This error counts only if the node still leads. A deposed
            // leader that does not know it yet may lack the earlier batches.
            Err(PartitionError::OutOfOrderSequence) if at == 0 && context.judge.has_led(open, partition) => {
                // Every earlier batch was acknowledged, so the log has lost one.
                if open.is_for_all() && !context.judge.may_lose_acked(partition) {
                    let what =
                        format!("{partition}: {uid:?} does not follow what was acknowledged before it");
                    return Err(broken("I1 idempotence", what));
                }
                self.id = None;
                self.tracks.clear();
                Ok(())
            }
            Err(e) if is_fault_of_batch(e) => {
                Err(broken("I1 idempotence", format!("{partition}: {uid:?} was refused: {e}")))
            }
            Err(_) => {
                track.failed(at, context.now + self.backoff);
                Ok(())
            }
        }
    }
}

/// Returns the node for the batch that `track` has just given out.
fn destination(
    track: &mut SequenceTracker,
    partition: PartitionId,
    context: &mut ClientContext<'_>,
    rng: &mut Rng,
) -> usize {
    if !context.config.like_librdkafka || track.in_flight() == 1 {
        track.node = context.leader(partition, rng);
    }
    track.node
}

fn hear_plain(
    open: &OpenCall,
    result: Result<Offset, PartitionError>,
    context: &mut ClientContext<'_>,
) -> CheckResult {
    match result {
        Ok(Offset(mut base)) => {
            for &uid in &open.uids {
                let sent = context.judge.sent_batches().of(uid);
                let records = u64::from(sent.records);
                if sent.refused {
                    return Err(broken(content::NAME, format!("{uid:?} is damaged and was accepted")));
                }
                context.judge.on_acked(open, uid, base, context.now)?;
                base += records;
            }
        }
        Err(e) if is_definite(e, open.uids.len()) => {
            for &uid in &open.uids {
                context.judge.on_refused(uid, e)?;
            }
        }
        Err(_) => {}
    }
    Ok(())
}

/// Returns the parameters of the next batch, with a random record count and a random value length.
fn wanted(
    partition: PartitionId,
    lane: OrderingLane,
    context: &ClientContext<'_>,
    rng: &mut Rng,
) -> NewBatchParams {
    let config = context.config;
    let value_max = if rng.chance(10) { 40_000 } else { config.value_max };
    let records = u32::try_from(rng.range(1..u64::from(config.batch_records_max) + 1)).expect("small");
    // A record has about twenty bytes besides its value.
    let fits = (config.batch_bytes_max - 100) / records - 20;
    let value_len = u32::try_from(rng.range(8..u64::from(value_max.min(fits)) + 1)).expect("small");
    let (records, value_len) = if config.space.is_some() {
        (1, space::draw_value_len(partition, rng))
    } else {
        (records, value_len)
    };
    let mut wanted =
        NewBatchParams { partition, lane, boot: 1, records, value_len, stamp: None, frozen: None };
    context.judge.on_wanted(&mut wanted);
    wanted
}

fn timeout(rng: &mut Rng) -> Duration {
    Duration::from_millis(*rng.pick(&[5, 50, 500, 2000]))
}

/// Whether the error proves that an append wrote nothing to the log. `batches` is the append's batch count.
fn is_definite(e: PartitionError, batches: usize) -> bool {
    use PartitionError as E;
    match e {
        E::TimedOut | E::NotEnoughReplicasAfterAppend | E::NotLeader | E::NotOwned | E::StorageFailed => {
            false
        }
        // A shard that reaches one of its limits in the middle of an append keeps the batches that it has already
        // appended.
        E::Overloaded | E::StorageFull => batches == 1,
        _ => true,
    }
}

/// Returns whether the error says that the batch or its producer epoch is invalid. A well-behaved producer must
/// never get such an error.
fn is_fault_of_batch(e: PartitionError) -> bool {
    use PartitionError as E;
    matches!(
        e,
        E::CorruptBatch | E::InvalidBatch | E::UnsupportedFormat | E::BatchTooLarge | E::InvalidProducerEpoch
    )
}
