//! The certificates of the node's listeners, which are reloaded when the contents of their files change.
//!
//! The control core owns the certificates, and a helper thread reads the files. Changes are detected by comparing
//! contents, because file notifications miss replaced symlinks and mounts. If the new files are unusable, the old
//! certificate stays in service.

#[cfg(feature = "tls")]
mod algorithms;
#[cfg(all(feature = "tls", feature = "mirror"))]
pub(super) mod brokers;
#[cfg(feature = "tls")]
mod clients;
#[cfg(feature = "tls")]
mod server;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use highwater_base::blocking::spawn_blocking;
use highwater_base::{error, info, warn};
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::clock::wall_ms;
use highwater_shards::reactor::tls::ListenerTls;
use litemap::LiteMap;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

use super::listeners;
use crate::client::pem::Pem;
use crate::config::{AdminAccess, ClientAuth, Config, Tls, TlsFiles};

/// The listener name of the admin port. Kafka listener names are upper case, so this name cannot collide with them.
const ADMIN: &str = "admin";
/// Interval between warnings about a certificate's expiry, in seconds.
const WARN_EVERY_S: i64 = 3600;

/// The state of one listener's certificate.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "testing", derive(Default))]
#[non_exhaustive]
pub struct CertificateStats {
    /// The name of the listener.
    pub listener: String,
    /// The time until the certificate expires, in seconds; negative after that.
    pub expiry_s: i64,
    /// Whether the current certificate files are unusable. If so, an older certificate is still in service.
    pub is_stale: bool,
}

/// The contents of a listener's certificate, key and client CA files.
struct CertificateFiles {
    chain: Pem,
    key: Pem,
    client_cas: Option<Pem>,
}

impl CertificateFiles {
    fn read(Tls { files, client_auth, .. }: &Tls) -> Result<Self, String> {
        let (Some(chain), Some(key)) = (&files.cert_file, &files.key_file) else {
            return Err("set `security.tls.cert_file` and `security.tls.key_file`".into());
        };
        let client_cas = match (client_auth, &files.client_ca_file) {
            (ClientAuth::None, _) => None,
            (_, Some(path)) => Some(Pem::read(path)?),
            (_, None) => return Err("set `security.tls.client_ca_file`".into()),
        };
        Ok(Self { chain: Pem::read(chain)?, key: Pem::read(key)?, client_cas })
    }

    fn digest(&self) -> [u8; 32] {
        let all = [&self.chain, &self.key].into_iter().chain(&self.client_cas);
        all.fold(Sha256::new(), |digest, file| digest.chain_update(&*file.bytes)).finalize().into()
    }
}

/// A certificate that is ready for service.
#[derive(Clone)]
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "a build without TLS never has one"))]
struct LoadedCertificate {
    tls: Arc<ListenerTls>,
    /// The certificate in `tls`, prepared for connections between nodes. `None` if it is not meant for that use.
    #[cfg(feature = "tls")]
    for_peers: Option<Arc<crate::net::tls::Certificate>>,
    /// The certificate's validity period, in seconds since 1970.
    valid_s: Range<i64>,
    /// Problems that do not prevent the certificate's use.
    warnings: Vec<String>,
}

/// The identity that a certificate is expected to be issued for.
#[derive(Clone)]
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "a build without TLS checks no certificate"))]
enum ExpectedSubject {
    /// The host name that a listener advertises to clients, and that its certificate should cover.
    Host(String),
    /// The certificate must name this node id. Such a certificate authenticates this node to other nodes.
    Node(NodeId),
}

/// A listener with TLS.
#[derive(Clone)]
struct ListenerCertificate {
    name: String,
    subject: Option<ExpectedSubject>,
    /// The indexes of this listener's addresses in the list of listen addresses. That list is the same on all shards.
    indexes: Vec<u8>,
    settings: Tls,
    loaded: LoadedCertificate,
    /// The digest of the certificate files in use. A reload hashes the files on disk again, to see if they changed.
    digest: [u8; 32],
    /// Why the last reload failed.
    failure: Option<String>,
    warn_at_s: i64,
}

