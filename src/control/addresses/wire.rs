//! The messages of a visit. This module is pure.

use highwater_metadata::envelope::{Schema, seal};
use highwater_metadata::image::Endpoint;
use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

use crate::forming::wire::{WireError, body, check, is_endpoint};

/// Its body is a [`RollCallRequest`](crate::forming::wire::RollCallRequest). Releases up to 0.1.6 refuse the call.
pub const CALL_VISIT: u16 = 0x0205;
const ANSWER: Schema = Schema { name: "answer to a visit", kind: CALL_VISIT, schema: 1 };

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VisitAnswer {
    /// Whether the process that answers knows itself to be a copy.
    pub(super) is_copy: bool,
    pub(super) controller: Option<(NodeId, Endpoint)>,
    /// Where it calls the visitor's member.
    pub(super) caller_at: Option<Endpoint>,
    pub(super) standing: CallerStanding,
}

/// What a node thinks of its visitor. New variants are added at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) enum CallerStanding {
    #[default]
    Unknown,
    Counted,
    /// It has reached another process with the visitor's disk.
    Copy,
}

impl VisitAnswer {
    pub fn encode(&self) -> Vec<u8> {
        seal(ANSWER, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let answer: Self = body(ANSWER, bytes)?;
        let mut addresses = answer.controller.iter().map(|(_, at)| at).chain(&answer.caller_at);
        check(addresses.all(is_endpoint), "address")?;
        Ok(answer)
    }
}
