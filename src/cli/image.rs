//! Configures a node in the image, which may have taken the place of an image of Kafka.
//!
//! Kafka's variables outrank the entry point's flags, and the user's own keys outrank both. They apply only to a data
//! directory that was first made with them. An older node has run without them, and would get another id, another
//! directory or a shorter retention. For the same reason, a directory keeps the rules of translation that it was made with.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use super::config_file::{load_or_refuse, read_kafka_file};
use super::marker::{self, holds_node};
use super::output::refused;
use crate::from_kafka::{
    NodeHints, Property, Rules, Translation, add_default_listener, read_debezium_variables, read_variables,
    translate,
};
use highwater_base::error::Failure;
use highwater_config::{Config, LoadedConfig, Origin, Setting, Sources, load_over, own_keys};

/// Where the users of Kafka's images mount a properties file.
const PROPERTIES_FILES: [&str; 5] = [
    "/mnt/shared/config/server.properties",
    "/bitnami/kafka/config/server.properties",
    "/opt/bitnami/kafka/config/server.properties",
    "/opt/kafka/config/server.properties",
    "/etc/kafka/server.properties",
];
/// Where they mount a volume without setting `log.dirs`.
const DATA_DIRS: [&str; 5] = [
    "/bitnami/kafka/data",
    "/var/lib/kafka/data",
    "/tmp/kraft-combined-logs",
    "/tmp/kafka-logs",
    "/kafka/data",
];
/// The search for a data directory goes this deep into a volume, and looks at this many entries of a folder.
const SEARCH_DEPTH_MAX: usize = 2;
const SEARCH_ENTRIES_MAX: usize = 256;
/// The variables with the id of a Kafka cluster, from the highest precedence down.
const CLUSTER_IDS: [&str; 3] = ["CLUSTER_ID", "KAFKA_CLUSTER_ID", "KAFKA_KRAFT_CLUSTER_ID"];
const DATA_DIR: &str = "storage.data_dir";
const CLIENT_KEYS: [&str; 2] = ["cluster.client_addr", "cluster.client_addr_advertised"];
const CLUSTER_KEYS: [&str; 5] = [
    "cluster.mode",
    "cluster.seeds",
    "cluster.roles",
    "cluster.cluster_addr",
    "cluster.cluster_addr_advertised",
];

/// A node's configuration, and the part that Kafka's settings have in it.
pub(super) struct NodeConfig {
    pub loaded: LoadedConfig,
    /// The keys that Kafka's settings have set, or `None` if these do not apply to the node.
    pub translated: Option<Vec<String>>,
}

/// Loads the configuration. The flags in `sources` are those of the entry point.
pub(super) fn load(sources: &Sources) -> Result<NodeConfig, Failure> {
    let own_dir = sources.flags.iter().rfind(|flag| flag.path == DATA_DIR).map_or("", |flag| &flag.value);
    let own_dir = Path::new(own_dir);
    let is_mounted = |dir: &&str| volume_of(Path::new(dir)).is_some_and(|at| !own_dir.starts_with(at));
    let volume = DATA_DIRS.into_iter().find(is_mounted);
    let named_dir = own_keys(sources).remove(DATA_DIR).map(|(value, _)| PathBuf::from(value));
    let is_marked = [own_dir].into_iter().chain(named_dir.as_deref()).any(|dir| marker::path(dir).exists());
    let mut config = load_layers(sources, own_dir, volume, is_marked)?;

    let data_dir = &config.loaded.config.storage.data_dir;
    let shown = data_dir.display().to_string();
    let is_named = named_dir.as_ref() == Some(data_dir)
        || config.translated.iter().flatten().any(|key| *key == format!("{DATA_DIR}={shown}"));
    // Nodes may share a volume, so a directory that the user has named may be new on purpose.
    let warning = match (!holds_node(data_dir)).then(find_marked_node).flatten() {
        Some(other) if is_named => Some(format!(
            "{} holds the data of a node, but this one starts empty in {shown}",
            other.display()
        )),
        Some(other) => {
            return Err(refused(format!(
                "{0} holds the data of a node, but this one would start empty in {shown}: set \
                 HIGHWATER_STORAGE_DATA_DIR to {0}, or to the directory for a new node",
                other.display()
            )));
        }
        None => volume
            .filter(|dir| volume_of(Path::new(dir)) != volume_of(data_dir))
            .map(|dir| format!("the volume for {dir} is not used: the node has its data in {shown}")),
    };
    config.loaded.warnings.extend(warning);
    Ok(config)
}