#[cfg(feature = "tls")]
use server::build;

#[cfg(not(feature = "tls"))]
fn build(
    _: &CertificateFiles,
    _: ClientAuth,
    _: Option<&ExpectedSubject>,
) -> Result<LoadedCertificate, String> {
    Err(crate::client::pem::NO_TLS.into())
}

impl ListenerCertificate {
    fn load(
        name: &str,
        subject: Option<ExpectedSubject>,
        indexes: Vec<u8>,
        settings: Tls,
    ) -> Result<Self, String> {
        let named = |why| format!("listener {name}: {why}");
        let files = CertificateFiles::read(&settings).map_err(named)?;
        let loaded = build(&files, settings.client_auth, subject.as_ref()).map_err(named)?;
        let (name, digest) = (name.into(), files.digest());
        let mut entry =
            Self { name, subject, indexes, settings, loaded, digest, failure: None, warn_at_s: 0 };
        entry.warn();
        Ok(entry)
    }

    fn reload(&mut self) {
        let failure = self.try_reload().err();
        if let Some(why) = failure.as_ref().filter(|_| failure != self.failure) {
            error!("TLS listener {}: keeping the old certificate: {why}", self.name);
        }
        self.failure = failure;
        self.warn();
    }

    fn try_reload(&mut self) -> Result<(), String> {
        let files = CertificateFiles::read(&self.settings)?;
        if files.digest() == self.digest {
            return Ok(());
        }
        let loaded = build(&files, self.settings.client_auth, self.subject.as_ref())?;
        // A change of the clients' CAs applies even while the certificate in service is expired.
        if loaded.valid_s != self.loaded.valid_s && !loaded.valid_s.contains(&now_s()) {
            return Err(files.chain.fault("holds a certificate that has expired or is not valid yet"));
        }
        (self.loaded, self.digest, self.warn_at_s) = (loaded, files.digest(), 0);
        info!("TLS listener {}: reloaded its certificate files", self.name);
        Ok(())
    }

    /// Logs a new certificate's problems once. Warns hourly while the certificate is not yet valid, is in the last
    /// tenth of its lifetime, or has expired.
    fn warn(&mut self) {
        let (name, now) = (&self.name, now_s());
        for warning in self.loaded.warnings.drain(..) {
            warn!("TLS listener {name}: {warning}");
        }
        let Range { start, end } = self.loaded.valid_s;
        let what = match end - now {
            _ if now < self.warn_at_s => return,
            _ if now < start => "is not valid yet: check this host's clock".into(),
            ..=0 => "has expired, so clients refuse it: renew it".into(),
            left if left <= (end - start) / 10 => format!("expires in {} h: renew it", left / 3600),
            _ => return,
        };
        self.warn_at_s = now + WARN_EVERY_S;
        warn!("TLS listener {name}: its certificate {what}");
    }
}

fn now_s() -> i64 {
    wall_ms() / 1000
}

/// The certificates of all listeners.
pub struct Certificates {
    sender: watch::Sender<Vec<ListenerCertificate>>,
    entries: watch::Receiver<Vec<ListenerCertificate>>,
    interval: Duration,
    /// Maps the index of each listen address to the digest of the certificate files last sent to the shards.
    sent_digests: LiteMap<u8, [u8; 32]>,
}

