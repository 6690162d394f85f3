//! Reads certificates and private keys from PEM files. For a file in another format, the error
//! suggests a conversion command.

use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

#[cfg(feature = "tls")]
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};
use zeroize::Zeroizing;

#[cfg(not(feature = "tls"))]
pub const NO_TLS: &str = "this program was built without the feature `tls`";

/// Maximum size of a PEM file in bytes. A bundle of all public CAs takes about a twentieth of this.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The contents of a PEM file.
pub struct Pem {
    path: PathBuf,
    pub bytes: Zeroizing<Vec<u8>>,
}

impl Pem {
    pub fn read(path: &Path) -> Result<Self, String> {
        let mut pem = Self { path: path.into(), bytes: Zeroizing::default() };
        let read = File::open(path).and_then(|file| {
            // A buffer that grows would leave copies of a key behind.
            pem.bytes.reserve(file.metadata()?.len().min(FILE_BYTES_MAX) as usize + 1);
            file.take(FILE_BYTES_MAX + 1).read_to_end(&mut pem.bytes)
        });
        if read.map_err(|e| pem.fault(format!("cannot be read: {e}")))? as u64 > FILE_BYTES_MAX {
            return Err(pem.fault(format!("is larger than {} MiB", FILE_BYTES_MAX >> 20)));
        }
        let file = path.display();
        match pem.bytes[..] {
            [0xfe, 0xed, 0xfe, 0xed, ..] => Err(pem.fault(format!(
                "is a Java keystore, not PEM: convert it with `keytool -importkeystore -srckeystore {file} -destkeystore \
                 all.p12 -deststoretype PKCS12 && openssl pkcs12 -in all.p12 -nodes -out all.pem`"
            ))),
            [0x30, 0x80..=0x83, ..] => Err(pem.fault(format!(
                "is PKCS#12 or DER, not PEM: convert it with `openssl pkcs12 -in {file} -nodes -out all.pem`, or with \
                 `openssl x509` or `openssl pkey` and `-inform der`"
            ))),
            // Editors on Windows begin a file with a byte order mark.
            [0xef, 0xbb, 0xbf, ..] => {
                pem.bytes.drain(..3);
                Ok(pem)
            }
            _ => Ok(pem),
        }
    }

    /// Formats an error message: the file's path, followed by `what`.
    pub fn fault(&self, what: impl Display) -> String {
        format!("{} {what}", self.path.display())
    }
}

#[cfg(feature = "tls")]
impl Pem {
    /// Returns the file's certificates, of which there is at least one.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        match CertificateDer::pem_slice_iter(&self.bytes).collect::<Result<Vec<_>, _>>() {
            Ok(all) if all.is_empty() => Err(self.fault("holds no certificate (BEGIN CERTIFICATE)")),
            Ok(all) => Ok(all),
            Err(_) => Err(self.fault("is damaged or incomplete PEM")),
        }
    }

    /// Returns the file's certificates as trusted CAs.
    pub fn roots(&self) -> Result<RootCertStore, String> {
        let mut roots = RootCertStore::empty();
        for ca in self.certificates()? {
            roots.add(ca).map_err(|e| self.fault(format!("holds a certificate that cannot be a CA: {e}")))?;
        }
        Ok(roots)
    }

    /// Pairs the certificate chain in this file with the private key in `key`.
    pub fn with_key(&self, key: &Self) -> Result<CertifiedKey, String> {
        let has = |text: &[u8]| key.bytes.windows(text.len()).any(|window| window == text);
        if has(b"ENCRYPTED PRIVATE KEY") || has(b"4,ENCRYPTED") {
            let file = key.path.display();
            return Err(key.fault(format!(
                "holds an encrypted key: decrypt it with `openssl pkey -in {file} -out key.pem`"
            )));
        }
        let der = PrivateKeyDer::from_pem_slice(&key.bytes)
            .map_err(|_| key.fault("holds no private key (BEGIN PRIVATE KEY)"))?;
        let provider = highwater_shards::reactor::tls::provider();
        CertifiedKey::from_der(self.certificates()?, der, &provider).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => key
                .fault(format!("does not hold the key of the first certificate in {}", self.path.display())),
            rustls::Error::InvalidCertificate(_) => self.fault(format!(
                "must begin with an X.509 v3 certificate that has a subjectAltName ({error})"
            )),
            _ => {
                key.fault("holds an unsupported key: use P-256, P-384, Ed25519, or RSA of 2048 to 4096 bits")
            }
        })
    }
}
