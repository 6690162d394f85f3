//! The simulation's receivers of pushes. Each has a channel of its own, named by its index.

use std::time::Duration;

use bytes::Bytes;
use highwater_shards::time::Instant;
use rkyv::util::AlignedVec;

use super::world::ReturnAddress;
use super::{CallId, Simulation};
use crate::keys::Key;
use crate::message::Reply as _;
use crate::pushes::{Address, AddressChange};
use crate::service::{Pushing, Service};
use crate::wire::{PushPoll, ServiceRequest, ServiceResponse};

/// Stands for a queue in the responses to polls. Their tokens have the receiver's index above the poll's number.
pub(super) const POLLS: usize = usize::MAX;
const REPEAT_AFTER: Duration = Duration::from_millis(250);

pub(super) struct SimulatedReceiver {
    partition: usize,
    opening: CallId,
    next: u32,
    /// `None` once the address is dead.
    poll_at: Option<Instant>,
    messages: Vec<Bytes>,
}

impl<S: Pushing> Simulation<S> {
    /// Opens an address at the partition of `key`, ahead of all later calls.
    pub fn open_address(&mut self, key: impl Key) -> Address {
        let partition = key.partition(self.world.logs.len() as u32);
        let address = Address::new(partition, self.receivers.len() as u64, 0);
        let (partition, poll_at) = (partition as usize, Some(self.world.now));
        let opening = self.push_item(2 * partition, (&AddressChange::Open(address).encode(), true));
        self.receivers.push(SimulatedReceiver { partition, opening, next: 0, poll_at, messages: Vec::new() });
        address
    }

    /// Closes an address behind all earlier calls, as dropping its receiver does.
    pub fn close_address(&mut self, address: Address) {
        self.push_item(2 * address.partition() as usize, (&AddressChange::Close(address).encode(), true));
    }

    /// Returns all pushes that have arrived at an address.
    pub fn pushed(&self, address: Address) -> Vec<S::Push> {
        let messages = self.receivers.get(address.channel() as usize).into_iter().flat_map(|of| &of.messages);
        messages.filter_map(|message| S::Push::decode(message, &mut AlignedVec::new())).collect()
    }
}

impl<S: Service> Simulation<S> {
    pub(super) fn poll_receivers(&mut self) {
        for index in 0..self.receivers.len() {
            let SimulatedReceiver { partition, opening, next, poll_at, .. } = self.receivers[index];
            if poll_at.is_some_and(|at| at <= self.world.now)
                && let Some(Ok(opened_at)) = self.decode::<u64>(opening)
            {
                self.receivers[index].poll_at = Some(self.world.now + REPEAT_AFTER);
                let poll = PushPoll { channel: index as u64, opened_at, next: next.into() };
                let to = ReturnAddress::Client(POLLS, poll.channel << 32 | poll.next);
                self.world.request(
                    self.world.leaders[partition],
                    partition,
                    ServiceRequest::Poll(poll).encode(&[]),
                    to,
                );
            }
        }
    }

    pub(super) fn on_polled(&mut self, token: u64, response: ServiceResponse) {
        let receiver = &mut self.receivers[(token >> 32) as usize];
        match response {
            _ if receiver.next != token as u32 => {}
            ServiceResponse::Pushes(pushes) => {
                receiver.next += pushes.len() as u32;
                receiver.poll_at = Some(self.world.now);
                for push in pushes {
                    receiver.messages.extend(std::iter::repeat_n(push.message, push.slots.len()));
                }
            }
            ServiceResponse::Evicted => receiver.poll_at = None,
            _ => {}
        }
    }
}
