//! Verifies the certificates of clients, on the shards. Chains are left to webpki. Java trusts two more kinds of
//! certificates, and so does this verifier:
//!
//! - one that is itself in the CA file, such as a self-signed one
//! - one of X.509 v1 that a CA of the file has signed. It has no extensions, so its signature and dates are all there
//!   is to check.

use std::sync::Arc;

use highwater_shards::reactor::tls::provider;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, TrustAnchor, UnixTime, alg_id,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::{RawPublicKeyEntity, anchor_from_trusted_cert, spki_for_anchor};
use x509_cert::der::{self, AnyRef, Decode as _, Encode as _, Reader as _, SliceReader};
use x509_cert::{AlgorithmIdentifier, Certificate, TbsCertificate, Version};

use super::algorithms::ALGORITHMS;
use crate::client::pem::Pem;
use crate::config::ClientAuth;

/// The size of the shortest RSA key that ring takes, with its DER framing.
const RSA_KEY_BYTES_MIN: usize = 2048 / 8 + 8;

/// Why a certificate is refused, and how to make one that is not.
#[derive(Debug, thiserror::Error)]
enum CertificateRefusal {
    #[error(
        "its key is not P-256, P-384, P-521, Ed25519, or RSA of 2048 to 8192 bits: make a new one with `openssl req \
         -newkey ec -pkeyopt ec_paramgen_curve:P-256`"
    )]
    Key,
    #[error(
        "it or an intermediate CA is signed with SHA-1, MD5, SHA-224 or by an unsupported key: sign it again with \
         `openssl x509 -req -sha256` and a CA that has an RSA, P-256, P-384, P-521 or Ed25519 key"
    )]
    Algorithm,
    #[error(
        "it is not signed by a trusted CA, though one has its issuer's name: either that CA has another key now, or its \
         RSA key has fewer than 2048 bits; check with `openssl verify -auth_level 2 -CAfile`"
    )]
    Signature,
    #[error(
        "it is X.509 v1, and no CA without name constraints in this node's CA file has signed it directly: add its \
         issuer to that file, or sign it again with `openssl x509 -req -extfile FILE`, where FILE holds \
         `extendedKeyUsage=clientAuth`"
    )]
    Version,
    #[error(
        "an intermediate CA is X.509 v1 or not marked as a CA: add it to this node's CA file, or sign it again with \
         `openssl x509 -req -extfile FILE`, where FILE holds `basicConstraints=CA:TRUE`"
    )]
    Intermediate,
    #[error(
        "it is marked as a CA, and is not itself in this node's CA file: make it again with `openssl req -addext \
         basicConstraints=CA:FALSE`, and have a trusted CA sign it"
    )]
    MarkedAsCa,
    #[error(
        "its extended key usage lacks clientAuth: sign it again with `openssl x509 -req -extfile FILE`, where FILE \
         holds `extendedKeyUsage=clientAuth`"
    )]
    Purpose,
    #[error(
        "it has an unknown critical extension, which `openssl x509 -text` shows: have it made without that"
    )]
    Extension,
}

impl From<CertificateRefusal> for Error {
    fn from(refusal: CertificateRefusal) -> Self {
        CertificateError::Other(OtherError(Arc::new(refusal))).into()
    }
}

#[derive(Debug)]
pub(super) struct ClientVerifier {
    chains: Arc<dyn ClientCertVerifier>,
    /// The certificates of the CA file.
    trusted: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
}

impl ClientVerifier {
    pub fn new(cas: &Pem, client_auth: ClientAuth) -> Result<Self, String> {
        let provider =
            CryptoProvider { signature_verification_algorithms: *ALGORITHMS, ..(*provider()).clone() };
        let roots = cas.roots()?;
        let anchors = roots.roots.clone();
        let mut chains = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.into());
        if client_auth == ClientAuth::Requested {
            chains = chains.allow_unauthenticated();
        }
        let chains = chains.build().map_err(|e| cas.fault(format!("cannot be used: {e}")))?;
        Ok(Self { chains, trusted: cas.certificates()?, anchors })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let parsed = Certificate::from_der(leaf).map_err(damaged)?;
        let tbs = parsed.tbs_certificate();
        check_key(tbs)?;
        if !self.trusted.iter().any(|trusted| trusted == leaf) {
            if tbs.version() != Version::V1 {
                return self.chains.verify_client_cert(leaf, intermediates, now).map_err(with_cause);
            }
            verify_version_1(&self.anchors, leaf, &parsed)?;
        }
        check_dates(tbs, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = bare_key(leaf) else {
            return self.chains.verify_tls12_signature(message, leaf, signed);
        };
        verify_tls12_with_key(message, &key, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match bare_key(leaf) {
            Some(key) => verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS),
            None => self.chains.verify_tls13_signature(message, leaf, signed),
        }
    }

