//! Stores the gossip keys in a file in the data directory, so that key changes made at run time survive a restart.
//!
//! Initially there is no file, and a node uses the key derived from the cluster secret. The first key change creates
//! the file. The file lists the whole keyring, beginning with the key in use. On restart, the node loads that list
//! instead of the derived key, so a removed key does not come back.
//!
//! This code runs on the control core. The file is written under a temporary name and then renamed. Only the file's
//! owner can read it. This module does not cache the file's keys, but reads them again for each key change.
//!
//! | line | content |
//! |---|---|
//! | `highwater-gossip-keys 1` | the format |
//! | `secret HEX` | SHA-256 of the key derived from the cluster secret, at the time of writing |
//! | `key NUMBER HEX` | a key of 32 bytes; there is one line for each key |
//! | `end` | the last line, which shows that the file is complete |
//!
//! If the cluster secret has changed, the node deletes the file at startup. The file is kept in two cases:
//! - The file already lists the key derived from the new secret.
//! - A rotation is in progress, so the old secret is still configured. The node still accepts the file's keys.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::net::auth;
use crate::swim::{KeyError, Keyring};

pub(crate) const FILE_NAME: &str = "gossip-keys";
const FORMAT: &str = "highwater-gossip-keys 1";
const END: &str = "\nend\n";
/// Maximum size of the file in bytes. A valid file holds at most four keys and is always smaller.
const FILE_BYTES_MAX: u64 = 4096;

type KeyMaterial = Zeroizing<[u8; 32]>;

#[derive(Clone, PartialEq)]
pub(super) struct NumberedSecret {
    pub number: u8,
    pub secret: KeyMaterial,
}

impl NumberedSecret {
    pub(super) fn of(secret: &auth::Secret) -> Self {
        let (number, secret) = secret.gossip_key();
        Self { number, secret }
    }

    fn digest(&self) -> [u8; 32] {
        Sha256::digest(*self.secret).into()
    }
}

/// The gossip keys derived from the configured secrets. `first` comes from the cluster secret. `next` comes from the
/// second secret that is configured during a rotation.
#[derive(PartialEq)]
pub(crate) struct DerivedKeys {
    first: NumberedSecret,
    pub(super) next: Option<NumberedSecret>,
}

impl DerivedKeys {
    pub fn new(secret: &auth::Secret, next: Option<&auth::Secret>) -> Result<Self, String> {
        let (first, next) = (NumberedSecret::of(secret), next.map(NumberedSecret::of));
        if next.as_ref().is_some_and(|next| next.number == first.number) {
            return Err(KeysError::SameNumber(first.number).to_string());
        }
        Ok(Self { first, next })
    }
}

/// The file of gossip keys. It does not exist until the first key change.
pub(super) struct KeyFile {
    path: PathBuf,
    /// A fingerprint of the cluster secret: the SHA-256 of the gossip key derived from that secret. The file stores
    /// this fingerprint, so that a restart can detect a changed secret.
    origin: [u8; 32],
    /// The key derived from the cluster secret, if it is the only key and no key file exists yet. Otherwise `None`.
    only: Option<Box<NumberedSecret>>,
}

