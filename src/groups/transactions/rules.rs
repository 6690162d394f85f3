//! The state transitions of one transactional id (KIP-98, KIP-360, KIP-588, KIP-890). This module does no I/O and reads
//! no clock.
//!
//! [`TxnError::Concurrent`] means that the request must be retried once the commit or abort markers are written.

use std::collections::BTreeMap;

use highwater_metadata::image::Image;
use highwater_metadata::transactions::{Transaction, TxnError, TxnReply, TxnResult, TxnState, TxnStep};
use highwater_shards::ids::{PartitionId, ProducerEpoch, ProducerId};
use highwater_shards::transaction::{CoordinatorStamp, Outcome, Producer};

use super::RESERVED_ID_BITS;
use super::stored::value_bytes_max;
use crate::record::APPEND_BYTES_MAX;

/// The highest producer epoch. It is reserved for markers and never given to a producer, so any producer can still be
/// fenced by an epoch bump.
const EPOCH_MAX: ProducerEpoch = ProducerEpoch(i16::MAX as u16);

/// The context needed to change the state of a transactional id.
pub struct TxnRules<'a> {
    pub wall_ms: i64,
    pub image: &'a Image,
    /// The reserve of unused producer ids.
    pub ids: &'a mut Vec<ProducerId>,
    /// The first producer id that was free when the node was restored from a backup.
    pub restored_at: ProducerId,
}

/// Returns the producer id and epoch that the producer must use from now on.
///
/// A producer that has run out of epochs gets a new id, `txn.next_id`, with epoch 0.
fn current(txn: &Transaction) -> Producer {
    txn.next_id.map_or(txn.producer, |id| Producer { id, epoch: ProducerEpoch(0) })
}

fn check(txn: Option<&mut Transaction>, producer: Producer) -> Result<&mut Transaction, TxnError> {
    let txn = txn.ok_or(TxnError::WrongProducerId)?;
    if producer == current(txn) {
        return Ok(txn);
    }
    let is_known = producer.id == txn.producer.id || txn.previous == Some(producer);
    Err(if is_known { TxnError::Fenced } else { TxnError::WrongProducerId })
}

