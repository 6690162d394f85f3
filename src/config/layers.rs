//! Builds a [`Config`] from its layers: defaults, profile, file, environment and flags, in rising precedence.
//!
//! This code is pure: the caller reads the file and the environment, and passes in their text. Up to
//! [`PROBLEMS_MAX`] problems are reported together. Each problem says where the offending value was set.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use super::compat::{KeyMapping, OTHER_KEYS};
use super::host_name::HOST_NAME;
use super::keys::{ConfigKey, KEYS, SECTIONS, is_secret, profile_text};
use super::shape::{RawSetting, shorten};
use super::yaml::{self, YamlNode, YamlValue};
use super::{Config, LogFormat, Profile};

/// Prefix of the environment variables that set keys. It is an error if a variable has this prefix but matches no
/// key. The exceptions are [`ENV_CONFIG`], CLI variables such as `HIGHWATER_BOOTSTRAP`, and the variables that
/// Kubernetes sets for a Service.
pub const ENV_PREFIX: &str = "HIGHWATER_";
/// Name of the environment variable that holds the configuration file's path. `--config` overrides the variable.
pub const ENV_CONFIG: &str = "HIGHWATER_CONFIG";
/// Name of the environment variable that sets `log.level`, as in other
/// Rust programs. `HIGHWATER_LOG_LEVEL` takes precedence over it.
pub const ENV_RUST_LOG: &str = "RUST_LOG";
/// The names of the CLI flags for connecting to a cluster. Each flag has a matching environment variable, which
/// the CLI reads and a node ignores. The CLI's context file can also store a default for each flag.
pub const CONTEXT_KEYS: [&str; 9] =
    ["bootstrap", "admin", "tls", "tls_ca", "tls_cert", "tls_key", "user", "password_file", "mechanism"];
/// Name of the environment variable that selects the CLI's context file.
pub const ENV_CONTEXT: &str = "HIGHWATER_CONTEXT";
/// Name of the environment variable that holds the CLI's login password.
pub const ENV_PASSWORD: &str = "HIGHWATER_PASSWORD";
pub const PROBLEMS_MAX: usize = 50;

/// The inputs that a configuration is made of.
#[derive(Debug, Clone, Default)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Sources {
    /// The configuration file as `(name, content)`. The name is used only in messages.
    pub file: Option<(String, String)>,
    /// Environment variables as `(name, value)`. Variables unrelated to the configuration are ignored.
    pub env: Vec<(String, String)>,
    /// Keys set on the command line, which override the file and the environment.
    pub flags: Vec<Setting>,
}

/// A configuration key and its value, as set by a command-line flag.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Setting {
    /// The path of the key, such as `cores.shards`.
    pub path: String,
    /// The value as text, not parsed yet.
    pub value: String,
    /// The flag as the user wrote it, such as `--set cores.shards=[1,2]`.
    pub flag: String,
}

/// Where a value came from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// The profile with this name.
    Profile(&'static str),
    /// A line of the configuration file: the file name and the 1-based line number.
    File(String, usize),
    /// The environment variable with this name.
    Environment(String),
    /// The flag, as the user wrote it.
    Flag(String),
    /// The program that embeds the engine.
    Program,
}

impl Origin {
    /// Returns the precedence of this origin. A higher number overrides a lower one.
    fn layer(&self) -> u8 {
        match self {
            Self::Default => 0,
            Self::Profile(_) => 1,
            Self::File(..) => 2,
            Self::Environment(_) => 3,
            Self::Flag(_) => 4,
            Self::Program => 5,
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => write!(f, "default"),
            Self::Profile(name) => write!(f, "profile {name}"),
            Self::File(name, line) => write!(f, "{name}, line {line}"),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::Flag(flag) => write!(f, "{flag}"),
            Self::Program => write!(f, "configuration"),
        }
    }
}

/// One problem in a configuration, with the origin of the key or value that caused it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Where the offending key or value was set.
    pub origin: Origin,
    /// A description of the problem for the user. It does not include the origin.
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.origin, self.message)
    }
}

/// A non-empty list of all problems in a configuration. `Display` prints one problem per line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problems(pub Vec<Problem>);

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.0.iter().enumerate() {
            write!(f, "{}{problem}", if i > 0 { "\n" } else { "" })?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}

