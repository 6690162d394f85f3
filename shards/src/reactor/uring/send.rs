//! The send queue of one connection. It sends buffers (parts) in order, with at most one operation in flight. The
//! buffers stay alive until their operation has completed.
//!
//! Small sends normally use a direct non-blocking system call. The receiver wakes sooner, and this core needs no extra
//! event loop iteration to reap a completion.
//!
//! A send goes through io_uring in four cases:
//! - The send is large.
//! - Many connections send in the same iteration, so they share the cost of the extra iteration.
//! - Several peers are sent to in the same iteration, so that all have their records before any of them runs.
//! - The socket had no room for some of the bytes.
//!
//! Adjacent small parts are merged before a vectored write, because the kernel handles one part faster than many. For
//! 512 pipelined 1 KiB responses, merging cuts the cost of each from 0.49 us to 0.32 us (`examples/echo.rs`).
//!
//! The kernel copies a send on this core, and nothing else runs meanwhile. So much is sent in pieces, one in each
//! iteration, and the connections share a budget ([`share_of_turn`]).
//!
//! History whose pages wait in a pipe is spliced (`pipes.rs`). Other zero-copy sends are not used: over loopback the
//! kernel copies the bytes on delivery, and each send costs a second completion.

#![expect(unsafe_code, reason = "driver: message headers carry raw addresses")]

use std::collections::VecDeque;
use std::os::fd::{AsRawFd, BorrowedFd};

use bytes::{Buf, Bytes};

use super::pipes::PipedWindows;
use super::ring::{CompletionTag, Ring, RingOp, SocketCall, share_of_turn};
use crate::spares;

/// Maximum number of parts in one send. This is the kernel's limit, IOV_MAX.
const PARTS_MAX: usize = 1024;

/// Adjacent parts of fewer bytes than this are coalesced.
const SMALL_PART_BYTES: usize = 4096;

/// Maximum size in bytes of a buffer into which adjacent small parts of a send are coalesced.
const COALESCED_BYTES_MAX: usize = 64 * 1024;

/// Maximum size in bytes of a send that may use a direct system call instead of io_uring. A larger send gains little:
/// copying dominates its cost, and it often does not fit into the socket buffer.
const DIRECT_SEND_BYTES_MAX: usize = 16 * 1024;

#[derive(Default)]
pub(super) struct SendQueue {
    waiting: VecDeque<Bytes>,
    /// The parts being sent, or the unsent remainder after a short send. They do not change while the operation is in
    /// flight.
    sending: VecDeque<Bytes>,
    in_flight: bool,
    /// The `msghdr` and iovecs of the send in flight, allocated on first use.
    header: Option<Box<SendMsgHeader>>,
}

struct SendMsgHeader {
    message: libc::msghdr,
    parts: Vec<libc::iovec>,
}

impl SendQueue {
    pub fn is_in_flight(&self) -> bool {
        self.in_flight
    }

    pub fn push(&mut self, parts: impl IntoIterator<Item = Bytes>) {
        self.waiting.extend(parts.into_iter().filter(|p| !p.is_empty()));
    }

    /// Whether nothing is queued or in flight.
    pub fn is_done(&self) -> bool {
        self.waiting.is_empty() && self.sending.is_empty() && !self.in_flight
    }

    /// Drops the parts that were not passed to the kernel yet.
    pub fn clear(&mut self) {
        self.waiting.clear();
        if !self.in_flight {
            self.sending.clear();
        }
    }

