//! The settings of a member, with their bounds.
//!
//! This module holds plain data for the control core.

use std::net::SocketAddr;
use std::time::Duration;

use super::wire::{ALIVE_FIXED_BYTES, PING_BYTES};
use super::{DATAGRAM_BYTES_MAX, METADATA_BYTES_MAX, NAME_BYTES_MAX};

/// The settings of one member. The intervals and timeouts should be the same on all members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwimConfig {
    /// The member's name, unique in the cluster, 1 to 64 bytes long.
    pub name: String,
    /// The address advertised to other members; never a wildcard.
    pub addr: SocketAddr,
    /// Application data that this member publishes to all members, at most 512 bytes.
    pub metadata: Vec<u8>,
    /// How many times this member has started. The caller must persist this count and raise it at each start, so that
    /// the member's new updates override those from its earlier runs.
    pub boot_count: u32,
    /// Time between regular probes, each of which goes to one other member.
    pub ping_interval: Duration,
    /// How long a probe waits for a direct ack before indirect probes are requested. It
    /// must be less than `ping_interval`.
    pub ping_timeout: Duration,
    /// Number of other members that are asked to probe a member that does not answer directly.
    pub indirect_probes: usize,
    /// Sets the minimum suspicion timeout, which is `suspicion_multiplier * max(1, log10(members)) * ping_interval`.
    pub suspicion_multiplier: u32,
    /// The maximum suspicion timeout, as a multiple of the minimum.
    pub suspicion_max_multiplier: u32,
    /// Number of confirmations that reduce the suspicion timeout to its minimum.
    pub suspicion_confirmations: u32,
    /// Time between two rounds of gossip, which send queued membership updates.
    pub gossip_interval: Duration,
    /// Number of members to which each round of gossip goes.
    pub gossip_fanout: usize,
    /// Each update is gossiped `retransmit_multiplier * (floor(log10(live members)) + 1)` times.
    pub retransmit_multiplier: u32,
    /// How long a member that was declared dead still receives gossip, so that it can refute the claim if it is alive.
    pub gossip_to_dead: Duration,
    /// Interval between attempts to reach dead members. Each attempt notifies one random dead member of its status. If
    /// that member is in fact alive, it can then refute the claim.
    pub reconnect_interval: Duration,
    /// Interval between join requests to the seeds. Seeds that are already live members are skipped. While no other
    /// member is known to be live, the requests are sent every `ping_interval` instead.
    pub seed_interval: Duration,
    /// How long a member is remembered after it died or left.
    pub tombstone_age: Duration,
    /// Maximum length of a datagram, in bytes; at most 1400.
    pub datagram_bytes_max: usize,
    /// The extensions of SWIM that are enabled; by default, all of them.
    pub extensions: Extensions,
}

/// Extensions of SWIM. All are on in production; experiments switch some of them off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extensions {
    /// Enables Lifeguard's local health. When the probes that this member sends go unanswered, the fault may be its
    /// own. So it lengthens its probe interval and timeout.
    pub local_health: bool,
    /// Enables Lifeguard's dynamic suspicion. The suspicion timeout starts long, and shrinks as other members confirm
    /// the suspicion.
    pub dynamic_suspicion: bool,
    /// Lifeguard's buddy system: a datagram to a suspect carries the suspicion as its first update, so that the suspect
    /// can refute it quickly.
    pub buddy: bool,
    /// Restarts a member's suspicion timer when the member is suspected again at a higher incarnation.
    pub fresh_timer: bool,
    /// Corrects stale rumors. On hearing an outdated claim that member A is suspect or dead, this member gossips A's
    /// current state.
    pub reassert: bool,
    /// Restarts a suspect's suspicion timer when a datagram arrives from the suspect, since that is a sign of life.
    pub evidence_veto: bool,
    /// Avoids slowing this member's probes when the fault lies with other members.
    ///
    /// Lifeguard penalizes each failed probe by slowing the prober. This extension changes three things:
    /// - No penalty applies if most indirect probers answer with a nack, which shows that the network works.
    /// - Otherwise, the penalty is reduced if other members also suspect the target.
    /// - Suspects are not asked to probe indirectly.
    pub fair_health: bool,
    /// Makes a few members probe a suspect as soon as they hear of the suspicion. If the suspect has crashed, this
    /// confirms the crash sooner. If it is alive, it gets to refute the suspicion sooner.
    pub second_opinion: bool,
    /// Extends probe and suspicion timeouts by the time that this process was stalled, and by the measured round trips
    /// to far members.
    pub stall_aware: bool,
    /// A member that receives no datagrams assumes a local fault. For a limited time it raises no suspicions, and its
    /// suspicion timers are paused.
    pub silence_aware: bool,
}

