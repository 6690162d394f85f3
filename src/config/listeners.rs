//! The settings `kafka.listeners` and `security.tls` define where clients connect, and how their connections are
//! protected. This code does no I/O.

use std::marker::PhantomData;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::forming::Contradictions;
use super::shape::{
    Addr, AdvertisedShape, FilePath, HostPort, Keywords, OneOf, Or, RawSetting, ValueShape, shorten,
};
use super::{Config, Mode, Routing, SHARDS_MAX, overlap_ip, yaml};
use crate::kafka::SecurityProtocol;
use crate::metadata::listeners::DEFAULT_LISTENER;

/// Maximum number of listeners of a node.
const LISTENERS_MAX: usize = 16;
/// Maximum length of a listener's name, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// One listener for Kafka clients.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Listener {
    /// The listener's name, in upper case. A client that connects here is directed to the listeners with the same
    /// name on other nodes.
    pub name: String,
    /// The listen address.
    pub addr: SocketAddr,
    /// The address that is advertised to clients. `None` means `addr`.
    pub advertised: Option<HostPort>,
    /// How connections are protected.
    pub protocol: SecurityProtocol,
    /// This listener's own PEM files, which override the files in `security.tls`.
    pub files: TlsFiles,
    /// Overrides `security.tls.client_auth` for this listener. With `None`, an SSL listener inherits that setting,
    /// and a SASL listener asks for no certificate.
    pub client_auth: Option<ClientAuth>,
}

/// The `security.tls` section.
#[derive(Debug, Clone, PartialEq)]
pub struct Tls {
    /// The default PEM files, for listeners that do not set their own.
    pub files: TlsFiles,
    /// Whether clients of SSL listeners present a certificate.
    pub client_auth: ClientAuth,
    /// How often the PEM files are reloaded.
    pub reload_interval: Duration,
}

/// The PEM files of a TLS listener.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct TlsFiles {
    /// The node's certificate, followed by the intermediate CAs.
    pub cert_file: Option<PathBuf>,
    /// The certificate's private key.
    pub key_file: Option<PathBuf>,
    /// The CA certificates for verifying clients.
    pub client_ca_file: Option<PathBuf>,
}

/// Whether TLS clients present a certificate, like Kafka's `ssl.client.auth`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients are not asked for a certificate.
    None,
    /// Clients are asked for a certificate. A client that presents none is accepted as anonymous.
    Requested,
    /// A client without a certificate is refused.
    Required,
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            files: TlsFiles::default(),
            client_auth: ClientAuth::None,
            reload_interval: Duration::from_secs(10),
        }
    }
}

impl Listener {
    /// Creates a listener that advertises `addr` and uses the files of `security.tls`.
    pub fn new(name: &str, addr: SocketAddr, protocol: SecurityProtocol) -> Self {
        let name = name.to_ascii_uppercase();
        Self { name, addr, advertised: None, protocol, files: TlsFiles::default(), client_auth: None }
    }

    /// Returns the advertised address, which defaults to the listen address.
    pub fn advertised(&self) -> HostPort {
        self.advertised.clone().unwrap_or_else(|| self.addr.into())
    }

    /// Returns the listener's TLS settings, with unset values taken from `shared`.
    pub fn tls(&self, shared: &Tls) -> Tls {
        let (own, all) = (self.files.clone(), shared.files.clone());
        let files = TlsFiles {
            cert_file: own.cert_file.or(all.cert_file),
            key_file: own.key_file.or(all.key_file),
            client_ca_file: own.client_ca_file.or(all.client_ca_file),
        };
        let usual = if self.protocol.has_sasl() { ClientAuth::None } else { shared.client_auth };
        Tls { files, client_auth: self.client_auth.unwrap_or(usual), ..*shared }
    }
}

impl Config {
    /// Returns the node's listeners: `kafka.listeners`, or one plaintext listener at `cluster.client_addr` if that
    /// list is empty.
    pub fn listeners(&self) -> Vec<Listener> {
        if !self.kafka.listeners.is_empty() {
            return self.kafka.listeners.clone();
        }
        let plain = Listener::new(DEFAULT_LISTENER, self.cluster.client_addr, SecurityProtocol::Plaintext);
        vec![Listener { advertised: self.cluster.client_addr_advertised.clone(), ..plain }]
    }

