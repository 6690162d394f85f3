//! The calls of the C library with which these tests change their process.

#![expect(unsafe_code, reason = "a test: nothing safe forks, or sets a policy or a hook for the exit")]

use rustix::process::Pid;

/// Runs `child` in a forked process, which exits with 0 afterwards.
pub fn fork(child: impl FnOnce()) -> Pid {
    // SAFETY: glibc keeps its allocator usable in the child, and the engine's handles are what is tested there.
    let Some(pid) = Pid::from_raw(unsafe { libc::fork() }) else {
        child();
        // SAFETY: the call has no conditions.
        unsafe { libc::_exit(0) }
    };
    pid
}

pub fn at_exit(hook: extern "C" fn()) {
    // SAFETY: the hook is a function of this program, so it is still there at the exit.
    assert_eq!(unsafe { libc::atexit(hook) }, 0);
}

/// Gives the calling thread `SCHED_FIFO`. Returns whether it may have that.
pub fn become_real_time() -> bool {
    // SAFETY: the parameters outlive the call.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &libc::sched_param { sched_priority: 1 }) == 0 }
}

pub fn is_real_time(thread: i32) -> bool {
    // SAFETY: the call takes only a number.
    unsafe { libc::sched_getscheduler(thread) == libc::SCHED_FIFO }
}
