//! The laws of the handles, in a node and as a `Remote`, with the leader near and far.

mod costs;
mod fleet;
mod groups;
mod records;
mod sessions;
