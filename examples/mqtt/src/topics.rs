//! MQTT's topic names and filters (section 4.7 of the standard), and their names in ACLs.

use highwater::Session;
use highwater::api::{KeyFilter, Operation, Resource};

/// The longest topic, filter or client id.
pub const NAME_BYTES_MAX: usize = 512;

pub fn is_name(topic: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&topic.len()) && !topic.contains(['+', '#', '\0'])
}

/// No Kafka topic has a colon in its name, so a right on one side gives none on the other.
pub fn acl_name(name: &str) -> String {
    format!("mqtt:{name}")
}

pub fn may_publish(session: &Session, topic: &str) -> bool {
    is_name(topic) && session.is_allowed(Operation::Write, Resource::Topic(&acl_name(topic)))
}

pub fn matches(filter: &str, topic: &str) -> bool {
    if filter == topic {
        return true;
    }
    if topic.starts_with('$') && !filter.starts_with('$') {
        return false;
    }
    let mut levels = topic.split('/');
    for wanted in filter.split('/') {
        if wanted == "#" {
            return true;
        }
        if !levels.next().is_some_and(|level| wanted == "+" || wanted == level) {
            return false;
        }
    }
    levels.next().is_none()
}

/// Returns what all topics begin with that a filter with wildcards matches. `a/#` also matches `a`.
pub fn prefix(filter: &str) -> Option<&str> {
    let (before, _) = filter.split_once(['+', '#'])?;
    Some(before.strip_suffix('/').unwrap_or(before))
}

/// Returns the keys of the records that may match.
pub fn keys(filter: &str) -> Vec<KeyFilter> {
    match prefix(filter) {
        None => vec![KeyFilter::Exact(filter.into())],
        Some("") => vec![KeyFilter::Prefix(Vec::new())],
        Some(parent) => vec![KeyFilter::Exact(parent.into()), KeyFilter::Prefix(format!("{parent}/").into())],
    }
}