impl Extensions {
    /// Plain SWIM, with every extension disabled.
    pub const SWIM: Self = Self {
        local_health: false,
        dynamic_suspicion: false,
        buddy: false,
        fresh_timer: false,
        reassert: false,
        evidence_veto: false,
        fair_health: false,
        second_opinion: false,
        stall_aware: false,
        silence_aware: false,
    };
    /// SWIM with only the three extensions of the Lifeguard paper.
    pub const LIFEGUARD: Self =
        Self { local_health: true, dynamic_suspicion: true, buddy: true, ..Self::SWIM };
    /// SWIM with every extension enabled, as in production.
    pub const ALL: Self = Self {
        fresh_timer: true,
        reassert: true,
        evidence_veto: true,
        fair_health: true,
        second_opinion: true,
        stall_aware: true,
        silence_aware: true,
        ..Self::LIFEGUARD
    };
}

impl SwimConfig {
    /// Returns the default settings, with which all members of a small cluster detect a crash within a second or two.
    pub fn new(name: &str, addr: SocketAddr) -> Self {
        Self {
            name: name.into(),
            addr,
            metadata: Vec::new(),
            boot_count: 1,
            ping_interval: Duration::from_millis(100),
            ping_timeout: Duration::from_millis(50),
            indirect_probes: 3,
            suspicion_multiplier: 3,
            suspicion_max_multiplier: 6,
            suspicion_confirmations: 3,
            gossip_interval: Duration::from_millis(20),
            gossip_fanout: 3,
            retransmit_multiplier: 4,
            gossip_to_dead: Duration::from_secs(30),
            reconnect_interval: Duration::from_secs(10),
            seed_interval: Duration::from_secs(30),
            tombstone_age: Duration::from_secs(1800),
            datagram_bytes_max: DATAGRAM_BYTES_MAX,
            extensions: Extensions::ALL,
        }
    }

    /// Uses the timings from the Lifeguard paper (one probe per second), so that results are comparable with the
    /// paper's.
    #[must_use]
    pub fn with_paper_times(mut self) -> Self {
        self.ping_interval = Duration::from_secs(1);
        self.ping_timeout = Duration::from_millis(500);
        self.gossip_interval = Duration::from_millis(200);
        self
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        if self.name.is_empty() || self.name.len() > NAME_BYTES_MAX {
            return Err(ConfigError::Name(self.name.len()));
        }
        if self.metadata.len() > METADATA_BYTES_MAX {
            return Err(ConfigError::Metadata(self.metadata.len()));
        }
        if self.addr.ip().is_unspecified() || self.addr.port() == 0 {
            return Err(ConfigError::Address(self.addr));
        }
        if self.ping_timeout.is_zero() || self.ping_timeout >= self.ping_interval {
            return Err(ConfigError::Times(self.ping_timeout, self.ping_interval));
        }
        if self.gossip_interval.is_zero() {
            return Err(ConfigError::Gossip);
        }
        // The longest record of a member must fit into a probe, because otherwise it could never be sent.
        let least = PING_BYTES + ALIVE_FIXED_BYTES + NAME_BYTES_MAX + METADATA_BYTES_MAX;
        if !(least..=DATAGRAM_BYTES_MAX).contains(&self.datagram_bytes_max) {
            return Err(ConfigError::Datagram(self.datagram_bytes_max, least));
        }
        Ok(())
    }
}

/// Why a [`SwimConfig`] is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The name is empty or too long; the field is its length in bytes.
    #[error("the name of a member must have 1 to {NAME_BYTES_MAX} bytes, not {0}")]
    Name(usize),
    /// The metadata is too long; the field is its length in bytes.
    #[error("the metadata of a member must have at most {METADATA_BYTES_MAX} bytes, not {0}")]
    Metadata(usize),
    /// The advertised address is a wildcard or has port 0.
    #[error("{0} cannot be told to others: give the address and port at which they reach this member")]
    Address(SocketAddr),
    /// `ping_timeout` is zero, or is not less than `ping_interval`. The fields are `(ping_timeout, ping_interval)`.
    #[error(
        "the time to answer a ping, {0:?}, must be above zero and below the interval between pings, {1:?}"
    )]
    Times(Duration, Duration),
    /// `gossip_interval` is zero.
    #[error("the interval of gossip must be above zero")]
    Gossip,
    /// `datagram_bytes_max` is out of range. The fields are `(configured value, lowest allowed value)`.
    #[error(
        "the datagram limit of {0} bytes must be {1} to {DATAGRAM_BYTES_MAX}, so that any member's record fits"
    )]
    Datagram(usize, usize),
}