fn load_layers(
    sources: &Sources,
    own_dir: &Path,
    volume: Option<&str>,
    is_marked: bool,
) -> Result<NodeConfig, Failure> {
    let prefixed = read_variables(&sources.env);
    let variables = [read_debezium_variables(&sources.env, &prefixed), prefixed].concat();
    let file = PROPERTIES_FILES.iter().map(Path::new).find(|path| path.is_file());
    let labels: Vec<String> =
        variables.iter().map(Property::label).chain(file.map(|path| path.display().to_string())).collect();
    if marker::read(own_dir)?.is_none() || (labels.is_empty() && volume.is_none() && !is_marked) {
        return without_kafkas(sources, &labels);
    }
    let mut properties = file.map(read_kafka_file).transpose()?.unwrap_or_default();
    properties.extend(variables);
    // A node never leaves its data behind because a variable or a volume was added.
    let kept_dir = holds_node(own_dir).then_some(own_dir);
    let load_by = |rules, has_data| {
        with_kafkas(
            sources,
            properties.clone(),
            kept_dir,
            volume,
            NodeHints { rules, has_data, ..NodeHints::default() },
        )
    };
    // The settings lead to the directory, and its marker says how to read them. So each reading looks for its node.
    let (first, second) = (load_by(Rules::First, true), load_by(Rules::Second, true));
    let dir_of = |config: &Result<NodeConfig, Failure>| {
        config.as_ref().ok().map(|it| it.loaded.config.storage.data_dir.clone()).filter(|dir| holds_node(dir))
    };
    let Some(data_dir) = dir_of(&first).or_else(|| dir_of(&second)) else {
        return load_by(Rules::Second, false);
    };
    match marker::read(&data_dir)? {
        Some(Rules::First) if first.is_ok() && dir_of(&first).is_none() => Err(refused(format!(
            "{0} was made by an older release, which does not read these settings as leading there: set \
             HIGHWATER_STORAGE_DATA_DIR to {0}",
            data_dir.display()
        ))),
        Some(Rules::First) => first.map(|mut config| {
            config.loaded.warnings.push(warn_of_first_rules(&config, &load_by(Rules::Second, false)));
            config
        }),
        Some(_) => second,
        None => {
            let mut sources = sources.clone();
            sources.flags.push(setting(DATA_DIR, data_dir.display()));
            without_kafkas(&sources, &labels)
        }
    }
}

/// Says how the node differs from a new one with the same settings, which would have the configuration `second`.
fn warn_of_first_rules(first: &NodeConfig, second: &Result<NodeConfig, Failure>) -> String {
    let difference = match second {
        Err(failure) => format!("would be refused ({})", failure.message.trim().replace('\n', "; ")),
        Ok(second) => {
            let is_new = |key: &&String| !first.translated.iter().flatten().any(|old| old == *key);
            let keys = Vec::from_iter(second.translated.iter().flatten().filter(is_new).map(String::as_str));
            format!("would get {}", if keys.is_empty() { "the same keys".into() } else { keys.join(", ") })
        }
    };
    let data_dir = &first.loaded.config.storage.data_dir;
    format!(
        "{} was made by an older release, which read some of Kafka's settings otherwise than Kafka does, and the node \
         keeps its addresses and its rules of access. A new node {}. To read the settings as a new node does, write {} \
         into {}",
        data_dir.display(),
        difference.replace(char::is_control, " "),
        marker::VERSION,
        marker::path(data_dir).display()
    )
}

