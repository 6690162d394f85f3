//! Tests of the log on a simulated disk that loses unsynced data. Results are checked against a model of the appends.

mod adoption;
mod compaction;
mod drops;
mod model;
mod random;
mod rig;
mod rules;
mod times;