    pub(super) fn listener_contradictions(&self, out: &mut Contradictions) {
        let mut refuse = |why| out.push((&["kafka.listeners"], why));
        let listeners = &self.kafka.listeners;
        let peers = (self.cluster.mode == Mode::Cluster).then_some(self.cluster.cluster_addr);
        let mut taken = vec![("`admin.addr`", self.admin.addr), ("`cluster.cluster_addr`", peers)];
        for listener @ Listener { name, addr, protocol, .. } in listeners {
            let collides = |at: SocketAddr| at.port() == addr.port() && overlap_ip(at.ip(), addr.ip());
            if let Some((other, _)) = taken.iter().find(|(_, at)| at.is_some_and(collides)) {
                refuse(format!("listener {name} and {other} both take port {}", addr.port()));
            }
            taken.push((name, Some(*addr)));
            if addr.ip().is_unspecified() && listener.advertised.is_none() {
                refuse(format!(
                    "listener {name} listens on every address of this host: give it `advertised: HOST:PORT`"
                ));
            }
            let Tls { files, client_auth, .. } = listener.tls(&self.security.tls);
            if !protocol.has_tls() {
                if listener.files != TlsFiles::default() || listener.client_auth.is_some() {
                    refuse(format!(
                        "listener {name} has TLS settings but no TLS: give it the protocol SSL or SASL_SSL"
                    ));
                }
            } else if files.cert_file.is_none() || files.key_file.is_none() {
                refuse(format!("listener {name} needs `security.tls.cert_file` and `security.tls.key_file`"));
            } else if client_auth != ClientAuth::None && files.client_ca_file.is_none() {
                refuse(format!(
                    "listener {name} asks clients for certificates: name their CAs in `security.tls.client_ca_file`"
                ));
            }
        }
        let ports = SHARDS_MAX as usize * listeners.len();
        if self.kafka.routing == Routing::Core && self.kafka.core_port_first as usize + ports > 65_535 {
            refuse(format!("the listeners need {ports} ports from `kafka.core_port_first` on: lower it"));
        }
    }
}

impl Keywords for SecurityProtocol {
    const ALL: &'static [(&'static str, Self)] = &[
        ("PLAINTEXT", Self::Plaintext),
        ("SSL", Self::Ssl),
        ("SASL_PLAINTEXT", Self::SaslPlaintext),
        ("SASL_SSL", Self::SaslSsl),
    ];
}

impl Keywords for ClientAuth {
    const ALL: &'static [(&'static str, Self)] =
        &[("none", Self::None), ("requested", Self::Requested), ("required", Self::Required)];
}

/// Parses and prints `kafka.listeners`. A flag or an environment variable gives the value as single-line YAML.
pub struct ListenersShape;

impl ValueShape for ListenersShape {
    type Value = Vec<Listener>;

    fn expected(&self) -> String {
        format!("up to {LISTENERS_MAX} listeners such as {{NAME: {{addr: '0.0.0.0:9095', protocol: SSL}}}}")
    }

    fn read(&self, raw: &RawSetting) -> Option<Vec<Listener>> {
        read_all(raw).ok()
    }

    fn found(&self, raw: &RawSetting) -> String {
        read_all(raw).err().unwrap_or_default()
    }

    fn show(&self, listeners: &Vec<Listener>) -> String {
        let one = |listener: &Listener| {
            let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
            let fields = [
                ("addr", Some(listener.addr.to_string())),
                ("advertised", listener.advertised.as_ref().map(ToString::to_string)),
                ("protocol", Some(listener.protocol.word().into())),
                ("cert_file", path(&listener.files.cert_file)),
                ("key_file", path(&listener.files.key_file)),
                ("client_ca_file", path(&listener.files.client_ca_file)),
                ("client_auth", listener.client_auth.map(|auth| auth.word().into())),
            ];
            let set = fields
                .into_iter()
                .filter_map(|(key, value)| Some(format!("{key}: '{}'", value?.replace('\'', "''"))));
            format!("{}: {{{}}}", listener.name, set.collect::<Vec<_>>().join(", "))
        };
        format!("{{{}}}", listeners.iter().map(one).collect::<Vec<_>>().join(", "))
    }
}

/// Parses all listeners. The error describes the invalid input.
fn read_all(raw: &RawSetting) -> Result<Vec<Listener>, String> {
    let parsed = raw.text().and_then(|text| yaml::parse(text).ok()).map(|node| RawSetting::of(&node));
    let entries = match parsed.as_ref().unwrap_or(raw) {
        RawSetting::Empty => return Ok(Vec::new()),
        RawSetting::Section(entries) if entries.len() > LISTENERS_MAX => {
            return Err(entries.len().to_string());
        }
        RawSetting::Section(entries) => entries,
        _ => return Err(raw.describe()),
    };
    let mut all: Vec<Listener> = Vec::new();
    for (name, fields) in entries {
        let listener = read_one(name, fields).map_err(|why| format!("`{}`, {why}", shorten(name)))?;
        if all.iter().any(|other| other.name == listener.name) {
            return Err(format!("`{name}` twice"));
        }
        all.push(listener);
    }
    Ok(all)
}