/// A configuration and the origin of each of its values.
#[derive(Debug, Clone)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct LoadedConfig {
    /// The validated configuration, with all layers applied.
    pub config: Config,
    /// Warnings to log, one sentence each. They say which input was ignored and why, or which
    /// address was derived from the host name.
    pub warnings: Vec<String>,
    /// The origin of each key's value, in the order of [`KEYS`].
    pub(super) origins: Vec<Origin>,
}

impl LoadedConfig {
    /// Returns where the value of `path` came from, or `None` if there is no such key.
    pub fn origin(&self, path: &str) -> Option<&Origin> {
        key_index(path).map(|index| &self.origins[index])
    }
}

/// Builds a configuration from its sources, or returns all problems that it finds in them.
pub fn load(sources: &Sources) -> Result<LoadedConfig, Problems> {
    load_on(super::host::host_name(), sources)
}

/// Like [`load`], for a program that may set the cluster's secret afterwards.
pub(super) fn load_without_secret(sources: &Sources) -> Result<LoadedConfig, Problems> {
    LayerReader { awaits_secret: true, ..LayerReader::of(super::host::host_name(), sources) }
        .finish_with_profile()
}

/// Checks each key and value, but not whether they contradict each other.
pub fn check_values(sources: &Sources) -> Result<(), Problems> {
    let mut reader = LayerReader::of(super::host::host_name(), sources);
    reader.is_incomplete = true;
    reader.finish().map(drop)
}

/// Like [`load`], with `host` as the host name.
pub fn load_on(host: Option<String>, sources: &Sources) -> Result<LoadedConfig, Problems> {
    LayerReader::of(host, sources).finish_with_profile()
}

