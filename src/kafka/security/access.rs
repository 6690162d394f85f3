//! The authorization checks that API handlers call. This module is pure. When ACLs are disabled, a check only reads one
//! flag.

use std::sync::Arc;

use highwater_shards::ids::ConnId;

use super::{Operation, Resource};
use crate::errors::ErrorCode;
use crate::request::{Kafka, RequestContext};
use crate::route::TopicKey;
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::request::{Refusal, Why};
use highwater_metadata::security::acl::ResourceType;
use highwater_metadata::security::authorizer::Subject;

/// The error for an operation that the ACLs do not allow. It omits the resource's name, because the client may know
/// the resource only by its id.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("not authorized: this needs an ACL that allows `{}` on the {}", .operation.name(), .resource_type.name())]
pub(crate) struct AccessDenied {
    operation: Operation,
    resource_type: ResourceType,
}

impl From<AccessDenied> for ErrorCode {
    fn from(denied: AccessDenied) -> Self {
        Why::Denied(denied.resource_type).into()
    }
}

impl From<AccessDenied> for Refusal {
    fn from(denied: AccessDenied) -> Self {
        Self::new(Why::Denied(denied.resource_type), denied.to_string())
    }
}

impl Kafka {
    /// Returns the name of a connection's user.
    pub(crate) fn user(&self, conn: ConnId) -> &Arc<str> {
        &self.clients.of(conn).user
    }

    /// Returns the identity of the client that sent a request, or `None` if no ACLs apply to that client.
    #[inline]
    pub(crate) fn subject(&self, header: &RequestContext) -> Option<&Arc<Subject>> {
        if self.config.security.acls { self.clients.of(header.conn).subject.as_ref() } else { None }
    }

    /// Whether the sender may do `operation`. Unlike `authorize`, this does not log a refusal. Use it to filter lists.
    pub(crate) fn allows(
        &self,
        image: &Image,
        header: &RequestContext,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        self.subject(header).is_none_or(|subject| image.allows(subject, operation, resource))
    }

    /// Checks that the sender may do `operation`. If it may not, the refusal is logged.
    #[inline]
    pub(crate) fn authorize(
        &self,
        image: &Image,
        header: &RequestContext,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Result<(), AccessDenied> {
        match self.subject(header) {
            Some(subject) if !image.allows(subject, operation, resource) => {
                Err(self.deny(subject, header, operation, resource))
            }
            _ => Ok(()),
        }
    }

    #[cold]
    fn deny(
        &self,
        subject: &Subject,
        header: &RequestContext,
        operation: Operation,
        resource: Resource<'_>,
    ) -> AccessDenied {
        let (api, name) = (header.api.name(), operation.name());
        self.clients
            .denials
            .log(header.arrived, format_args!("{api}: ACLs deny `{name}` on {resource} to {subject}"));
        AccessDenied { operation, resource_type: resource.parts().0 }
    }

    /// Checks that the sender may create or delete a topic. An ACL on either the cluster or the topic can allow this.
    pub(crate) fn authorize_topic_change(
        &self,
        image: &Image,
        header: &RequestContext,
        operation: Operation,
        name: &str,
    ) -> Result<(), AccessDenied> {
        if self.allows(image, header, operation, Resource::Cluster) {
            return Ok(());
        }
        self.authorize(image, header, operation, Resource::Topic(name))
    }

    /// Authorizes an operation on a topic that the caller has already looked up.
    ///
    /// Returns the lookup result `found` if the sender is allowed, and an authorization error if not. The error does
    /// not reveal whether a topic with that name exists.
    #[inline]
    pub(crate) fn authorize_found<'i>(
        &self,
        image: &Image,
        header: &RequestContext,
        operation: Operation,
        key: &TopicKey,
        found: Result<&'i Topic, ErrorCode>,
    ) -> Result<&'i Topic, ErrorCode> {
        let name = match key {
            TopicKey::Name(name) => name,
            TopicKey::Id(_) => &found?.name,
        };
        self.authorize(image, header, operation, Resource::Topic(name))?;
        found
    }

    /// Checks that the sender may get a producer id for idempotent writes. Write access to any
    /// topic is enough (KIP-679).
    pub(crate) fn authorize_idempotence(
        &self,
        image: &Image,
        header: &RequestContext,
    ) -> Result<(), AccessDenied> {
        if self.subject(header).is_none_or(|subject| image.security.acls.allows_any_write(subject)) {
            return Ok(());
        }
        self.authorize(image, header, Operation::IdempotentWrite, Resource::Cluster)
    }

    /// Returns the operations that the sender may do with `resource`, as a bit field (KIP-430).
    pub(crate) fn operations(&self, image: &Image, header: &RequestContext, resource: Resource<'_>) -> i32 {
        let all = resource.operations();
        let allowed = self.subject(header).map_or(all, |subject| image.allowed(subject, all, resource));
        if allowed & Operation::Describe.bit() == 0 { 0 } else { allowed.into() }
    }

    /// Returns the value for a response's `authorized_operations` field (KIP-430). If the client did not ask for the
    /// field, the value is `i32::MIN`, as in Kafka.
    pub(crate) fn operations_if(
        &self,
        is_asked: bool,
        image: &Image,
        header: &RequestContext,
        resource: Resource<'_>,
    ) -> i32 {
        if is_asked { self.operations(image, header, resource) } else { i32::MIN }
    }
}