fn without_kafkas(sources: &Sources, labels: &[String]) -> Result<NodeConfig, Failure> {
    let mut loaded = load_or_refuse(sources)?;
    if !labels.is_empty() {
        loaded.warnings.push(format!(
            "ignoring {}: Kafka's settings apply only to a data directory that was first made with them; use \
             HIGHWATER_ variables for this one",
            labels.join(", ")
        ));
    }
    for (path, (value, origin)) in own_keys(sources) {
        if let Some(flag) =
            sources.flags.iter().rfind(|flag| flag.path == path).filter(|flag| flag.value != value)
        {
            loaded.warnings.push(format!(
                "ignoring `{path}` ({origin}): the image's entry point sets it to {}; with the argument `serve`, it sets nothing",
                flag.value
            ));
        }
    }
    Ok(NodeConfig { loaded, translated: None })
}

fn with_kafkas(
    sources: &Sources,
    mut properties: Vec<Property>,
    kept_dir: Option<&Path>,
    volume: Option<&str>,
    hints: NodeHints<'_>,
) -> Result<NodeConfig, Failure> {
    if properties.iter().any(|it| it.is_bitnamis() || (it.is_debeziums() && hints.rules != Rules::First)) {
        add_default_listener(&mut properties);
    }
    properties.retain(|it| !CLUSTER_IDS.contains(&&*it.label()));
    let (own, own_host) = (own_keys(sources), own_address());
    let wants_cluster = own.get("cluster.mode").is_some_and(|(mode, _)| mode.eq_ignore_ascii_case("cluster"));
    let hints = NodeHints {
        own_host: own_host.as_deref(),
        is_member: wants_cluster,
        has_dual_stack: has_dual_stack(),
        own_keys: &Vec::from_iter(own.keys().copied()),
        env: &sources.env,
        ..hints
    };
    let mut kafkas = translate(properties, hints).map_err(|why| refused(why.to_string()))?;
    yield_to(&own, wants_cluster, &mut kafkas);

    let mut user = Sources { flags: Vec::new(), ..sources.clone() };
    let (mut defaults, mut warnings) = (sources.flags.clone(), Vec::new());
    defaults.extend(volume.map(|dir| setting(DATA_DIR, dir)));
    if let Some(dir) = kept_dir {
        let why = format!("the node has its data in {} already", dir.display());
        let differs = |value: &str| Path::new(value) != dir;
        if kafkas.value(DATA_DIR).is_some_and(differs) {
            kafkas.withdraw(&[DATA_DIR], &why);
        }
        let other = own.get(DATA_DIR).filter(|(value, _)| differs(value));
        warnings.extend(other.map(|(_, origin)| format!("ignoring `{DATA_DIR}` ({origin}): {why}")));
        user.flags.push(setting(DATA_DIR, dir.display()));
    }
    let is_member = kafkas.value("cluster.seeds").is_some();
    if kafkas.value("kafka.listeners").is_some() || own.contains_key("kafka.listeners") {
        defaults.retain(|flag| !CLIENT_KEYS.contains(&&*flag.path));
    } else if is_member || kafkas.value("cluster.client_addr").is_some() {
        defaults.retain(|flag| flag.path != "cluster.client_addr_advertised");
    }
    if !own.contains_key("admin.addr") {
        warnings.extend(move_admin_port(&mut defaults, &kafkas));
    }
    let has_own_security = own.keys().any(|path| path.starts_with("security.") || *path == "kafka.listeners");
    let variable =
        |wanted: &&str| sources.env.iter().find(|(name, id)| name == wanted && !id.trim().is_empty());
    let mut ids = CLUSTER_IDS.iter().filter_map(variable);
    // Such a Kafka cluster admits whoever knows its id. One that protects anything needs a real secret.
    if is_member && !has_own_security && !kafkas.is_protected {
        let (knows, id) =
            ids.next().map_or((String::new(), ""), |(name, id)| (format!(" and knows {name}"), id.trim()));
        defaults.push(setting("security.cluster_secret", format!("Kafka's cluster id: {id}")));
        warnings.push(format!(
            "as with Kafka's PLAINTEXT controllers, whoever reaches this node{knows} can join the cluster; to prevent \
             that, give all nodes the same HIGHWATER_SECURITY_CLUSTER_SECRET, and restart them together"
        ));
    }
    warnings.extend(ids.map(|(name, _)| format!("ignoring {name}: a cluster makes its own id")));
    warnings.extend(describe(&kafkas));
    let keys = Vec::from_iter(kafkas.keys.iter().map(|key| (key.path, &*key.value, &key.source.origin)));
    // The warnings say what to do instead of an ignored setting, such as a key store, whose lack is the problem.
    let mut loaded = load_over(&defaults, &keys, &user)
        .map_err(|why| refused(format!("{why}\n{}", warnings.join("\n"))))?;
    let data_dir = &loaded.config.storage.data_dir;
    if volume_of(data_dir).is_none() {
        warnings.push(format!(
            "{} is on no volume: the data is lost when the container is removed",
            data_dir.display()
        ));
    }
    loaded.warnings.extend(warnings);
    let translated = kafkas.keys.iter().map(|key| format!("{}={}", key.path, key.value)).collect();
    Ok(NodeConfig { loaded, translated: Some(translated) })
}

