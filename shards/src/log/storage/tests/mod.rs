//! Tests of the log storage on a simulated disk that loses unsynced data. Results are checked against a reference
//! model.

mod adoption;
mod bounds;
mod compaction;
mod drops;
mod evacuation;
mod pieces;
mod quiet;
mod rig;
mod rules;
mod space;
mod times;
mod wake_ups;
