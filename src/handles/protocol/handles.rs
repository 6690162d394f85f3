//! The engine's handles for a session, within its user's ACLs. Those are checked when a handle is made.

use std::rc::Rc;

use highwater_services::wire::{ServiceRequest, ServiceResponse};
use highwater_shards::ids::PartitionIndex;
use highwater_shards::mail::{Answer, Op};

use super::Session;
use crate::handle::{Error, ErrorKind, Pending, Result};
use crate::kafka::security::{Operation, Resource};
use crate::rights::HandleRights;
use crate::routes::run_once;
use crate::service::{Key, Service, ServiceHandle, check_partitions};
use crate::{
    Calls, ConsumerBuilder, Events, GroupBuilder, ProducerBuilder, QueueBuilder, Resident, Store,
    Subscription, Topic, Transaction, topic_changes,
};

/// What a session's consumer reads ahead, and its producer buffers.
const AHEAD_BYTES: usize = 256 << 10;

impl Session {
    /// Returns the same connection with the program's own rights, for topics and services that users must not reach by
    /// themselves. [`Self::is_allowed`] of the original then tells what the user may do.
    #[must_use]
    pub fn privileged(&self) -> Self {
        Self { enforces_acls: false, ..self.clone() }
    }

    /// Whether the node has no ACLs, or they allow the user this now. The resource need not exist.
    pub fn is_allowed(&self, operation: Operation, resource: Resource<'_>) -> bool {
        !self.enforces_acls || self.shared.rights.borrow().allow(&self.shared.env, operation, resource)
    }

    fn rights(&self) -> HandleRights {
        if self.enforces_acls { self.shared.rights.borrow().clone() } else { HandleRights::ALL }
    }

    fn authorize(&self, operation: Operation, topic: &str) -> Result<()> {
        self.rights().check(&self.shared.env, operation, Resource::Topic(topic))
    }

    fn authorize_member(&self, group: &str, topic: &str) -> Result<()> {
        self.rights().check(&self.shared.env, Operation::Read, Resource::Group(group))?;
        self.authorize(Operation::Read, topic)
    }

    /// Returns the refusal of a creation or deletion, which a right on the cluster or on the topic allows.
    fn refusal(&self, operation: Operation, topic: &str) -> Option<Pending<()>> {
        let error = self.authorize(operation, topic).err()?;
        (!self.is_allowed(operation, Resource::Cluster)).then(|| Pending::ready(Err(error)))
    }

    /// Returns a handle for calls and queries, wherever the leaders are. Calls need `write`, and queries `read`.
    /// If the program has asked for another number of partitions than the service has, this logs a warning.
    ///
    /// # Errors
    /// When there is no such service yet, or the user may neither read nor write its topic now.
    pub fn service<S: Service>(&self, name: &str) -> Result<ServiceHandle<S>> {
        let [read, write] =
            [Operation::Read, Operation::Write].map(|operation| self.authorize(operation, name));
        let (may_read, may_write) = (read.is_ok(), write.is_ok());
        // A user without rights does not learn whether the service exists.
        read.or(write)?;
        self.service_of_core(name)?.restricted(may_read, may_write)
    }

    fn service_of_core<S: Service>(&self, name: &str) -> Result<ServiceHandle<S>> {
        let services = &self.shared.core.services;
        let known =
            services.borrow().get(name).and_then(|handle| handle.downcast_ref::<ServiceHandle<S>>()).cloned();
        if let Some(handle) = known.filter(|handle| handle.is_current()) {
            return Ok(handle);
        }
        let handle = ServiceHandle::open(&self.shared.env, name)?;
        let wanted = self.shared.core.context.service_partitions.get(name).copied();
        if let Err(error) = check_partitions(name, handle.partitions(), wanted) {
            highwater_base::warn!("{error}");
        }
        // The old handle may hold the program's wakers, so it is dropped after the borrow.
        let _replaced = services.borrow_mut().insert(name.to_owned(), Box::new(handle.clone()));
        Ok(handle)
    }

    /// Returns a handle for calls to the node's residents, if they have this type.
    pub fn resident<R: Resident>(&self) -> Option<Calls<R>> {
        Calls::new(&self.shared.env, self.shared.core.context.resident.as_deref()?)
    }

    /// Subscribes to a topic at its end. All subscriptions of the node share one read of it. The node's first one waits
    /// until each partition has a leader.
    ///
    /// # Errors
    /// When there is no such topic, or the user may not read it now.
    pub async fn subscribe(&self, topic: &str) -> Result<Subscription> {
        self.authorize(Operation::Read, topic)?;
        let output = Rc::downgrade(&self.shared);
        self.shared.core.feeds.subscribe(&self.shared.env, topic, output).await
    }

    /// Returns a builder for a consumer, which has reads and connections of its own. For many clients,
    /// [subscribe](Self::subscribe) instead.
    ///
    /// In a session's task, a consumer waits for [room](Self::room) once the client has left half of
    /// `kafka.unsent_bytes_max` unread, or the core's memory for unsent bytes is used up.
    ///
    /// # Errors
    /// When the user may not read the topic now.
    pub fn consumer(&self, topic: &str) -> Result<ConsumerBuilder> {
        self.authorize(Operation::Read, topic)?;
        Ok(ConsumerBuilder::new(&self.shared.env, topic).ahead_bytes(AHEAD_BYTES).within(self.rights()))
    }

