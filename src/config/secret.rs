//! The secret that the nodes of a cluster share. It is never printed, and its memory is zeroed on drop.
//!
//! The secret is read at startup and on each reload. A file is the best place for it: the operating system keeps
//! copies of environment variables and flags, and the process cannot wipe those copies.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use zeroize::{Zeroize as _, Zeroizing};

use super::decode;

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
        let bytes = read_start(path, SECRET_BYTES_MAX + 3)?;
        let len = bytes.iter().rposition(|byte| !matches!(byte, b'\n' | b'\r')).map_or(0, |last| last + 1);
        Self::new(&bytes[..len]).ok_or_else(|| {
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

/// Reads a file that holds one line with a password. A byte-order mark and the trailing newline are not part of the
/// result.
///
/// # Errors
/// Fails if the file cannot be read, or does not hold exactly one line of text. The error omits the content.
pub fn read_password(path: &Path) -> Result<Zeroizing<String>, String> {
    // In UTF-16 the longest password takes twice its length.
    let text = decode(&read_start(path, 2 * (SECRET_BYTES_MAX + 4))?).map(Zeroizing::new);
    match text.as_ref().map(|text| text.trim_end_matches(['\n', '\r'])) {
        Ok(line) if (1..=SECRET_BYTES_MAX).contains(&line.len()) && !line.contains(['\n', '\0']) => {
            Ok(Zeroizing::new(line.to_owned()))
        }
        _ => Err(format!("{} must hold one line of 1 to {SECRET_BYTES_MAX} bytes", path.display())),
    }
}

/// Reads a text file of at most `limit` bytes that holds secrets.
pub fn read_text(path: &Path, limit: usize) -> Result<Zeroizing<String>, String> {
    let bytes = read_start(path, limit + 1)?;
    let text = decode(&bytes).map(Zeroizing::new).ok().filter(|_| bytes.len() <= limit);
    text.ok_or_else(|| format!("{} must hold text of at most {limit} bytes", path.display()))
}

/// Describes what an editor or a shell has probably added to a secret or a password. It cannot be taken away, because
/// other nodes and stored credentials have it too.
pub fn stray_characters(secret: &[u8]) -> Option<&'static str> {
    match (secret, str::from_utf8(secret)) {
        ([0xef, 0xbb, 0xbf, ..], _) => Some("begins with a byte-order mark"),
        ([0xff, 0xfe, _, 0, ..] | [0xfe, 0xff, 0, ..], _) => Some("is saved as UTF-16"),
        (_, Ok(text)) if text.trim() != text => Some("begins or ends with white space"),
        (_, Ok(text)) if text.contains('\r') => Some("has a Windows line end inside"),
        _ => None,
    }
}

impl super::Security {
    /// Returns a warning for each file whose secret is probably not the one that its author sees.
    #[doc(hidden)]
    pub fn secret_warnings(&self) -> impl Iterator<Item = String> {
        // A pipe can be read only once.
        let files = [self.cluster_secret_file.clone(), self.next_secret_file()].into_iter().flatten();
        files.filter(|path| path.is_file()).filter_map(|path| {
            let stray = stray_characters(Secret::read(&path).ok()?.bytes())?;
            Some(format!(
                "the secret in {} {stray}, which counts as part of it: a node whose file differs in that cannot join. \
                 Copy the file byte for byte, or replace the secret with `highwater cluster rotate-secret`",
                path.display()
            ))
        })
    }
}

/// Reads at most the first `limit` bytes of a file.
fn read_start(path: &Path, limit: usize) -> Result<Zeroizing<Vec<u8>>, String> {
    // The buffer has room for more bytes than are accepted. So it
    // never moves, which would leave a copy that is not wiped.
    let mut bytes = Zeroizing::new(Vec::with_capacity(limit + 8));
    let unreadable = |e| format!("{} cannot be read: {e}", path.display());
    let file = File::open(path).map_err(unreadable)?;
    file.take(limit as u64).read_to_end(&mut bytes).map_err(unreadable)?;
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
