//! Keeps SIGHUP, which asks a node to reload, from ending a process that has no handler for it yet.

#![expect(unsafe_code, reason = "driver: no safe call changes a signal's mask or disposition")]

use std::mem::MaybeUninit;

/// Holds the signal back from this thread, and from those that it starts. Dropping this delivers one that has come.
pub(crate) struct HeldHangup(());

impl HeldHangup {
    pub fn new() -> Self {
        change_mask(libc::SIG_BLOCK);
        Self(())
    }
}

impl Drop for HeldHangup {
    fn drop(&mut self) {
        change_mask(libc::SIG_UNBLOCK);
    }
}

fn change_mask(how: libc::c_int) {
    let mut set = MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initialises the set before the other calls read it, and the old mask may be null.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), libc::SIGHUP);
        libc::pthread_sigmask(how, set.as_ptr(), std::ptr::null_mut());
    }
}

/// For an `exec`, which resets a handler. A mask would do too, but an older release would never lift it.
pub(crate) fn ignore() {
    // SAFETY: ignoring a signal runs no code.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}
