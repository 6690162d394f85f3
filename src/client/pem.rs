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

use highwater_base::decode;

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
            _ => Ok(Self { bytes: tidy(&pem.bytes), ..pem }),
        }
    }

    /// Formats an error message: the file's path, followed by `what`.
    pub fn fault(&self, what: impl Display) -> String {
        format!("{} {what}", self.path.display())
    }
}

/// Undoes what editors, shells and `cat` do to a file. The parser would skip a certificate whose first line has
/// anything before `-----BEGIN`, without an error.
fn tidy(bytes: &[u8]) -> Zeroizing<Vec<u8>> {
    // The comments between the certificates may be in any encoding.
    let text = Zeroizing::new(decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned()));
    let mut tidied = Zeroizing::new(Vec::with_capacity(2 * text.len() + 1));
    for line in text.split(['\n', '\r', '\u{feff}']).map(str::trim).filter(|line| !line.is_empty()) {
        // A file without a final newline leaves its last line joined to the first of the next file.
        let joint = line.find("----------BEGIN ").filter(|_| line.starts_with("-----END "));
        let (first, second) = line.split_at(joint.map_or(0, |at| at + "-----".len()));
        for part in [first, second].into_iter().filter(|part| !part.is_empty()) {
            tidied.extend(part.bytes().chain([b'\n']));
        }
    }
    tidied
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
        let signer =
            highwater_shards::reactor::tls::provider().key_provider.load_private_key(der).map_err(|_| {
                key.fault("holds an unsupported key: use P-256, P-384, Ed25519, or RSA of 2048 to 4096 bits")
            })?;
        let chain = self.certificates()?;
        // Unlike the check of rustls, this one also reads X.509 v1.
        let leaf = webpki::anchor_from_trusted_cert(&chain[0])
            .map_err(|error| self.fault(format!("must begin with an X.509 certificate ({error})")))?;
        if signer.public_key().is_some_and(|own| own != webpki::spki_for_anchor(&leaf)) {
            let file = self.path.display();
            return Err(key.fault(format!("does not hold the key of the first certificate in {file}")));
        }
        Ok(CertifiedKey::new(chain, signer))
    }
}

#[cfg(all(test, feature = "tls"))]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_holds_the_same_certificates_however_it_was_saved() {
        let made = ["a", "b"].map(|name| rcgen::generate_simple_self_signed([name.into()]).unwrap().cert);
        let [a, b] = made.each_ref().map(|made| made.pem());
        let both = format!("{a}{b}");
        let path = std::env::temp_dir().join(format!("highwater-bundle-{}", std::process::id()));
        for (how, bytes) in [
            ("a mark before each", format!("\u{feff}{a}\u{feff}{b}").into_bytes()),
            ("no newline between", format!("{}{b}", a.trim_end()).into()),
            ("indented", both.replace('\n', "\n  ").into()),
            ("trailing spaces", both.replace('\n', " \r\n").into()),
            ("UTF-16", format!("\u{feff}{both}").encode_utf16().flat_map(u16::to_le_bytes).collect()),
            ("a comment in Latin-1", [b"f\xfcr\n", both.as_bytes()].concat()),
            ("one commented out", format!("{both}#{}", a.replace('\n', "\n#")).into()),
        ] {
            std::fs::write(&path, bytes).unwrap();
            let read = Pem::read(&path).and_then(|pem| pem.certificates());
            assert_eq!(read, Ok(made.iter().map(|made| made.der().clone()).collect()), "{how}");
        }
        std::fs::remove_file(path).unwrap();
    }
}
