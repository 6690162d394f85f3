//! Undoes what a thread of the engine inherits from the thread of the program that starts it.

#![expect(
    unsafe_code,
    reason = "driver: rustix has no scheduling policies, signal masks or hooks for a fork"
)]

use std::sync::Once;

use rustix::process::{getpid, getpriority_process, setpriority_process};
use rustix::thread::gettid;

/// Signals that concern the thread which gets them: its own faults, and the samples of a profiler.
const UNBLOCKED: [i32; 7] =
    [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGPROF, libc::SIGSEGV, libc::SIGSYS];

/// Gives the calling thread the policy and the niceness of the main thread, as far as it may have them, and leaves
/// signals to the program's threads.
pub(crate) fn renounce() {
    static WATCH_FORKS: Once = Once::new();
    // SAFETY: the hook only changes an atomic, which a forked child may do.
    WATCH_FORKS
        .call_once(|| _ = unsafe { libc::pthread_atfork(None, None, Some(crate::fork::on_fork_in_child)) });
    copy_policy_of_main_thread();
    if let Ok(niceness) = getpriority_process(Some(getpid())) {
        let _ = setpriority_process(Some(gettid()), niceness);
    }
    block_signals();
}

fn copy_policy_of_main_thread() {
    let main = libc::c_long::from(getpid().as_raw_pid());
    let mut priority: libc::c_int = 0;
    // SAFETY: the kernel's `sched_param` is one `int`, which outlives the calls. musl does not wrap them.
    unsafe {
        let policy = libc::syscall(libc::SYS_sched_getscheduler, main);
        if policy >= 0 && libc::syscall(libc::SYS_sched_getparam, main, &raw mut priority) == 0 {
            libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const priority);
        }
    }
}

fn block_signals() {
    let mut signals = std::mem::MaybeUninit::<libc::sigset_t>::zeroed();
    // SAFETY: the set is initialised before it is read, and outlives the calls.
    unsafe {
        libc::sigfillset(signals.as_mut_ptr());
        for signal in UNBLOCKED {
            libc::sigdelset(signals.as_mut_ptr(), signal);
        }
        libc::pthread_sigmask(libc::SIG_SETMASK, signals.as_ptr(), std::ptr::null_mut());
    }
}
