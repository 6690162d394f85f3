//! The source of one client's handles.

use highwater::api::{ConsumerBuilder, GroupBuilder, ProducerBuilder, QueueBuilder};
use highwater::{Engine, Remote};

pub enum BenchHandles<'a> {
    Node(&'a Engine),
    Remote(Remote),
}

impl BenchHandles<'_> {
    pub fn producer(&self, topic: &str) -> ProducerBuilder {
        match self {
            Self::Node(engine) => engine.producer(topic),
            Self::Remote(remote) => remote.producer(topic),
        }
    }

    pub fn consumer(&self, topic: &str) -> ConsumerBuilder {
        match self {
            Self::Node(engine) => engine.consumer(topic),
            Self::Remote(remote) => remote.consumer(topic),
        }
    }

    pub fn group(&self, group: &str, topic: &str) -> GroupBuilder {
        match self {
            Self::Node(engine) => engine.group(group, topic),
            Self::Remote(remote) => remote.group(group, topic),
        }
    }

    pub fn queue(&self, group: &str, topic: &str) -> highwater::Result<QueueBuilder> {
        match self {
            Self::Node(engine) => Ok(engine.queue(group, topic)),
            Self::Remote(remote) => remote.queue(group, topic),
        }
    }
}