    /// Sends the queued parts unless an operation is in flight. If `may_at_once` is set, a small send is first tried by
    /// a direct system call. All remaining bytes go through io_uring. Returns the number of bytes sent by direct system
    /// calls.
    pub fn start(
        &mut self,
        ring: &mut Ring,
        pipes: &mut PipedWindows,
        socket: BorrowedFd<'_>,
        tag: CompletionTag,
        may_at_once: bool,
    ) -> usize {
        let mut taken = 0;
        while !self.in_flight {
            let mut may_at_once = may_at_once;
            if self.sending.is_empty() {
                let mut room = share_of_turn(ring.send_bytes);
                if let Some(part) = self.waiting.front_mut().filter(|part| pipes.holds(part)) {
                    // A splice costs about half as much as a copy.
                    let spliced = pipes.send(part, 2 * room, socket);
                    (taken, ring.send_bytes) = (taken + spliced, ring.send_bytes + spliced / 2);
                    part.advance(spliced);
                    if part.is_empty() {
                        self.waiting.pop_front();
                        continue;
                    }
                    // The socket is full, or the turn is over. A small send through the ring waits for both.
                    (room, may_at_once) = (1, false);
                }
                self.load(room, pipes);
            }
            if self.sending.is_empty() {
                break;
            }
            if may_at_once && self.sending.iter().map(Bytes::len).sum::<usize>() <= DIRECT_SEND_BYTES_MAX {
                let bytes = self.send_now(socket);
                self.took(bytes);
                taken += bytes;
            }
            if !self.sending.is_empty() {
                self.submit(ring, socket, tag);
            }
        }
        taken
    }

    /// Sends the current buffers with a non-blocking system call, and returns the number of bytes sent. Returns 0 on an
    /// error. The caller then retries through io_uring, which reports the error.
    fn send_now(&mut self, socket: BorrowedFd<'_>) -> usize {
        let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;
        let fd = socket.as_raw_fd();
        let sent = if let [part] = self.sending.make_contiguous() {
            // SAFETY: the part's memory lives until the call returns.
            unsafe { libc::send(fd, part.as_ptr().cast(), part.len(), flags) }
        } else {
            let message = describe(&self.sending, &mut self.header);
            // SAFETY: the header and the parts that it describes live until the call returns.
            unsafe { libc::sendmsg(fd, message, flags) }
        };
        usize::try_from(sent).unwrap_or(0)
    }

    fn submit(&mut self, ring: &mut Ring, socket: BorrowedFd<'_>, tag: CompletionTag) {
        let call = if let [part] = self.sending.make_contiguous() {
            SocketCall::Send { from: part.as_ptr(), len: u32::try_from(part.len()).unwrap_or(u32::MAX) }
        } else {
            SocketCall::SendMsg(describe(&self.sending, &mut self.header))
        };
        self.in_flight = true;
        ring.send_bytes += self.sending.iter().map(Bytes::len).sum::<usize>();
        // SAFETY: the parts stay in `sending` and the header in its box until `on_completion`; the connection that
        // holds this queue is kept until then.
        unsafe { ring.push(RingOp::Socket(socket.as_raw_fd(), call), tag) };
    }

    /// Moves about `room` bytes from the queue to `self.flying`, which holds the data for the next send. Adjacent small
    /// buffers are merged into one.
    fn load(&mut self, mut room: usize, pipes: &PipedWindows) {
        while self.sending.len() < PARTS_MAX
            && room > 0
            && (self.sending.is_empty() || !self.waiting.front().is_some_and(|part| pipes.holds(part)))
            && let Some(mut part) = self.waiting.pop_front()
        {
            // A small remainder is not worth a send of its own.
            if part.len() >= room.saturating_add(SMALL_PART_BYTES) {
                self.waiting.push_front(part.split_off(room));
                self.sending.push_back(part);
                return;
            }
            let next_is_small = self.waiting.front().is_some_and(|next| next.len() < SMALL_PART_BYTES);
            if part.len() >= SMALL_PART_BYTES || !next_is_small {
                room = room.saturating_sub(part.len());
                self.sending.push_back(part);
                continue;
            }
            let mut len = part.len();
            let mut more = 0;
            for next in self.waiting.iter().take_while(|next| next.len() < SMALL_PART_BYTES) {
                if len + next.len() > COALESCED_BYTES_MAX {
                    break;
                }
                len += next.len();
                more += 1;
            }
            room = room.saturating_sub(len);
            let mut run = spares::buffer(len);
            run.extend_from_slice(&part);
            self.waiting.drain(..more).for_each(|next| run.extend_from_slice(&next));
            self.sending.push_back(spares::freeze(run));
        }
    }

