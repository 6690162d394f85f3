//! This node's replicas on its shards: which shard has each, what the shards are told, and moves between them.
//!
//! This module runs on the control core and is pure. It orders the steps of its parts by two rules:
//!
//! - Before a partition is assigned to a shard, the node durably stores which shard owns the partition.
//! - A handoff and a change of the partition's metadata never overlap.

mod arrivals;
pub(super) mod assignments;
mod handoffs;
mod placement;
mod publish;
mod repair;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::command::RegisterNode;
use highwater_metadata::delta::Delta;
use highwater_metadata::image::Image;
use highwater_metadata::topic_config::TopicDefaults;
use highwater_shards::handoff::{HandoffNote, HandoffReport};
use highwater_shards::ids::{NodeId, PartitionId, Revision, ShardId};
use highwater_shards::mail::FromControl;
use highwater_shards::time::Instant;

use self::arrivals::ArrivalNotes;
use self::assignments::reconfigured;
use self::handoffs::HandoffQueue;
use self::placement::{ReplicaChanges, ShardPlacement};
use self::publish::{PublicationBatch, Publications};
use self::repair::LogComparisons;
use self::writes::{PlacementWrites, StoreWritePurpose};
use super::outbox::Outbox;
use super::progress::ShardProgress;
use super::succession::replanned;
use crate::io::{ControlFatal, KeepId, LocalId, Output};
use crate::limits::CHANGES_WAITING_MAX;
use crate::reservations::Reservations;

const KEEPS_CHANGING: &str = "its replicas or settings keep changing";

#[derive(Debug)]
pub(super) struct LocalReplicas {
    node: NodeId,
    defaults: TopicDefaults,
    placement: ShardPlacement,
    publications: Publications,
    writes: PlacementWrites,
    progress: ShardProgress,
    comparisons: LogComparisons,
    handoffs: HandoffQueue,
    arrivals: ArrivalNotes,
}

impl LocalReplicas {
    pub fn new(register: &RegisterNode, shards: u16, defaults: TopicDefaults, image: &Image) -> Self {
        Self {
            node: register.node,
            defaults,
            placement: ShardPlacement::new(register.node, shards, image),
            publications: Publications::new(shards),
            writes: PlacementWrites::default(),
            progress: ShardProgress::new(shards),
            comparisons: LogComparisons::new(register),
            handoffs: HandoffQueue::new(shards),
            arrivals: ArrivalNotes::default(),
        }
    }

    pub fn set_reservations(&mut self, reservations: Reservations) {
        self.placement.set_reservations(reservations);
    }

    pub fn set_election_wait(&mut self, wait: Duration) {
        self.comparisons.set_wait(wait);
    }

    pub fn restore_arrival(
        &mut self,
        partition: PartitionId,
        arrival: HandoffNote,
        shards: u16,
        image: &Image,
    ) {
        self.arrivals.restore(partition, arrival, image.local_shard(partition), shards);
    }

    pub fn note_clean_stops(&mut self, register: &RegisterNode, old: &Image, image: &Image) {
        self.comparisons.note_clean_stops(register, old, image);
    }

    pub fn progress(&self) -> &ShardProgress {
        &self.progress
    }

    /// Whether new requests must stay queued, because too many partition changes are waiting to be sent to the shards.
    pub fn is_congested(&self) -> bool {
        unsent(&self.writes, &self.publications).map(PublicationBatch::count).sum::<usize>()
            >= CHANGES_WAITING_MAX
    }

    /// Returns the first assignments, for [`Self::publish`]. `recovered` has the partitions of each shard's logs.
    pub fn reconcile(
        &mut self,
        recovered: Vec<Vec<PartitionId>>,
        image: &mut Image,
    ) -> Result<ReplicaChanges, ControlFatal> {
        self.placement.reconcile(recovered, image, &mut self.arrivals)
    }

    /// Sends the changes of a committed entry to the shards.
    pub fn on_committed(&mut self, old: &Image, image: &mut Image, delta: &Delta, out: &mut Outbox) {
        let mut changes = self.placement.on_committed(old, image, delta, &mut self.arrivals);
        if delta.cluster_config {
            changes.assign.extend(reconfigured(old, image, &self.defaults));
        }
        if delta.cluster_config || !delta.nodes.is_empty() {
            changes.assign.extend(replanned(old, image, self.node));
        }
        self.publish(changes, image, out);
    }