    fn client_auth_mandatory(&self) -> bool {
        self.chains.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

pub(super) fn verify_version_1(
    anchors: &[TrustAnchor<'_>],
    leaf: &CertificateDer<'_>,
    parsed: &Certificate,
) -> Result<(), Error> {
    let tbs = parsed.tbs_certificate();
    let issuer = contents(tbs.issuer().to_der())?;
    let is_issuer = |ca: &&TrustAnchor<'_>| *ca.subject == *issuer && ca.name_constraints.is_none();
    let keys: Vec<_> = anchors.iter().filter(is_issuer).map(spki_for_anchor).collect();
    if keys.is_empty() || tbs.extensions().is_some() {
        return Err(CertificateRefusal::Version.into());
    }
    let id = id_of(tbs.signature())?;
    let algorithms: Vec<_> =
        ALGORITHMS.all.iter().copied().filter(|known| *known.signature_alg_id() == *id).collect();
    if algorithms.is_empty() || parsed.signature_algorithm() != tbs.signature() {
        return Err(CertificateRefusal::Algorithm.into());
    }
    let signed = AnyRef::from_der(leaf).and_then(|all| SliceReader::new(all.value())?.tlv_bytes());
    let (signed, signature) = (signed.map_err(damaged)?, parsed.signature().raw_bytes());
    let is_signed = keys.iter().any(|key| has_signed(key, &algorithms, signed, signature));
    if is_signed { Ok(()) } else { Err(CertificateRefusal::Signature.into()) }
}

pub(super) fn check_dates(tbs: &TbsCertificate, now: UnixTime) -> Result<(), Error> {
    let validity = tbs.validity();
    let [from, until] = [validity.not_before, validity.not_after].map(|at| at.to_unix_duration().as_secs());
    match now.as_secs() {
        now if now < from => Err(CertificateError::NotValidYet.into()),
        now if now > until => Err(CertificateError::Expired.into()),
        _ => Ok(()),
    }
}

pub(super) fn verify_tls12_with_key(
    message: &[u8],
    key: &SubjectPublicKeyInfoDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let mut schemes = ALGORITHMS.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    match schemes.any(|(_, algorithms)| has_signed(key, algorithms, message, signed.signature())) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// Returns the key of a certificate that webpki does not take as a client's.
pub(super) fn bare_key(leaf: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    ParsedCertificate::try_from(leaf).err()?;
    Some(spki_for_anchor(&anchor_from_trusted_cert(leaf).ok()?))
}

fn has_signed(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    RawPublicKeyEntity::try_from(key)
        .is_ok_and(|key| algorithms.iter().any(|it| key.verify_signature(*it, message, signature).is_ok()))
}

/// Refuses a key that cannot sign the handshake. That failure would look like a forged signature.
fn check_key(tbs: &TbsCertificate) -> Result<(), Error> {
    let key = tbs.subject_public_key_info();
    let id = id_of(&key.algorithm)?;
    let is_known = ALGORITHMS.all.iter().any(|known| *known.public_key_alg_id() == *id);
    let is_short =
        *id == *alg_id::RSA_ENCRYPTION && key.subject_public_key.raw_bytes().len() < RSA_KEY_BYTES_MIN;
    if is_known && !is_short { Ok(()) } else { Err(CertificateRefusal::Key.into()) }
}

fn id_of(algorithm: &AlgorithmIdentifier) -> Result<Vec<u8>, Error> {
    contents(algorithm.to_der())
}

/// Strips the tag and the length from an encoded value, because webpki compares values without them.
fn contents(encoded: der::Result<Vec<u8>>) -> Result<Vec<u8>, Error> {
    encoded.and_then(|encoded| Ok(AnyRef::from_der(&encoded)?.value().to_vec())).map_err(damaged)
}

pub(super) fn damaged(error: der::Error) -> Error {
    CertificateError::Other(OtherError(Arc::new(std::io::Error::other(format!("it is not X.509 ({error})")))))
        .into()
}

/// Replaces an error of webpki by one that says what to do.
fn with_cause(error: Error) -> Error {
    use CertificateError as Fault;
    let Error::InvalidCertificate(fault) = &error else { return error };
    let refusal = match fault {
        Fault::BadSignature => CertificateRefusal::Signature,
        Fault::InvalidPurposeContext { .. } => CertificateRefusal::Purpose,
        Fault::UnsupportedSignatureAlgorithmContext { .. }
        | Fault::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => CertificateRefusal::Algorithm,
        Fault::Other(OtherError(other)) => match other.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity) => CertificateRefusal::MarkedAsCa,
            Some(webpki::Error::EndEntityUsedAsCa | webpki::Error::UnsupportedCertVersion) => {
                CertificateRefusal::Intermediate
            }
            Some(webpki::Error::UnsupportedCriticalExtension) => CertificateRefusal::Extension,
            _ => return error,
        },
        _ => return error,
    };
    refusal.into()
}
