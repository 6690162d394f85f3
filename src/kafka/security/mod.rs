//! Client authentication and authorization. This module is pure and runs on the shard core that has the client's
//! connection.
//!
//! - `login`: the login state of a connection, driven by SaslHandshake and SaslAuthenticate
//! - `exchange`, [`scram`]: the messages of the SASL mechanisms
//! - [`principal`]: maps the subject of a TLS certificate to a user
//! - `access`: the checks that API handlers call
//! - `policy`, `groups`: the rights that each API needs
//! - [`acls`], `users`, `changes`: the APIs that describe and change ACLs and users

pub(crate) mod access;
pub mod acls;
pub(crate) mod changes;
mod exchange;
pub(crate) mod groups;
pub(crate) mod login;
pub(crate) mod policy;
pub mod scram;
pub(crate) mod users;

pub use crate::identity::{Mechanism, SecurityConfig, principal};
pub use highwater_metadata::security::acl::{Operation, Resource};
pub use highwater_metadata::security::users::Scram;

/// The error message for both a wrong password and an unknown user.
pub const WRONG_PASSWORD: &str = "the user name or the password is wrong";
