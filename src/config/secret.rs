//! The secret that the nodes of a cluster share. It is never printed, and its memory is zeroed on drop.
//!
//! The secret is read at startup and on each reload. A file is the best place for it: the operating system keeps
//! copies of environment variables and flags, and the process cannot wipe those copies.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use zeroize::{Zeroize as _, Zeroizing};

/// Minimum length of the secret in bytes. A shorter secret could be brute-forced offline from one recorded handshake.
pub const SECRET_BYTES_MIN: usize = 16;
/// Maximum length of the secret in bytes.
pub const SECRET_BYTES_MAX: usize = 1024;

/// The secret that the nodes of a cluster share: [`SECRET_BYTES_MIN`] to [`SECRET_BYTES_MAX`] bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Box<[u8]>);

impl Secret {
    /// Copies the bytes. Returns `None` if there are too few or too many of them.
    pub fn new(bytes: &[u8]) -> Option<Self> {
        (SECRET_BYTES_MIN..=SECRET_BYTES_MAX).contains(&bytes.len()).then(|| Self(bytes.into()))
    }

    /// Reads the secret from a file that contains nothing else. Trailing newlines are not part of the secret.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if its content is too short or too long. The error omits the content.
    pub fn read(path: &Path) -> Result<Self, String> {
        Self::new(&read_line(path)?).ok_or_else(|| {
            format!(
                "{} must hold the secret alone, {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes; make one with \
                 `head -c 32 /dev/urandom | base64`",
                path.display()
            )
        })
    }

    /// Returns the secret in the clear. The caller must not log it, and has to wipe any copy.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Reads a file that holds one line with a password. The trailing newline is not part of the result.
///
/// # Errors
/// Fails if the file cannot be read, or does not hold exactly one line of text. The error omits the content.
pub fn read_password(path: &Path) -> Result<Zeroizing<String>, String> {
    match str::from_utf8(&read_line(path)?) {
        Ok(line) if (1..=SECRET_BYTES_MAX).contains(&line.len()) && !line.contains(['\n', '\0']) => {
            Ok(Zeroizing::new(line.to_owned()))
        }
        _ => Err(format!("{} must hold one line of 1 to {SECRET_BYTES_MAX} bytes", path.display())),
    }
}

/// Reads a file and strips trailing line endings. Reading stops a few bytes past [`SECRET_BYTES_MAX`].
fn read_line(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    // The buffer has room for more bytes than are accepted. So it
    // never moves, which would leave a copy that is not wiped.
    let mut bytes = Zeroizing::new(Vec::with_capacity(SECRET_BYTES_MAX + 8));
    let unreadable = |e| format!("{} cannot be read: {e}", path.display());
    let file = File::open(path).map_err(unreadable)?;
    let limit = u64::try_from(SECRET_BYTES_MAX + 3).unwrap_or(u64::MAX);
    file.take(limit).read_to_end(&mut bytes).map_err(unreadable)?;
    let len = bytes.iter().rposition(|byte| !matches!(byte, b'\n' | b'\r')).map_or(0, |last| last + 1);
    bytes.truncate(len);
    Ok(bytes)
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_never_shown() {
        let secret = Secret::new(b"correct horse battery").unwrap();
        assert_eq!(
            format!("{secret:?} {:#?}", Some(&secret)),
            "Secret(hidden) Some(\n    Secret(hidden),\n)"
        );
    }

    #[test]
    fn secrets_have_bounds() {
        for (len, fits) in [(0, false), (15, false), (16, true), (1024, true), (1025, false)] {
            assert_eq!(Secret::new(&vec![7; len]).is_some(), fits, "{len}");
        }
    }

    #[test]
    fn a_secret_file_may_end_with_a_line_end_and_nothing_else() {
        let path = std::env::temp_dir().join(format!("highwater-secret-{}", std::process::id()));
        for (content, want) in [
            (b"0123456789abcdef\n".to_vec(), Some(&b"0123456789abcdef"[..])),
            (b"0123456789abcdef\r\n".to_vec(), Some(&b"0123456789abcdef"[..])),
            (b"0123456789abcde\n".to_vec(), None),
            (b"\n".to_vec(), None),
            (vec![b'x'; 1025], None),
            (vec![b'x'; 100_000], None),
        ] {
            std::fs::write(&path, &content).unwrap();
            let read = Secret::read(&path);
            assert_eq!(read.as_ref().ok().map(Secret::bytes), want, "{read:?}");
            if let Err(why) = read {
                assert!(!why.contains("0123"), "{why}");
            }
        }
        std::fs::remove_file(&path).unwrap();
        assert!(Secret::read(&path).unwrap_err().contains("cannot be read"));
    }
}
