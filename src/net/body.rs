//! The envelope around message bodies, used both on the wire and in storage. It states the body's kind (message type)
//! and schema version, so that a mismatch is detected and the body is never misread.
//!
//! Each (kind, schema version) pair maps to one Rust type, whose definition never changes. Adding a field requires a
//! new schema version, and readers must still decode the older versions. The cluster's feature level determines which
//! schema versions a peer can read.
//!
//! The RPC protocol has a separate version, which each peer states in the handshake
//! ([`super::auth::PeerIdentity::version`]).
//!
//! This module is pure. The connection layer treats bodies as opaque bytes.

pub use highwater_metadata::envelope::{EnvelopeError, Schema, open, seal};

/// The range of message types for Raft calls.
pub const RAFT: std::ops::Range<u16> = 0x0100..0x0200;
/// The range of message types for calls that form a cluster or join it.
pub const FORMING: std::ops::Range<u16> = 0x0200..0x0300;
/// The range of message types for proposals and administration calls.
pub const ADMIN: std::ops::Range<u16> = 0x0300..0x0400;

/// Reads the schema version from a body's envelope, for readers that accept several schemas. Unlike [`open`], this
/// does not validate the body.
pub fn schema_of(body: &[u8]) -> Option<u16> {
    let (_, rest) = body.split_first_chunk::<4>()?;
    rest.first_chunk().map(|schema| u16::from_le_bytes(*schema))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_says_its_schema_before_it_is_opened() {
        let schema = Schema { name: "vote", kind: RAFT.start, schema: 3 };
        let body = seal(schema, &7u64);
        assert_eq!(schema_of(&body), Some(3));
        assert_eq!(open::<u64>(schema, &body), Ok(7));
        assert_eq!(schema_of(&body[..5]), None);
    }
}
