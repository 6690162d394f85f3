//! The checkers of one shard's log, one file for each.

pub mod adoption;
pub mod answers;
pub mod bounds;
pub mod compaction;
pub mod content;
pub mod recovery;
pub mod retention;
