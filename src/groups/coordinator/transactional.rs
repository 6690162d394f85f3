//! This module handles transactional offset commits, transaction markers, and fetches of stable offsets (KIP-447). It
//! does no I/O and reads no clock.

use std::collections::BTreeSet;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::groups::request::{Caller, CommitOffsets, FetchOffsets, GroupError, GroupReply};
use highwater_metadata::slots::slot_of;
use highwater_shards::ids::{LeaderEpoch, PartitionIndex};
use highwater_shards::transaction::{CoordinatorStamp, EndTransactionRequest, Producer};

use super::{Coordinator, OffsetsWaiter};
use crate::AskId;
use crate::offsets::{OffsetChange, OffsetTable};
use crate::record::CoordinatorLogItem;
use crate::slot::{SlotWrite, TxnRole};

impl Coordinator {
    /// Commits offsets as part of the transaction of `producer`. The reply is [`GroupReply::CommitOffsets`].
    ///
    /// The caller must first have the transaction coordinator verify that the transaction is open.
    ///
    /// - `stamp` comes from the reply to that verification. It lets the partition refuse the write if the transaction
    ///   has ended since.
    /// - `epoch` is the leader epoch that the group's offsets partition had when the verification began.
    pub fn commit_in_transaction(
        &mut self,
        ask: AskId,
        commit: CommitOffsets,
        producer: Producer,
        stamp: CoordinatorStamp,
        epoch: LeaderEpoch,
    ) {
        match self.may_commit_in_transaction(&commit, epoch) {
            Ok(()) => self.commit_offsets(ask, commit, Some(TxnRole::Pending(producer, stamp))),
            Err(error) => self.replies.push((ask, GroupReply::CommitOffsets(Err(error)))),
        }
    }

    fn may_commit_in_transaction(
        &self,
        commit: &CommitOffsets,
        epoch: LeaderEpoch,
    ) -> Result<(), GroupError> {
        let Caller { group, generation, member, instance } = &commit.caller;
        self.check(group)?;
        if !self.has_lease() || self.slots[&slot_of(group, self.slot_count)].epoch != epoch {
            return Err(GroupError::NotCoordinator);
        }
        match self.may_commit(commit) {
            // Producers from before KIP-447 name no member. Only their epoch fences them.
            Err(GroupError::UnknownMember) if *generation < 0 && member.is_empty() && instance.is_none() => {
                Ok(())
            }
            // The member is in the current generation, and a new owner waits for the transaction's end.
            Err(GroupError::Rebalancing) => Ok(()),
            // Producers know only this error for an outdated member.
            Err(GroupError::StaleEpoch | GroupError::UnknownGroup) => Err(GroupError::IllegalGeneration),
            checked => checked,
        }
    }

    /// Ends a transaction by appending a commit or abort marker to partition `index` of `__consumer_offsets`.
    ///
    /// Replies with [`GroupReply::CommitOffsets`] once the marker takes effect. The reply is an error unless this node
    /// is the partition's leader at `epoch`.
    pub fn end_transaction(
        &mut self,
        ask: AskId,
        index: PartitionIndex,
        epoch: LeaderEpoch,
        ending: EndTransactionRequest,
    ) {
        match self.slots.get_mut(&index).filter(|slot| slot.epoch == epoch && slot.is_ready()) {
            Some(slot) => {
                slot.commit(SlotWrite {
                    changes: Vec::new(),
                    waiter: OffsetsWaiter::Marker(ask),
                    txn: Some(TxnRole::End(ending)),
                });
                self.active.insert(index);
            }
            None => self.replies.push((ask, GroupReply::CommitOffsets(Err(GroupError::NotCoordinator)))),
        }
    }

    /// Applies a record or transaction marker that was read from the offsets topic. `index` is the partition that it
    /// came from.
    pub(super) fn replay(&mut self, index: PartitionIndex, logged: CoordinatorLogItem<OffsetChange>) {
        match logged {
            CoordinatorLogItem::Plain(change) => {
                self.uncommitted.supersede(&change);
                self.apply(change);
            }
            CoordinatorLogItem::Pending(producer, change) => self.uncommitted.put(index, producer, change),
            CoordinatorLogItem::End(producer, outcome) => {
                self.uncommitted
                    .end(index, producer, outcome)
                    .into_iter()
                    .for_each(|change| self.apply(change));
            }
        }
    }

    /// Returns the reply to an OffsetFetch request.
    pub(super) fn fetched(&self, fetch: &FetchOffsets, requires_stable: bool) -> GroupReply {
        let offsets = match self.groups.get(&fetch.group) {
            Some(known) => known.offsets.fetch(&self.image, fetch.topics.as_deref()),
            None => OffsetTable::default().fetch(&self.image, fetch.topics.as_deref()),
        };
        let unstable: BTreeSet<_> =
            self.uncommitted.partitions(&fetch.group).take_while(|_| requires_stable).cloned().collect_tree();
        if unstable.is_empty() {
            GroupReply::FetchOffsets(Ok(offsets))
        } else {
            GroupReply::UnstableOffsets(offsets, unstable)
        }
    }
}