    /// Resends all assignments to the shards after a snapshot is installed.
    pub fn on_snapshot(&mut self, old: &Image, image: &mut Image, out: &mut Outbox) {
        let changes = self.placement.on_snapshot(old, image, &mut self.arrivals);
        self.publish(changes, image, out);
    }

    pub fn publish(&mut self, changes: ReplicaChanges, image: &Image, out: &mut Outbox) {
        self.publications.push(changes, image);
        self.send_publications(out);
    }

    /// Notes a shard's progress. [`Self::advance`] acts on it.
    pub fn on_applied(&mut self, shard: ShardId, revision: Revision) {
        self.progress.on_applied(shard, revision);
    }

    /// Sends the changes for which the shards have made room. Returns the revision that all of them have applied.
    pub fn advance(&mut self, out: &mut Outbox) -> Revision {
        self.progress.forget_applied();
        self.send_publications(out);
        self.progress.applied_by_all()
    }

    pub fn on_persisted(&mut self, id: KeepId, out: &mut Outbox) {
        let storing = self.writes.on_persisted(id);
        self.arrivals.end_write(true);
        match storing {
            StoreWritePurpose::Batch(batch) => self.tell(batch, out),
            StoreWritePurpose::Handoff(..) => self.handoffs.on_decided(out),
            StoreWritePurpose::Notes => {}
        }
        self.send_publications(out);
    }

    pub fn on_persist_failed(&mut self, id: KeepId, reason: &str, out: &mut Outbox) {
        self.writes.on_failed(id, reason, out);
        self.arrivals.end_write(false);
        self.send_publications(out);
    }

    pub fn retry_persist(&mut self, out: &mut Outbox) {
        if let Some(storing) = self.writes.take_unwritten() {
            self.keep(storing, out);
        } else if self.may_publish() && self.arrivals.has_unwritten() {
            self.keep(StoreWritePurpose::Notes, out);
        }
    }

    fn may_publish(&self) -> bool {
        self.writes.is_idle() && !self.handoffs.blocks_publications()
    }

    fn send_publications(&mut self, out: &mut Outbox) {
        while self.may_publish() {
            if let Some((partition, shard)) = self.decide_handoff(out) {
                self.keep(StoreWritePurpose::Handoff(partition, shard), out);
            } else if self.progress.has_room()
                && let Some(batch) = self.publications.pop()
            {
                if batch.placements().is_empty() {
                    self.tell(batch, out);
                } else {
                    self.keep(StoreWritePurpose::Batch(batch), out);
                }
            } else if self.arrivals.has_unwritten() && !self.writes.has_failed() {
                self.keep(StoreWritePurpose::Notes, out);
            } else {
                return;
            }
        }
    }

    fn keep(&mut self, storing: StoreWritePurpose, out: &mut Outbox) {
        self.writes.begin(storing, self.arrivals.begin_write(), out);
    }

    fn tell(&mut self, batch: PublicationBatch, out: &mut Outbox) {
        assert!(self.may_publish(), "changes wait for a write, and for a handoff that is decided");
        self.handoffs.cancel(KEEPS_CHANGING, |partition| batch.concerns(partition), out);
        let revision = self.publications.send(batch, &self.defaults, &mut self.comparisons, out);
        self.progress.on_sent(revision);
    }

    /// Queues the move that an operator has asked for, or says why the replica stays.
    pub fn request_move(
        &mut self,
        id: LocalId,
        (partition, to): (PartitionId, ShardId),
        is_stopping: bool,
        image: &Image,
        out: &mut Outbox,
    ) {
        let refusal = self.placement.move_refusal(partition, to, image);
        match refusal.or_else(|| is_stopping.then(|| "the node is stopping".to_owned())) {
            Some(why) => out.push(Output::Moved { id, result: Err(why) }),
            None => self.handoffs.request(out.now(), (partition, to), Some(id)),
        }
    }

