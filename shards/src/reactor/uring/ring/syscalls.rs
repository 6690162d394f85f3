//! Operations as plain system calls, for epoll and the threads for files. Results are as in a completion: an error is a negative errno.

#![expect(unsafe_code, reason = "driver: operations carry raw addresses")]

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{BorrowedFd, RawFd};
use std::{ptr, slice};

use rustix::fs::OFlags;
use rustix::io::{Errno, ReadWriteFlags};

use super::operation::{FILE_MODE, FOLDER_MODE, FileCall, SocketCall};

/// Makes the call once, without waiting. A listening socket has to be non-blocking.
///
/// # Safety
///
/// The descriptor and the call's memory must be valid, and nobody else may use the memory that it writes to.
pub(super) unsafe fn on_socket(fd: RawFd, call: SocketCall) -> i32 {
    const SEND: i32 = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the caller answers for the descriptor and the memory.
    let returned = unsafe {
        match call {
            SocketCall::Accept | SocketCall::AcceptMulti => {
                libc::accept4(fd, ptr::null_mut(), ptr::null_mut(), libc::SOCK_CLOEXEC) as isize
            }
            SocketCall::Recv { into, len } => libc::recv(fd, into.cast(), len as usize, libc::MSG_DONTWAIT),
            SocketCall::RecvMulti => unreachable!("the caller picks a buffer"),
            SocketCall::Send { from, len } => libc::send(fd, from.cast(), len as usize, SEND),
            SocketCall::SendMsg(message) => libc::sendmsg(fd, message, SEND),
        }
    };
    or_errno(returned as i32)
}

/// Makes the call, which blocks.
///
/// # Safety
///
/// As for [`on_socket`].
pub unsafe fn on_file(call: FileCall) -> i32 {
    let rw_flags = |flags: i32| ReadWriteFlags::from_bits_retain(flags.cast_unsigned());
    // SAFETY: the caller answers for the descriptors and the memory. An `IoSlice` has the layout of an `iovec`.
    unsafe {
        match call {
            FileCall::Open(at, flags) => {
                let flags = (flags | OFlags::CLOEXEC).bits().cast_signed();
                or_errno(libc::openat(at.dir, at.path, flags, FILE_MODE))
            }
            FileCall::Close(fd) => or_errno(libc::close(fd)),
            FileCall::Read { fd, into, len, position, flags } => {
                let (fd, into) = (BorrowedFd::borrow_raw(fd), slice::from_raw_parts_mut(into, len as usize));
                transferred(match flags {
                    0 => rustix::io::pread(fd, into, position),
                    _ => rustix::io::preadv2(fd, &mut [IoSliceMut::new(into)], position, rw_flags(flags)),
                })
            }
            FileCall::Write { fd, from, len, position } => {
                or_errno(libc::pwrite(fd, from.cast(), len as usize, position.cast_signed()) as i32)
            }
            FileCall::Writev { fd, vectors, count, position, flags } => {
                let fd = BorrowedFd::borrow_raw(fd);
                let parts = slice::from_raw_parts(vectors.cast::<IoSlice<'_>>(), count as usize);
                transferred(match flags {
                    0 => rustix::io::pwritev(fd, parts, position),
                    _ => rustix::io::pwritev2(fd, parts, position, rw_flags(flags)),
                })
            }
            FileCall::Fsync(fd) => or_errno(libc::fsync(fd)),
            FileCall::Fdatasync(fd) => or_errno(libc::fdatasync(fd)),
            FileCall::Fallocate { fd, len, mode } => {
                or_errno(libc::fallocate(fd, mode, 0, len.cast_signed()))
            }
            FileCall::WriteBack { fd, position, len } => {
                let start = position.cast_signed();
                or_errno(libc::sync_file_range(fd, start, len.into(), libc::SYNC_FILE_RANGE_WRITE))
            }
            FileCall::Shorten { fd, len } => ended(shorten(BorrowedFd::borrow_raw(fd), len)),
            FileCall::Mkdir(at) => or_errno(libc::mkdirat(at.dir, at.path, FOLDER_MODE)),
            FileCall::Link { from, to, flags } => {
                or_errno(libc::linkat(from.dir, from.path, to.dir, to.path, flags))
            }
            FileCall::Rename { from, to } => or_errno(libc::renameat(from.dir, from.path, to.dir, to.path)),
            FileCall::Unlink(at) => or_errno(libc::unlinkat(at.dir, at.path, 0)),
            FileCall::Run(work) => ended((*work).run()),
        }
    }
}

fn shorten(fd: BorrowedFd<'_>, len: u64) -> io::Result<()> {
    if rustix::fs::fstat(fd)?.st_size.cast_unsigned() > len {
        rustix::fs::ftruncate(fd, len)?;
    }
    Ok(())
}

fn ended(result: io::Result<()>) -> i32 {
    result.map_or_else(|error| -error.raw_os_error().unwrap_or(libc::EIO), |()| 0)
}

/// Converts what a function of libc has returned. Linux transfers less than 2 GiB in one call, so counts fit.
pub(super) fn or_errno(returned: i32) -> i32 {
    if returned >= 0 { returned } else { -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) }
}

fn transferred(result: Result<usize, Errno>) -> i32 {
    match result {
        Ok(bytes) => bytes as i32,
        // An emulator may lack the calls that take flags. The driver then goes on without its flags.
        Err(Errno::NOSYS) => -libc::EOPNOTSUPP,
        Err(error) => -error.raw_os_error(),
    }
}