/// Withdraws the translated keys that the user has set, and those that would defeat the user's.
fn yield_to(own: &BTreeMap<&'static str, (String, Origin)>, wants_cluster: bool, kafkas: &mut Translation) {
    for (&path, (_, origin)) in own {
        let rivals: &[&str] = match path {
            "cluster.mode" if wants_cluster => continue,
            "cluster.mode" | "cluster.seeds" => &CLUSTER_KEYS,
            "cluster.topic_defaults.partitions" => &["kafka.auto_create_partitions"],
            "kafka.listeners" => &CLIENT_KEYS,
            // A plain address must not replace listeners that have TLS or SASL.
            _ if CLIENT_KEYS.contains(&path) && !kafkas.is_protected => &["kafka.listeners"],
            _ => &[],
        };
        kafkas.withdraw(&[&[path], rivals].concat(), &format!("outranked by `{path}` ({origin})"));
    }
}

/// Moves the admin port away from Kafka's listeners, and to loopback if clients are protected. Returns a warning then.
fn move_admin_port(defaults: &mut [Setting], kafkas: &Translation) -> Option<String> {
    let flag = defaults.iter_mut().rfind(|flag| flag.path == "admin.addr")?;
    let usual: SocketAddr = flag.value.parse().ok()?;
    let port = (usual.port()..u16::MAX).find(|port| !kafkas.ports.contains(port))?;
    let addr =
        SocketAddr::new(if kafkas.is_protected { Ipv4Addr::LOCALHOST.into() } else { usual.ip() }, port);
    *flag = setting("admin.addr", addr);
    let why = match port == usual.port() {
        true => "clients have TLS, SASL or ACLs".into(),
        false => format!("a listener has port {}; commands need `--admin 127.0.0.1:{port}`", usual.port()),
    };
    (addr != usual).then(|| format!("the admin port (`admin.addr`) is at {addr}, because {why}"))
}

/// Returns one warning for each reason to ignore settings, and one for each key whose effect differs from Kafka's.
fn describe(kafkas: &Translation) -> Vec<String> {
    let mut by_reason = BTreeMap::<&str, Vec<String>>::new();
    for (property, why) in &kafkas.ignored {
        by_reason.entry(why).or_default().push(property.label());
    }
    let ignored = by_reason.iter().map(|(why, labels)| format!("ignoring {}: {why}", labels.join(", ")));
    let noted = kafkas.keys.iter().filter_map(|key| {
        Some(format!("{} sets `{}`: {}", key.source.label(), key.path, key.note.as_ref()?))
    });
    ignored.chain(noted).collect()
}

