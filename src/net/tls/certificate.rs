//! A node's certificate, issued by a private CA, and the verification of other nodes' certificates.

use std::sync::Arc;

use highwater_shards::ids::NodeId;
use highwater_shards::reactor::tls::provider;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error, OtherError, RootCertStore};
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// A node's key and certificate, with the CAs that it trusts.
///
/// A certificate names its cluster and its node in a URI SAN that ends in `/node/ID`, such as
/// `highwater://production/node/3`. The part before `/node/ID` identifies the cluster and is the same on all nodes.
/// Host names and addresses are not checked.
#[derive(Debug)]
pub struct Certificate {
    pub(super) key: Arc<CertifiedKey>,
    authorities: RootCertStore,
    /// The cluster part of the certificate's URI SAN: everything before `/node/ID`.
    cluster: String,
}

impl Certificate {
    /// Creates this node's TLS identity. `key` holds the private key and its certificate chain, and `authorities` holds
    /// the trusted CAs.
    ///
    /// # Errors
    /// Fails if the certificate does not name `node`, is not valid now, or is not signed by a trusted CA.
    pub fn new(key: Arc<CertifiedKey>, authorities: RootCertStore, node: NodeId) -> Result<Self, String> {
        let (leaf, intermediates) = key.cert.split_first().ok_or("there is no certificate")?;
        let (cluster, _) = names(leaf).into_iter().find(|(_, named)| *named == node).ok_or_else(|| {
            format!("the certificate does not name this node: give it a URI SAN such as highwater://my-cluster/node/{node}")
        })?;
        let own = Self { key: Arc::clone(&key), authorities, cluster };
        own.verify(leaf, intermediates, Some(node)).map_err(|error| {
            format!("other nodes would refuse the certificate ({error}): check its dates, and that its CA is trusted")
        })?;
        Ok(own)
    }

    /// Whether `self` trusts every CA that `other` trusts.
    pub(crate) fn has_authorities_of(&self, other: &Self) -> bool {
        other.authorities.roots.iter().all(|ca| self.authorities.roots.contains(ca))
    }

    /// Checks that a certificate chain is currently valid and names a node of this cluster. If `peer` is given, the
    /// chain must name that node.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        peer: Option<NodeId>,
    ) -> Result<(), Error> {
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &leaf.try_into()?,
            &self.authorities,
            intermediates,
            UnixTime::now(),
            algorithms,
        )?;
        let fits = |(cluster, node): &(String, NodeId)| {
            *cluster == self.cluster && peer.is_none_or(|peer| peer == *node)
        };
        if names(leaf).iter().any(fits) {
            return Ok(());
        }
        let node = peer.map_or("ID".to_owned(), |peer| peer.to_string());
        let why: Box<dyn std::error::Error + Send + Sync> =
            format!("it lacks the URI SAN {}/node/{node}", self.cluster).into();
        Err(CertificateError::Other(OtherError(why.into())).into())
    }
}

/// Returns `(cluster, node id)` for each of the certificate's URI SANs that ends in `/node/ID`.
fn names(leaf: &CertificateDer<'_>) -> Vec<(String, NodeId)> {
    let parsed = x509_cert::Certificate::from_der(leaf).ok();
    let extension =
        parsed.and_then(|parsed| parsed.tbs_certificate().get_extension::<SubjectAltName>().ok()?);
    let split = |name| {
        let GeneralName::UniformResourceIdentifier(uri) = name else { return None };
        let (cluster, node) = uri.as_str().rsplit_once("/node/")?;
        Some((cluster.to_owned(), NodeId(node.parse().ok()?)))
    };
    extension.into_iter().flat_map(|(_, names)| names.0).filter_map(split).collect()
}