/// The parsed contents of the key file.
struct KeyFileContents {
    origin: [u8; 32],
    keys: Vec<NumberedSecret>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum KeysError {
    #[error("gossip key file {}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("gossip key file {} is damaged in line {line}", path.display())]
    Damaged { path: PathBuf, line: usize },
    #[error("the new secret has by chance the number of gossip key {0}: make another new secret")]
    SameNumber(u8),
    #[error(transparent)]
    Refused(#[from] KeyError),
}

impl KeyFile {
    /// Like [`Self::open_with`], but sets a damaged file aside. Gossip is only a hint, so the node still serves.
    pub(super) fn open_or_set_aside(
        path: &Path,
        cluster: &str,
        derived: &DerivedKeys,
    ) -> Result<(Self, Keyring), KeysError> {
        let open = || Self::open_with(path.to_owned(), cluster, derived);
        match open() {
            Err(damage @ (KeysError::Damaged { .. } | KeysError::Refused(_))) => {
                let aside = path.with_extension("damaged");
                fs::rename(path, &aside).map_err(|error| KeysError::Io { path: path.to_owned(), error })?;
                highwater_base::warn!(
                    "{damage}: moved it to {}, and using the key of `security.cluster_secret`. If other nodes use \
                     another key, give it to this one with `highwater members keys install` and `use`",
                    aside.display()
                );
                open()
            }
            opened => opened,
        }
    }

    /// Like [`Self::open`], but also handles a rotation of the cluster secret. Two secrets are configured during a
    /// rotation, and the returned keyring then holds keys for both.
    pub(super) fn open_with(
        path: PathBuf,
        cluster: &str,
        derived: &DerivedKeys,
    ) -> Result<(Self, Keyring), KeysError> {
        let DerivedKeys { first, next } = derived;
        let Some(next) = next else { return Self::open(path, cluster, first.clone()) };
        let file = Self { path, origin: first.digest(), only: None };
        let keys = match file.read()? {
            // The secrets have been swapped. Nodes that have not got that far still use the keys of the file.
            Some(mut contents) if contents.origin == next.digest() => {
                // A file with the new secret's key would outlive the last step, and its old keys with it.
                if contents.keys.len() > 1 && contents.keys.contains(first) {
                    contents.keys.retain(|key| key != first);
                    Self { path: file.path.clone(), origin: contents.origin, only: None }
                        .write(&contents.keys)?;
                }
                [vec![first.clone()], contents.keys].concat()
            }
            Some(contents) if contents.origin == file.origin || contents.keys.contains(first) => {
                [contents.keys, vec![next.clone()]].concat()
            }
            _ => vec![first.clone(), next.clone()],
        };
        let mut ring = Keyring::new(cluster, keys[0].number, &*keys[0].secret)?;
        for (_, key) in keys.iter().enumerate().skip(1).filter(|(at, key)| !keys[..*at].contains(key)) {
            ring.install(key.number, &*key.secret).map_err(|error| match error {
                KeyError::Twice(number) => KeysError::SameNumber(number),
                error => error.into(),
            })?;
        }
        Ok((file, ring))
    }

    /// Loads the gossip keyring from the key file at `path`. The parameter `first` is the key derived from the cluster
    /// secret. It becomes the only key if the file is missing, or belongs to another secret and lacks `first`.
    fn open(path: PathBuf, cluster: &str, first: NumberedSecret) -> Result<(Self, Keyring), KeysError> {
        let origin = first.digest();
        let mut file = Self { path, origin, only: None };
        let Some(contents) = file.read()? else {
            let ring = Keyring::new(cluster, first.number, &*first.secret)?;
            file.only = Some(Box::new(first));
            return Ok((file, ring));
        };
        let has_first = contents.keys.iter().any(|key| *key.secret == *first.secret);
        if contents.origin != origin && !has_first {
            highwater_base::warn!(
                "the cluster secret has changed since the gossip keys were set: dropping the {} keys of {} \
                 and using key {} of the new secret",
                contents.keys.len(),
                file.path.display(),
                first.number
            );
            fs::remove_file(&file.path).map_err(|error| file.failed(error))?;
            let ring = Keyring::new(cluster, first.number, &*first.secret)?;
            file.only = Some(Box::new(first));
            return Ok((file, ring));
        }
        if contents.origin != origin {
            file.write(&contents.keys)?;
        }
        let [in_use, others @ ..] = &contents.keys[..] else { return Err(file.damaged(2)) };
        let mut ring = Keyring::new(cluster, in_use.number, &*in_use.secret)?;
        for key in others {
            ring.install(key.number, &*key.secret)?;
        }
        highwater_base::info!(
            "gossip: loaded {} keys from {}, key {} is in use",
            contents.keys.len(),
            file.path.display(),
            in_use.number
        );
        Ok((file, ring))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Saves the keyring to the key file. After adding a key, pass that key as `new`, because a keyring exposes only
    /// key ids and not key bytes.
    pub(super) fn keep(&mut self, ring: &Keyring, new: Option<NumberedSecret>) -> Result<(), KeysError> {
        let mut known = match &self.only {
            Some(only) => vec![NumberedSecret::clone(only)],
            None => self.read()?.map(|contents| contents.keys).unwrap_or_default(),
        };
        known.extend(new);
        let mut keys = Vec::with_capacity(known.len());
        for (number, _) in ring.received() {
            let at = known.iter().position(|key| key.number == number);
            let gone =
                || self.failed(io::Error::other(format!("key {number} is not in it: someone changed it")));
            keys.push(known.swap_remove(at.ok_or_else(gone)?));
        }
        self.write(&keys)?;
        self.only = None;
        Ok(())
    }

    fn failed(&self, error: io::Error) -> KeysError {
        KeysError::Io { path: self.path.clone(), error }
    }

    fn damaged(&self, line: usize) -> KeysError {
        KeysError::Damaged { path: self.path.clone(), line }
    }

    fn read(&self) -> Result<Option<KeyFileContents>, KeysError> {
        let file = match File::open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.failed(error)),
        };
        // The buffer has room for the whole file, because growing would leave copies of the keys behind.
        let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_BYTES_MAX as usize + 1));
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(|error| self.failed(error))?;
        parse(&bytes).map(Some).map_err(|line| self.damaged(line))
    }

    fn write(&self, keys: &[NumberedSecret]) -> Result<(), KeysError> {
        let text = render(&self.origin, keys);
        let beside = self.path.with_extension("new");
        replace(&self.path, &beside, text.as_bytes()).map_err(|error| self.failed(error))
    }
}

