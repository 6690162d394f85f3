//! The cluster id and its text form. This module is pure.

use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

/// A 128-bit cluster id. Its text form is 22 characters of URL-safe base64, as in Kafka.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u128);

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
/// Length of a cluster id's text form, in base64 characters.
pub const DIGITS: usize = 22;
/// Number of zero bits that pad the last base64 character: 22 characters hold 132 bits, and an id has 128.
const SPARE_BITS: u32 = 4;

impl ClusterId {
    /// Returns the id's text, in ASCII.
    pub fn text(self) -> [u8; DIGITS] {
        std::array::from_fn(|at| {
            let digit = if at < DIGITS - 1 { self.0 >> (122 - 6 * at) } else { self.0 << SPARE_BITS };
            ALPHABET[usize::try_from(digit & 63).expect("6 bits")]
        })
    }

    /// Returns the id's text. Prefer `to_string`: this method interns the text of each distinct id and never frees it.
    pub fn as_str(&self) -> &str {
        struct InternedClusterId {
            id: ClusterId,
            text: String,
            next: OnceLock<Box<InternedClusterId>>,
        }
        static FIRST: OnceLock<Box<InternedClusterId>> = OnceLock::new();
        let new = || Box::new(InternedClusterId { id: *self, text: self.to_string(), next: OnceLock::new() });
        let mut known = FIRST.get_or_init(new);
        while known.id != *self {
            known = known.next.get_or_init(new);
        }
        &known.text
    }

    /// Parses an id. Returns `None` unless `text` is 22 URL-safe base64 characters whose last four bits are zero.
    pub fn from_text(text: &[u8]) -> Option<Self> {
        let mut bits: u128 = 0;
        for (at, byte) in text.iter().enumerate() {
            let digit = u128::try_from(ALPHABET.iter().position(|known| known == byte)?).expect("below 64");
            bits = if at == DIGITS - 1 { (bits << 2) | (digit >> SPARE_BITS) } else { (bits << 6) | digit };
        }
        Some(Self(bits)).filter(|id| id.text() == text)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::str::from_utf8(&self.text()).expect("the alphabet is ASCII"))
    }
}

/// The error for a text that is not the id of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("`{0}` is not a cluster id, which has 22 characters: letters, digits, `-` and `_`")]
pub struct NotAClusterId(pub String);

impl FromStr for ClusterId {
    type Err = NotAClusterId;

    fn from_str(text: &str) -> Result<Self, NotAClusterId> {
        Self::from_text(text.as_bytes()).ok_or_else(|| NotAClusterId(text.chars().take(32).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_ids_are_written_as_kafka_writes_them_and_read_back() {
        assert_eq!(ClusterId(0).to_string(), "AAAAAAAAAAAAAAAAAAAAAA");
        assert_eq!(ClusterId(u128::MAX).to_string(), "_____________________w");
        assert_eq!(
            ClusterId(u128::from_be_bytes(*b"0123456789abcdef")).to_string(),
            "MDEyMzQ1Njc4OWFiY2RlZg"
        );
        for id in [0, 1, u128::MAX, 1 << 127, 0x0123_4567_89ab_cdef] {
            assert_eq!(ClusterId(id).to_string().parse(), Ok(ClusterId(id)));
        }
        for bad in ["", "AAAAAAAAAAAAAAAAAAAAA", "AAAAAAAAAAAAAAAAAAAAAB", "AAAAAAAAAAAAAAAAAAAA=A"] {
            assert!(bad.parse::<ClusterId>().is_err(), "{bad}");
        }
    }
}
