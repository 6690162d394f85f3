//! A single ACL, and the filters that select ACLs (KIP-11, KIP-290).
//!
//! This module is pure. Its types are stored on disk, so their encoding must stay compatible.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The resource name or host that matches any name or host.
pub const WILDCARD: &str = "*";
/// The name by which ACLs refer to the cluster, which is the only resource of type [`ResourceType::Cluster`].
pub const CLUSTER_NAME: &str = "kafka-cluster";

macro_rules! numbered {
    ($($(#[$doc:meta])* enum $type:ident { $($variant:ident = $number:literal $name:literal,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
        pub enum $type {
            $(
                #[doc = concat!("`", $name, "`, number ", $number, " in Kafka's protocol.")]
                $variant = $number,
            )*
        }

        impl $type {
            /// All values, in ascending order.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// Converts a numeric code from Kafka's protocol to a variant of this enum. Returns `None` for an unknown
            /// code.
            pub fn from_wire(number: i8) -> Option<Self> {
                Self::ALL.iter().copied().find(|value| *value as i8 == number)
            }

            /// Returns the name that is used in logs and on the command line.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    )*};
}

numbered! {
    /// The kind of thing that an ACL protects.
    enum ResourceType {
        Topic = 2 "topic",
        Group = 3 "group",
        Cluster = 4 "cluster",
        TransactionalId = 5 "transactional-id",
        DelegationToken = 6 "delegation-token",
        User = 7 "user",
    }

    /// Whether an ACL's name is a literal resource name or a prefix.
    enum Pattern {
        Literal = 3 "literal",
        Prefixed = 4 "prefixed",
    }

    /// What a client does with a resource.
    enum Operation {
        All = 2 "all",
        Read = 3 "read",
        Write = 4 "write",
        Create = 5 "create",
        Delete = 6 "delete",
        Alter = 7 "alter",
        Describe = 8 "describe",
        ClusterAction = 9 "cluster-action",
        DescribeConfigs = 10 "describe-configs",
        AlterConfigs = 11 "alter-configs",
        IdempotentWrite = 12 "idempotent-write",
        CreateTokens = 13 "create-tokens",
        DescribeTokens = 14 "describe-tokens",
        TwoPhaseCommit = 15 "two-phase-commit",
    }

    /// Whether an ACL allows or denies its operation.
    enum Permission {
        Deny = 2 "deny",
        Allow = 3 "allow",
    }
}

impl Operation {
    /// Returns the operation's bit in Kafka's bit set of authorized operations (KIP-430).
    pub const fn bit(self) -> u16 {
        1 << self as u16
    }
}

/// A resource accessed by a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource<'a> {
    /// The topic with this name, which need not exist.
    Topic(&'a str),
    /// The consumer group with this name.
    Group(&'a str),
    /// The cluster as a whole.
    Cluster,
    /// The transactional id with this name.
    TransactionalId(&'a str),
}

impl<'a> Resource<'a> {
    /// Returns the type and the name by which ACLs refer to the resource.
    pub fn parts(self) -> (ResourceType, &'a str) {
        match self {
            Self::Topic(name) => (ResourceType::Topic, name),
            Self::Group(name) => (ResourceType::Group, name),
            Self::Cluster => (ResourceType::Cluster, CLUSTER_NAME),
            Self::TransactionalId(name) => (ResourceType::TransactionalId, name),
        }
    }

    /// Returns the bit set of the operations that apply to this type of resource.
    pub fn operations(self) -> u16 {
        use Operation::*;
        let all: &[Operation] = match self {
            Self::Topic(_) => &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs],
            Self::Group(_) => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::Cluster => {
                &[Create, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite]
            }
            Self::TransactionalId(_) => &[Write, Describe, TwoPhaseCommit],
        };
        all.iter().map(|operation| operation.bit()).sum()
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parts() {
            (ResourceType::Cluster, _) => f.write_str("the cluster"),
            (kind, name) => write!(f, "{} {:?}", kind.name(), format!("{name:.255}")),
        }
    }
}

/// A rule that allows or denies a principal one operation on the matching resources. ACLs sort by principal first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Acl {
    /// The user to whom the ACL applies, written as `User:NAME`. `User:*` stands for every client.
    pub principal: String,
    /// The type of the resources.
    pub resource_type: ResourceType,
    /// The resource name, or a prefix of resource names. The literal name [`WILDCARD`] matches every resource of the
    /// type.
    pub name: String,
    /// How `name` is matched: as a literal name or as a prefix.
    pub pattern: Pattern,
    /// The client's IP address, or [`WILDCARD`]. Anything else matches no client.
    pub host: String,
    /// The operation that is allowed or denied.
    pub operation: Operation,
    /// Whether the operation is allowed or denied.
    pub permission: Permission,
}

impl Acl {
    /// Whether the ACL applies to all resources of its type.
    pub fn is_wildcard(&self) -> bool {
        self.pattern == Pattern::Literal && self.name == WILDCARD
    }

    /// Whether the ACL applies to the resource `name`, assuming that the resource type matches.
    pub fn covers(&self, name: &str) -> bool {
        match self.pattern {
            Pattern::Literal => self.name == name || self.is_wildcard(),
            Pattern::Prefixed => name.starts_with(&self.name),
        }
    }
}

/// Selects ACLs. A field that is `None` matches every value, so the default selects all.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AclFilter {
    /// The filter selects only ACLs with this principal, compared literally.
    pub principal: Option<String>,
    /// The filter selects only ACLs for this type of resource.
    pub resource_type: Option<ResourceType>,
    /// The resource name; `pattern` determines how it is compared.
    pub name: Option<String>,
    /// How `name` is compared.
    pub pattern: PatternFilter,
    /// The filter selects only ACLs with this host, compared literally.
    pub host: Option<String>,
    /// The filter selects only ACLs with exactly this operation. Implied operations do not match.
    pub operation: Option<Operation>,
    /// The filter selects only ACLs with this permission.
    pub permission: Option<Permission>,
}

/// How an [`AclFilter`] compares names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum PatternFilter {
    /// Selects the ACLs whose name equals the filter's name, whether they are literal or prefixed.
    #[default]
    Any,
    /// Treats the filter's name as a resource name, and selects all ACLs that apply to that resource.
    Match,
    /// Selects the ACLs that have this pattern type and exactly the filter's name.
    Only(Pattern),
}

impl AclFilter {
    /// Whether the filter selects `acl`.
    pub fn matches(&self, acl: &Acl) -> bool {
        fn fits<T: PartialEq>(wanted: &Option<T>, found: &T) -> bool {
            wanted.as_ref().is_none_or(|wanted| wanted == found)
        }
        let name_fits = match self.pattern {
            PatternFilter::Any => fits(&self.name, &acl.name),
            PatternFilter::Match => self.name.as_ref().is_none_or(|name| acl.covers(name)),
            PatternFilter::Only(pattern) => pattern == acl.pattern && fits(&self.name, &acl.name),
        };
        name_fits
            && fits(&self.principal, &acl.principal)
            && fits(&self.resource_type, &acl.resource_type)
            && fits(&self.host, &acl.host)
            && fits(&self.operation, &acl.operation)
            && fits(&self.permission, &acl.permission)
    }
}
