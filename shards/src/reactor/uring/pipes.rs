//! Sends history to plain sockets without copying it on the shard.
//!
//! A thread for files splices a window's pages from the page cache into a pipe, and then reads and checks the window as
//! usual. The pipe pins the pages, so the checked bytes are exactly its own. If a part of a send lies in that window, the
//! shard splices it from the pipe. Anything else, such as a second reader or a full socket, takes the window's copy.
//!
//! A socket keeps such pages until its peer has them. Truncating or overwriting the file would change them, so only
//! adopted files are spliced, which are never written, and [`is_in_use`] guards their removal and reuse.

#![expect(unsafe_code, reason = "driver: rustix has neither signal dispositions nor mincore")]

use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use rustix::io::ioctl_fionbio;
use rustix::pipe::{PipeFlags, SpliceFlags, splice};

use crate::log::disk::FileNo;
use crate::reactor::permits::{DescriptorPermit, DescriptorPermits};
use crate::refusals::Feature;
use crate::time::Instant;

/// The largest pipe that Linux gives an ordinary user by default.
const PIPE_BYTES: usize = 1024 * 1024;
/// The pipes of a process. Beyond 64 MiB in all, Linux gives each new pipe of the same user only two pages.
const PIPES_MAX: usize = 16;
/// A smaller part is copied, since that is cheaper than its system calls.
pub(super) const PART_BYTES_MIN: usize = 64 * 1024;
/// The most that is read from a pipe to reach a part: headers, padding, and what a full socket has had copied.
const GAP_BYTES_MAX: usize = 16 * 1024;
/// How long a pipe waits for its send, and how long reads get pipes after the last large send.
const LINGER: Duration = Duration::from_secs(1);

const TMPFS_MAGIC: u32 = 0x0102_1994;

static PIPES: AtomicUsize = AtomicUsize::new(0);
static HAS_SPLICED: AtomicBool = AtomicBool::new(false);

/// The right to one pipe.
pub(super) struct PipePermit {
    _ends: [DescriptorPermit; 2],
}

impl PipePermit {
    pub fn take(permits: &Arc<DescriptorPermits>) -> Option<Self> {
        let ends = [permits.lend()?, permits.lend()?];
        PIPES
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < PIPES_MAX).then_some(n + 1))
            .ok()?;
        Some(Self { _ends: ends })
    }

    /// Makes the pipe, and fills it with as much of the range as fits. This waits for the disk.
    pub fn fill(self, file: BorrowedFd<'_>, mut position: u64, len: usize) -> Option<PagePipe> {
        // A splice has no `MSG_NOSIGNAL`, and the pages of tmpfs would always seem to be in use.
        if !is_sigpipe_ignored() || rustix::fs::fstatfs(file).ok()?.f_type as u32 == TMPFS_MAGIC {
            return None;
        }
        let flags =
            PipeFlags::CLOEXEC | PipeFlags::NONBLOCK | PipeFlags::from_bits_retain(Feature::Pipes.spoiler());
        let (outlet, inlet) = rustix::pipe::pipe_with(flags).ok()?;
        rustix::pipe::fcntl_setpipe_size(&inlet, PIPE_BYTES).ok()?;
        HAS_SPLICED.store(true, Ordering::SeqCst);
        let mut filled = 0;
        while filled < len
            && let Ok(bytes @ 1..) =
                splice(file, Some(&mut position), &inlet, None, len - filled, SpliceFlags::NONBLOCK)
        {
            filled += bytes;
        }
        Some(PagePipe { outlet, len: filled, _permit: self })
    }
}

