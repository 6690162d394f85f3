//! Cluster membership and failure detection: SWIM (Das, Gupta, Motivala 2002) with Lifeguard
//! (Dadgar, Phillips, Currey 2018), over authenticated datagrams. [`Keyring::with_encryption`] adds encryption.
//!
//! This module runs on the control core and does no I/O: datagrams, time and entropy are arguments, and the caller
//! drains the datagrams to send. [`Membership`] does not depend on the rest of the system, so it can be used on its
//! own:
//!
//! ```
//! # mod highwater { pub use {highwater_gossip as swim, highwater_shards as shards}; }
//! use highwater::swim::{Entropy, Event, Input, Keyring, Membership, Output, SwimConfig};
//! use highwater::shards::time::Instant;
//!
//! let member = |name: &str, port: u16, entropy: u8| {
//!     let addr = ([10, 0, 0, 1], port).into();
//!     let keys = Keyring::new("my-cluster", 1, &[7; 32]).expect("a secret of 32 bytes is long enough");
//!     Membership::new(SwimConfig::new(name, addr), keys, &Entropy([entropy; 32]), Instant::ZERO)
//! };
//! let (mut a, mut b) = (member("a", 7946, 1)?, member("b", 7947, 2)?);
//!
//! // B joins through A. A driver would send these datagrams over a socket; this example hands them over directly.
//! b.handle(Instant::ZERO, Input::Join { seeds: vec![([10, 0, 0, 1], 7946).into()] });
//! let mut joined = Vec::new();
//! let mut carry = |from: &mut Membership, to: &mut Membership, port: u16| {
//!     while let Some(output) = from.poll_output() {
//!         match output {
//!             Output::Send { bytes, .. } => {
//!                 to.handle(Instant::ZERO, Input::Datagram { from: ([10, 0, 0, 1], port).into(), bytes })
//!             }
//!             Output::Event(Event::Joined { name, .. }) => joined.push(name),
//!             _ => {}
//!         }
//!     }
//! };
//! for _ in 0..4 {
//!     carry(&mut b, &mut a, 7947);
//!     carry(&mut a, &mut b, 7946);
//! }
//! joined.sort();
//! assert_eq!(joined, ["a".into(), "b".into()]);
//! # Ok::<(), highwater::swim::ConfigError>(())
//! ```
//!
//! There are seven [`Extensions`] beyond SWIM and Lifeguard, each of which can be switched off in an experiment:
//!
//! - *Fresh timer.* A member's suspicion timer restarts when the member is suspected again at a higher incarnation.
//! - *Reassertion.* If an update calls a member suspect or dead at an outdated incarnation, the receiver gossips the
//!   member's current state.
//! - *Evidence.* A datagram from a suspect restarts its suspicion timer.
//! - *Stalls.* Time in which this process was stalled does not count towards probe or suspicion timeouts.
//! - *Fair health.* Lifeguard slows down a member whose probes fail, so a mass crash would slow down all survivors.
//!   Here, a failed probe is not penalized if most indirect probers report the same failure. Suspects are not asked to
//!   probe indirectly.
//! - *Second opinions.* About six members probe a new suspect immediately. Even a large cluster thus quickly gets the
//!   three confirmations that shorten the suspicion timeout. To save traffic, a member's regular probes skip suspects
//!   whose failure it has already reported.
//! - *Silence.* If a member has at least two peers and hears from none, it assumes that the fault is local. It then
//!   raises no suspicions and pauses its suspicion timers, for up to the maximum suspicion timeout.
//!
//! tests/swim/README.md has measurements of the effect of three extensions.
//!
//! The driver must drain the outputs after each input, and deliver [`Input::Timeout`] at the time given by
//! [`Membership::poll_timeout`]. It must deliver all waiting datagrams before each timeout. That way, a stalled process
//! catches up before it suspects other members.
//!
//! A datagram that is not authentic, or was received before, changes nothing. Until an address has echoed a challenge,
//! replies to it are never larger than its requests, which prevents amplification. Highwater treats this module's
//! results only as hints, and bases its decisions on the metadata committed through Raft.

mod auth;
mod config;
mod encryption;
mod events;
#[cfg_attr(not(internals), doc(hidden))]
pub mod forge;
mod health;
mod identity;
mod keyring;
mod member;
mod members;
mod membership;
mod outbox;
mod queue;
mod suspicion;
#[cfg(test)]
mod tests;
mod wire;

pub use self::auth::Reject;
pub use self::config::{ConfigError, Extensions, SwimConfig};
pub use self::encryption::Encryption;
pub use self::events::{Event, Input, MemberView, Output, SwimStats};
pub use self::identity::{Incarnation, Status};
pub use self::keyring::{KeyError, Keyring};
pub use self::membership::{Entropy, Membership};

/// Maximum number of members in the table, including dead members and those that left.
pub const MEMBERS_MAX: usize = 4096;
/// Maximum length of a member's name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// Maximum length of a member's application metadata, in bytes.
pub const METADATA_BYTES_MAX: usize = 512;
/// Maximum length of a datagram, in bytes. It fits the packet size of usual networks, so datagrams are not fragmented.
pub const DATAGRAM_BYTES_MAX: usize = 1400;
/// Maximum number of new members that one datagram can introduce.
const NEW_PER_DATAGRAM_MAX: usize = 16;
/// Maximum number of new members that are accepted per second. It is also the burst size after an idle second.
const NEW_PER_SECOND_MAX: u32 = 256;
/// Maximum number of probes in flight that this member relays for others.
const RELAYS_MAX: usize = 256;
/// Maximum number of indirect probes that one member can request per second.
const RELAYS_PER_SECOND_MAX: u8 = 10;
/// Maximum number of seeds, the addresses through which a member joins.
const SEEDS_MAX: usize = 16;
/// Maximum number of peers that have passed the challenge-response handshake but are not members yet.
const GREETED_MAX: usize = 256;
/// Maximum number of outgoing datagrams queued for the driver. Further datagrams are dropped, which the protocol treats
/// as packet loss.
const OUTBOX_DATAGRAMS_MAX: usize = 8192;
/// Maximum number of removed member processes that are remembered for replay protection. Such a process must repeat the
/// handshake before its datagrams are accepted again.
const RETIRED_MAX: usize = 1024;