    /// Moves the partitions that the reservations have displaced since the last start.
    pub fn enforce_reservations(&mut self, now: Instant, image: &Image) {
        for wanted in self.placement.misplaced(image) {
            self.handoffs.demand(now, wanted);
        }
    }

    pub fn balance(&mut self, now: Instant, image: &Image) {
        let may = |id, from, to| image.local_shard(id) == Some(from) && self.placement.allows(id, to, image);
        self.handoffs.balance(now, may);
    }

    /// Begins the next handoff, if none is under way.
    pub fn begin_handoff(&mut self, image: &Image, out: &mut Outbox) {
        let is_at_rest = |partition| {
            self.arrivals.is_settled(partition)
                && !unsent(&self.writes, &self.publications).any(|batch| batch.concerns(partition))
        };
        self.handoffs.begin(image, is_at_rest, out);
    }

    pub fn stop_handoffs(&mut self, out: &mut Outbox) {
        self.handoffs.stop(out);
    }

    /// Handles a shard's report. Returns whether the next handoff may be able to begin.
    pub fn on_report(
        &mut self,
        shard: ShardId,
        report: HandoffReport,
        image: &mut Image,
        out: &mut Outbox,
    ) -> bool {
        match report {
            HandoffReport::Load(load) => {
                self.handoffs.on_load(shard, load, out);
                return false;
            }
            HandoffReport::Stored(partition, since) => {
                self.arrivals.on_stored(partition, shard, since, image.local_shard(partition).is_some());
                self.send_publications(out);
            }
            HandoffReport::Expecting(number, _)
            | HandoffReport::Sealed(number, _)
            | HandoffReport::Refused(number, _)
            | HandoffReport::Arrived(number)
            | HandoffReport::Rerouted(number)
                if !self.handoffs.is_current(number) =>
            {
                return false;
            }
            HandoffReport::Refused(_, why) => self.handoffs.cancel(why, |_| true, out),
            HandoffReport::Expecting(_, since) => self.handoffs.on_expecting(since, out),
            HandoffReport::Sealed(_, state) => {
                self.handoffs.on_sealed(state);
                self.send_publications(out);
            }
            HandoffReport::Arrived(_) => self.on_arrived(image, out),
            HandoffReport::Rerouted(_) => self.handoffs.on_rerouted(out),
        }
        true
    }

    /// Returns the new placement of a sealed replica, and notes its arrival. Writing both decides the handoff.
    fn decide_handoff(&mut self, out: &mut Outbox) -> Option<(PartitionId, ShardId)> {
        let partition = self.handoffs.sealed()?;
        if unsent(&self.writes, &self.publications).any(|batch| batch.concerns(partition)) {
            self.handoffs.cancel(KEEPS_CHANGING, |_| true, out);
            return None;
        }
        let arrival = self.handoffs.decide();
        let to = arrival.shard;
        self.arrivals.insert(partition, arrival);
        Some((partition, to))
    }

    fn on_arrived(&mut self, image: &mut Image, out: &mut Outbox) {
        assert!(self.writes.is_idle(), "nothing is written while a replica is in transit");
        let handoff = self.handoffs.on_arrived(out);
        let (partition, from, to) = (handoff.partition, handoff.from, handoff.to);
        self.placement.on_moved(partition, to, image);
        self.arrivals.on_arrived(partition, to);
        let view = self.publications.on_moved(handoff);
        let topic = view.topic_by_id(partition.topic).map_or("", |topic| &topic.name);
        tracing::debug!("{topic}/{} has moved from core {from} to core {to}", partition.index);
        out.broadcast(|| FromControl::Placed(handoff, Arc::clone(&view)));
        self.send_publications(out);
    }

    /// Addresses a message about a partition to its present shard, or keeps it while that is changing.
    pub fn route(&mut self, output: Output, image: &Image) -> Option<Output> {
        self.handoffs.route(output, image)
    }
}

/// Returns the changes of which the shards have yet to be told.
fn unsent<'a>(
    writes: &'a PlacementWrites,
    publications: &'a Publications,
) -> impl Iterator<Item = &'a PublicationBatch> {
    writes.batch().into_iter().chain(publications.waiting())
}
