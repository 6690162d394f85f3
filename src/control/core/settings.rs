//! What a driver sets on the control core before its first input. This module is pure.

use std::time::Duration;

use highwater_metadata::declarations::Declaration;
use highwater_metadata::listeners::Advertised;
use highwater_shards::handoff::HandoffNote;
use highwater_shards::ids::{PartitionId, ProducerId};

use super::Control;
use super::declaration::OwnDeclaration;
use crate::reservations::Reservations;

impl Control {
    /// Sets the node's named listeners. They are advertised once every node in the cluster supports named listeners.
    #[must_use]
    pub fn with_listeners(mut self, listeners: Vec<Advertised>) -> Self {
        self.registration.set_listeners(listeners);
        self
    }

    /// Sets the shortest session timeout that a member of a classic consumer group may ask for.
    #[must_use]
    pub fn with_session_min(mut self, timeout: Duration) -> Self {
        self.coordinators.groups_mut().session_min = timeout;
        self
    }

    /// Sets the longest session timeout that a member of a classic consumer group may ask for.
    #[must_use]
    pub fn with_session_max(mut self, timeout: Duration) -> Self {
        self.coordinators.groups_mut().session_max = timeout;
        self
    }

    /// Sets how long the offsets of a group are kept after it has become empty.
    #[must_use]
    pub fn with_offsets_retention(mut self, retention: Duration) -> Self {
        self.coordinators.groups_mut().offsets_retention = retention;
        self
    }

    /// Sets how long an idle transactional id is kept.
    #[must_use]
    pub fn with_transactional_id_expiry(mut self, idle: Duration) -> Self {
        self.coordinators.transactions_mut().expiry = Some(idle);
        self
    }

    /// Sets the session timeout of group members that use the consumer protocol (KIP-848).
    #[must_use]
    pub fn with_consumer_session(mut self, timeout: Duration) -> Self {
        self.coordinators.groups_mut().consumer_session = timeout;
        self
    }

    /// Limits what clients can make the control core keep.
    #[doc(hidden)]
    #[must_use]
    pub fn with_memory(mut self, memory: crate::ControlMemory) -> Self {
        self.metadata_bytes_max = memory.metadata;
        self.coordinators.groups_mut().limit_groups(memory.groups);
        self.coordinators.groups_mut().limit_members(memory.members);
        self.coordinators.transactions_mut().limit_ids(memory.transactional_ids);
        self
    }

    /// Has the node declare itself. It then raises the feature level for that, once all members support it.
    ///
    /// Call this after the limits of groups and transactions are set.
    #[doc(hidden)]
    #[must_use]
    pub fn with_declaration(mut self, mut declaration: Declaration, is_standalone: bool) -> Self {
        self.coordinators.declare_defaults(&mut declaration);
        self.declaration = Some(OwnDeclaration::new(self.node(), declaration, is_standalone));
        self.coordinators.follow_agreed_defaults(&self.image);
        self
    }

    /// Makes the producer ids of this start differ from those of any other, by 23 bits of `entropy`.
    ///
    /// `restored_at` is the first id that was free when the node was restored from a backup. A transactional id whose
    /// producer id is older gets a new one, because the backup lacks the epochs that were given out since.
    #[doc(hidden)]
    #[must_use]
    pub fn with_producer_ids(mut self, entropy: u32, restored_at: ProducerId) -> Self {
        self.ids.set_tag(entropy);
        self.coordinators.transactions_mut().renew_ids_before(restored_at);
        self
    }

    /// Sets how long a restarted node that is elected waits for a second replica to compare its log with.
    #[doc(hidden)]
    #[must_use]
    pub fn with_election_wait(mut self, wait: Duration) -> Self {
        self.replicas.set_election_wait(wait);
        self
    }

    /// Keeps shards for chosen topics.
    #[doc(hidden)]
    #[must_use]
    pub fn with_reservations(mut self, reservations: Reservations) -> Self {
        self.replicas.set_reservations(reservations);
        self
    }

    /// Sets the notes that the node's database has of handoffs.
    #[doc(hidden)]
    #[must_use]
    pub fn with_arrivals(mut self, arrivals: impl IntoIterator<Item = (PartitionId, HandoffNote)>) -> Self {
        for (partition, arrival) in arrivals {
            self.replicas.restore_arrival(partition, arrival, self.config.shards, &self.image);
        }
        self
    }
}
