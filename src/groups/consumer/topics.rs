//! The topics to which the members of a group are subscribed, by name or by pattern.
//!
//! This module is pure.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{Revision, TopicId};
use highwater_shards::time::Instant;
use regex::bytes::{Regex, RegexBuilder};

use super::names::SubscribedNames;
use highwater_metadata::collect::Collect as _;
use highwater_metadata::groups::consumer::ConsumerMember;
use highwater_metadata::image::Image;
use highwater_metadata::patterns::Dialect;
use highwater_metadata::security::acl::{Operation, Resource};
use highwater_metadata::security::authorizer::Subject;

/// Interval at which regex subscriptions are matched against new topics.
const REGEX_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum size of a compiled pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 1024 * 1024;

/// Whether the text is a valid pattern.
pub fn is_pattern(text: &str) -> bool {
    compile(text).is_some()
}

/// Compiles a pattern that must match the whole name of a topic. Returns `None` if it is not valid.
pub fn compile(pattern: &str) -> Option<Regex> {
    let build = |text: &str| {
        // Names of topics are ASCII, and so are the classes of RE2, whose syntax this is.
        RegexBuilder::new(text).unicode(false).size_limit(PATTERN_BYTES_MAX).build().ok()
    };
    let pattern = Dialect::Re2.translate(pattern);
    // On its own it must be valid, too: `a)(b` is so only between brackets.
    build(&pattern)?;
    build(&format!(r"\A(?:{pattern})\z"))
}

/// A member's permissions on the topics that match its regex subscription. A matching topic is not assigned to the
/// member if the member lacks permission for it.
#[derive(Debug, Default, PartialEq)]
pub enum TopicPermissions {
    /// The member has not yet sent a heartbeat to this coordinator, so its ACLs cannot be checked. If the cluster has
    /// ACLs, the member keeps the topics already assigned to it, but its regex adds no others.
    #[default]
    Unknown,
    All,
    /// A topic is assigned to the member only if the ACLs grant `Describe` on the topic. The `Subject` is the client
    /// identity that the ACLs are checked against.
    Of(Arc<Subject>),
}

/// What decides a member's topics.
#[derive(Clone, Copy)]
pub struct MemberSubscription<'a> {
    pub id: &'a str,
    pub persistent: &'a ConsumerMember,
    pub names: &'a SubscribedNames,
    pub permissions: &'a TopicPermissions,
}

/// A set of topics, as a sorted vector.
#[derive(PartialEq, Eq, Debug, Default)]
pub struct TopicSet(Vec<TopicId>);

impl TopicSet {
    pub fn contains(&self, topic: TopicId) -> bool {
        self.0.binary_search(&topic).is_ok()
    }
}

impl FromIterator<TopicId> for TopicSet {
    fn from_iter<I: IntoIterator<Item = TopicId>>(topics: I) -> Self {
        Self(topics.into_iter().collect_distinct())
    }
}

/// A key that is equal only for members with equal topics.
type SubscriptionKind<'a> = (u128, &'a str, Option<&'a str>);

#[derive(Debug, Default)]
pub struct SubscribedTopics {
    /// The partition count of each existing topic that at least one member subscribes to.
    pub all: BTreeMap<TopicId, u32>,
    /// The metadata revision from which `all` was computed.
    revision: Revision,
    patterns: BTreeMap<String, TopicSet>,
    /// The earliest time of the next refresh of regex subscriptions. A refresh matches each regex against all topics.
    regex_refresh_at: Instant,
    /// For each member id, the topics that match the member's regex and that the ACLs allow. A member has no entry if
    /// the ACLs allow every matching topic.
    restricted: BTreeMap<String, TopicSet>,
}

impl SubscribedTopics {
    /// Whether the metadata has changed since [`Self::all`] was computed.
    pub fn is_stale(&self, image: &Image) -> bool {
        self.revision != image.revision
    }

