//! Random bytes from the operating system. The I/O layer uses them to create seeds and ids for the deterministic code.

use std::io;

use rustix::rand::{GetRandomFlags, getrandom};

/// Returns `N` random bytes.
pub fn entropy<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    match getrandom(&mut bytes[..], GetRandomFlags::empty()) {
        Ok(drawn) if drawn == N => Ok(bytes),
        Ok(_) => Err(io::Error::other("too little entropy")),
        Err(error) => Err(io::Error::other(format!("no entropy: {error}"))),
    }
}
