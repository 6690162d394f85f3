//! What the driver relies on, on each back end. The edges of epoll are easy to lose, and then a test here hangs until its
//! deadline.

#![expect(unsafe_code, reason = "driver: operations carry raw addresses")]

use std::ffi::CString;
use std::io::Write as _;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::process::{Command, Stdio};

use rustix::fs::{CWD, Mode, OFlags};
use rustix::process::{Resource, Rlimit, setrlimit};

use super::*;
use crate::reactor::clock;

const RECV: CompletionTag = CompletionTag { kind: CompletionKind::Recv, slot: 3, generation: 1 };

fn epoll() -> Ring {
    Ring::epoll(KernelUse::Newest, None).unwrap()
}

fn rings() -> impl Iterator<Item = Ring> {
    let uring = Ring::uring(
        KernelUse::Newest,
        SleepMode::InRing,
        None,
        crate::reactor::mailbox::Doorbell::new().unwrap().into(),
    );
    // The test harness would swallow `eprintln!`.
    let say = |why: &StartError| writeln!(io::stderr(), "left out on io_uring: {why}").unwrap();
    uring.inspect_err(say).into_iter().chain([epoll()])
}

fn connected() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap().0)
}

fn completions(ring: &mut Ring, count: usize) -> VecDeque<Completion> {
    let (mut came, deadline) = (VecDeque::new(), clock::now() + Duration::from_secs(120));
    while came.len() < count {
        ring.enter(RingWait::AtMost(deadline - clock::now()));
        assert!(clock::now() < deadline, "only {came:?} came");
        ring.reap(&mut came);
        came.retain(|c| c.tag != CompletionTag::IGNORED);
    }
    came
}

fn start_recv(ring: &mut Ring, socket: &TcpStream, tag: CompletionTag) {
    let call = SocketCall::Recv { into: vec![0; 100].leak().as_mut_ptr(), len: 100 };
    // SAFETY: the buffer is never freed, and each test waits for the completion.
    unsafe { ring.push(RingOp::Socket(socket.as_raw_fd(), call), tag) };
}

fn recv(ring: &mut Ring, socket: &TcpStream, tag: CompletionTag) -> i32 {
    start_recv(ring, socket, tag);
    completions(ring, 1)[0].result
}

#[test]
fn the_end_of_a_stream_that_came_with_its_last_bytes_is_seen() {
    for mut ring in rings() {
        let (near, mut far) = connected();
        far.write_all(b"last").unwrap();
        far.shutdown(Shutdown::Write).unwrap();
        assert_eq!([recv(&mut ring, &near, RECV), recv(&mut ring, &near, RECV)], [4, 0]);
    }
}

#[test]
fn bytes_that_come_after_a_cancellation_wait_for_the_next_receive() {
    for mut ring in rings() {
        let (near, mut far) = connected();
        start_recv(&mut ring, &near, RECV);
        ring.enter(RingWait::No);
        ring.cancel(RECV);
        assert_eq!(completions(&mut ring, 1)[0].result, -libc::ECANCELED);
        far.write_all(&[1; 150]).unwrap();
        ring.enter(RingWait::No);
        assert_eq!([recv(&mut ring, &near, RECV), recv(&mut ring, &near, RECV)], [100, 50]);
    }
}

#[test]
fn the_waits_of_a_busy_ring_end_without_any_event() {
    for mut ring in rings() {
        let (near, mut far) = connected();
        for _ in 0..100 {
            far.write_all(b"abc").unwrap();
            assert_eq!(recv(&mut ring, &near, RECV), 3);
        }
        let mut came = VecDeque::new();
        for micros in (0..200).rev() {
            ring.enter(RingWait::AtMost(Duration::from_micros(micros)));
            ring.reap(&mut came);
        }
        assert!(came.is_empty(), "{came:?}");
    }
}

#[test]
fn a_socket_comes_back_from_another_shard() {
    for mut ring in rings() {
        let (near, mut far) = connected();
        for generation in 1..3 {
            far.write_all(b"abc").unwrap();
            assert_eq!(recv(&mut ring, &near, CompletionTag { generation, ..RECV }), 3);
            ring.forget(near.as_fd());
        }
    }
}