/// Returns a warning if a node that the entry point has not configured has variables that it would have applied.
pub(super) fn unread_variables(env: &[(String, String)]) -> Option<String> {
    let is_setting = |it: &Property| {
        translate(vec![it.clone()], NodeHints::default()).map_or(true, |it| !it.keys.is_empty())
    };
    let variables = read_variables(env);
    // A developer's shell may have KAFKA_HOME and the like, which are not meant for the node.
    variables.iter().any(is_setting).then(|| {
        let labels = Vec::from_iter(variables.iter().map(Property::label)).join(", ");
        format!("ignoring {labels}: Kafka's variables apply only in the image, when it gets no arguments")
    })
}

/// Refuses a directory of Kafka's. The node would look empty there, and Kafka would not start beside the node's files.
pub(super) fn check_not_kafkas(config: &Config) -> Result<(), Failure> {
    let data_dir = &config.storage.data_dir;
    // Debezium's image has a folder for each id.
    let dirs = [data_dir.clone(), data_dir.join(config.cluster.node_id.0.to_string())];
    if holds_node(data_dir) || dirs.iter().all(|dir| !dir.join("meta.properties").exists()) {
        return Ok(());
    }
    Err(refused(format!(
        "{} holds the files of a Kafka broker, which Highwater does not read: keep them, give the node an empty \
         directory or volume, and copy the records with MirrorMaker",
        data_dir.display()
    )))
}

/// Whether the kernel has IPv6, and lets a socket for all its addresses take IPv4 too.
pub(super) fn has_dual_stack() -> bool {
    fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|text| text.trim() == "0")
}

fn setting(path: &str, value: impl ToString) -> Setting {
    Setting { path: path.into(), value: value.to_string(), flag: "the image".into() }
}

/// Returns a directory on some volume that holds a node which was made with Kafka's settings.
fn find_marked_node() -> Option<PathBuf> {
    fn search(dir: &Path, depth: usize) -> Option<PathBuf> {
        if marker::path(dir).exists() && holds_node(dir) {
            return Some(dir.into());
        }
        let depth = depth.checked_sub(1)?;
        let entries = fs::read_dir(dir).ok()?.take(SEARCH_ENTRIES_MAX).flatten();
        let mut folders = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        folders.find_map(|folder| search(&folder.path(), depth))
    }
    let is_kernels = |point: &Path| ["/proc", "/sys", "/dev"].iter().any(|top| point.starts_with(top));
    let points = mount_points();
    points
        .iter()
        .map(Path::new)
        .filter(|point| !is_kernels(point))
        .find_map(|point| search(point, SEARCH_DEPTH_MAX))
}

/// Returns the mount points other than `/`.
fn mount_points() -> Vec<String> {
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts);
    let points = mounts.lines().filter_map(|line| Some(line.split(' ').nth(4)?.replace("\\040", " ")));
    points.filter(|point| point != "/").collect()
}

/// Returns the nearest mount point at or above `dir`, but not `/` or `/tmp`, which do not outlive a container.
fn volume_of(dir: &Path) -> Option<String> {
    let dir = std::path::absolute(dir).ok()?;
    mount_points()
        .into_iter()
        .filter(|point| point != "/tmp" && dir.starts_with(point))
        .max_by_key(String::len)
}

/// Returns the container's only IPv4 address, if its host name is the 12 hex digits that the engine made up. Only other
/// containers resolve that name, but a Linux host reaches the address too.
fn own_address() -> Option<String> {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    let name =
        Some(name.trim()).filter(|name| name.len() == 12 && name.chars().all(|c| c.is_ascii_hexdigit()))?;
    let hosts = fs::read_to_string("/etc/hosts").ok()?;
    let mut addresses = hosts.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let ip: Ipv4Addr = words.next()?.parse().ok()?;
        (!ip.is_loopback() && words.any(|word| word == name)).then_some(ip)
    });
    let first = addresses.next()?;
    addresses.all(|other| other == first).then(|| first.to_string())
}