/// Like [`load`], with two more layers between the profile and the file: the `defaults` of the image, and over them
/// the keys that were `translated` from Kafka's settings, as `(path, value, origin)`.
pub fn load_over(
    defaults: &[Setting],
    translated: &[(&'static str, &str, &Origin)],
    sources: &Sources,
) -> Result<LoadedConfig, Problems> {
    let mut reader = LayerReader::of(super::host::host_name(), sources);
    let above = std::mem::take(&mut reader.assignments);
    reader.read_flags(defaults);
    for &(path, value, origin) in translated {
        reader.assign(path, RawSetting::of_text(value), origin.clone());
    }
    reader.assignments.extend(above);
    reader.finish_with_profile()
}

/// Returns the keys that the file and the variables set, each with its value if that is a text, and its origin.
pub fn own_keys(sources: &Sources) -> BTreeMap<&'static str, (String, Origin)> {
    let reader = LayerReader::of(None, &Sources { flags: Vec::new(), ..sources.clone() });
    let entry = |KeyAssignment { key, raw, origin }| {
        (KEYS[key].path, (RawSetting::text(&raw).unwrap_or_default().to_owned(), origin))
    };
    reader.assignments.into_iter().map(entry).collect()
}

/// Validates a configuration built in code, by the same rules as a configuration file, and applies its profile.
pub fn check(config: &Config) -> Result<LoadedConfig, Problems> {
    let mut origins = vec![Origin::Program; KEYS.len()];
    let config = &with_profile(config.clone(), &mut origins);
    let mut reader = LayerReader::default();
    for ConfigKey { path, set, expected, show, .. } in KEYS.iter() {
        // A port that the system chooses has no place in a file, and a secret is not shown.
        if is_secret(path) || (*path == "cluster.client_addr" && config.cluster.client_addr.port() == 0) {
            continue;
        }
        let shown = show(config);
        let node = yaml::parse(&format!("key: {shown}")).ok();
        let raw = node.and_then(|node| match node.value {
            YamlValue::Section(mut entries) if entries.len() == 1 => {
                Some(RawSetting::of(&entries.remove(0).value))
            }
            _ => None,
        });
        if !raw.is_some_and(|raw| set(&mut config.clone(), &raw)) {
            reader.problem(
                Origin::Program,
                format!("`{path}` must be {}, found {}", expected(), super::redact(&shown)),
            );
        }
    }
    let mut config = config.clone();
    let notices = config.advertise_host(super::host::host_name().as_deref());
    for (_, message) in config.conflicts() {
        reader.problem(Origin::Program, message);
    }
    if !reader.problems.is_empty() {
        return Err(Problems(reader.problems));
    }
    let mut warnings: Vec<String> = notices.into_iter().map(|(.., sentence)| sentence).collect();
    warnings.extend(config.log.ignored_when_embedded());
    Ok(LoadedConfig { config, warnings, origins })
}

/// Returns the default configuration with a profile applied.
pub(super) fn of_profile(profile: Profile) -> Config {
    with_profile(
        Config { profile: Some(profile), ..Config::default() },
        &mut vec![Origin::Default; KEYS.len()],
    )
}

/// Gives the keys of the configuration's profile their values, where they still have the built-in default.
///
/// The result of [`load`] has its profile applied already, and its file may have set a key back to the default on
/// purpose. So a configuration is left alone if more of these keys have the profile's value than the default.
fn with_profile(mut config: Config, origins: &mut [Origin]) -> Config {
    let Some(profile) = config.profile else { return config };
    let mut reader = LayerReader::default();
    reader.read_profile(profile);
    let (default, mut profiled) = (Config::default(), Config::default());
    for KeyAssignment { key, raw, .. } in &reader.assignments {
        (KEYS[*key].set)(&mut profiled, raw);
    }
    let agrees = |key: usize, other: &Config| (KEYS[key].show)(&config) == (KEYS[key].show)(other);
    let applied = reader.assignments.iter().filter(|of| agrees(of.key, &profiled)).count();
    reader.assignments.retain(|of| agrees(of.key, &default));
    if applied <= reader.assignments.len() {
        for KeyAssignment { key, raw, origin } in reader.assignments {
            (KEYS[key].set)(&mut config, &raw);
            origins[key] = origin;
        }
        choose_shards(&mut config, origins);
    }
    config
}

/// Returns the format for log lines and errors, even if the rest of the configuration is invalid.
pub fn log_format(sources: &Sources) -> LogFormat {
    LayerReader::of(None, sources).with_only("log.format").log.format
}

/// Whether this environment variable configures the CLI or the process itself instead of setting a configuration key.
fn is_cli_variable(name: &str) -> bool {
    [ENV_CONFIG, ENV_CONTEXT, ENV_PASSWORD, highwater_shards::refusals::VARIABLE].contains(&name)
        || CONTEXT_KEYS.iter().any(|key| env_name(key) == name)
}

/// Whether Kubernetes set this variable to describe a Service. Kubernetes injects such variables into every
/// container in the Service's namespace. For example, a Service named `highwater` produces
/// `HIGHWATER_SERVICE_HOST`, `HIGHWATER_PORT=tcp://10.0.0.1:9092`, `HIGHWATER_PORT_9092_TCP_ADDR` and more.
/// Docker's links set the same kinds of variables.
pub fn is_kubernetes_service_var(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    match words.as_slice() {
        [.., "SERVICE", "HOST" | "PORT"] => true,
        [.., "PORT", number, "TCP" | "UDP" | "SCTP", "PROTO" | "PORT" | "ADDR"] => {
            number.parse::<u16>().is_ok()
        }
        [.., "PORT"] | [.., "PORT", _, "TCP" | "UDP" | "SCTP"] => is_url,
        // The variable of a named port has the port's name at its end.
        words => words.windows(2).any(|pair| pair == ["SERVICE", "PORT"]),
    }
}

/// Expands the shorthand `--cores TEXT` or `cores: TEXT` into `(key, value)` pairs. `text` is either `auto` or a
/// list of cores. For example, `0-2` puts the control thread on core 0 and shards on cores 1 and 2. Returns `None`
/// for any other text.
pub fn cores_settings(text: &str) -> Option<[(&'static str, String); 3]> {
    let text = text.trim();
    let auto = || "auto".to_owned();
    if text == "auto" {
        return Some([("cores.control", auto()), ("cores.shards", auto()), ("cores.shard_count", auto())]);
    }
    let cores = super::cores::parse_cores(text)?;
    let (control, shards) = cores.split_first().filter(|(_, shards)| !shards.is_empty())?;
    let shards: Vec<String> = shards.iter().map(ToString::to_string).collect();
    Some([
        ("cores.control", control.to_string()),
        ("cores.shards", shards.join(",")),
        ("cores.shard_count", auto()),
    ])
}

const CORES_EXPECTED: &str = "a section, `auto`, or a list of at least two cores such as 0-2 (the first is the control \
                              core, the others are shards)";

fn key_index(path: &str) -> Option<usize> {
    KEYS.iter().position(|key| key.path == path)
}

/// Returns the paths of all keys, including those accepted for compatibility with the `rivven-cluster` project.
fn paths() -> impl Iterator<Item = &'static str> {
    KEYS.iter().map(|key| key.path).chain(OTHER_KEYS.iter().map(|(path, _)| *path))
}

fn is_key(path: &str) -> bool {
    paths().any(|known| known == path)
}

/// Returns the environment variable that sets a key, such as `HIGHWATER_CLUSTER_NODE_ID` for `cluster.node_id`.
pub fn env_name(path: &str) -> String {
    format!("{ENV_PREFIX}{}", path.replace('.', "_").to_uppercase())
}

struct KeyAssignment {
    key: usize,
    raw: RawSetting,
    origin: Origin,
}

#[derive(Default)]
struct LayerReader {
    /// Whether more keys will be set, which may resolve contradictions.
    is_incomplete: bool,
    awaits_secret: bool,
    /// The name of the host that the configuration is for.
    host: Option<String>,
    assignments: Vec<KeyAssignment>,
    problems: Vec<Problem>,
    warnings: Vec<String>,
}

impl LayerReader {
    /// Reads the file, the environment and the flags, in this order.
    fn of(host: Option<String>, sources: &Sources) -> Self {
        let mut reader = Self { host, ..Self::default() };
        if let Some((name, text)) = &sources.file {
            reader.read_file(text, &|line| Origin::File(name.clone(), line));
        }
        reader.read_environment(&sources.env);
        reader.read_flags(&sources.flags);
        reader
    }

    /// Returns the default configuration, except that the key at `path` has the user's value. Invalid values are
    /// skipped.
    fn with_only(&self, path: &str) -> Config {
        let mut config = Config::default();
        for KeyAssignment { key, raw, .. } in self.assignments.iter().filter(|a| KEYS[a.key].path == path) {
            (KEYS[*key].set)(&mut config, raw);
        }
        config
    }

    fn problem(&mut self, origin: Origin, message: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(Problem { origin, message });
        }
    }

    fn read_file(&mut self, text: &str, origin: &dyn Fn(usize) -> Origin) {
        match yaml::parse(text) {
            Err(e) => self.problem(origin(e.line), e.what),
            Ok(root) => self.walk("", &root, origin),
        }
        if let Some(line) = yaml::first_odd_space(text).filter(|_| !self.problems.is_empty()) {
            let message = "this line has a no-break space or a similar one, which YAML reads as a letter; replace it \
                           with a plain space";
            self.problems.truncate(PROBLEMS_MAX - 1);
            self.problems.insert(0, Problem { origin: origin(line), message: message.into() });
        }
        // YAML's complaints about such a file would not help, and might quote a password.
        if let Some(line) = super::broker::first_property(text).filter(|_| !self.problems.is_empty()) {
            self.problems.clear();
            let message = "this is a line of Kafka's properties, and a configuration is YAML; `highwater config \
                           from-kafka FILE` translates a broker's properties";
            self.problem(origin(line), message.into());
        }
    }

    fn read_profile(&mut self, profile: Profile) {
        let name = super::shape::Keywords::word(profile);
        self.read_file(profile_text(profile), &|_| Origin::Profile(name));
    }

    fn walk(&mut self, section: &str, node: &YamlNode, origin: &dyn Fn(usize) -> Origin) {
        let YamlValue::Section(entries) = &node.value else {
            let raw = RawSetting::of(node);
            // A file of credentials may have been given for the configuration.
            let may_be_secret =
                is_secret(section) || (section.is_empty() && raw.text().is_some_and(is_secret));
            let found = if may_be_secret { raw.describe_secret() } else { raw.describe() };
            let message = match section {
                "" => format!("a configuration is a section of keys such as `cluster:`, found {found}"),
                _ => format!(
                    "`{section}` is a section with the keys {}; found {found}",
                    names_in(section).collect::<Vec<_>>().join(", ")
                ),
            };
            return self.problem(origin(node.line), message);
        };
        for entry in entries {
            let path = join(section, &entry.key);
            if is_key(&path) {
                self.assign(&path, RawSetting::of(&entry.value), origin(entry.line));
            } else if !SECTIONS.iter().any(|(name, _)| *name == path) {
                self.problem(origin(entry.line), unknown_key(section, &entry.key));
            } else {
                match (&entry.value.value, path.as_str()) {
                    // All keys of this section are commented out.
                    (YamlValue::Empty, _) => {}
                    (YamlValue::Text(text), "cores") => self.on_cores(text, origin(entry.line)),
                    _ => self.walk(&path, &entry.value, origin),
                }
            }
        }
    }

    /// Assigns a value to the key `path`. The key names of another project, `rivven-cluster`, are accepted as
    /// aliases.
    fn assign(&mut self, path: &str, raw: RawSetting, origin: Origin) {
        let other = OTHER_KEYS.iter().find(|(other, _)| *other == path);
        let (own, raw) = match other.map(|(_, meaning)| meaning) {
            None => (path, raw),
            Some(KeyMapping::Same(own)) => (*own, raw),
            Some(KeyMapping::Seconds(own)) => match raw.text().filter(|text| text.parse::<f64>().is_ok()) {
                Some(seconds) => (*own, RawSetting::Text(format!("{seconds}s"))),
                None => (*own, raw),
            },
            Some(KeyMapping::Nothing(why)) => {
                self.warnings.push(format!("`{path}` is ignored: {why}"));
                return;
            }
        };
        let key = key_index(own).expect("the tables have it");
        self.assignments.push(KeyAssignment { key, raw, origin });
    }

    fn on_cores(&mut self, text: &str, origin: Origin) {
        match cores_settings(text) {
            Some(settings) => {
                for (path, value) in settings {
                    self.assign(path, RawSetting::Text(value), origin.clone());
                }
            }
            None => {
                self.problem(origin, format!("`cores` must be {CORES_EXPECTED}, found `{}`", shorten(text)))
            }
        }
    }

    fn read_environment(&mut self, env: &[(String, String)]) {
        let rust_log = env.iter().find(|(name, value)| name == ENV_RUST_LOG && !value.trim().is_empty());
        let own = env.iter().filter(|(name, _)| name.starts_with(ENV_PREFIX) && !is_cli_variable(name));
        let (services, own): (Vec<_>, Vec<_>) =
            own.partition(|(name, value)| is_kubernetes_service_var(name, value));
        if let Some((first, _)) = services.first() {
            self.warnings.push(format!(
                "{} environment variables such as {first} are ignored: they describe a Kubernetes Service of this name and \
                 are no settings (`enableServiceLinks: false` in the pod's spec leaves them out)",
                services.len()
            ));
        }
        for (name, value) in rust_log.into_iter().chain(own) {
            let origin = Origin::Environment(name.clone());
            if *name == env_name("cores") {
                self.on_cores(value, origin);
                continue;
            }
            let path = match name.as_str() {
                ENV_RUST_LOG => Some("log.level"),
                _ => paths().find(|path| env_name(path) == *name),
            };
            match path {
                Some(path) => self.assign(path, RawSetting::of_text(value), origin),
                None => {
                    let names: Vec<String> =
                        KEYS.iter().map(|key| env_name(key.path)).chain([ENV_CONFIG.into()]).collect();
                    let hint = match nearest(name, names.iter().map(String::as_str)) {
                        Some(near) => format!("did you mean `{near}`?"),
                        None => "`highwater config show-default` lists the keys".into(),
                    };
                    self.problem(origin, format!("no key has this variable; {hint}"));
                }
            }
        }
    }

    fn read_flags(&mut self, flags: &[Setting]) {
        for Setting { path, value, flag } in flags {
            // A connection string has no form by which its key could be found.
            let is_address = ["storage.remote.url", "storage.remote.endpoint"].contains(&path.as_str());
            let origin = match is_secret(path) || is_address {
                true => Origin::Flag(shorten(&format!("--set {path}=..."))),
                false => Origin::Flag(shorten(flag)),
            };
            if path == "cores" {
                self.on_cores(value, origin);
            } else if is_key(path) {
                self.assign(path, RawSetting::of_text(value), origin);
            } else if SECTIONS.iter().any(|(name, _)| name == path) {
                let names: Vec<String> = names_in(path).map(|name| format!("{path}.{name}")).collect();
                self.problem(
                    origin,
                    format!("`{path}` is a section; set one of its keys: {}", names.join(", ")),
                );
            } else {
                let (section, name) = path.rsplit_once('.').unwrap_or(("", path));
                let known = SECTIONS.iter().any(|(known, _)| *known == section);
                let message = match nearest(path, KEYS.iter().map(|key| key.path)) {
                    _ if super::broker::advice(path).is_some() => unknown_key("", path),
                    Some(near) => format!("unknown key `{}`; did you mean `{near}`?", shorten(path)),
                    None if known => unknown_key(section, name),
                    None => unknown_key("", path),
                };
                self.problem(origin, message);
            }
        }
    }

    fn finish_with_profile(mut self) -> Result<LoadedConfig, Problems> {
        // The other layers choose the profile, but they also override its keys. So the profile's keys are applied first.
        let chosen = self.with_only("profile");
        let rest = std::mem::take(&mut self.assignments);
        if let Some(profile) = chosen.profile {
            self.read_profile(profile);
        }
        self.assignments.extend(rest);
        self.finish()
    }

    /// Applies every assignment in order, so that the last layer wins, and checks the resulting configuration.
    fn finish(mut self) -> Result<LoadedConfig, Problems> {
        let mut config = Config::default();
        let mut origins = vec![Origin::Default; KEYS.len()];
        for KeyAssignment { key, mut raw, origin } in std::mem::take(&mut self.assignments) {
            let ConfigKey { path, set, expected, found, .. } = &KEYS[key];
            if *path == "cluster.node_id"
                && raw.text() == Some(HOST_NAME)
                && let Some(host) = &self.host
            {
                raw = RawSetting::Text(host.clone());
            }
            if set(&mut config, &raw) {
                self.warnings.extend(super::unexpanded::warnings(path, &raw));
                origins[key] = origin;
            } else {
                let found = if is_secret(path) { raw.describe_secret() } else { found(&raw) };
                self.problem(origin, format!("`{path}` must be {}, found {found}", expected()));
            }
        }
        choose_shards(&mut config, &mut origins);
        let client_addr = config.cluster.client_addr;
        let is_set = key_index("cluster.client_addr").is_some_and(|key| origins[key] != Origin::Default);
        if is_set && config.listeners().iter().all(|listener| listener.addr != client_addr) {
            self.warnings.push("`cluster.client_addr` is ignored: `kafka.listeners` replaces it".into());
        }
        let advertised = &config.cluster.client_addr_advertised;
        if advertised.is_some() && config.listeners().iter().all(|it| it.advertised != *advertised) {
            self.warnings
                .push("`cluster.client_addr_advertised` is ignored: `kafka.listeners` replaces it".into());
        }
        for (path, of, sentence) in config.advertise_host(self.host.as_deref()) {
            let index = |path| key_index(path).expect("the table has it");
            origins[index(path)] = origins[index(of)].clone();
            self.warnings.push(sentence);
        }
        // A key whose value was refused still has its value from a lower layer, which is not what
        // the user wants. So contradictions are only looked for when every value was accepted.
        if self.problems.is_empty() && !self.is_incomplete {
            let mut conflicts = config.conflicts();
            conflicts.retain(|(keys, _)| !(self.awaits_secret && *keys == super::forming::NO_SECRET));
            for (keys, message) in conflicts {
                // A contradiction is reported at the latest layer that sets
                // one of its keys, because its author can still change that.
                let blamed = keys.iter().filter_map(|path| key_index(path)).map(|key| &origins[key]).max();
                let origin = blamed.cloned().unwrap_or(Origin::Default);
                self.problem(origin, message);
            }
        }
        if !self.problems.is_empty() {
            return Err(Problems(self.problems));
        }
        Ok(LoadedConfig { config, warnings: self.warnings, origins })
    }
}