impl Certificates {
    /// Loads the certificates of all listeners. `protocols` is the number of additional, non-Kafka listeners. Those all
    /// use the `security.tls` certificate.
    pub fn load(config: &Config, protocols: usize) -> Result<Self, String> {
        let (shared, all) = (&config.security.tls, listeners::of_sessions(config));
        let mut entries = Vec::new();
        for listener in config.listeners().iter().filter(|listener| listener.protocol.has_tls()) {
            let indexes =
                (0..).zip(&all).filter(|(_, other)| other.name == listener.name).map(|(index, _)| index);
            let host = Some(ExpectedSubject::Host(listener.advertised().host));
            entries.push(ListenerCertificate::load(
                &listener.name,
                host,
                indexes.collect(),
                listener.tls(shared),
            )?);
        }
        if protocols > 0 && shared.files.cert_file.is_some() {
            let indexes = (0..).skip(all.len()).take(protocols).collect();
            entries.push(ListenerCertificate::load("program", None, indexes, shared.clone())?);
        }
        let peer = config.security.peer.clone();
        if peer.cert_file.is_some() {
            let files =
                TlsFiles { cert_file: peer.cert_file, key_file: peer.key_file, client_ca_file: peer.ca_file };
            let settings = Tls { files, client_auth: ClientAuth::Required, ..shared.clone() };
            let subject = Some(ExpectedSubject::Node(config.cluster.node_id));
            entries.push(ListenerCertificate::load("cluster", subject, Vec::new(), settings)?);
        }
        if config.admin_access() == AdminAccess::Login {
            let settings = Tls { client_auth: ClientAuth::None, ..shared.clone() };
            entries.push(ListenerCertificate::load(ADMIN, None, Vec::new(), settings)?);
        }
        let (sender, entries) = watch::channel(entries);
        Ok(Self { sender, entries, interval: shared.reload_interval, sent_digests: LiteMap::new() })
    }

    /// Returns a getter for the admin port's current certificate. The getter returns `None` if the port has no TLS.
    pub fn of_admin(&self) -> impl Fn() -> Option<Arc<ListenerTls>> + use<> {
        let entries = self.entries.clone();
        move || {
            entries
                .borrow()
                .iter()
                .find(|entry| entry.name == ADMIN)
                .map(|entry| Arc::clone(&entry.loaded.tls))
        }
    }

    /// Starts the task that reloads the files periodically. The task stops when the Tokio runtime shuts down.
    pub fn start_reloading(&self) {
        let (sender, interval) = (self.sender.clone(), self.interval);
        highwater_base::task::spawn(async move {
            while !sender.borrow().is_empty() {
                tokio::time::sleep(interval).await;
                let mut entries = sender.borrow().clone();
                let reloaded = spawn_blocking(move || {
                    entries.iter_mut().for_each(ListenerCertificate::reload);
                    entries
                });
                let Ok(entries) = reloaded.await else { return };
                sender.send_replace(entries);
            }
        });
    }

    /// Waits until a certificate may have changed; [`Self::take_updates`] then returns the changes.
    pub async fn changed(&mut self) {
        self.entries.changed().await.expect("this holds a sender");
    }

    /// Returns the TLS settings that the shards have not received yet. Each comes with the index of the listen address
    /// that it applies to.
    pub fn take_updates(&mut self) -> Vec<(u8, Arc<ListenerTls>)> {
        let entries = self.entries.borrow();
        let all = entries.iter().flat_map(|entry| entry.indexes.iter().map(move |&index| (index, entry)));
        let new =
            all.filter(|(index, entry)| self.sent_digests.insert(*index, entry.digest) != Some(entry.digest));
        new.map(|(index, entry)| (index, Arc::clone(&entry.loaded.tls))).collect()
    }

    /// Returns the certificate that this node presents to other nodes, if it has one.
    #[cfg(feature = "tls")]
    pub fn for_peers(&self) -> Option<Arc<crate::net::tls::Certificate>> {
        self.entries.borrow().iter().find_map(|entry| entry.loaded.for_peers.clone())
    }

    pub fn stats(&self) -> Vec<CertificateStats> {
        let of = |entry: &ListenerCertificate| CertificateStats {
            listener: entry.name.clone(),
            expiry_s: entry.loaded.valid_s.end - now_s(),
            is_stale: entry.failure.is_some(),
        };
        self.entries.borrow().iter().map(of).collect()
    }
}
