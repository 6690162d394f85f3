//! A mailbox carries messages from one core to another. It consists of a bounded lock-free ring, the receiver's sleep
//! flag, and the eventfd that wakes the receiver.
//!
//! A push that finds the ring full returns the message; it never waits. Each ordered pair of cores has a ring of its
//! own, so a slow receiver fills only its own rings. Only the receiver drains a ring.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;

use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;

use super::bell::SleepFlag;
use super::passing::SpillQueue;

/// The error returned by a push when the mailbox is full. It contains the rejected message.
#[derive(Debug, thiserror::Error)]
#[error("the mailbox is full: its core does not keep up; try again later")]
pub struct Full<T>(pub T);

/// Lets a receiving core sleep until a sender wakes it. A doorbell holds the core's sleep flag, and an eventfd that
/// senders can write to wake the core.
#[derive(Debug)]
pub struct Doorbell {
    sleep_flag: SleepFlag,
    eventfd: OwnedFd,
}

impl Doorbell {
    /// Creates an eventfd-based wake-up signal for one core. The core is initially marked as awake.
    ///
    /// # Errors
    ///
    /// Fails if the process has no file descriptors left.
    pub fn new() -> io::Result<Self> {
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self { sleep_flag: SleepFlag::new(), eventfd })
    }

    /// Wakes the receiver if it sleeps. A sender calls this after its pushes.
    pub fn ring(&self) {
        if self.sleep_flag.knock() {
            self.wake();
        }
    }

    /// Returns whether the receiver is asleep. A sender calls this after it has pushed its messages. If the result is
    /// `true`, the sender must wake the receiver with [`Self::wake`] or an io_uring operation.
    #[must_use = "a sleeping receiver has to be woken"]
    pub fn knock(&self) -> bool {
        self.sleep_flag.knock()
    }

    /// Signals the receiver's eventfd, without first checking whether the receiver is asleep.
    pub fn wake(&self) {
        match rustix::io::write(&self.eventfd, &1_u64.to_ne_bytes()) {
            // EAGAIN: the counter is full, so the eventfd is readable already.
            Ok(_) | Err(Errno::AGAIN) => {}
            Err(e) => unreachable!("an eventfd takes 8 bytes: {e}"),
        }
    }

    /// Resets the eventfd's counter, so that it does not poll as readable until the next wake-up. Only the receiver
    /// calls this.
    pub fn drain(&self) {
        let mut count = [0; 8];
        match rustix::io::read(&self.eventfd, &mut count) {
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
            Err(e) => unreachable!("an eventfd gives 8 bytes: {e}"),
        }
    }

    /// Marks the receiver as asleep if the callback `empty` reports that no message is waiting. Returns whether the
    /// receiver may sleep. See [`SleepFlag::may_sleep`].
    #[must_use = "parking without leave loses wake-ups"]
    pub fn may_sleep(&self, empty: impl FnOnce() -> bool) -> bool {
        self.sleep_flag.may_sleep(empty)
    }

    /// Announces that the receiver is awake. See [`SleepFlag::up`].
    pub fn up(&self) {
        self.sleep_flag.up();
    }
}

impl AsFd for Doorbell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.eventfd.as_fd()
    }
}

impl AsRawFd for Doorbell {
    fn as_raw_fd(&self) -> RawFd {
        self.eventfd.as_raw_fd()
    }
}

/// The sending end of a mailbox. It never blocks.
#[derive(Debug)]
pub struct Sender<T> {
    ring: Arc<SpillQueue<T>>,
    doorbell: Arc<Doorbell>,
}

/// The receiving end of a mailbox. Messages arrive in the order in which they were pushed.
#[derive(Debug)]
pub struct Receiver<T> {
    ring: Arc<SpillQueue<T>>,
}

/// Creates a mailbox with room for `slots` messages. `doorbell` wakes the receiving core.
pub fn mailbox<T: Send>(slots: usize, doorbell: &Arc<Doorbell>) -> (Sender<T>, Receiver<T>) {
    assert!(slots > 0, "a mailbox has room for a message");
    let ring = Arc::new(SpillQueue::new(slots));
    (Sender { ring: Arc::clone(&ring), doorbell: Arc::clone(doorbell) }, Receiver { ring })
}

impl<T> Sender<T> {
    /// Puts a message into the ring without waking the receiver. After a batch of pushes, wake the receiver once
    /// through [`Self::doorbell`].
    ///
    /// # Errors
    ///
    /// Fails if the ring is full.
    pub fn push(&self, message: T) -> Result<(), Full<T>> {
        self.ring.try_push(message).map_err(Full)
    }

    /// Returns the doorbell that wakes the receiving core.
    pub fn doorbell(&self) -> &Doorbell {
        &self.doorbell
    }
}

impl<T> Receiver<T> {
    /// Takes the oldest message without blocking, or returns `None` if the ring is empty.
    pub fn pop(&self) -> Option<T> {
        self.ring.pop()
    }

    /// Whether no message is waiting.
    pub fn is_empty(&self) -> bool {
        self.ring.is_empty()
    }

    /// Returns the capacity of the ring in messages. A receiver takes at most this many messages in one batch.
    pub fn slots(&self) -> usize {
        self.ring.slots()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "a test of threads starts them")]

    use super::*;

    #[test]
    fn a_full_ring_hands_the_message_back() {
        let doorbell = Arc::new(Doorbell::new().unwrap());
        let (tx, rx) = mailbox(2, &doorbell);
        tx.push("a").unwrap();
        tx.push("b").unwrap();
        assert_eq!(tx.push("c").unwrap_err().0, "c");
        assert_eq!(rx.pop(), Some("a"));
        tx.push("c").unwrap();
        assert_eq!((rx.pop(), rx.pop(), rx.pop()), (Some("b"), Some("c"), None));
    }

    #[test]
    fn a_sleeping_thread_gets_every_message() {
        const MESSAGES: u64 = 100_000;
        let doorbell = Arc::new(Doorbell::new().unwrap());
        let (tx, rx) = mailbox(64, &doorbell);
        let sender = std::thread::spawn(move || {
            for n in 0..MESSAGES {
                let mut message = n;
                while let Err(Full(back)) = tx.push(message) {
                    message = back;
                    std::thread::yield_now();
                }
                tx.doorbell().ring();
            }
        });
        let mut expected = 0;
        while expected < MESSAGES {
            while let Some(n) = rx.pop() {
                assert_eq!(n, expected);
                expected += 1;
            }
            if expected < MESSAGES && doorbell.may_sleep(|| rx.is_empty()) {
                let mut polled = [rustix::event::PollFd::new(&*doorbell, rustix::event::PollFlags::IN)];
                rustix::event::poll(&mut polled, None).unwrap();
                doorbell.up();
                doorbell.drain();
            }
        }
        sender.join().unwrap();
    }

    #[test]
    fn an_awake_receiver_is_not_woken() {
        let doorbell = Doorbell::new().unwrap();
        assert!(!doorbell.knock());
        assert!(doorbell.may_sleep(|| true));
        assert!(doorbell.knock(), "the first sender wakes");
        assert!(!doorbell.knock(), "the second need not");
        assert!(!doorbell.may_sleep(|| false));
        assert!(!doorbell.knock(), "a receiver that stayed up is not woken");
    }
}
