//! Reads a Kafka broker's settings from a properties file, or from the variables of Kafka's images.

use highwater_config::layers::{Origin, is_kubernetes_service_var};
use highwater_config::shape::shorten;
use highwater_shards::sort;

/// The prefix of the variables of Apache's and Confluent's images.
const PREFIX: &str = "KAFKA_";
/// The prefix of the variables of Bitnami's image.
const BITNAMI_PREFIX: &str = "KAFKA_CFG_";
/// The variables of Debezium's image that have no prefix, each with its setting. Later ones win.
const DEBEZIUM_VARIABLES: [(&str, &str); 8] = [
    ("ADVERTISED_HOST_NAME", "advertised.host.name"),
    ("ADVERTISED_PORT", "advertised.port"),
    ("BROKER_ID", "broker.id"),
    ("CREATE_TOPICS", "create.topics"),
    ("HOST_NAME", "host.name"),
    ("NODE_ID", "broker.id"),
    ("NODE_ROLE", "process.roles"),
    ("ZOOKEEPER_CONNECT", "zookeeper.connect"),
];
/// The characters that Java counts as white space within a line.
const BLANKS: [char; 3] = [' ', '\t', '\x0c'];

/// One setting of a Kafka broker. It has no `Debug`, because the value may be a password.
#[derive(Clone)]
pub struct Property {
    /// Kafka's name, such as `log.dirs`.
    pub name: String,
    /// The value, without white space at its ends.
    pub value: String,
    /// The value as it was written, with its escapes.
    pub(super) raw: String,
    /// The line or the variable.
    pub origin: Origin,
}

impl Property {
    /// Returns the name as the user wrote it. A line that has slipped out of a private key or a password gets no name.
    pub fn label(&self) -> String {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        match &self.origin {
            Origin::Environment(variable) => variable.chars().filter(|c| is_plain(*c)).take(200).collect(),
            Origin::Default => format!("Kafka's default for {}", self.name),
            _ if self.name.len() <= 200 && self.name.chars().all(is_plain) && self.looks_like_setting() => {
                self.name.clone()
            }
            Origin::File(_, line) => format!("line {line}"),
            other => shorten(&other.to_string()),
        }
    }

    fn looks_like_setting(&self) -> bool {
        self.name.contains('.') || ["listeners", "port"].contains(&&*self.name)
    }

    /// Whether this is a variable of Bitnami's image.
    pub fn is_bitnamis(&self) -> bool {
        matches!(&self.origin, Origin::Environment(name) if name.starts_with(BITNAMI_PREFIX))
    }

    /// Whether this is a variable of Debezium's image.
    pub fn is_debeziums(&self) -> bool {
        matches!(&self.origin, Origin::Environment(name) if !name.starts_with(PREFIX))
    }

    /// Returns the items of a value with commas.
    pub(super) fn items(&self) -> impl Iterator<Item = &str> {
        self.value.split(',').map(str::trim).filter(|item| !item.is_empty())
    }
}

/// Returns the settings in `KAFKA_*` variables. Those in `KAFKA_CFG_*` come last, so that they win.
pub fn read_variables(env: &[(String, String)]) -> Vec<Property> {
    let property = |(variable, value): &(String, String)| {
        let name = variable.strip_prefix(BITNAMI_PREFIX).or_else(|| variable.strip_prefix(PREFIX))?;
        // One underscore stands for a dot, two for an underscore, and three for a hyphen.
        let name = name.to_ascii_lowercase().replace('_', ".").replace("...", "-").replace("..", "_");
        Some(of_variable(name, variable, value))
    };
    let own = env.iter().filter(|(name, value)| !is_kubernetes_service_var(name, value));
    let mut all: Vec<Property> = own.filter_map(property).collect();
    sort::by_key(&mut all, |property| (property.is_bitnamis(), property.name.clone()));
    all
}

/// Returns the settings in the variables of Debezium's image. Their names are common, so they count only beside
/// `others` of Kafka's settings, which outrank them, or beside a variable that only a broker has.
pub fn read_debezium_variables(env: &[(String, String)], others: &[Property]) -> Vec<Property> {
    let is_meant = |name: &str, value: &str| match name {
        "NODE_ROLE" => ["combined", "broker", "controller"].contains(&value),
        _ => !value.trim().is_empty(),
    };
    let value_of = |wanted: &str| env.iter().find(|(name, value)| name == wanted && is_meant(name, value));
    if others.is_empty() && value_of("NODE_ROLE").or(value_of("ZOOKEEPER_CONNECT")).is_none() {
        return Vec::new();
    }
    let property = |(variable, name): (&str, &str)| {
        let value = match &*value_of(variable)?.1 {
            "combined" if variable == "NODE_ROLE" => "broker,controller",
            value => value,
        };
        Some(of_variable(name.into(), variable, value))
    };
    DEBEZIUM_VARIABLES.into_iter().filter_map(property).collect()
}

fn of_variable(name: String, variable: &str, value: &str) -> Property {
    Property {
        name,
        value: value.trim().into(),
        raw: value.into(),
        origin: Origin::Environment(variable.into()),
    }
}

/// Adds Kafka's default listener, which binds every address, unless `properties` have listeners.
pub fn add_default_listener(properties: &mut Vec<Property>) {
    if !properties.iter().any(|it| it.name == "listeners" || it.name == "advertised.listeners") {
        let (name, value) = ("listeners".into(), "PLAINTEXT://:9092".into());
        properties.push(Property { name, value, raw: String::new(), origin: Origin::Default });
    }
}

/// Returns the settings in the text of the file `file`, which has the format of `java.util.Properties`.
pub fn read_properties(file: &str, text: &str) -> Vec<Property> {
    let text = text.replace("\r\n", "\n");
    let mut lines = text.split(['\n', '\r']).map(|line| line.trim_start_matches(BLANKS)).zip(1..);
    let mut all = Vec::new();
    while let Some((first, number)) = lines.next() {
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }
        let (mut line, mut part) = (first.to_owned(), first);
        while (part.len() - part.trim_end_matches('\\').len()) % 2 == 1 {
            line.pop();
            part = lines.next().map_or("", |(next, _)| next);
            line.push_str(part);
        }
        let (name, raw) = split(&line);
        let (name, value) = (unescape(name), unescape(raw).trim().to_owned());
        all.push(Property { name, value, raw: raw.into(), origin: Origin::File(file.into(), number) });
    }
    all
}

/// Splits a line at the first `=`, `:` or blank that is not escaped.
fn split(line: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = line.find(|c: char| {
        let ends = !is_escaped && (c == '=' || c == ':' || BLANKS.contains(&c));
        is_escaped = !is_escaped && c == '\\';
        ends
    });
    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANKS);
    (name, rest.strip_prefix(['=', ':']).unwrap_or(rest))
}

pub(super) fn unescape(text: &str) -> String {
    let mut units = Vec::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let plain = match (c == '\\').then(|| chars.next()).flatten() {
            None => c,
            Some('t') => '\t',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('f') => '\x0c',
            Some('u') => match chars.as_str().get(..4).and_then(|hex| u16::from_str_radix(hex, 16).ok()) {
                Some(unit) => {
                    units.push(unit);
                    chars.nth(3);
                    continue;
                }
                None => 'u',
            },
            Some(other) => other,
        };
        units.extend_from_slice(plain.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16_lossy(&units)
}
