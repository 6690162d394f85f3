//! Whose ACLs a handle is held to.

use std::net::IpAddr;
use std::sync::Arc;

use super::handle_env::HandleEnv;
use crate::handle::{Error, Result};
use crate::kafka::security::{Operation, Resource, SecurityConfig};
use crate::metadata::group_config::authorize_letters;
use crate::metadata::request::ConfigChange;
use crate::metadata::security::authorizer::Subject;

#[derive(Clone, Debug)]
pub struct HandleRights(Option<Arc<Subject>>);

impl HandleRights {
    /// Those of the program itself. The nodes check a remote client.
    pub const ALL: Self = Self(None);

    /// `users` are the spellings of one user's name.
    pub fn of(users: &[String], host: IpAddr, security: &SecurityConfig) -> Self {
        if !security.acls || users.iter().any(|user| security.superusers.contains(user)) {
            return Self::ALL;
        }
        let subject = Subject::new(&users[0], host, security.allow_if_no_acl);
        Self(Some(Arc::new(users[1..].iter().fold(subject, |subject, alias| subject.also_named(alias)))))
    }

    pub fn allow(&self, env: &HandleEnv, operation: Operation, resource: Resource<'_>) -> bool {
        self.0.as_ref().is_none_or(|subject| env.image().allows(subject, operation, resource))
    }

    pub fn check(&self, env: &HandleEnv, operation: Operation, resource: Resource<'_>) -> Result<()> {
        self.allow(env, operation, resource).then_some(()).ok_or_else(|| Error::denied(resource.parts().1))
    }

    /// Checks a change of a group's settings, as the Kafka front does.
    pub fn check_settings(
        &self,
        env: &HandleEnv,
        group: &str,
        changes: &mut Vec<ConfigChange>,
    ) -> Result<()> {
        self.check(env, Operation::AlterConfigs, Resource::Group(group))?;
        let authorize = |operation, topic: &str| self.check(env, operation, Resource::Topic(topic));
        authorize_letters(&env.image(), self.0.as_deref(), group, changes, authorize)?.map_err(Error::refused)
    }
}
