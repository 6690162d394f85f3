//! Extends a topic's ACLs to the topics that hold its data: a queue's ledger, and a service's snapshots.

use crate::image::Image;
use crate::queues::topic_of_ledger;
use crate::security::acl::{Operation, Resource};
use crate::security::authorizer::Subject;
use crate::services::{SNAPSHOTS_SUFFIX, service_of};

impl Image {
    /// Like `Acls::allowed`, but a topic that holds the data of another one needs the same right on that one too.
    #[doc(hidden)]
    #[inline]
    pub fn allowed(&self, subject: &Subject, wanted: u16, resource: Resource<'_>) -> u16 {
        let acls = &self.security.acls;
        let own = acls.allowed(subject, wanted, resource);
        self.parent_topic(resource).map_or(own, |parent| acls.allowed(subject, own, Resource::Topic(parent)))
    }

    /// See [`Self::allowed`].
    #[doc(hidden)]
    #[inline]
    pub fn allows(&self, subject: &Subject, operation: Operation, resource: Resource<'_>) -> bool {
        self.allowed(subject, operation.bit(), resource) != 0
    }

    /// Returns the topic whose ACLs also cover `resource`.
    #[inline]
    fn parent_topic<'a>(&'a self, resource: Resource<'a>) -> Option<&'a str> {
        let Resource::Topic(name) = resource else { return None };
        if name.ends_with(SNAPSHOTS_SUFFIX) {
            return service_of(self.topic(name)?);
        }
        Some(&self.topic_by_id(topic_of_ledger(name)?)?.name)
    }
}
