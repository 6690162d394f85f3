//! Validates and applies changes of users and ACLs. This module runs on the control core, and is pure and
//! deterministic.

use std::net::IpAddr;
use std::sync::Arc;

use crate::delta::Delta;
use crate::image::{FeatureLevel, Image};
use crate::request::{Refusal, Why};
use crate::security::acl::{Acl, CLUSTER_NAME, Permission, ResourceType, WILDCARD};
use crate::security::users::{Credential, ITERATIONS, Scram};
use crate::security::{Security, SecurityChange};

/// Maximum number of ACLs in a cluster.
const ACLS_MAX: usize = 100_000;
/// Maximum number of users with a password in a cluster.
const USERS_MAX: usize = 100_000;
/// Maximum length of a principal, resource name, host or salt, in bytes.
const TEXT_BYTES_MAX: usize = 1024;
/// Maximum length of a user's name, in bytes.
const USER_BYTES_MAX: usize = 255;

impl SecurityChange {
    /// Validates the change without looking at the cluster's state. This runs before the change is proposed.
    ///
    /// # Errors
    /// Fails if a name, an ACL or a credential is not valid.
    pub fn check(&self) -> Result<(), Refusal> {
        match self {
            Self::Barrier => Ok(()),
            Self::CreateAcl(acl) => check_acl(acl),
            Self::DeleteAcls(filter) => {
                check_texts([&filter.principal, &filter.name, &filter.host].into_iter().flatten())
            }
            Self::AlterUser { name, credentials } => {
                let is_twice = |scram| credentials.iter().filter(|(other, _)| *other == scram).count() > 1;
                if Scram::ALL.into_iter().any(is_twice) {
                    return Err(Refusal::new(Why::DuplicateResource, "a credential is in the request twice"));
                }
                check_user(name, credentials.iter().flat_map(|(_, credential)| credential))
            }
            Self::FirstUser { name, user, .. } => check_user(name, user.values()),
        }
    }
}

fn check_texts<'a>(mut texts: impl Iterator<Item = &'a String>) -> Result<(), Refusal> {
    if texts.any(|text| text.len() > TEXT_BYTES_MAX) {
        let words =
            format!("the principal, resource name and host of an ACL have at most {TEXT_BYTES_MAX} bytes");
        return Err(Refusal::new(Why::InvalidRequest, words));
    }
    Ok(())
}

fn check_acl(acl: &Acl) -> Result<(), Refusal> {
    check_texts([&acl.principal, &acl.name, &acl.host].into_iter())?;
    let words = if acl.name.is_empty() {
        "the resource name of an ACL is empty: `*` stands for all names".to_owned()
    } else if acl.resource_type == ResourceType::Cluster && acl.name != CLUSTER_NAME {
        format!("the resource name of the cluster is `{CLUSTER_NAME}`")
    } else if !acl.principal.contains(':') {
        format!("the principal has no type: write `User:{}`", acl.principal)
    } else if acl.permission == Permission::Deny
        && acl.host != WILDCARD
        && acl.host.parse::<IpAddr>().is_err()
    {
        "this ACL would deny nothing: its host must be one IP address or `*`".to_owned()
    } else {
        return Ok(());
    };
    Err(Refusal::new(Why::InvalidRequest, words))
}

fn check_user<'a>(name: &str, credentials: impl Iterator<Item = &'a Credential>) -> Result<(), Refusal> {
    let refuse = |words: String| Err(Refusal::new(Why::UnacceptableCredential, words));
    // SASL separates fields with control characters, so a user with one in the name could not log in.
    if name.is_empty() || name.len() > USER_BYTES_MAX || name.contains(char::is_control) {
        return refuse(format!("a user's name has 1 to {USER_BYTES_MAX} bytes and no control characters"));
    }
    for credential in credentials {
        if !ITERATIONS.contains(&credential.iterations) {
            return refuse(format!(
                "a credential has {} to {} iterations",
                ITERATIONS.start(),
                ITERATIONS.end()
            ));
        }
        if !(1..=TEXT_BYTES_MAX).contains(&credential.salt.len()) {
            return refuse(format!("a salt has 1 to {TEXT_BYTES_MAX} bytes"));
        }
    }
    Ok(())
}

impl Image {
    /// Applies the change, and returns the ACLs that it deleted.
    pub(super) fn change_security(
        &mut self,
        change: &SecurityChange,
        delta: &mut Delta,
    ) -> Result<Vec<Acl>, Refusal> {
        if self.feature_level < FeatureLevel::SECURITY {
            return Err(Refusal::new(
                Why::InvalidRequest,
                "the cluster's feature level is too low for users and ACLs",
            ));
        }
        // A command with an empty delta is answered from the proposing node's image, which may be stale.
        delta.cluster = true;
        let security = &mut self.security;
        match change {
            SecurityChange::CreateAcl(_) if security.acls.len() >= ACLS_MAX => {
                return Err(full(ACLS_MAX, "ACLs"));
            }
            SecurityChange::CreateAcl(acl) => security.acls.insert(acl.clone()),
            SecurityChange::DeleteAcls(filter) => {
                let deleted: Vec<Acl> = security.acls.matching(filter).cloned().collect();
                deleted.iter().for_each(|acl| security.acls.remove(acl));
                return Ok(deleted);
            }
            SecurityChange::AlterUser { name, credentials } => alter_user(security, name, credentials)?,
            SecurityChange::FirstUser { name, user, superusers } if security.lacks_first_user(superusers) => {
                security.users.insert(name.clone(), Arc::new(user.clone()));
            }
            SecurityChange::FirstUser { .. } | SecurityChange::Barrier => {}
        }
        Ok(Vec::new())
    }
}

fn alter_user(
    security: &mut Security,
    name: &str,
    credentials: &[(Scram, Option<Credential>)],
) -> Result<(), Refusal> {
    let mut user = Arc::unwrap_or_clone(security.users.get(name).cloned().unwrap_or_default());
    if user.is_empty() && security.users.len() >= USERS_MAX {
        return Err(full(USERS_MAX, "users"));
    }
    for (scram, credential) in credentials {
        if let Some(credential) = credential {
            user.insert(*scram, credential.clone());
        } else if user.remove(scram).is_none() {
            let words = format!("user '{name}' has no credential for {}", scram.name());
            return Err(Refusal::new(Why::ResourceNotFound, words));
        }
    }
    if user.is_empty() {
        security.users.remove(name);
    } else {
        security.users.insert(name.to_owned(), Arc::new(user));
    }
    Ok(())
}

fn full(limit: usize, what: &str) -> Refusal {
    Refusal::new(Why::LimitReached, format!("the cluster has {limit} {what}, which is its limit"))
}
