//! Reads how to reach a mirror's source. The file is a context, as the commands have them.

use std::path::{Path, PathBuf};

use highwater_mirror::Result;

use crate::client::{ClientCredentials, ConnectionSecurity};
use crate::config::{FILE_BYTES_MAX, context, read_password, read_text};
use crate::error::Failure;

/// The most of a source's own words that an operator is shown.
const MESSAGE_CHARS_MAX: usize = 500;

pub(super) struct SourceFile {
    /// Not empty.
    pub bootstrap: Vec<String>,
    pub access: ConnectionSecurity,
}

impl SourceFile {
    pub fn read(path: &Path) -> Result<Self> {
        let values = context::parse_with(
            path,
            &read_text(path, FILE_BYTES_MAX)?,
            std::env::var_os("HOME"),
            &["tls_pin", "tls_names"],
        )?;
        let text = |key: &str| values.get(key).map(|value| value.to_string_lossy().into_owned());
        let file = |key: &str| values.get(key).map(PathBuf::from);
        let refuse = |why: &str| Err(format!("{}: {why}", path.display()));
        let list = |key: &str| {
            let listed = text(key).unwrap_or_default();
            Vec::from_iter(listed.split(',').map(str::trim).filter(|item| !item.is_empty()).map(String::from))
        };
        let bootstrap = list("bootstrap");
        if bootstrap.is_empty() || bootstrap.iter().any(|address| address.contains('/')) {
            return refuse("expected `bootstrap: HOST:PORT`, or several with commas");
        }
        let tls = match text("tls").map(|word| word.to_lowercase()).as_deref() {
            None => None,
            Some("true" | "yes" | "on") => Some(true),
            Some("false" | "no" | "off") => Some(false),
            Some(_) => return refuse("`tls` is true or false"),
        };
        let login = match (text("user"), file("password_file"), text("mechanism")) {
            (Some(user), Some(password), mechanism) => {
                let mechanism = mechanism.as_deref().unwrap_or("SCRAM-SHA-256").to_uppercase();
                Some(ClientCredentials { user, password: read_password(&password)?, mechanism })
            }
            (None, None, None) => None,
            _ => return refuse("a login needs both `user` and `password_file`"),
        };
        let (ca_file, cert_file, key_file) = (file("tls_ca"), file("tls_cert"), file("tls_key"));
        let (pins, names) = (file("tls_pin"), list("tls_names"));
        let is_implied = ca_file.is_some() || cert_file.is_some() || pins.is_some() || !names.is_empty();
        let (tls, is_network_trusted) = (tls.unwrap_or(is_implied), tls == Some(false));
        let access = ConnectionSecurity {
            tls,
            is_network_trusted,
            ca_file,
            cert_file,
            key_file,
            login,
            verifier: None,
        };
        #[cfg(feature = "tls")]
        if tls {
            let verifier =
                crate::certificates::brokers::BrokerVerifier::new(access.roots()?, pins.as_deref(), names)?;
            return Ok(Self {
                bootstrap,
                access: ConnectionSecurity { verifier: Some(std::sync::Arc::new(verifier)), ..access },
            });
        }
        Ok(Self { bootstrap, access })
    }
}

/// The client's advice names flags, which are keys here.
pub(super) fn in_file_words(failure: Failure) -> String {
    let words = [
        ("--tls-ca FILE", "`tls_ca`"),
        ("--tls=false", "`tls: false`"),
        ("--tls", "`tls: true`"),
        ("--user", "`user`"),
        ("--mechanism", "`mechanism`"),
        ("--bootstrap", "`bootstrap`"),
    ];
    let message: String = failure.message.chars().take(MESSAGE_CHARS_MAX).collect();
    words.into_iter().fold(message, |message, (flag, key)| message.replace(flag, key))
}
