//! The cluster's users and access control lists (ACLs). They are part of the cluster metadata, which every shard can
//! read. This module does no I/O.
//!
//! - [`users`]: SCRAM credentials
//! - [`acl`]: one ACL, and the filters that select ACLs
//! - [`authorizer`]: all ACLs, and the decision whether a client may do something
//! - [`login`]: requests to run slow login steps, such as password checks, on another thread

pub mod acl;
pub mod authorizer;
pub mod login;
#[cfg(test)]
mod tests;
mod trie;
pub mod users;

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use self::acl::{Acl, AclFilter};
use self::authorizer::Acls;
use self::users::{Credential, Scram, User};

/// The users and ACLs of a cluster.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "StoredSecurity", into = "StoredSecurity")]
pub struct Security {
    /// The users that have a password, by name. Each has at least one credential.
    pub users: OrdMap<String, Arc<User>>,
    /// All ACLs.
    pub acls: Acls,
}

impl Security {
    /// Returns true if no superuser has a password yet. If `superusers` is empty, returns true if the cluster has no
    /// users.
    pub fn lacks_first_user(&self, superusers: &BTreeSet<String>) -> bool {
        if superusers.is_empty() {
            self.users.is_empty()
        } else {
            !superusers.iter().any(|name| self.users.contains_key(name))
        }
    }

    /// Returns a user's credential for one mechanism.
    pub fn credential(&self, user: &str, scram: Scram) -> Option<&Credential> {
        self.users.get(user)?.get(&scram)
    }
}

/// The form of [`Security`] in a snapshot.
#[derive(Serialize, Deserialize)]
struct StoredSecurity {
    users: Vec<(String, Arc<User>)>,
    acls: Vec<Acl>,
}

impl From<Security> for StoredSecurity {
    fn from(security: Security) -> Self {
        let acls = security.acls.matching(&AclFilter::default()).cloned().collect();
        Self { users: security.users.iter().map(|(name, user)| (name.clone(), user.clone())).collect(), acls }
    }
}

impl From<StoredSecurity> for Security {
    fn from(stored: StoredSecurity) -> Self {
        Self { users: stored.users.into_iter().collect(), acls: stored.acls.into_iter().collect() }
    }
}

/// A change to users or ACLs. This enum is stored on disk, so new variants must be added at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SecurityChange {
    /// A no-op that serves as a read barrier. Once a node has applied the barrier, it has applied every change that was
    /// acknowledged before the barrier was proposed.
    Barrier,
    /// Adds an ACL, unless it exists.
    CreateAcl(Acl),
    /// Deletes all ACLs that match the filter.
    DeleteAcls(AclFilter),
    /// Sets or deletes credentials of a user atomically: if one change is refused, none is made.
    AlterUser {
        /// The user's name.
        name: String,
        /// The new credential for each mechanism that changes; `None` deletes it.
        credentials: Vec<(Scram, Option<Credential>)>,
    },
    /// Creates the initial user. Does nothing unless [`Security::lacks_first_user`] is true.
    FirstUser {
        /// The user's name.
        name: String,
        /// The user's credentials.
        user: User,
        /// Guards against repeated creation: nothing happens if any of these superusers already has a password. The set
        /// is empty if the new user is not a superuser. In that case, any existing user prevents the creation.
        superusers: BTreeSet<String>,
    },
}

impl SecurityChange {
    /// Returns the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        postcard::serialize_with_flavor(self, postcard::ser_flavors::Size::default())
            .expect("counting cannot fail")
    }
}
