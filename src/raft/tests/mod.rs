//! Tests of a whole Raft group in one process; see [`world`]. The
//! simulator also runs such groups, with faults of every kind.

mod members;
mod network;
mod slow_disk;
mod stop;
mod world;