impl TxnRules<'_> {
    /// Applies a producer's request to the state of its transactional id.
    ///
    /// `stamp` is the current logical time. It is returned when partitions are added or verified, so that their leaders
    /// can detect a stale reply.
    pub fn apply(
        &mut self,
        txn: &mut Option<Transaction>,
        step: &TxnStep,
        stamp: CoordinatorStamp,
    ) -> TxnResult {
        let verified = |()| TxnReply::Verified(stamp);
        match *step {
            TxnStep::Init { timeout_ms, running } => {
                self.init(txn, timeout_ms, running).map(TxnReply::Producer)
            }
            TxnStep::Add(producer, ref all) => self.add(check(txn.as_mut(), producer)?, all).map(verified),
            TxnStep::Verify(producer, ref all) => {
                self.verify(check(txn.as_mut(), producer)?, all).map(verified)
            }
            TxnStep::End { producer, outcome, bumps_epoch } => {
                let txn = txn.as_mut().ok_or(TxnError::WrongProducerId)?;
                if bumps_epoch {
                    self.end_with_bump(txn, producer, outcome)?;
                } else {
                    self.end(check(Some(txn), producer)?, outcome)?;
                }
                Ok(TxnReply::Producer(current(txn)))
            }
        }
    }

    fn init(
        &mut self,
        txn: &mut Option<Transaction>,
        timeout_ms: u32,
        running: Option<Producer>,
    ) -> Result<Producer, TxnError> {
        let producer = match txn {
            None => Producer { id: self.new_id()?, epoch: ProducerEpoch(0) },
            Some(txn) => {
                let is_retry = running.is_some() && running == txn.previous;
                if !is_retry && running.is_some_and(|running| running != current(txn)) {
                    return Err(TxnError::Fenced);
                }
                let is_restored = txn.producer.id.0 % (1 << RESERVED_ID_BITS) < self.restored_at.0;
                // An id from before there were tags may be that of a producer in a mirror's copy.
                let may_collide =
                    current(txn).id.0 >> RESERVED_ID_BITS == 0 && !self.image.mirrors.topics.is_empty();
                match txn.state {
                    TxnState::Ongoing => {
                        self.bump_epoch(txn, running)?;
                        self.enter(txn, TxnState::Prepare(Outcome::Abort));
                        return Err(TxnError::Concurrent);
                    }
                    TxnState::Prepare(_) => return Err(TxnError::Concurrent),
                    // The next epochs of this id may belong to producers that got them after the backup was taken.
                    TxnState::Empty | TxnState::Complete(_) if is_restored || may_collide => {
                        txn.next_id = Some(self.new_id()?)
                    }
                    // No transaction has used the current epoch yet.
                    TxnState::Empty | TxnState::Complete(_) if is_retry => {}
                    TxnState::Empty | TxnState::Complete(_) => self.bump_epoch(txn, running)?,
                }
                current(txn)
            }
        };
        *txn = Some(Transaction {
            producer,
            previous: running.filter(|running| *running != producer),
            next_id: None,
            timeout_ms,
            state: TxnState::Empty,
            partitions: BTreeMap::new(),
            started_ms: -1,
            updated_ms: self.wall_ms,
        });
        Ok(producer)
    }

    fn add(&self, txn: &mut Transaction, added: &[PartitionId]) -> Result<(), TxnError> {
        if let TxnState::Prepare(_) = txn.state {
            return Err(TxnError::Concurrent);
        }
        let mut partitions = txn.partitions.clone();
        for &id in added {
            // A partition that this node does not know yet would count as deleted, and get no marker.
            let topic = self.image.topic_by_id(id.topic).filter(|topic| topic.partition(id.index).is_some());
            partitions.entry(topic.ok_or(TxnError::Loading)?.name.clone()).or_default().insert(id.index);
        }
        if value_bytes_max(&partitions) > APPEND_BYTES_MAX {
            return Err(TxnError::InvalidRequest);
        }
        if txn.state != TxnState::Ongoing {
            (txn.started_ms, txn.previous) = (self.wall_ms, None);
        }
        txn.partitions = partitions;
        self.enter(txn, TxnState::Ongoing);
        Ok(())
    }

    fn verify(&self, txn: &Transaction, partitions: &[PartitionId]) -> Result<(), TxnError> {
        partitions.iter().try_for_each(|id| {
            let topic = self.image.topic_by_id(id.topic).ok_or(TxnError::Loading)?;
            let is_added = txn.partitions.get(&topic.name).is_some_and(|all| all.contains(&id.index));
            if is_added && txn.state == TxnState::Ongoing { Ok(()) } else { Err(TxnError::InvalidState) }
        })
    }

    fn end(&self, txn: &mut Transaction, outcome: Outcome) -> Result<(), TxnError> {
        match txn.state {
            TxnState::Ongoing => self.enter(txn, TxnState::Prepare(outcome)),
            TxnState::Prepare(decided) | TxnState::Complete(decided) if decided == outcome => {}
            _ => return Err(TxnError::InvalidState),
        }
        Ok(())
    }

    fn end_with_bump(
        &mut self,
        txn: &mut Transaction,
        producer: Producer,
        outcome: Outcome,
    ) -> Result<(), TxnError> {
        if txn.previous == Some(producer)
            && let TxnState::Prepare(decided) | TxnState::Complete(decided) = txn.state
        {
            return match decided {
                _ if decided == outcome => Ok(()),
                Outcome::Abort => Err(TxnError::Fenced),
                Outcome::Commit => Err(TxnError::InvalidState),
            };
        }
        match (check(Some(txn), producer)?.state, outcome) {
            (TxnState::Prepare(_), _) => return Err(TxnError::Concurrent),
            // A producer aborts without knowing whether its batches have begun a transaction. The bump fences them.
            (TxnState::Ongoing, _) | (_, Outcome::Abort) => self.bump_epoch(txn, Some(producer))?,
            (_, Outcome::Commit) => return Err(TxnError::InvalidState),
        }
        self.enter(txn, TxnState::Prepare(outcome));
        Ok(())
    }

    /// Aborts an ongoing transaction that has timed out, and bumps the producer epoch. The producer can recover by
    /// sending InitProducerId, which returns the new epoch.
    pub fn time_out(&mut self, txn: &mut Transaction) -> Result<(), TxnError> {
        self.bump_epoch(txn, Some(txn.producer))?;
        self.enter(txn, TxnState::Prepare(Outcome::Abort));
        Ok(())
    }

    /// Completes a transaction whose markers are all replicated.
    pub fn complete(&self, txn: &mut Transaction, outcome: Outcome) {
        (txn.producer, txn.next_id) = (current(txn), None);
        txn.partitions.clear();
        self.enter(txn, TxnState::Complete(outcome));
    }

    fn enter(&self, txn: &mut Transaction, state: TxnState) {
        (txn.state, txn.updated_ms) = (state, self.wall_ms);
    }

    /// Bumps the producer epoch, which fences requests that use the old epoch.
    ///
    /// `previous` is the old producer id and epoch, if the producer may still use them to retry or recover.
    fn bump_epoch(&mut self, txn: &mut Transaction, previous: Option<Producer>) -> Result<(), TxnError> {
        let epoch = ProducerEpoch(txn.producer.epoch.0 + 1).min(EPOCH_MAX);
        if epoch == EPOCH_MAX {
            txn.next_id = Some(self.new_id()?);
        }
        (txn.producer.epoch, txn.previous) = (epoch, previous);
        Ok(())
    }

    fn new_id(&mut self) -> Result<ProducerId, TxnError> {
        self.ids.pop().ok_or(TxnError::Loading)
    }
}
