//! Client authentication and authorization. This module is pure and runs on the shard core that has the client's
//! connection.
//!
//! - `login`: the login state of a connection, driven by SaslHandshake and SaslAuthenticate
//! - `exchange`, [`scram`]: the messages of the SASL mechanisms
//! - [`principal`]: maps the subject of a TLS certificate to a user
//! - `clients`, `access`: the user of each connection, and the checks that API handlers call
//! - `policy`, `groups`: the rights that each API needs
//! - [`acls`], `users`, `changes`: the APIs that describe and change ACLs and users

pub(crate) mod access;
pub mod acls;
pub(crate) mod changes;
pub(crate) mod clients;
mod exchange;
pub(crate) mod groups;
pub(crate) mod login;
pub(crate) mod policy;
pub mod principal;
pub mod scram;
pub(crate) mod users;

use std::collections::BTreeSet;
use std::time::Duration;

use self::principal::MappingRules;
pub use highwater_metadata::security::acl::{Operation, Resource};
pub use highwater_metadata::security::users::Scram;

/// The error message for both a wrong password and an unknown user.
pub const WRONG_PASSWORD: &str = "the user name or the password is wrong";

/// A SASL mechanism.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mechanism {
    /// The client proves that it knows the password (RFC 5802).
    Scram(Scram),
    /// The client sends the password (RFC 4616). Offered only over TLS.
    Plain,
    /// The client sends a JSON Web Token (RFC 7628).
    OAuthBearer,
}

impl Mechanism {
    /// All mechanisms.
    pub const ALL: [Self; 4] =
        [Self::Scram(Scram::Sha256), Self::Scram(Scram::Sha512), Self::Plain, Self::OAuthBearer];

    /// Returns the mechanism's name in SASL.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Scram(scram) => scram.name(),
            Self::Plain => "PLAIN",
            Self::OAuthBearer => "OAUTHBEARER",
        }
    }
}

/// How a node authenticates and authorizes Kafka clients.
#[derive(Clone, Debug, Default)]
pub struct SecurityConfig {
    /// The mechanisms that listeners with SASL offer.
    pub mechanisms: Vec<Mechanism>,
    /// How long a SASL login is valid (KIP-368). With `None`, a login lasts until the connection closes or the client's
    /// OAuth token expires.
    pub reauthenticate_after: Option<Duration>,
    /// Maps the subjects of client certificates to users.
    pub mapping_rules: MappingRules,
    /// Whether ACLs are enforced.
    pub acls: bool,
    /// Whether everybody may use a resource that no ACL covers.
    pub allow_if_no_acl: bool,
    /// The users to whom ACLs do not apply.
    pub superusers: BTreeSet<String>,
    /// Seeds SCRAM nonces. It must be drawn from the operating system's entropy at each start.
    pub seed: [u8; 32],
}
