//! Reads a segment past its damage ([`SegmentWalk`]), and writes it anew with what other replicas supply ([`SegmentRewrite`]). This
//! module does no I/O.

mod rewrite;
#[cfg(test)]
mod tests;
mod walk;

pub(super) use rewrite::{RewriteStep, SegmentRewrite};
pub(super) use walk::{SegmentWalk, SegmentWalkStep};