fn replace(path: &Path, beside: &Path, bytes: &[u8]) -> io::Result<()> {
    // A file of this name that a crash left behind may have other permissions.
    match fs::remove_file(beside) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(beside)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(beside, path)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

fn render(origin: &[u8; 32], keys: &[NumberedSecret]) -> Zeroizing<String> {
    let mut out = Zeroizing::new(String::with_capacity(FILE_BYTES_MAX as usize));
    out.push_str(FORMAT);
    out.push_str("\nsecret ");
    put_hex(&mut out, origin);
    for key in keys {
        out.push_str("\nkey ");
        out.push_str(&key.number.to_string());
        out.push(' ');
        put_hex(&mut out, &key.secret);
    }
    out.push_str(END);
    out
}

fn put_hex(out: &mut String, bytes: &[u8; 32]) {
    for byte in bytes {
        for half in [byte >> 4, byte & 15] {
            out.push(char::from_digit(u32::from(half), 16).expect("half a byte is a digit"));
        }
    }
}

/// Parses the key file. On failure, returns the number of the first invalid line, counted from 1.
fn parse(bytes: &[u8]) -> Result<KeyFileContents, usize> {
    let text = std::str::from_utf8(bytes).map_err(|_| 1_usize)?;
    let text = text.strip_suffix(END).ok_or(text.lines().count().max(1))?;
    let mut lines = text.split('\n').zip(1_usize..);
    lines.next().filter(|(line, _)| *line == FORMAT).ok_or(1_usize)?;
    let origin = lines.next().and_then(|(line, _)| hex(line.strip_prefix("secret ")?)).ok_or(2_usize)?;
    let mut keys: Vec<NumberedSecret> = Vec::new();
    for (line, at) in lines {
        let key = || {
            let (number, secret) = line.strip_prefix("key ")?.split_once(' ')?;
            let number = number.parse().ok()?;
            Some(NumberedSecret { number, secret: hex(secret)? })
        };
        keys.push(key().ok_or(at)?);
    }
    if keys.is_empty() {
        return Err(3);
    }
    Ok(KeyFileContents { origin: *origin, keys })
}

fn hex(text: &str) -> Option<KeyMaterial> {
    let text: &[u8; 64] = text.as_bytes().try_into().ok()?;
    let mut bytes = Zeroizing::new([0; 32]);
    for (byte, pair) in bytes.iter_mut().zip(text.chunks_exact(2)) {
        let digit = |at: usize| char::from(pair[at]).to_digit(16);
        *byte = u8::try_from(digit(0)? << 4 | digit(1)?).expect("two digits are a byte");
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    struct Folder(PathBuf);

    impl Folder {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("highwater-keys-{name}-{}", std::process::id()));
            let _ = fs::remove_dir_all(&path);
            fs::create_dir_all(&path).unwrap();
            Self(path)
        }

        fn open(&self, first: u8) -> Result<(KeyFile, Keyring), KeysError> {
            KeyFile::open(self.file(), "tests", key(first))
        }

        fn file(&self) -> PathBuf {
            self.0.join(FILE_NAME)
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn key(byte: u8) -> NumberedSecret {
        NumberedSecret { number: byte, secret: Zeroizing::new([byte; 32]) }
    }

    fn numbers(ring: &Keyring) -> Vec<u8> {
        ring.received().map(|(number, _)| number).collect()
    }

    fn install(file: &mut KeyFile, ring: &mut Keyring, byte: u8) {
        ring.install(byte, &[byte; 32]).unwrap();
        file.keep(ring, Some(key(byte))).unwrap();
    }

    #[test]
    fn a_ring_is_the_same_after_a_restart_and_what_was_removed_stays_away() {
        let folder = Folder::new("restart");
        let (mut file, mut ring) = folder.open(1).unwrap();
        assert!(numbers(&ring) == [1] && !folder.file().exists(), "nothing was changed");
        install(&mut file, &mut ring, 2);
        assert_eq!(fs::metadata(folder.file()).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(numbers(&folder.open(1).unwrap().1), [1, 2]);
        ring.use_key(2).unwrap();
        file.keep(&ring, None).unwrap();
        let (mut file, mut ring) = folder.open(1).unwrap();
        assert_eq!(numbers(&ring), [2, 1]);
        ring.remove(1).unwrap();
        file.keep(&ring, None).unwrap();
        assert_eq!(numbers(&folder.open(1).unwrap().1), [2], "the secret's own key was removed");
        // The key in the file has the bytes that were installed.
        let (again, _) = folder.open(1).unwrap();
        let contents = again.read().unwrap().unwrap();
        assert!(contents.keys.len() == 1 && *contents.keys[0].secret == [2; 32]);
        let names: Vec<_> =
            fs::read_dir(&folder.0).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, [FILE_NAME], "nothing lies beside it");
    }

    #[test]
    fn another_secret_in_the_configuration_is_meant_and_one_that_was_installed_before_keeps_the_ring() {
        let folder = Folder::new("secret");
        let (mut file, mut ring) = folder.open(1).unwrap();
        install(&mut file, &mut ring, 2);
        ring.use_key(2).unwrap();
        file.keep(&ring, None).unwrap();
        // The secret of key 2 is now in the configuration. After that, key 2 is replaced as well.
        let (mut file, mut ring) = folder.open(2).unwrap();
        assert_eq!(numbers(&ring), [2, 1]);
        install(&mut file, &mut ring, 3);
        ring.use_key(3).unwrap();
        ring.remove(2).unwrap();
        ring.remove(1).unwrap();
        file.keep(&ring, None).unwrap();
        assert_eq!(numbers(&folder.open(2).unwrap().1), [3], "the secret is the one of before");
        assert_eq!(numbers(&folder.open(9).unwrap().1), [9], "the secret is another one");
        assert!(!folder.file().exists());
    }

    #[test]
    fn each_step_of_replacing_the_secret_accepts_the_keys_in_use_before_and_after_it() {
        let folder = Folder::new("rotation");
        let steps = || {
            [(1, Some(2)), (2, Some(1)), (2, None)].map(|(first, next)| {
                let derived = DerivedKeys { first: key(first), next: next.map(key) };
                numbers(&KeyFile::open_with(folder.file(), "tests", &derived).unwrap().1)
            })
        };
        assert_eq!(steps(), [&[1, 2][..], &[2, 1], &[2]]);
        // An operator has replaced the first secret's key by key 9.
        let (mut file, mut ring) = folder.open(1).unwrap();
        install(&mut file, &mut ring, 9);
        ring.use_key(9).unwrap();
        ring.remove(1).unwrap();
        file.keep(&ring, None).unwrap();
        assert_eq!(steps(), [&[9, 2][..], &[2, 9], &[2]]);
        // An operator has installed the new secret's key beforehand.
        let (mut file, mut ring) = folder.open(1).unwrap();
        install(&mut file, &mut ring, 2);
        assert_eq!(steps(), [&[1, 2][..], &[2, 1], &[2]]);
    }

    #[test]
    fn a_file_that_is_damaged_is_named_and_never_half_taken() {
        let folder = Folder::new("damaged");
        let (mut file, mut ring) = folder.open(1).unwrap();
        install(&mut file, &mut ring, 2);
        let whole = fs::read(folder.file()).unwrap();
        for len in 0..whole.len() {
            fs::write(folder.file(), &whole[..len]).unwrap();
            let refused = folder.open(1).err().map(|error| error.to_string());
            assert!(
                refused.as_ref().is_some_and(|why| why.contains("is damaged in line")),
                "{len}: {refused:?}"
            );
        }
        let mut other = whole.clone();
        other[0] ^= 1;
        fs::write(folder.file(), &other).unwrap();
        assert!(matches!(folder.open(1), Err(KeysError::Damaged { line: 1, .. })));
        let text = String::from_utf8(whole.clone()).unwrap();
        fs::write(folder.file(), text.replace("end", "key 300 00\nend")).unwrap();
        assert!(matches!(folder.open(1), Err(KeysError::Damaged { line: 5, .. })));
        // The file now has the same number twice.
        fs::write(folder.file(), text.replace("key 2", "key 1")).unwrap();
        assert!(matches!(folder.open(1), Err(KeysError::Refused(KeyError::Twice(1)))));
    }

    #[test]
    fn a_change_that_cannot_be_kept_is_an_error() {
        let folder = Folder::new("lost");
        let (mut file, mut ring) = folder.open(1).unwrap();
        fs::remove_dir_all(&folder.0).unwrap();
        ring.install(2, &[2; 32]).unwrap();
        assert!(matches!(file.keep(&ring, Some(key(2))), Err(KeysError::Io { .. })));
        fs::create_dir_all(&folder.0).unwrap();
        file.keep(&ring, Some(key(2))).unwrap();
        // Someone takes a key out of the file.
        let text = fs::read_to_string(folder.file()).unwrap();
        let cut: String =
            text.lines().filter(|line| !line.starts_with("key 2")).map(|line| format!("{line}\n")).collect();
        fs::write(folder.file(), cut).unwrap();
        let refused = file.keep(&ring, None).unwrap_err().to_string();
        assert!(refused.contains("key 2 is not in it"), "{refused}");
    }
}