/// Chooses between `cores.shards` and `cores.shard_count` if both are set: the key from the layer with higher
/// precedence wins. If the same layer sets both keys, both are kept, and validation later reports the conflict.
fn choose_shards(config: &mut Config, origins: &mut [Origin]) {
    let list = key_index("cores.shards").expect("the table has it");
    let count = key_index("cores.shard_count").expect("the table has it");
    if config.cores.shards.is_none() || config.cores.shard_count.is_none() {
        return;
    }
    match origins[list].layer().cmp(&origins[count].layer()) {
        Ordering::Less => (config.cores.shards, origins[list]) = (None, origins[count].clone()),
        Ordering::Greater => (config.cores.shard_count, origins[count]) = (None, origins[list].clone()),
        Ordering::Equal => {}
    }
}

fn join(section: &str, name: &str) -> String {
    if section.is_empty() { name.into() } else { format!("{section}.{name}") }
}

/// Returns the names of the keys and sections that are directly in `section`.
fn names_in(section: &str) -> impl Iterator<Item = &'static str> {
    let paths = KEYS.iter().map(|key| key.path).chain(SECTIONS.iter().map(|(name, _)| *name));
    paths.filter_map(move |path| {
        let (parent, name) = path.rsplit_once('.').unwrap_or(("", path));
        (parent == section).then_some(name)
    })
}

