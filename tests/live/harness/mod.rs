//! What the three programs of live tests share: `gate.rs`, `alone/main.rs` and `main.rs`. It holds no test, so that each
//! test compiles and runs once.

#![expect(dead_code, reason = "each of the three programs uses a part")]

pub mod cluster;
pub mod commands;
pub mod load;
pub mod network;
pub mod node;
pub mod own_process;
pub mod records;
pub mod routed;
pub mod small_disk;
pub mod turns;
pub mod wire;
