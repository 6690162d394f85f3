//! The queue of outgoing datagrams and events, which the driver drains.
//!
//! This module runs on the control core and is pure. The bytes of all datagrams are in one buffer, which is reused once
//! it is drained.

use std::collections::VecDeque;
use std::net::SocketAddr;

use super::OUTBOX_DATAGRAMS_MAX;
use super::events::{Event, Output};

#[derive(Debug, Default)]
pub(super) struct GossipOutbox {
    bytes: Vec<u8>,
    datagrams: VecDeque<(SocketAddr, usize, usize)>,
    notices: VecDeque<GossipNotice>,
}

#[derive(Debug)]
pub(super) enum GossipNotice {
    Event(Event),
    ResolveSeeds,
    Gone,
}

impl GossipOutbox {
    /// Queues a datagram. If the queue is full, drops the datagram and returns `false`.
    pub(super) fn send(&mut self, to: SocketAddr, datagram: &[u8]) -> bool {
        if self.datagrams.len() >= OUTBOX_DATAGRAMS_MAX {
            return false;
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(datagram);
        self.datagrams.push_back((to, start, self.bytes.len()));
        true
    }

    pub(super) fn notify(&mut self, notice: GossipNotice) {
        self.notices.push_back(notice);
    }

    pub(super) fn poll(&mut self) -> Option<Output<'_>> {
        if let Some(notice) = self.notices.pop_front() {
            return Some(match notice {
                GossipNotice::Event(event) => Output::Event(event),
                GossipNotice::ResolveSeeds => Output::ResolveSeeds,
                GossipNotice::Gone => Output::Gone,
            });
        }
        match self.datagrams.pop_front() {
            Some((to, start, end)) => Some(Output::Send { to, bytes: &self.bytes[start..end] }),
            None => {
                self.bytes.clear();
                None
            }
        }
    }
}
