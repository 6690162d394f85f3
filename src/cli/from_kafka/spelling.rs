//! Gives each setting the text that Kafka would read, and refuses those of which that is not certain.

use super::classes::{self, Class};
use super::properties::{Property, read_properties, unescape};
use super::translation::Translation;
use highwater_config::layers::Origin;

const ENV_PROVIDER: &str = "org.apache.kafka.common.config.provider.EnvVarConfigProvider";
/// The most references to providers that one value may have.
const REFERENCES_MAX: usize = 64;

/// The variables that the scripts of an image read whole, and do not write into the file.
const OF_SCRIPTS: [&str; 2] = ["create.topics", "opts"];

/// The translated settings for which an empty value means the same as none, or is judged by a later step.
const MAY_BE_EMPTY: [&str; 15] = [
    "advertised.host.name",
    "advertised.listeners",
    "allow.everyone.if.no.acl.found",
    "authorizer.class.name",
    "broker.rack",
    "controller.listener.names",
    "controller.quorum.bootstrap.servers",
    "controller.quorum.voters",
    "host.name",
    "listeners",
    "process.roles",
    "ssl.keystore.location",
    "ssl.truststore.location",
    "super.users",
    "zookeeper.connect",
];

/// `env` has the variables that a provider may read.
pub(super) fn read_as_kafka(out: &mut Translation, env: &[(String, String)]) {
    let mut all = std::mem::take(&mut out.rest);
    for property in &mut all {
        property.value = text_of(property);
    }
    let providers = env_providers(&all);
    // Only the last of several settings with one name counts.
    let mut names = std::collections::BTreeSet::new();
    for mut property in all.into_iter().rev() {
        let is_last = names.insert(property.name.clone());
        match is_last.then(|| check(&mut property, &providers, env).err()).flatten() {
            Some(why) => out.refuse(&property, why),
            None => out.rest.push(property),
        }
    }
    out.rest.reverse();
    out.problems.reverse();
}

/// An image writes each variable as a line of a properties file, so the value of a variable has escapes too.
fn lines_of(property: &Property) -> Vec<Property> {
    read_properties("", &format!("name={}", property.raw))
}

fn text_of(property: &Property) -> String {
    let text = match property.origin {
        Origin::Default => return property.value.clone(),
        Origin::Environment(_) if OF_SCRIPTS.contains(&&*property.name) => property.raw.clone(),
        Origin::Environment(_) => unescape(&lines_of(property)[0].raw),
        _ => unescape(&property.raw),
    };
    trim(&text).into()
}

/// Trims as Java does, which keeps a no-break space.
fn trim(text: &str) -> &str {
    text.trim_matches(|c| c <= ' ')
}

fn check(
    property: &mut Property,
    providers: &[String],
    env: &[(String, String)],
) -> Result<(), &'static str> {
    let matters = |name: &str| matches!(classes::of(name), Class::Translated | Class::Refused);
    if matches!(property.origin, Origin::Environment(_)) {
        let backslashes = property.raw.len() - property.raw.trim_end_matches('\\').len();
        if backslashes % 2 == 1 && !matches!(classes::of(&property.name), Class::Unknown) {
            return Err("ends with a backslash, so Kafka would join the next variable to it; write two");
        }
        let further = lines_of(property).split_off(1);
        let is_cut = !further.is_empty() && matches!(classes::of(&property.name), Class::Translated);
        if is_cut || further.iter().any(|line| matters(&line.name)) {
            return Err(
                "has several lines, which Kafka would read as several settings; write it on one line",
            );
        }
    }
    if !matches!(classes::of(&property.name), Class::Translated) {
        return Ok(());
    }
    property.value = resolve(&property.value, providers, env).ok_or(
        "refers to a config provider; write the value itself. Only the image resolves a reference, and only to a \
         variable that is set, through an EnvVarConfigProvider without parameters in `config.providers`",
    )?;
    if !property.raw.is_ascii() || property.value.trim() != property.value {
        return Err(
            "has a no-break space or another character outside ASCII, which Kafka may read as a different one; \
             remove it, or write a letter as an escape such as \\u00fc",
        );
    }
    let is_of_login = property.name.starts_with("sasl.") || property.name == "ssl.principal.mapping.rules";
    match &*property.name {
        name if !property.value.is_empty() || is_of_login || MAY_BE_EMPTY.contains(&name) => Ok(()),
        "log.cleanup.policy" => Err(
            "is empty, with which Kafka keeps all records whatever a topic's retention is, and there is no such \
             policy here; to keep records by default, set it to `delete`, and `log.retention.ms` and \
             `log.retention.bytes` to -1",
        ),
        _ => Err("has no value; give it one, or remove it"),
    }
}

/// Returns the names of the providers that read any variable.
fn env_providers(all: &[Property]) -> Vec<String> {
    let last = |name: &str| all.iter().rfind(|it| it.name == name);
    let reads_variables = |provider: &&str| {
        let parameter = format!("config.providers.{provider}.param.");
        last(&format!("config.providers.{provider}.class")).is_some_and(|it| it.value == ENV_PROVIDER)
            && all.iter().all(|it| !it.name.starts_with(&parameter))
    };
    let named = last("config.providers").into_iter().flat_map(Property::items).take(REFERENCES_MAX);
    named.filter(reads_variables).map(str::to_owned).collect()
}

/// Replaces each `${provider:variable}`. Returns `None` if some reference remains.
fn resolve(mut text: &str, providers: &[String], env: &[(String, String)]) -> Option<String> {
    let mut out = String::new();
    for _ in 0..=REFERENCES_MAX {
        let found = text.split_once("${").and_then(|(before, rest)| Some((before, rest.split_once('}')?)));
        let Some((before, (inside, after))) = found else { return Some(trim(&(out + text)).into()) };
        out += before;
        match inside.split_once(':') {
            // A mapping rule names a group of its pattern in this way.
            None => out += &format!("${{{inside}}}"),
            Some((provider, variable)) => {
                providers.iter().find(|known| *known == provider)?;
                out += &env.iter().find(|(name, _)| name == variable)?.1;
            }
        }
        text = after;
    }
    None
}
