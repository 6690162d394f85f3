//! Stores the ACLs of a cluster and authorizes clients against them. This module is pure.
//!
//! The rules are those of Kafka's StandardAuthorizer (KIP-801):
//!
//! - If a DENY ACL matches the request, access is refused.
//! - Otherwise, if an ALLOW ACL matches, access is granted.
//! - If the resource has no ACLs at all, the `allow_if_no_acl` setting decides.
//! - In all other cases, access is refused.
//!
//! A check looks up the resource's name in a trie once, and does not allocate.

use std::fmt;
use std::hash::{DefaultHasher, Hasher as _};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdSet;

use super::acl::{Acl, AclFilter, Operation, Pattern, Permission, Resource, ResourceType, WILDCARD};
use super::trie::Trie;

/// The principal that matches every client.
const EVERYONE: &str = "User:*";
/// The lookup key reserved for the wildcard principal [`EVERYONE`]. It sorts before all other keys.
const EVERYONE_KEY: u64 = 0;

/// A client to which ACLs apply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subject {
    /// The client's principals, each with its key. The ACLs of all of them apply.
    principals: Vec<(String, u64)>,
    host: IpAddr,
    allow_if_no_acl: bool,
}

impl Subject {
    /// Describes a client that is connected as `user` from `host`. If `allow_if_no_acl` is set, the client may use any
    /// resource that no ACL covers.
    pub fn new(user: &str, host: IpAddr, allow_if_no_acl: bool) -> Self {
        Self { principals: Vec::new(), host: host.to_canonical(), allow_if_no_acl }.also_named(user)
    }

    /// Adds another spelling of the user's name. A deny for either name overrides an allow for the other.
    #[doc(hidden)]
    pub fn also_named(mut self, user: &str) -> Self {
        let principal = format!("User:{user}");
        let key = key_of(&principal);
        self.principals.push((principal, key));
        self
    }

    /// Returns the form in which a setting stores the subject. Each principal follows its length, since it can be any text.
    #[doc(hidden)]
    pub fn to_setting(&self) -> String {
        let principals = self.principals.iter().map(|(name, _)| format!("{} {name}", name.len()));
        format!("{} {} {}", self.host, self.allow_if_no_acl, String::from_iter(principals))
    }

    /// See [`Self::to_setting`].
    #[doc(hidden)]
    pub fn from_setting(text: &str) -> Option<Self> {
        let mut words = text.splitn(3, ' ');
        let (host, allow_if_no_acl) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        let (mut rest, mut principals) = (words.next()?, Vec::new());
        while !rest.is_empty() {
            let (len, after) = rest.split_once(' ')?;
            let (name, after) = after.split_at_checked(len.parse().ok()?)?;
            principals.push((name.to_owned(), key_of(name)));
            rest = after;
        }
        Some(Self { principals, host, allow_if_no_acl })
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (principal, _)) in self.principals.iter().enumerate() {
            write!(f, "{}{principal:?} ", if at > 0 { "alias " } else { "" })?;
        }
        write!(f, "at {}", self.host)
    }
}

/// Returns a hash of the principal. Rules are sorted and searched by this key. Different principals may have the same
/// key.
fn key_of(principal: &str) -> u64 {
    if principal == EVERYONE {
        return EVERYONE_KEY;
    }
    let mut hasher = DefaultHasher::new();
    hasher.write(principal.as_bytes());
    hasher.finish() | 1
}

/// An ACL, preprocessed for authorization checks.
#[derive(Clone, PartialEq)]
struct AclRule {
    key: u64,
    /// The client address to which the rule applies; `None` matches every host.
    host: Option<IpAddr>,
    /// Bit set of the operations that the ACL allows or denies, including implied operations.
    operations: u16,
    acl: Arc<Acl>,
}

impl AclRule {
    fn new(acl: Arc<Acl>) -> Self {
        use Operation::*;
        let host = acl.host.parse().ok().map(|host: IpAddr| host.to_canonical());
        let operations = match (acl.permission, acl.operation) {
            _ if host.is_none() && acl.host != WILDCARD => 0,
            (_, All) => u16::MAX,
            (Permission::Allow, Read | Write | Delete | Alter) => acl.operation.bit() | Describe.bit(),
            (Permission::Allow, AlterConfigs) => AlterConfigs.bit() | DescribeConfigs.bit(),
            (_, operation) => operation.bit(),
        };
        Self { key: key_of(&acl.principal), host, operations, acl }
    }
}

/// The literal and prefixed ACL rules for one resource name, each sorted by a hash of the principal.
#[derive(Clone, PartialEq, Default)]
struct AclRules {
    literal: Vec<AclRule>,
    prefixed: Vec<AclRule>,
}

/// An authorization check in progress. The `u16` fields are bit sets of operations.
struct AclCheck<'a> {
    subject: &'a Subject,
    wanted: u16,
    allowed: u16,
    denied: u16,
    is_covered: bool,
}

impl AclCheck<'_> {
    #[inline]
    fn consider(&mut self, rules: &[AclRule]) {
        if rules.is_empty() {
            return;
        }
        self.is_covered = true;
        self.consider_first(rules, EVERYONE, EVERYONE_KEY);
        for (principal, key) in &self.subject.principals {
            self.consider_first(&rules[rules.partition_point(|rule| rule.key < *key)..], principal, *key);
        }
    }

    /// Considers the rules of one principal, which are at the start of `rules`.
    #[inline]
    fn consider_first(&mut self, rules: &[AclRule], principal: &str, key: u64) {
        for rule in rules.iter().take_while(|rule| rule.key == key) {
            if rule.operations & self.wanted != 0
                && rule.host.is_none_or(|only| only == self.subject.host)
                && (key == EVERYONE_KEY || rule.acl.principal == principal)
            {
                match rule.acl.permission {
                    Permission::Allow => self.allowed |= rule.operations,
                    Permission::Deny => self.denied |= rule.operations,
                }
            }
        }
    }
}

