//! Tests a [`Service`](crate::api::service::Service) under faults: three nodes in one thread, in virtual time.
//!
//! The replicas and the client are those of the engine. Disks and sockets are not involved, so a run of minutes takes
//! milliseconds, and a seed that fails does so every time.
//!
//! ```
//! # use std::io::{self, Read, Write};
//! # use highwater::service::{Archived, Service, Step};
//! # #[derive(Default)]
//! # struct Counter(u64);
//! # impl Service for Counter {
//! #     type Command = u64;
//! #     type Query = ();
//! #     type Answer = u64;
//! #     fn apply(&mut self, _: &mut Step<'_, Self>, add: &Archived<u64>) -> u64 { self.0 += add.to_native(); self.0 }
//! #     fn query(&self, (): &()) -> u64 { self.0 }
//! #     fn save(&self, _: u32, out: &mut dyn Write) -> io::Result<()> { out.write_all(&self.0.to_le_bytes()) }
//! #     fn load(_: u32, saved: &mut dyn Read) -> io::Result<Self> {
//! #         let mut bytes = [0; 8];
//! #         saved.read_exact(&mut bytes).map(|()| Self(u64::from_le_bytes(bytes)))
//! #     }
//! # }
//! use std::time::Duration;
//!
//! use highwater::testing::Simulation;
//!
//! for seed in 0..10 {
//!     let mut cluster = Simulation::new(seed, 1, Counter::default);
//!     for _ in 0..100 {
//!         cluster.call("visits", &1);
//!         cluster.run_for(Duration::from_millis(50));
//!     }
//!     cluster.settle()?;
//!     assert_eq!(cluster.state(0).0, 100, "seed {seed}");
//! }
//! # Ok::<(), String>(())
//! ```

pub use highwater_services::testing::{CallId, Simulation};
