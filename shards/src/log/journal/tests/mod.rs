//! Tests of the journal on a disk that crashes; see [`model`] and [`rig`].

mod checkpoint;
mod random;
mod recovery;
mod rig;
mod running;
mod salvage;
