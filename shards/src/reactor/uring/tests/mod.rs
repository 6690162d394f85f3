//! Tests of the event loop with real threads, loopback sockets and files. Small state machines stand in for the shard.

#![expect(clippy::disallowed_methods, reason = "these tests are drivers themselves")]
#![expect(clippy::disallowed_types, reason = "what a machine saw is looked at by another thread")]

mod echo;
mod files;
mod links;
mod mail;
mod peers;
#[cfg(feature = "tls")]
mod record;
mod refusals;
mod segments;
