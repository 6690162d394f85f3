//! The keys of a cluster, and their rotation at run time. Incoming datagrams may use any installed key. Outgoing
//! datagrams are sealed with the primary key.
//!
//! This module runs on the control core and is pure. To rotate keys, install the new secret on every member, then make
//! it the primary key on every member. Remove the old key when [`Keyring::received`] shows that incoming datagrams no
//! longer use it.
//!
//! The keyring stores only the MAC state and cipher state derived from a secret, and zeroes both on drop. The secret
//! itself is neither stored nor printed.

use aes::Aes256Enc;
use ctr::cipher::{InnerIvInit as _, StreamCipher as _};
use ctr::{Ctr128BE, CtrCore};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use zeroize::Zeroizing;

use super::Encryption;

const KEYS_MAX: usize = 4;
const SECRET_BYTES_MIN: usize = 16;
const CLUSTER_BYTES_MAX: usize = 255;
/// The label whose HMAC is the cipher key.
///
/// The same HMAC produces the public datagram tags, so a tag over this label would leak key bytes. The label is
/// therefore shorter than the input of any tag.
const CIPHER_LABEL: &[u8] = b"cipher key";

/// Length of a datagram's tag in bytes. The HMAC-SHA256 output is truncated to half its length, as RFC 2104 allows.
pub(super) const TAG_BYTES: usize = 16;

/// The gossip keys of a cluster. Incoming datagrams may use any key; outgoing datagrams use the primary key.
pub struct Keyring {
    cluster: Box<[u8]>,
    /// The installed keys. The first is the primary key, used for sending.
    keys: Vec<InstalledKey>,
    /// This node's encryption policy. `None` if no policy was set: the node can then neither encrypt nor decrypt.
    pub(super) encryption: Option<Encryption>,
}

struct InstalledKey {
    id: u8,
    /// The MAC state, initialized with the secret and the cluster name. It is boxed, so that moving the keyring
    /// leaves no copy of it in memory.
    mac: Box<Hmac<Sha256>>,
    cipher: Box<Aes256Enc>,
    received: u64,
}

/// Why a keyring could not be created or changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The secret is shorter than 16 bytes; the field is its length.
    #[error("a secret needs at least {SECRET_BYTES_MIN} bytes, not {0}")]
    TooShort(usize),
    /// The cluster's name is longer than 255 bytes; the field is its length.
    #[error("the name of a cluster has at most {CLUSTER_BYTES_MAX} bytes, not {0}")]
    Cluster(usize),
    /// The keyring already holds the maximum of four keys.
    #[error("there are {KEYS_MAX} keys already: remove one first")]
    Full,
    /// A key with this id is already installed.
    #[error("key {0} is installed already: give the new one another number")]
    Twice(u8),
    /// No key with this id is installed.
    #[error("key {0} is not installed")]
    Unknown(u8),
    /// The key with this id is the primary (sending) key and cannot be removed.
    #[error("key {0} is in use: use another one first")]
    InUse(u8),
}

impl Keyring {
    /// Creates a keyring with one key, which becomes the primary (sending) key.
    pub fn new(cluster: &str, id: u8, secret: &[u8]) -> Result<Self, KeyError> {
        if cluster.len() > CLUSTER_BYTES_MAX {
            return Err(KeyError::Cluster(cluster.len()));
        }
        let mut ring =
            Self { cluster: cluster.as_bytes().into(), keys: Vec::with_capacity(KEYS_MAX), encryption: None };
        ring.install(id, secret)?;
        Ok(ring)
    }

    /// Sets the encryption policy of the member that uses this keyring. Without this call, datagrams are only
    /// authenticated.
    #[must_use]
    pub fn with_encryption(self, encryption: Encryption) -> Self {
        Self { encryption: Some(encryption), ..self }
    }

    /// Installs another key, which is accepted on incoming datagrams from now on.
    pub fn install(&mut self, id: u8, secret: &[u8]) -> Result<(), KeyError> {
        if secret.len() < SECRET_BYTES_MIN {
            return Err(KeyError::TooShort(secret.len()));
        }
        if self.find(id).is_some() {
            return Err(KeyError::Twice(id));
        }
        if self.keys.len() >= KEYS_MAX {
            return Err(KeyError::Full);
        }
        let mut mac =
            Box::new(Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes secrets of any length"));
        mac.update(&[self.cluster.len() as u8]);
        mac.update(&self.cluster);
        let key = Hmac::clone(&mac).chain_update(CIPHER_LABEL).finalize();
        let key = Zeroizing::new(<[u8; 32]>::from(key.into_bytes()));
        let cipher = Box::new(Aes256Enc::new((&*key).into()));
        self.keys.push(InstalledKey { id, mac, cipher, received: 0 });
        Ok(())
    }

    /// Makes the installed key `id` the primary key, which seals all outgoing datagrams from now on.
    pub fn use_key(&mut self, id: u8) -> Result<(), KeyError> {
        let place = self.find(id).ok_or(KeyError::Unknown(id))?;
        self.keys.swap(0, place);
        Ok(())
    }

    /// Removes a key. The primary key cannot be removed.
    pub fn remove(&mut self, id: u8) -> Result<(), KeyError> {
        match self.find(id) {
            None => Err(KeyError::Unknown(id)),
            Some(0) => Err(KeyError::InUse(id)),
            Some(place) => {
                self.keys.remove(place);
                Ok(())
            }
        }
    }

    /// Returns the id of the key in use, which seals new datagrams.
    pub fn primary(&self) -> u8 {
        self.keys[0].id
    }

    /// Returns `(key id, authentic datagrams received)` for each key.
    pub fn received(&self) -> impl Iterator<Item = (u8, u64)> + '_ {
        self.keys.iter().map(|key| (key.id, key.received))
    }

    pub(super) fn find(&self, id: u8) -> Option<usize> {
        self.keys.iter().position(|key| key.id == id)
    }

    /// Returns the authentication tag of `datagram` (header and body). The tag also covers the receiver's member id
    /// (`to`) and boot id (`to_boot`, which changes with each process start).
    pub(super) fn tag(&self, to: u64, to_boot: u64, datagram: &[u8]) -> [u8; TAG_BYTES] {
        let full = self.mac(0, to, to_boot, datagram).finalize().into_bytes();
        let mut tag = [0; TAG_BYTES];
        tag.copy_from_slice(&full[..TAG_BYTES]);
        tag
    }

    /// Verifies a received datagram's authentication tag (HMAC) in constant time.
    pub(super) fn verify(&mut self, key: usize, to: u64, to_boot: u64, datagram: &[u8], tag: &[u8]) -> bool {
        let authentic = self.mac(key, to, to_boot, datagram).verify_truncated_left(tag).is_ok();
        self.keys[key].received += u64::from(authentic);
        authentic
    }

    /// Encrypts or decrypts `bytes` in place with AES-256-CTR.
    ///
    /// - `key` is the index of the key in this keyring.
    /// - `tag` is the datagram's authentication tag, which also serves as the initial counter block.
    pub(super) fn apply_cipher(&self, key: usize, tag: &[u8; TAG_BYTES], bytes: &mut [u8]) {
        let core = CtrCore::inner_iv_init(&*self.keys[key].cipher, tag.into());
        Ctr128BE::from_core(core).apply_keystream(bytes);
    }

    fn mac(&self, key: usize, to: u64, to_boot: u64, datagram: &[u8]) -> Hmac<Sha256> {
        let mut mac = Hmac::clone(&self.keys[key].mac);
        mac.update(&to.to_le_bytes());
        mac.update(&to_boot.to_le_bytes());
        mac.update(datagram);
        mac
    }
}
