//! Invariant checkers for the simulation of one shard's log. Each submodule is one checker.

pub mod adoption;
pub mod answers;
pub mod bounds;
pub mod compaction;
pub mod content;
pub mod recovery;
pub mod retention;
