//! Hashes an upload in pieces, and offers the core to other threads between them.
//!
//! The checksum is most of an upload's processor time. Whatever its priority, a thread that never pauses can keep a
//! shard on its core waiting until the kernel's next tick.

use std::time::Duration;

use highwater_shards::reactor::clock;
use object_store::client::{
    CryptoProvider, DigestAlgorithm, DigestContext, HmacContext, Signer, SigningAlgorithm,
};
use object_store::{Error, Result};
use ring::{digest, hmac};

const PIECE_BYTES: usize = 16 * 1024;
/// On a busy core each offer costs a whole time slice. So a hash that has fallen behind this pace, 64 MB/s, makes none.
const PIECE_TIME_MAX: Duration = Duration::from_micros(256);
const HEAD_START: Duration = Duration::from_millis(4);

pub(super) fn in_pieces(bytes: &[u8], mut update: impl FnMut(&[u8])) {
    let mut due = clock::now() + HEAD_START;
    for piece in bytes.chunks(PIECE_BYTES) {
        update(piece);
        due = due + PIECE_TIME_MAX;
        if piece.len() == PIECE_BYTES && clock::now() < due {
            std::thread::yield_now();
        }
    }
}

/// What S3's requests need. The library does not export its own provider, which hashes in one go.
#[derive(Debug)]
pub(super) struct S3Crypto;

fn unsupported(algorithm: impl std::fmt::Debug) -> Error {
    Error::NotSupported { source: format!("requests to S3 cannot be signed with {algorithm:?}").into() }
}

impl CryptoProvider for S3Crypto {
    fn digest(&self, algorithm: DigestAlgorithm) -> Result<Box<dyn DigestContext>> {
        let DigestAlgorithm::Sha256 = algorithm else { return Err(unsupported(algorithm)) };
        Ok(Box::new(Sha256(digest::Context::new(&digest::SHA256), None)))
    }

    fn hmac(&self, algorithm: DigestAlgorithm, secret: &[u8]) -> Result<Box<dyn HmacContext>> {
        let DigestAlgorithm::Sha256 = algorithm else { return Err(unsupported(algorithm)) };
        Ok(Box::new(HmacSha256(hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret)), None)))
    }

    fn sign(&self, algorithm: SigningAlgorithm, _: &[u8]) -> Result<Box<dyn Signer>> {
        Err(unsupported(algorithm))
    }
}

struct Sha256(digest::Context, Option<digest::Digest>);

impl DigestContext for Sha256 {
    fn update(&mut self, bytes: &[u8]) {
        in_pieces(bytes, |piece| self.0.update(piece));
    }

    fn finish(&mut self) -> Result<&[u8]> {
        Ok((*self.1.insert(self.0.clone().finish())).as_ref())
    }
}

struct HmacSha256(hmac::Context, Option<hmac::Tag>);

impl HmacContext for HmacSha256 {
    fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        Ok((*self.1.insert(self.0.clone().sign())).as_ref())
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest as _;

    use super::*;

    #[test]
    fn pieces_give_the_digest_of_the_whole() {
        for len in [0, 1, PIECE_BYTES, 3 * PIECE_BYTES + 1] {
            let bytes = Vec::from_iter((0..len).map(|at| (at % 251) as u8));
            let mut context = S3Crypto.digest(DigestAlgorithm::Sha256).unwrap();
            context.update(&bytes);
            assert_eq!(context.finish().unwrap(), &sha2::Sha256::digest(&bytes)[..], "{len}");
        }
    }
}
