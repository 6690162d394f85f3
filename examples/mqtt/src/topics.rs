//! MQTT's topic names and filters (section 4.7 of the standard), and their names in ACLs.

use highwater::Session;
use highwater::api::{KeyFilter, Operation, Resource};

use crate::commands::Filter;

/// The longest topic, filter or client id. A session's progress names up to 256 topics, and has to fit into a command.
pub const NAME_BYTES_MAX: usize = 8 << 10;

pub fn is_name(topic: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&topic.len()) && !topic.contains(['+', '#', '\0'])
}

pub fn is_filter(filter: &str) -> bool {
    let is_level = |level: &str| level == "+" || !level.contains(['+', '#']);
    filter == "#"
        || !filter.is_empty() && filter.strip_suffix("/#").unwrap_or(filter).split('/').all(is_level)
}

/// No Kafka topic has a colon in its name, so a right on one side gives none on the other.
pub fn acl_name(name: &str) -> String {
    format!("mqtt:{name}")
}

pub fn may_publish(session: &Session, topic: &str) -> bool {
    session.is_allowed(Operation::Write, Resource::Topic(&acl_name(topic)))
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

/// A session's filters are sorted by this, so that a message is compared only to those with wildcards and to one more.
fn order(filter: &str) -> (bool, &str) {
    (prefix(filter).is_none(), filter)
}

pub fn sort(filters: &mut [Filter]) {
    filters.sort_unstable_by(|one, other| order(&one.text).cmp(&order(&other.text)));
}

fn place(filters: &[Filter], filter: &str) -> Result<usize, usize> {
    let wanted = order(filter);
    filters.binary_search_by(|known| order(&known.text).cmp(&wanted))
}

pub fn insert(filters: &mut Vec<Filter>, filter: Filter) {
    match place(filters, &filter.text) {
        Ok(at) => filters[at] = filter,
        Err(at) => filters.insert(at, filter),
    }
}

pub fn find<'a>(filters: &'a [Filter], filter: &str) -> Option<&'a Filter> {
    place(filters, filter).ok().map(|at| &filters[at])
}

pub fn remove(filters: &mut Vec<Filter>, filter: &str) -> Option<Filter> {
    place(filters, filter).ok().map(|at| filters.remove(at))
}

pub fn matching<'a>(filters: &'a [Filter], topic: &str) -> impl Iterator<Item = &'a Filter> {
    let (wild, exact) = filters.split_at(filters.partition_point(|filter| prefix(&filter.text).is_some()));
    let same = exact.binary_search_by(|known| known.text.as_str().cmp(topic)).ok().map(|at| &exact[at]);
    wild.iter().filter(move |filter| matches(&filter.text, topic)).chain(same)
}

/// Returns the keys of the records that may match.
pub fn keys(filter: &str) -> Vec<KeyFilter> {
    match prefix(filter) {
        None => vec![KeyFilter::Exact(filter.into())],
        Some("") => vec![KeyFilter::Prefix(Vec::new())],
        Some(parent) => vec![KeyFilter::Exact(parent.into()), KeyFilter::Prefix(format!("{parent}/").into())],
    }
}
