//! Holds back the consumers that a session's tasks poll while its client is far behind, so that a session which never asks
//! for room neither buffers a whole topic nor loses its client.
//!
//! A consumer is `Send` and may serve several sessions. So it belongs to none, and asks its thread which one is being polled.

use std::cell::RefCell;
use std::rc::Weak;
use std::task::{Context, Poll};

/// The connection of the session that is being polled.
pub(super) trait PacedOutput {
    /// Is pending while the session must not get more records.
    fn poll_pace(&self, cx: &Context<'_>) -> Poll<()>;
}

type CurrentOutput = Option<Weak<dyn PacedOutput>>;

// A thread that ends may drop handles after this is gone, so each access only tries.
thread_local!(static OUTPUT: RefCell<CurrentOutput> = const { RefCell::new(None) });

/// Runs `work`, in which consumers wait for `output`.
pub(super) fn with_output<T>(output: CurrentOutput, work: impl FnOnce() -> T) -> T {
    let replace = |output: CurrentOutput| OUTPUT.try_with(|current| current.replace(output)).ok().flatten();
    let outer = replace(output);
    let outcome = work();
    replace(outer);
    outcome
}

/// Is ready when a consumer may return records. Outside of a session's task, it always is.
pub(super) fn poll_pace(cx: &Context<'_>) -> Poll<()> {
    let output = OUTPUT.try_with(|current| current.borrow().as_ref().and_then(Weak::upgrade)).ok().flatten();
    output.map_or(Poll::Ready(()), |output| output.poll_pace(cx))
}
