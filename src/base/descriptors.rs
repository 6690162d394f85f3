//! Waits out a lack of file descriptors on threads that may block. Shards have their own way (`reactor/permits.rs`).

#![expect(clippy::disallowed_methods, reason = "driver: sleeps until a descriptor is free")]

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;

const RETRY: Duration = Duration::from_millis(10);

/// Calls `open` with `path` until the process and the host have a descriptor for it.
pub fn wait_to_open<'a, T>(path: &'a Path, open: impl Fn(&'a Path) -> io::Result<T>) -> io::Result<T> {
    let mut is_logged = false;
    loop {
        let error = match open(path) {
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) => error,
            opened => return opened,
        };
        if !std::mem::replace(&mut is_logged, true) {
            crate::warn!(
                "cannot open {}: {error}; waiting for a descriptor. Raise the limit on open files (`ulimit -n`, in \
                 systemd `LimitNOFILE=`)",
                path.display()
            );
        }
        std::thread::sleep(RETRY);
    }
}