fn read_one(name: &str, fields: &RawSetting) -> Result<Listener, String> {
    fn take<S: ValueShape>(
        fields: &mut Vec<(String, RawSetting)>,
        key: &str,
        shape: S,
    ) -> Result<S::Value, String> {
        let raw = fields
            .iter()
            .position(|(name, _)| name == key)
            .map_or(RawSetting::Empty, |at| fields.remove(at).1);
        shape
            .read(&raw)
            .ok_or_else(|| format!("whose `{key}` is {} and not {}", shape.found(&raw), shape.expected()))
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_plain) {
        return Err(format!("which is not a name of up to {NAME_BYTES_MAX} letters, digits, `_` and `-`"));
    }
    let RawSetting::Section(fields) = fields else { return Err("which has no `addr`".into()) };
    let fields = &mut fields.clone();
    let protocols = OneOf::<SecurityProtocol>(PhantomData);
    let listener = Listener {
        name: name.to_ascii_uppercase(),
        addr: take(fields, "addr", Addr)?,
        advertised: take(fields, "advertised", Or("auto", AdvertisedShape))?,
        // As in Kafka, a listener that is named after a protocol has that protocol.
        protocol: match protocols.read(&RawSetting::Text(name.into())) {
            Some(named) => take(fields, "protocol", Or("auto", protocols))?.unwrap_or(named),
            None => take(fields, "protocol", protocols)?,
        },
        files: TlsFiles {
            cert_file: take(fields, "cert_file", Or("auto", FilePath))?,
            key_file: take(fields, "key_file", Or("auto", FilePath))?,
            client_ca_file: take(fields, "client_ca_file", Or("auto", FilePath))?,
        },
        client_auth: take(fields, "client_auth", Or("auto", OneOf(PhantomData)))?,
    };
    match fields.first() {
        Some((key, _)) => Err(format!("which has the unknown key `{}`", shorten(key))),
        None => Ok(listener),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(listeners: &str) -> Result<Config, String> {
        let tls = "security: {tls: {cert_file: c, key_file: k, client_auth: required}}";
        Config::from_yaml(&format!("{tls}\nkafka:\n  listeners: {listeners}")).map_err(|e| e.to_string())
    }

    #[test]
    fn listeners_replace_the_client_address_and_are_shown_as_they_are_read() {
        let config = load("\n    sasl_ssl:\n      addr: '[::1]:1'\n      cert_file: it's, own").unwrap();
        let [listener] = &config.listeners()[..] else { panic!("one listener") };
        assert_eq!((&*listener.name, listener.protocol), ("SASL_SSL", SecurityProtocol::SaslSsl));
        let Tls { files, client_auth, .. } = listener.tls(&config.security.tls);
        assert_eq!((files.cert_file, files.key_file), (Some("it's, own".into()), Some("k".into())));
        assert_eq!(client_auth, ClientAuth::None);
        assert_eq!(load(&ListenersShape.show(&config.kafka.listeners)).unwrap(), config);
    }

    #[test]
    fn a_wrong_listener_is_named_with_its_fault() {
        for (listeners, words) in [
            ("{A: {addr: 'localhost:1'}}", "`A`, whose `protocol` is nothing"),
            ("{SSL: {addr: 9}}", "whose `addr` is `9`"),
            ("{SSL: {addr: 'localhost:1', advertized: x}}", "unknown key `advertized`"),
            ("{SSL: {addr: 'localhost:1'}}", "client_ca_file"),
            ("{PLAINTEXT: {addr: 'localhost:9094'}}", "`admin.addr` both take port 9094"),
            ("{PLAINTEXT: {addr: 'localhost:1', key_file: k}}", "no TLS"),
            ("{ssl: {addr: 'localhost:1'}, SSL: {addr: 'localhost:2'}}", "twice"),
            ("PLAINTEXT://:9092", "found `PLAINTEXT://:9092`"),
        ] {
            let problem = load(listeners).unwrap_err();
            assert!(problem.contains(words), "{problem}");
        }
    }
}
