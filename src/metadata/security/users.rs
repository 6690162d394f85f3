//! The SCRAM credentials (RFC 5802) that the cluster stores in place of a user's password.
//!
//! This module is pure. Its types are stored on disk, so their encoding must stay compatible.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The allowed range of a credential's PBKDF2 iteration count, as in Kafka.
pub const ITERATIONS: RangeInclusive<u32> = 4096..=16_384;

/// The credentials of one user.
pub type User = BTreeMap<Scram, Credential>;

/// A SCRAM mechanism, with its number in Kafka's protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Scram {
    /// SCRAM-SHA-256 (RFC 7677).
    Sha256 = 1,
    /// SCRAM-SHA-512.
    Sha512 = 2,
}

impl Scram {
    /// Both mechanisms.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Returns the mechanism's name in SASL.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// Returns the mechanism with this number in Kafka's protocol.
    pub fn from_wire(number: i8) -> Option<Self> {
        Self::ALL.into_iter().find(|scram| *scram as i8 == number)
    }
}

/// The stored data for verifying a password. An attacker cannot log in with this data alone.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// The salt of PBKDF2.
    pub salt: Vec<u8>,
    /// The PBKDF2 iteration count. It lies in the range [`ITERATIONS`].
    pub iterations: u32,
    /// SCRAM's `StoredKey`, with which the server verifies the client's proof.
    pub stored_key: Vec<u8>,
    /// SCRAM's `ServerKey`, with which the server proves its own identity to the client.
    pub server_key: Vec<u8>,
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").field("iterations", &self.iterations).finish_non_exhaustive()
    }
}