fn unknown_key(section: &str, name: &str) -> String {
    let place = if section.is_empty() { String::new() } else { format!(" in `{section}`") };
    let near = nearest(name, names_in(section)).map(str::to_owned);
    // The key may belong to another section, and may be misspelt as well.
    let near = near.or_else(|| {
        let elsewhere = nearest(name, KEYS.iter().map(ConfigKey::name))?;
        KEYS.iter().find(|key| key.name() == elsewhere).map(|key| key.path.to_owned())
    });
    let hint = super::broker::advice(name).unwrap_or_else(|| match near {
        Some(near) => format!("did you mean `{near}`?"),
        None => format!("known there: {}", names_in(section).collect::<Vec<_>>().join(", ")),
    });
    format!("unknown key `{}`{place}; {hint}", shorten(name))
}

/// Returns the candidate that the user probably meant by `name`. A candidate matches if it has the same words in
/// any order, or if its edit distance from `name` is small.
fn nearest<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    const LEN_MAX: usize = 80;
    if name.len() > LEN_MAX {
        return None;
    }
    let plain = |text: &str| text.to_lowercase().replace('-', "_");
    let words = |text: &str| {
        let text = plain(text);
        let mut words: Vec<String> = text.split(['_', '.']).map(str::to_owned).collect();
        words.sort_unstable();
        words
    };
    let distance = |candidate: &str| match words(candidate) == words(name) {
        true => 0,
        false => strsim::osa_distance(&plain(name), &plain(candidate)),
    };
    let (near, letters) = candidates.map(|c| (c, distance(c))).min_by_key(|(_, letters)| *letters)?;
    (letters <= (name.len().min(near.len()) / 3).max(1)).then_some(near)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_key_is_a_few_letters_or_a_word_order_away() {
        let near = |name| nearest(name, KEYS.iter().map(|key| key.name()));
        assert_eq!(near("shardz"), Some("shards"));
        assert_eq!(near("data-dir"), Some("data_dir"));
        assert_eq!(near("max_request_bytes"), Some("request_bytes_max"));
        assert_eq!(near("Node_Id"), Some("node_id"));
        assert_eq!(near("frobnicate"), None);
        assert_eq!(near(&"x".repeat(100_000)), None);
    }

    #[test]
    fn keys_and_their_variables_are_unique_and_stand_in_known_sections() {
        let mut names: Vec<String> = KEYS.iter().map(|key| env_name(key.path)).collect();
        names.retain(|name| !is_cli_variable(name));
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), KEYS.len());
        for key in KEYS.iter() {
            let section = key.path.rsplit_once('.').map_or("", |(section, _)| section);
            assert!(section.is_empty() || SECTIONS.iter().any(|(name, _)| *name == section), "{}", key.path);
        }
    }
}