    /// Returns a builder for a producer.
    ///
    /// # Errors
    /// When the user may not write the topic now.
    pub fn producer(&self, topic: &str) -> Result<ProducerBuilder> {
        self.authorize(Operation::Write, topic)?;
        Ok(ProducerBuilder::new(&self.shared.env, topic).buffer_bytes(AHEAD_BYTES))
    }

    /// Like `Engine::group`.
    ///
    /// # Errors
    /// When the user may not read the group or the topic now.
    pub fn group(&self, group: &str, topic: &str) -> Result<GroupBuilder> {
        self.authorize_member(group, topic).map(|()| GroupBuilder::new(&self.shared.env, group, topic))
    }

    /// Like `Engine::queue`. Settings need `alter_configs` on the group, and
    /// dead letters `write` on their topic.
    ///
    /// # Errors
    /// When the user may not read the group or the topic now.
    pub fn queue(&self, group: &str, topic: &str) -> Result<QueueBuilder> {
        self.authorize_member(group, topic)?;
        Ok(QueueBuilder::new(&self.shared.env, group, topic).within(self.rights()))
    }

    /// Like `Engine::transaction`. It needs `write` on the id and on each record's topic.
    pub fn transaction(&self, id: &str) -> Pending<Transaction> {
        Transaction::open(&self.shared.env, id, self.rights())
    }

    /// Like `Engine::create_topic`. It needs `create`.
    pub fn create_topic(&self, topic: Topic) -> Pending<()> {
        self.refusal(Operation::Create, &topic.0.name)
            .unwrap_or_else(|| topic_changes::create(&self.shared.env, topic))
    }

    /// Like `Engine::ensure_topic`. It needs `create`.
    pub fn ensure_topic(&self, topic: Topic) -> Pending<()> {
        self.refusal(Operation::Create, &topic.0.name)
            .unwrap_or_else(|| topic_changes::ensure(&self.shared.env, topic))
    }

    /// Like `Engine::delete_topic`. It needs `delete`.
    pub fn delete_topic(&self, name: &str) -> Pending<()> {
        self.refusal(Operation::Delete, name).unwrap_or_else(|| topic_changes::delete(&self.shared.env, name))
    }

    /// Like `Engine::trim`. It needs `delete`.
    pub fn trim(&self, topic: &str, partition: u32, before: u64) -> Pending<()> {
        match self.authorize(Operation::Delete, topic) {
            Ok(()) => topic_changes::trim(&self.shared.env, topic, partition, before),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Waits until this node knows a topic or a service. Clients can connect before a new cluster has created them.
    ///
    /// # Errors
    /// When the user may not describe it, or the engine has stopped.
    pub async fn await_topic(&self, name: &str) -> Result<()> {
        self.authorize(Operation::Describe, name)?;
        let mut images = self.shared.env.images.clone();
        images.wait_for(|image| image.topic(name).is_some()).await.map(drop).map_err(|_| Error::stopped())
    }

    /// Like `Engine::store`. It holds the program's data, which no ACL covers.
    pub fn store(&self) -> Store {
        Store(self.shared.env.clone())
    }

    /// Like `Engine::events`.
    ///
    /// # Errors
    /// When the user may not describe the cluster now.
    pub fn events(&self) -> Result<Events> {
        self.rights().check(&self.shared.env, Operation::Describe, Resource::Cluster)?;
        Ok(Events::new(&self.shared.env))
    }

    /// Returns `HOST:PORT` of this protocol on the node that leads the service's partition of `key`, or `None` if this
    /// node does. A client that goes there saves a hop. All nodes must add their protocols in the same order.
    ///
    /// # Errors
    /// When there is no such service, or the leader does not answer.
    pub async fn leader_address(&self, service: &str, key: impl Key) -> Result<Option<String>> {
        let (env, image) = (&self.shared.env, self.shared.env.image());
        let topic = image.topic(service).ok_or_else(|| Error::no_topic(service))?;
        let index = key.partition(topic.partitions.len() as u32);
        let unknown = || {
            Error::new(ErrorKind::NotAvailable, format!("no leader of {service}:{index} answers; try again"))
        };
        let leader = topic.partition(PartitionIndex(index)).and_then(|state| image.nodes.get(&state.leader?));
        let Some(leader) = Some(leader.ok_or_else(unknown)?).filter(|leader| leader.id != env.node) else {
            return Ok(None);
        };
        let answer = run_once(env, topic, index, Op::Call(ServiceRequest::Describe.encode(&[]))).await;
        let Answer::Called(Ok(response)) = answer else { return Err(unknown()) };
        let (ServiceResponse::Status(status), _) = ServiceResponse::decode(&response) else {
            return Err(unknown());
        };
        let port = *status.ports.get(self.shared.core.context.index).ok_or_else(unknown)?;
        Ok(Some(crate::control::forming::show(&crate::metadata::image::Endpoint {
            port,
            ..leader.client.clone()
        })))
    }
}
