//! The topic names that members subscribe to. Members with equal names share them. This module is pure.
//!
//! Each stored member lists its names, as long as the whole group then fits into an entry of the metadata log. In a
//! larger group only the first member with a set of names lists them. The others store one name that no topic can have,
//! which refers to the set by its digest. A coordinator of an older release takes such a member for subscribed to no
//! topic until it hears from the member, which sends its names again whenever its coordinator has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;
use std::sync::Arc;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::groups::GROUP_BYTES_MAX;
use highwater_metadata::groups::consumer::ConsumerGroup;
use siphasher::sip128::{Hasher128 as _, SipHasher24};

use super::LiveConsumerGroup;

/// The start of a stored reference to a set of names. The set's digest follows in hexadecimal.
const REFERENCE: &str = "same topics as ";

/// The topic names of a subscription.
#[derive(Debug, Default)]
pub struct SubscribedNames {
    pub all: BTreeSet<String>,
    /// Identifies the set; 0 for the empty set.
    pub digest: u128,
    /// An upper bound of the encoded length, in bytes.
    pub weight: usize,
}

impl SubscribedNames {
    fn new(mut all: BTreeSet<String>) -> Self {
        all.retain(|name| !name.starts_with(REFERENCE));
        let mut hasher = SipHasher24::new();
        for name in &all {
            hasher.write(name.as_bytes());
            // UTF-8 never has this byte.
            hasher.write_u8(0xff);
        }
        let digest = if all.is_empty() { 0 } else { hasher.finish128().as_u128() };
        Self { digest, weight: all.iter().map(|name| name.len() + 3).sum(), all }
    }

    fn reference(&self) -> BTreeSet<String> {
        std::iter::once(format!("{REFERENCE}{:032x}", self.digest)).collect_tree()
    }
}

/// Returns the digest that a member's stored names refer to, or `None` if they are no reference.
pub fn referenced_digest(stored: &BTreeSet<String>) -> Option<u128> {
    u128::from_str_radix(stored.first().filter(|_| stored.len() == 1)?.strip_prefix(REFERENCE)?, 16).ok()
}

/// Returns the names of each member of a stored group, in the order of the members.
pub fn resolve(group: &ConsumerGroup) -> Vec<Arc<SubscribedNames>> {
    let mut sets = BTreeMap::new();
    let mut digest_of = |stored: &BTreeSet<String>| {
        let names = SubscribedNames::new(stored.clone());
        sets.entry(names.digest).or_insert_with(|| Arc::new(names)).digest
    };
    let stored = group.members.values().map(|member| &member.topics);
    let digests: Vec<u128> =
        stored.map(|names| referenced_digest(names).unwrap_or_else(|| digest_of(names))).collect();
    // An older release may have removed the member that listed the names.
    digests.iter().map(|digest| sets.get(digest).cloned().unwrap_or_default()).collect()
}

impl LiveConsumerGroup {
    /// Subscribes a member to `topics`. Returns whether that is a change.
    pub(super) fn subscribe(&mut self, id: &str, topics: BTreeSet<String>) -> bool {
        let names = SubscribedNames::new(topics);
        if names.digest == self.members[id].names.digest {
            return false;
        }
        let equal = self.members.values().find(|member| member.names.digest == names.digest);
        let names = equal.map_or_else(|| Arc::new(names), |member| member.names.clone());
        let member = self.members.get_mut(id).expect("the caller found or added it");
        Arc::make_mut(&mut member.persistent).topics.clone_from(&names.all);
        member.names = names;
        self.unsaved.add(id);
        true
    }

    /// Decides which members store their names and which store a reference. Call this whenever members have changed.
    pub(super) fn deduplicate_names(&mut self) {
        let referring = self.members.values().filter(|member| member.stores_names_by_reference());
        let saved: usize = referring.map(|member| member.names.weight).sum();
        // Sharing ends only well below the limit, so that a group near it is not rewritten again and again.
        let limit = if saved > 0 { GROUP_BYTES_MAX / 2 } else { GROUP_BYTES_MAX };
        let is_crowded = self.weight() + saved > limit;
        let mut listed = BTreeSet::new();
        for (id, member) in self.members.iter_mut() {
            let names = &member.names;
            let stores_names_by_reference =
                is_crowded && names.weight > 4 * REFERENCE.len() && !listed.insert(names.digest);
            if stores_names_by_reference != member.stores_names_by_reference() {
                Arc::make_mut(&mut member.persistent).topics =
                    if stores_names_by_reference { names.reference() } else { names.all.clone() };
                self.unsaved.add(id);
            }
        }
    }

    /// Returns each distinct set of names once.
    pub(super) fn distinct_names(&self) -> impl Iterator<Item = &SubscribedNames> {
        let mut seen = BTreeSet::new();
        self.members.values().map(|member| &*member.names).filter(move |names| seen.insert(names.digest))
    }
}