/// A set of ACLs. Clones share their memory.
#[derive(Clone, Default)]
pub struct Acls {
    all: OrdSet<Arc<Acl>>,
    /// One trie per resource type, which maps resource names to their rules. The wildcard name is stored as the empty
    /// prefix.
    index: Arc<[Trie<AclRules>; ResourceType::ALL.len()]>,
}

impl Acls {
    /// Returns the number of ACLs.
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether there are no ACLs.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether `subject` may perform `operation` on `resource`.
    pub fn allows(&self, subject: &Subject, operation: Operation, resource: Resource<'_>) -> bool {
        self.allowed(subject, operation.bit(), resource) != 0
    }

    /// Returns the operations in `wanted` that `subject` may perform on `resource`. `wanted` and the result are bit
    /// sets.
    pub fn allowed(&self, subject: &Subject, wanted: u16, resource: Resource<'_>) -> u16 {
        let (resource_type, name) = resource.parts();
        let mut decision = AclCheck { subject, wanted, allowed: 0, denied: 0, is_covered: false };
        self.index[slot_of(resource_type)].walk(name.as_bytes(), |rules, is_whole| {
            decision.consider(&rules.prefixed);
            if is_whole {
                decision.consider(&rules.literal);
            }
        });
        if subject.allow_if_no_acl && !decision.is_covered {
            return wanted;
        }
        wanted & decision.allowed & !decision.denied
    }

    /// Whether `subject` may write to at least one topic, which need not exist (KIP-679).
    pub fn allows_any_write(&self, subject: &Subject) -> bool {
        let allows = |name: &str| self.allows(subject, Operation::Write, Resource::Topic(name));
        // No topic has a NUL in its name, so this name stands for those that no longer prefix covers.
        let allows_below = |prefix: &str| allows(&format!("{prefix}\0"));
        let principals = subject.principals.iter().map(|(principal, _)| principal.as_str());
        let own = principals.chain([EVERYONE]).flat_map(|principal| self.of(Some(principal)));
        allows_below("")
            || own.filter(|acl| acl.resource_type == ResourceType::Topic).any(|acl| match acl.pattern {
                Pattern::Literal => allows(&acl.name),
                Pattern::Prefixed => allows_below(&acl.name),
            })
    }

    /// Returns the ACLs that `filter` selects, in ascending order.
    pub fn matching<'a>(&'a self, filter: &'a AclFilter) -> impl Iterator<Item = &'a Acl> {
        self.of(filter.principal.as_deref()).filter(|acl| filter.matches(acl))
    }

    /// Returns the ACLs of `principal`, or all ACLs if it is `None`.
    fn of<'a>(&'a self, principal: Option<&'a str>) -> impl Iterator<Item = &'a Acl> {
        let first = Arc::new(Acl {
            principal: principal.unwrap_or_default().to_owned(),
            resource_type: ResourceType::ALL[0],
            name: String::new(),
            pattern: Pattern::ALL[0],
            host: String::new(),
            operation: Operation::ALL[0],
            permission: Permission::ALL[0],
        });
        let from_first = self.all.range(first..).map(Arc::as_ref);
        from_first.take_while(move |acl| principal.is_none_or(|principal| acl.principal == principal))
    }

    /// Adds an ACL, unless it is in the set.
    pub fn insert(&mut self, acl: Acl) {
        let acl = Arc::new(acl);
        if self.all.insert(acl.clone()).is_none() {
            let new = AclRule::new(acl.clone());
            self.update(&acl, |rules| rules.insert(rules.partition_point(|rule| rule.key < new.key), new));
        }
    }

    /// Removes an ACL, if it is in the set.
    pub fn remove(&mut self, acl: &Acl) {
        if self.all.remove(acl).is_some() {
            let key = key_of(&acl.principal);
            self.update(acl, |rules| {
                let first = rules.partition_point(|rule| rule.key < key);
                let at =
                    rules[first..].iter().position(|rule| *rule.acl == *acl).expect("every ACL has a rule");
                rules.remove(first + at);
            });
        }
    }

    /// Finds the list of rules in which `acl` belongs, and calls `change` on that list.
    fn update(&mut self, acl: &Acl, change: impl FnOnce(&mut Vec<AclRule>)) {
        let (name, pattern) =
            if acl.is_wildcard() { ("", Pattern::Prefixed) } else { (&*acl.name, acl.pattern) };
        let trie = &mut Arc::make_mut(&mut self.index)[slot_of(acl.resource_type)];
        trie.update(name.as_bytes(), |rules| match pattern {
            Pattern::Literal => change(&mut rules.literal),
            Pattern::Prefixed => change(&mut rules.prefixed),
        });
    }
}

fn slot_of(resource_type: ResourceType) -> usize {
    resource_type as usize - ResourceType::ALL[0] as usize
}

impl FromIterator<Acl> for Acls {
    fn from_iter<I: IntoIterator<Item = Acl>>(all: I) -> Self {
        let mut acls = Self::default();
        all.into_iter().for_each(|acl| acls.insert(acl));
        acls
    }
}

impl PartialEq for Acls {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

impl fmt::Debug for Acls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all.fmt(f)
    }
}