    /// Resolves the subscriptions against the current metadata. Returns whether the result changed.
    pub fn look_up<'a>(
        &mut self,
        now: Instant,
        image: &Image,
        members: impl Iterator<Item = MemberSubscription<'a>> + Clone,
    ) -> bool {
        let mut matched = std::mem::take(&mut self.patterns);
        let is_due = now >= self.regex_refresh_at;
        let mut is_current = true;
        for pattern in members.clone().map(|member| &member.persistent.pattern) {
            if pattern.is_empty() || self.patterns.contains_key(pattern) {
                continue;
            }
            let topics = if !is_due && let Some(topics) = matched.get_mut(pattern) {
                is_current = false;
                std::mem::take(topics)
            } else {
                self.regex_refresh_at = now + REGEX_REFRESH_INTERVAL;
                matches(image, pattern)
            };
            self.patterns.insert(pattern.clone(), topics);
        }
        let restrict = |MemberSubscription { id, persistent, permissions, .. }| {
            self.restrict(image, persistent, permissions).map(|topics| (id.to_owned(), topics))
        };
        let restricted: BTreeMap<_, _> = members.clone().filter_map(restrict).collect_tree();
        let have_rights_changed = restricted != self.restricted;
        self.restricted = restricted;
        let mut all = BTreeMap::new();
        for &id in self.by_kind(image, members).values().flat_map(|topics| &topics.0) {
            if let Some(topic) = image.topic_by_id(id) {
                all.insert(id, u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX));
            }
        }
        if is_current {
            self.revision = image.revision;
        }
        let has_changed = all != self.all || have_rights_changed;
        self.all = all;
        has_changed
    }

    /// Filters the topics that match the member's regex by the member's permissions (`permissions`), and returns the
    /// permitted topics. Returns `None` if no filtering is needed, because every matching topic is permitted.
    fn restrict(
        &self,
        image: &Image,
        member: &ConsumerMember,
        permissions: &TopicPermissions,
    ) -> Option<TopicSet> {
        let (matching, acls) = (self.patterns.get(&member.pattern)?, &image.security.acls);
        let may_get = |id: &TopicId| match permissions {
            TopicPermissions::All => true,
            TopicPermissions::Unknown => acls.is_empty() || member.target.contains_key(id),
            TopicPermissions::Of(subject) => image.topic_by_id(*id).is_some_and(|topic| {
                image.allows(subject, Operation::Describe, Resource::Topic(&topic.name))
            }),
        };
        (!matching.0.iter().all(may_get)).then(|| matching.0.iter().copied().filter(may_get).collect())
    }

    /// Makes [`Self::is_stale`] true.
    pub fn invalidate(&mut self) {
        self.revision = Revision::default();
    }

    fn kind<'a>(&self, member: MemberSubscription<'a>) -> SubscriptionKind<'a> {
        (
            member.names.digest,
            &member.persistent.pattern,
            self.restricted.contains_key(member.id).then_some(member.id),
        )
    }

    /// Looks equal subscriptions up only once.
    fn by_kind<'a>(
        &self,
        image: &Image,
        members: impl Iterator<Item = MemberSubscription<'a>>,
    ) -> BTreeMap<SubscriptionKind<'a>, Rc<TopicSet>> {
        let mut known = BTreeMap::new();
        for member in members {
            known.entry(self.kind(member)).or_insert_with(|| Rc::new(self.of(image, member)));
        }
        known
    }

    /// Returns [`Self::of`] for each member.
    pub fn of_each<'a>(
        &self,
        image: &Image,
        members: impl Iterator<Item = MemberSubscription<'a>> + Clone,
    ) -> Vec<Rc<TopicSet>> {
        let known = self.by_kind(image, members.clone());
        members.map(|member| Rc::clone(&known[&self.kind(member)])).collect()
    }

    /// Returns the existing topics that `member` subscribes to.
    pub fn of(&self, image: &Image, member: MemberSubscription<'_>) -> TopicSet {
        let named = member.names.all.iter().filter_map(|name| image.topic(name)).map(|topic| topic.id);
        let matching =
            self.restricted.get(member.id).or_else(|| self.patterns.get(&member.persistent.pattern));
        named.chain(matching.into_iter().flat_map(|topics| &topics.0).copied()).collect()
    }
}

fn matches(image: &Image, pattern: &str) -> TopicSet {
    let Some(regex) = compile(pattern) else { return TopicSet::default() };
    image.topics().filter(|topic| regex.is_match(topic.name.as_bytes())).map(|topic| topic.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn g17_a_pattern_matches_whole_names() {
        let is_match = |pattern: &str, name: &str| compile(pattern).unwrap().is_match(name.as_bytes());
        assert!(is_match("orders-.*", "orders-eu") && is_match(r"a|b\d", "b7") && is_match("", ""));
        assert!(!is_match("orders", "orders-eu") && !is_match("a|b", "ab") && !is_match("b", "ab"));
        for invalid in ["(", "a)(b", "[", "*", "(a{1000}){1000}"] {
            assert!(compile(invalid).is_none(), "{invalid}");
        }
    }

    /// The expected results are those of RE2/J 1.8, which Kafka uses.
    #[test]
    fn a_pattern_means_what_it_means_in_re2() {
        for (pattern, name, is_match) in [
            (r"\Qa.b\E-.*", "a.b-1", true),
            (r"\Qa.b\E", "axb", false),
            (r"\Qa.b", "a.b", true),
            (r"[\w-.]+", "a-b.c", true),
            (r"[\d--]", "-", true),
            (r"\pL+\p{Nd}", "ab1", true),
            (r"\p{Lu}\PL", "A1", true),
            ("[a-z&&b]", "a", true),
            ("[a-c--b]", "b", true),
            ("[a~~a]", "a", true),
            ("[[a]b]", "a", false),
            ("[[:alpha:]_]+", "a_", true),
            (r"\<a", "a", false),
            ("[]a][^]a]", "ab", true),
            ("(?i)A", "a", true),
        ] {
            let found = compile(pattern).map(|regex| regex.is_match(name.as_bytes()));
            assert_eq!(found, Some(is_match), "{pattern}");
        }
        for invalid in [r"\p{Alpha}", "\\", r"\p", "[[:"] {
            assert!(compile(invalid).is_none(), "{invalid}");
        }
    }
}
