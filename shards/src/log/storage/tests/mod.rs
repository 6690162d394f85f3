//! Tests of the log with a disk that loses what is not synced, and with a model of what was appended.

mod adoption;
mod compaction;
mod drops;
mod model;
mod random;
mod rig;
mod rules;
mod times;