/// Returns a file without a name.
fn scratch_file(name: &str) -> std::fs::File {
    let path = std::env::temp_dir().join(format!("highwater-{name}-{}", std::process::id()));
    let file = std::fs::File::create(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    file
}

fn start_write_and_flush(ring: &mut Ring, fd: RawFd, from: *const u8, len: usize, is_inline: bool) {
    let operation = RingOp::WriteAndFlush { fd, from, len: len as u32, position: 0, is_inline };
    // SAFETY: the callers' memory is never freed, and they wait for the completion.
    unsafe { ring.push(operation, CompletionTag::slot(CompletionKind::Disk, 5)) };
}

#[test]
fn a_flush_follows_only_a_whole_write_and_the_two_complete_once() {
    // Larger than any page.
    const HALF: usize = 64 * 1024;
    // SAFETY: the mapping is new, and the half that becomes unreadable is only passed to the kernel.
    let memory = unsafe {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        let memory = libc::mmap(std::ptr::null_mut(), 2 * HALF, libc::PROT_READ, flags, -1, 0);
        assert_eq!(libc::mprotect(memory.byte_add(HALF), HALF, libc::PROT_NONE), 0);
        memory.cast_const().cast::<u8>()
    };
    let (file, null) = (scratch_file("linked"), std::fs::File::create("/dev/null").unwrap());
    let read_only = std::fs::File::open("/dev/null").unwrap();
    for mut ring in rings().filter(|ring| ring.kernel.write_and_flush) {
        for is_inline in [true, false] {
            let mut outcome = |file: &std::fs::File, len| {
                start_write_and_flush(&mut ring, file.as_raw_fd(), memory, len, is_inline);
                let came = completions(&mut ring, 1);
                assert_eq!((came.len(), came[0].tag.slot), (1, 5));
                (came[0].is_flush(), came[0].result)
            };
            assert_eq!(outcome(&read_only, HALF), (false, -libc::EBADF));
            let short = outcome(&file, 2 * HALF);
            assert!(matches!(short, (false, result) if result <= HALF as i32), "{short:?}");
            assert_eq!(outcome(&null, HALF), (true, -libc::EINVAL));
            assert_eq!(outcome(&file, HALF), (true, 0));
        }
    }
}

#[test]
fn a_write_stays_with_its_flush_where_the_submission_queue_ends() {
    let read_only = std::fs::File::open("/dev/null").unwrap();
    for mut ring in rings().filter(|ring| ring.kernel.write_and_flush) {
        for before in uring::SQ_ENTRIES - 2..=uring::SQ_ENTRIES {
            (0..before).for_each(|_| ring.cancel(RECV));
            start_write_and_flush(&mut ring, read_only.as_raw_fd(), b"x".as_ptr(), 1, true);
            // A flush on its own would complete too.
            let came = completions(&mut ring, 1);
            assert!(came.len() == 1 && !came[0].is_flush() && !ring.has_submissions(), "{came:?}");
        }
    }
}

#[test]
fn the_journal_and_sockets_go_on_while_all_other_file_calls_block() {
    let fifo = std::env::temp_dir().join(format!("highwater-fifo-{}", std::process::id()));
    rustix::fs::mkfifoat(CWD, &fifo, Mode::RWXU).unwrap();
    let path = CString::new(fifo.to_str().unwrap()).unwrap();
    // This blocks until the FIFO has a writer.
    let open = FileCall::Open(PathAt::new(libc::AT_FDCWD, &path), OFlags::RDONLY);
    let mut ring = std::mem::ManuallyDrop::new(epoll());
    let blocked = 10 * file_threads::THREADS_MAX;
    let calls = [(open, FileThreadPool::Reads), (open, FileThreadPool::Background)].repeat(blocked);
    for (call, pool) in calls.into_iter().chain([(FileCall::Fsync(-1), FileThreadPool::Journal)]) {
        // SAFETY: the path outlives the completions.
        unsafe {
            ring.push(RingOp::File(call, pool), CompletionTag::slot(CompletionKind::Disk, pool as u32))
        };
    }
    assert_eq!(completions(&mut ring, 1)[0].tag.slot, FileThreadPool::Journal as u32);
    let (near, mut far) = connected();
    far.write_all(b"abc").unwrap();
    assert_eq!(recv(&mut ring, &near, RECV), 3);

    let _writer = std::fs::File::options().write(true).open(&fifo).unwrap();
    for opened in completions(&mut ring, 2 * blocked) {
        assert!(opened.result >= 0, "{opened:?}");
        // SAFETY: nobody else knows the descriptor.
        drop(unsafe { OwnedFd::from_raw_fd(opened.result) });
    }
    // A failed test leaks the ring instead of waiting for its threads.
    drop(std::mem::ManuallyDrop::into_inner(ring));
    std::fs::remove_file(fifo).unwrap();
}

/// Linux keeps the link to the flush if such a write ends within its submission. That is rare with direct I/O, and usual
/// for a buffered write on XFS. The limit applies to a whole process, so the test starts itself again.
#[test]
fn a_write_that_ends_at_the_limit_of_a_file_is_short() {
    const IS_CHILD: &str = "HIGHWATER_TEST_ON_XFS";
    static BYTES: [u8; 8192] = [1; 8192];
    if std::env::var_os(IS_CHILD).is_none() {
        let script = r#"dir=$(mktemp -d) || exit
            trap 'umount -l "$dir" 2>/dev/null; rm -r "$dir"' EXIT
            truncate -s 300M "$dir/image" && mkfs.xfs -q "$dir/image" && mount -o loop "$dir/image" "$dir" ||
                echo "left out on XFS: a short write" >&2
            TMPDIR=$dir "$0" a_write_that_ends_at_the_limit_of_a_file_is_short 2>&1"#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(std::env::current_exe().unwrap()).env(IS_CHILD, "1");
        let said = String::from_utf8(shell.stderr(Stdio::inherit()).output().unwrap().stdout).unwrap();
        return assert!(said.contains("ok. 1 passed"), "{said}");
    }
    let file = scratch_file("limit");
    setrlimit(Resource::Fsize, Rlimit { current: Some(4096), maximum: Some(4096) }).unwrap();
    for mut ring in rings().filter(|ring| ring.kernel.write_and_flush) {
        for is_inline in [true, false].repeat(100) {
            start_write_and_flush(&mut ring, file.as_raw_fd(), BYTES.as_ptr(), BYTES.len(), is_inline);
            let came = completions(&mut ring, 1)[0];
            assert_eq!((came.is_flush(), came.result), (false, 4096));
        }
    }
}

#[test]
fn a_wait_goes_on_from_a_linked_write_to_its_flush() {
    let file = scratch_file("wait");
    for mut ring in rings().filter(|ring| ring.kernel.write_and_flush && ring.batches_sends()) {
        for wait in [RingWait::Forever, RingWait::AtMost(Duration::from_secs(120))] {
            start_write_and_flush(&mut ring, file.as_raw_fd(), b"x".as_ptr(), 1, false);
            ring.enter(wait);
            let mut came = VecDeque::new();
            ring.reap(&mut came);
            assert!(came.len() == 1 && came[0].is_flush(), "{came:?}");
        }
    }
}
