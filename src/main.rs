//! Entry point of the `highwater` program.

use std::process::ExitCode;

use highwater::Wiping;

/// The global allocator. With glibc's allocator instead of mimalloc, a shard takes 50% longer to serve pipelined
/// requests. The shard allocates the response buffers for a whole batch of requests before freeing any. The per-thread
/// cache of glibc is too small for such a batch.
#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: Wiping<mimalloc::MiMalloc> = Wiping(mimalloc::MiMalloc);
#[cfg(not(feature = "mimalloc"))]
#[global_allocator]
static ALLOCATOR: Wiping<std::alloc::System> = Wiping(std::alloc::System);

fn main() -> ExitCode {
    highwater::run(Ok)
}
