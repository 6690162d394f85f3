//! The signature algorithms that clients' certificates may use: those of ring, and the kinds of ECDSA that Java has and
//! ring lacks. Only signatures are verified with the latter; no private key reaches them.

use std::sync::LazyLock;

use highwater_shards::reactor::tls::provider;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest::{self, SHA256, SHA384, SHA512};
use rustls::SignatureScheme;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::alg_id::{
    ECDSA_P256, ECDSA_P384, ECDSA_P521, ECDSA_SHA256, ECDSA_SHA384, ECDSA_SHA512,
};
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};

pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let of_ring = provider().signature_verification_algorithms;
    let added = || ADDED.iter().map(|ecdsa| ecdsa as &dyn SignatureVerificationAlgorithm);
    // In TLS 1.3 a scheme means its first algorithm. In TLS 1.2 it names only the hash, and any curve goes with it.
    let scheme = |scheme, first: &[&'static dyn SignatureVerificationAlgorithm], signature| {
        let more = added().filter(|ecdsa| ecdsa.signature_alg_id() == signature);
        (scheme, &*first.iter().copied().chain(more).collect::<Vec<_>>().leak())
    };
    let known = of_ring.mapping.iter().map(|(name, all)| scheme(*name, all, all[0].signature_alg_id()));
    let p521 = scheme(SignatureScheme::ECDSA_NISTP521_SHA512, &[], ECDSA_SHA512);
    WebPkiSupportedAlgorithms {
        all: of_ring.all.iter().copied().chain(added()).collect::<Vec<_>>().leak(),
        mapping: known.chain([p521]).collect::<Vec<_>>().leak(),
    }
});

/// Takes a public key, the hash of a message, and a signature.
type VerifyFn = fn(&[u8], &[u8], &[u8]) -> Result<(), p521::ecdsa::Error>;

#[derive(Debug)]
struct Ecdsa {
    curve: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    hash: &'static digest::Algorithm,
    verify: VerifyFn,
}

macro_rules! ecdsa {
    ($library:ident, $curve:ident, $signature:ident, $hash:ident) => {
        Ecdsa {
            curve: $curve,
            signature: $signature,
            hash: &$hash,
            verify: |key, hash, signature| {
                let signature = $library::ecdsa::Signature::from_der(signature)?;
                $library::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(hash, &signature)
            },
        }
    };
}

static ADDED: [Ecdsa; 5] = [
    ecdsa!(p521, ECDSA_P521, ECDSA_SHA512, SHA512),
    ecdsa!(p521, ECDSA_P521, ECDSA_SHA384, SHA384),
    ecdsa!(p521, ECDSA_P521, ECDSA_SHA256, SHA256),
    ecdsa!(p384, ECDSA_P384, ECDSA_SHA512, SHA512),
    ecdsa!(p256, ECDSA_P256, ECDSA_SHA512, SHA512),
];

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        (self.verify)(key, digest::digest(self.hash, message).as_ref(), signature)
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.curve
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.signature
    }
}