    /// Completes the send in flight. `bytes` is how much the kernel accepted.
    pub fn on_completion(&mut self, bytes: usize) {
        assert!(self.in_flight, "a send completes once");
        self.in_flight = false;
        self.took(bytes);
    }

    fn took(&mut self, mut bytes: usize) {
        while bytes > 0 {
            let part = self.sending.front_mut().expect("the kernel takes no more than it was given");
            if bytes < part.len() {
                part.advance(bytes);
                return;
            }
            bytes -= part.len();
            self.sending.pop_front();
        }
    }
}

fn describe(parts: &VecDeque<Bytes>, header: &mut Option<Box<SendMsgHeader>>) -> *const libc::msghdr {
    let header = header.get_or_insert_with(|| {
        // SAFETY: all zeros is a message header without address, parts and control data.
        let message = unsafe { std::mem::zeroed() };
        Box::new(SendMsgHeader { message, parts: Vec::new() })
    });
    header.parts.clear();
    header.parts.extend(
        parts.iter().map(|p| libc::iovec { iov_base: p.as_ptr().cast_mut().cast(), iov_len: p.len() }),
    );
    header.message.msg_iov = header.parts.as_mut_ptr();
    header.message.msg_iovlen = header.parts.len() as _;
    &raw const header.message
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::{AsFd, OwnedFd};
    use std::os::unix::net::UnixStream;

    use super::super::files::FileRemoval;
    use super::super::pipes::tests::piped_file;
    use super::super::ring::{BlockingWork as _, CompletionKind, KernelUse, RingWait, SleepMode};
    use super::*;

    fn part(len: usize, byte: u8) -> Bytes {
        Bytes::from(vec![byte; len])
    }

    #[test]
    fn runs_of_small_parts_become_one_and_large_ones_stay_as_they_are() {
        let mut q = SendQueue::default();
        let large = part(SMALL_PART_BYTES, 3);
        q.push(vec![part(10, 1), part(20, 2), Bytes::new(), large.clone(), part(5, 4), large.clone()]);
        q.load(usize::MAX, &PipedWindows::default());
        let lens: Vec<usize> = q.sending.iter().map(Bytes::len).collect();
        assert_eq!(lens, [30, SMALL_PART_BYTES, 5, SMALL_PART_BYTES]);
        assert_eq!(q.sending[1].as_ptr(), large.as_ptr(), "not copied");
        assert_eq!(&q.sending[0][8..12], [1, 1, 2, 2]);
    }

    #[test]
    fn a_run_ends_at_its_bound_and_an_operation_at_its_parts() {
        let mut q = SendQueue::default();
        q.push(vec![part(SMALL_PART_BYTES - 1, 1); 40]);
        q.load(usize::MAX, &PipedWindows::default());
        assert!(q.sending.iter().all(|p| p.len() <= COALESCED_BYTES_MAX));
        assert_eq!(q.sending.iter().map(Bytes::len).sum::<usize>(), 40 * (SMALL_PART_BYTES - 1));
        let mut q = SendQueue::default();
        q.push(vec![part(SMALL_PART_BYTES, 1); PARTS_MAX + 7]);
        q.load(usize::MAX, &PipedWindows::default());
        assert_eq!((q.sending.len(), q.waiting.len()), (PARTS_MAX, 7));
    }

    #[test]
    fn a_short_send_leaves_the_rest_in_order() {
        let mut q = SendQueue::default();
        q.push(vec![part(SMALL_PART_BYTES, 1), part(SMALL_PART_BYTES, 2), part(SMALL_PART_BYTES, 3)]);
        q.load(usize::MAX, &PipedWindows::default());
        q.in_flight = true;
        q.on_completion(SMALL_PART_BYTES + 1);
        assert!(!q.is_done());
        let left: Vec<usize> = q.sending.iter().map(Bytes::len).collect();
        assert_eq!(left, [SMALL_PART_BYTES - 1, SMALL_PART_BYTES]);
        q.in_flight = true;
        q.on_completion(2 * SMALL_PART_BYTES - 1);
        assert!(q.is_done());
    }

    const TAG: CompletionTag = CompletionTag { kind: CompletionKind::Send, slot: 7, generation: 3 };

    struct Wire {
        ring: Ring,
        near: OwnedFd,
        far: OwnedFd,
        queue: SendQueue,
        pipes: PipedWindows,
    }

    impl Wire {
        /// Connects a Unix socket pair, on which a small send is never partial.
        fn unix() -> Self {
            let (near, far) = UnixStream::pair().unwrap();
            Self::of(near.into(), far.into())
        }

        /// Makes a loopback TCP connection, for testing partial sends. A nearly full TCP socket may accept only some of
        /// the bytes.
        fn tcp() -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            Self::of(near.into(), listener.accept().unwrap().0.into())
        }

        fn of(near: OwnedFd, far: OwnedFd) -> Self {
            let ring = Ring::uring(
                KernelUse::Newest,
                SleepMode::InRing,
                None,
                crate::reactor::mailbox::Doorbell::new().unwrap().into(),
            )
            .or_else(|_| Ring::epoll(KernelUse::Newest, None))
            .unwrap();
            Self { ring, near, far, queue: SendQueue::default(), pipes: PipedWindows::default() }
        }

        fn start(&mut self) -> usize {
            self.queue.start(&mut self.ring, &mut self.pipes, self.near.as_fd(), TAG, true)
        }

        fn read(&self, len: usize) -> Vec<u8> {
            let mut bytes = vec![0; len];
            let mut read = 0;
            while read < len {
                read += rustix::io::read(&self.far, &mut bytes[read..]).unwrap();
            }
            bytes
        }

        /// Waits for the operation in flight and returns its result.
        fn complete(&mut self) -> i32 {
            let mut completions = VecDeque::new();
            while completions.is_empty() {
                self.ring.enter(RingWait::Forever);
                self.ring.reap(&mut completions);
            }
            assert_eq!((completions.len(), completions[0].tag), (1, TAG));
            let result = completions[0].result;
            self.queue.on_completion(usize::try_from(result).unwrap_or(0));
            result
        }
    }

    #[test]
    fn little_is_sent_at_once_and_much_by_the_ring() {
        let mut wire = Wire::unix();
        wire.queue.push(vec![part(10, 1), part(SMALL_PART_BYTES, 2), part(20, 3)]);
        assert_eq!(wire.start(), SMALL_PART_BYTES + 30);
        assert!(wire.queue.is_done());
        assert!(!wire.ring.has_submissions(), "nothing is left to the ring");
        assert_eq!(
            wire.read(SMALL_PART_BYTES + 30),
            [vec![1; 10], vec![2; SMALL_PART_BYTES], vec![3; 20]].concat()
        );
        wire.queue.push(vec![part(DIRECT_SEND_BYTES_MAX, 4), part(1, 5)]);
        assert_eq!(wire.start(), 0);
        assert!(wire.queue.is_in_flight());
        assert_eq!(wire.start(), 0, "one operation at a time");
        assert_eq!(wire.complete(), DIRECT_SEND_BYTES_MAX as i32 + 1);
        assert!(wire.queue.is_done());
        wire.queue.push(vec![part(10, 6)]);
        assert_eq!(
            wire.queue.start(&mut wire.ring, &mut wire.pipes, wire.near.as_fd(), TAG, false),
            0,
            "one of many"
        );
        assert_eq!(wire.complete(), 10);
    }

    #[test]
    fn large_sends_of_one_iteration_share_its_bytes() {
        let mut wire = Wire::unix();
        let mut queues: [SendQueue; 6] = Default::default();
        let sockets = [(); 6].map(|()| wire.near.try_clone().unwrap());
        for ((slot, queue), socket) in (0..).zip(&mut queues).zip(&sockets) {
            queue.push(vec![part(10, 1), part(8 * share_of_turn(0), 2)]);
            queue.start(&mut wire.ring, &mut wire.pipes, socket.as_fd(), CompletionTag { slot, ..TAG }, true);
        }
        let kib = |parts: &VecDeque<Bytes>| parts.iter().map(Bytes::len).sum::<usize>() / 1024;
        assert_eq!(queues.each_ref().map(|queue| kib(&queue.sending)), [512, 256, 128, 64, 64, 64]);
        assert!(queues.iter().all(|queue| kib(&queue.sending) + kib(&queue.waiting) == 4096));
    }

    #[test]
    fn what_finds_no_room_follows_in_order() {
        let mut wire = Wire::tcp();
        let mut sent = 0;
        while !wire.queue.is_in_flight() {
            wire.queue.push((0..4).map(|i| part(4000 + i, (sent + i) as u8)));
            sent += 4;
            wire.start();
        }
        wire.queue.push(vec![part(100, 250)]);
        assert_eq!(wire.start(), 0, "nothing overtakes what waits");
        let expected: Vec<u8> =
            (0..sent).flat_map(|i| vec![i as u8; 4000 + i % 4]).chain(vec![250; 100]).collect();
        let (far, len) = (wire.far.try_clone().unwrap(), expected.len());
        std::thread::scope(|s| {
            let reader = s.spawn(move || {
                let mut bytes = Vec::new();
                std::fs::File::from(far).take(len as u64).read_to_end(&mut bytes).unwrap();
                bytes
            });
            while !wire.queue.is_done() {
                if wire.queue.is_in_flight() {
                    assert!(wire.complete() > 0);
                }
                wire.start();
            }
            rustix::net::shutdown(&wire.near, rustix::net::Shutdown::Write).unwrap();
            assert!(reader.join().unwrap() == expected);
        });
    }

    #[test]
    fn piped_parts_arrive_in_order_through_a_full_socket_and_outlive_their_file() {
        let mut wire = Wire::tcp();
        rustix::net::sockopt::set_socket_send_buffer_size(&wire.near, 100_000).unwrap();
        let Some((path, window)) = piped_file("send", &mut wire.pipes) else { return };
        // The second batch reaches beyond the pipe, and the first is wanted twice.
        let [first, second] = [100..500_000, 500_008..1_500_000].map(|range| window.slice(range));
        let parts = [part(30, 2), first.clone(), part(9, 4), second, first];
        wire.queue.push(parts.clone());
        let (mut reported, mut received) = (wire.start(), Vec::new());
        let mut removal = FileRemoval::of_file(path);
        while removal.shrinks() || !removal.are_names_gone() {
            assert!(!removal.shrinks(), "the socket and the pipe hold pages of the file");
            removal.run().unwrap();
        }
        let expected = parts.concat();
        let mut far = std::fs::File::from(wire.far.try_clone().unwrap()).take(expected.len() as u64);
        std::thread::scope(|scope| {
            scope.spawn(|| far.read_to_end(&mut received).unwrap());
            while !wire.queue.is_done() {
                reported += usize::try_from(wire.complete()).unwrap() + wire.start();
            }
        });
        assert!(received == expected && reported == expected.len());
        assert!((900_000..1 << 20).contains(&wire.pipes.sent_bytes), "{}", wire.pipes.sent_bytes);
        assert_eq!(wire.pipes.next(), None, "an empty pipe is closed");
    }

    #[test]
    fn a_broken_socket_is_reported_by_the_ring() {
        let mut wire = Wire::unix();
        rustix::net::shutdown(&wire.far, rustix::net::Shutdown::Both).unwrap();
        wire.queue.push(vec![part(10, 1)]);
        assert_eq!(wire.start(), 0);
        assert_eq!(wire.complete(), -libc::EPIPE);
        assert!(!wire.queue.is_done(), "it was not sent");
    }
}