impl Drop for PipePermit {
    fn drop(&mut self) {
        PIPES.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(super) struct PagePipe {
    outlet: OwnedFd,
    len: usize,
    _permit: PipePermit,
}

struct PipedWindow {
    pipe: PagePipe,
    /// The window's copy of what is left in the pipe. No other buffer can have these addresses.
    rest: Bytes,
    expires_at: Instant,
}

impl PipedWindow {
    /// Returns how many bytes lie in the pipe before `part`, if that is worth splicing.
    fn gap_before(&self, part: &[u8]) -> Option<usize> {
        let gap = part.as_ptr().addr().checked_sub(self.rest.as_ptr().addr())?;
        (gap <= GAP_BYTES_MAX && gap + PART_BYTES_MIN <= self.rest.len()).then_some(gap)
    }

    /// Returns the number of bytes that the socket has taken, or `None` if the pipe is of no further use.
    fn send(&mut self, gap: usize, len: usize, socket: BorrowedFd<'_>) -> Option<usize> {
        let mut skipped = [std::mem::MaybeUninit::uninit(); GAP_BYTES_MAX];
        if gap > 0 && rustix::io::read(&self.pipe.outlet, &mut skipped[..gap]).ok()?.0.len() < gap {
            return None;
        }
        self.rest.advance(gap);
        // Only the socket's own flag keeps a splice from waiting, and the ring's operations need it cleared.
        ioctl_fionbio(socket, true).ok()?;
        let sent =
            splice(&self.pipe.outlet, None, socket, None, len.min(self.rest.len()), SpliceFlags::NONBLOCK);
        ioctl_fionbio(socket, false).expect("the flag of an open socket can be cleared");
        let sent = if sent == Err(rustix::io::Errno::AGAIN) { 0 } else { sent.ok()? };
        self.rest.advance(sent);
        Some(sent)
    }
}

/// The windows of one shard whose pages wait in pipes, oldest first.
#[derive(Default)]
pub(super) struct PipedWindows {
    windows: VecDeque<PipedWindow>,
    /// Whether a plain socket has been given a large part since the last [`Self::on_time`].
    pub has_large_part: bool,
    wanted_until: Instant,
    pub sent_bytes: u64,
}

impl PipedWindows {
    /// Whether reads should fill pipes.
    pub fn are_wanted(&self, now: Instant) -> bool {
        now < self.wanted_until
    }

    /// `checked` is the front of the window whose pages are in the pipe.
    pub fn add(&mut self, now: Instant, pipe: PagePipe, mut checked: Bytes) {
        checked.truncate(pipe.len);
        if checked.len() >= PART_BYTES_MIN {
            self.windows.push_back(PipedWindow { pipe, rest: checked, expires_at: now + LINGER });
        }
    }

    pub fn next(&self) -> Option<Instant> {
        self.windows.front().map(|window| window.expires_at)
    }

    pub fn on_time(&mut self, now: Instant) {
        if std::mem::take(&mut self.has_large_part) {
            self.wanted_until = now + LINGER;
        }
        while self.next().is_some_and(|at| at <= now) {
            self.windows.pop_front();
        }
    }

    pub fn holds(&self, part: &[u8]) -> bool {
        self.find(part).is_some()
    }

    fn find(&self, part: &[u8]) -> Option<(usize, usize)> {
        let mut windows = self.windows.iter().enumerate().take_while(|_| part.len() >= PART_BYTES_MIN);
        windows.find_map(|(at, window)| Some((at, window.gap_before(part)?)))
    }

    /// Sends up to `bytes_max` of the front of `part` if a pipe has it. Returns how many bytes the socket has taken.
    pub fn send(&mut self, part: &[u8], bytes_max: usize, socket: BorrowedFd<'_>) -> usize {
        let Some((at, gap)) = self.find(part) else { return 0 };
        let sent = self.windows[at].send(gap, part.len().min(bytes_max), socket);
        if sent.is_none() || self.windows[at].rest.len() < PART_BYTES_MIN {
            self.windows.remove(at);
        }
        self.sent_bytes += sent.unwrap_or(0) as u64;
        sent.unwrap_or(0)
    }
}

fn is_sigpipe_ignored() -> bool {
    // SAFETY: all zeros is a valid `sigaction`, and the call only writes the current one into it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGPIPE, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Whether a pipe or a socket may still hold pages of a file, which must then be neither shrunk nor overwritten.
/// Those are the pages that the page cache cannot drop, so ask only about a file that nobody will read again. It has or
/// had the name `path`, and `open` returns it for reading.
pub(super) fn is_in_use(path: &Path, open: impl FnOnce() -> std::io::Result<File>) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    if !HAS_SPLICED.load(Ordering::SeqCst) || !(name.contains("-j") || FileNo::parse(name).is_some()) {
        return false;
    }
    let Ok(file) = open() else { return true };
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    let Some(len) = file.metadata().ok().and_then(|found| usize::try_from(found.len()).ok()) else {
        return true;
    };
    let mut resident = vec![0_u8; len.div_ceil(4096)];
    // SAFETY: the mapping is never touched, and is gone when the block ends. No page is smaller than 4096 bytes, so
    // `resident` has a byte for each.
    let is_known = unsafe {
        let start =
            libc::mmap(std::ptr::null_mut(), len, libc::PROT_NONE, libc::MAP_SHARED, file.as_raw_fd(), 0);
        start != libc::MAP_FAILED && {
            let is_known = libc::mincore(start, len, resident.as_mut_ptr()) == 0;
            libc::munmap(start, len);
            is_known
        }
    };
    !is_known || resident.iter().any(|page| page & 1 == 1)
}

#[cfg(test)]
pub(super) mod tests {
    use std::io::Write as _;
    use std::os::fd::AsFd as _;
    use std::path::PathBuf;

    use super::*;
    use crate::reactor::permits::DescriptorShares;

    /// Writes an adopted file, and returns it with a window that a pipe holds. `None` where no pipe is used.
    pub fn piped_file(test: &str, pipes: &mut PipedWindows) -> Option<(PathBuf, Bytes)> {
        let path = std::env::temp_dir().join(format!("highwater-{test}-{}-j1.log", std::process::id()));
        let content = Bytes::from_iter((0..2 * PIPE_BYTES).map(|at| (at % 251) as u8 | 1));
        let mut file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
        file.write_all(&content).and_then(|()| file.sync_all()).unwrap();
        let permits = DescriptorPermits::new(DescriptorShares::of(1000, 1, 10), 1000);
        let permit = PipePermit::take(&Arc::new(permits)).unwrap();
        let window = content.slice(5000..);
        let Some(pipe) = permit.fill(file.as_fd(), 5000, window.len()) else {
            println!("left out: pipes, which are not used in {}", path.display());
            return std::fs::remove_file(path).ok().and(None);
        };
        pipes.add(Instant::ZERO, pipe, window.clone());
        Some((path, window))
    }

    #[test]
    fn a_file_is_in_use_until_its_unsent_pipe_expires() {
        let mut pipes = PipedWindows::default();
        let Some((path, window)) = piped_file("expiry", &mut pipes) else { return };
        let copy = Bytes::copy_from_slice(&window);
        assert!(pipes.holds(&window) && !pipes.holds(&copy) && !pipes.holds(&window[100_000..]));
        let is_in_use = |path| is_in_use(path, || File::open(path));
        assert!(is_in_use(&path));
        pipes.on_time(pipes.next().unwrap());
        assert!(!pipes.holds(&window));
        // A page may linger in a list of another processor.
        assert!((0..1000).any(|_| !is_in_use(&path)));
        std::fs::remove_file(path).unwrap();
    }
}
