//! Reads a segment past its damage ([`Walk`]), and writes it anew with what other replicas supply ([`Rewrite`]). This
//! module does no I/O.

mod rewrite;
#[cfg(test)]
mod tests;
mod walk;

pub(super) use rewrite::{Next, Rewrite};
pub(super) use walk::{Step, Walk};
