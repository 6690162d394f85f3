//! Waits for an epoll to the nanosecond.
//!
//! rustix calls `epoll_pwait2` only with a feature that the node would get too, and be compiled again for.

use std::os::fd::OwnedFd;

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};

const MILLISECOND: u64 = 1_000_000;

/// Fills the spare capacity of `events`. It may return up to a millisecond early, so call it in a loop.
pub fn wait(poller: &OwnedFd, events: &mut Vec<epoll::Event>, wait_ns: u64) -> rustix::io::Result<()> {
    let timespec =
        |ns: u64| Timespec { tv_sec: (ns / 1_000_000_000) as i64, tv_nsec: (ns % 1_000_000_000) as _ };
    if (1..MILLISECOND).contains(&wait_ns)
        && poll(&mut [PollFd::new(poller, PollFlags::IN)], Some(&timespec(wait_ns)))? == 0
    {
        return Ok(());
    }
    epoll::wait(poller, spare_capacity(events), Some(&timespec(wait_ns - wait_ns % MILLISECOND))).map(drop)
}
