//! Clients with an address. They check that pushes come once and in order, and that only a silent channel is cut off.

use futures_util::future::join;
use highwater::service::{Address, Reply as _, Service as _};
use highwater_services::caller::CallMode;
use highwater_services::pushes::AddressChange;
use highwater_services::wire::{PushPoll, ServiceRequest, ServiceResponse};
use highwater_shards::ids::PartitionId;
use rkyv::util::AlignedVec;

use super::relay::{RelayService, pushes_of};
use super::{NAME, ServiceLoad, SimServiceClient};

impl ServiceLoad {
    /// Opens one address after the other. Each gets some calls' pushes, and is then closed or abandoned.
    pub(super) async fn subscribe(&self, partition: PartitionId) {
        while self.env.is_loading() {
            let mut client = SimServiceClient::new(&self.env, partition, 0);
            let address = Address::new(partition.index.0, client.id, 0);
            client.change.set(Some(AddressChange::Open(address)));
            self.converse(&client, CallMode::Calls).await;
            self.addresses.set(self.addresses.get() + 1);

            (client.address, client.calls_max) = (Some(address), 1 + self.env.below(40));
            let call = async {
                self.converse(&client, CallMode::Calls).await;
                client.is_done.set(true);
            };
            join(call, self.listen(&client)).await;
            if self.env.chance(500) {
                client.calls_max = 0;
                client.change.set(Some(AddressChange::Close(address)));
                self.converse(&client, CallMode::Calls).await;
            }
        }
    }

    async fn listen(&self, client: &SimServiceClient) {
        let (env, partition) = (&self.env, client.partition);
        let mut poll = PushPoll { channel: client.id, opened_at: client.changed_at.get(), next: 0 };
        let (mut expected, mut received) = ((1..).flat_map(pushes_of), 0);
        let (mut since, mut heard, mut was_silent) = (env.now(), client.born, false);
        while !client.is_done.get() || received < pushes_of(0).len() as u64 * client.made.get() {
            let sent = env.now();
            let response = self.ask_leader(partition, ServiceRequest::Poll(poll)).await.0;
            was_silent |= env.now().since(heard) > RelayService::<1>::ADDRESS_TIMEOUT * 3 / 4;
            match response {
                ServiceResponse::Pushes(pushes) => {
                    (poll.next, heard) = (poll.next + pushes.len() as u64, sent);
                    for message in pushes.iter().flat_map(|push| push.slots.iter().map(|_| &push.message)) {
                        let (got, due) = (u64::decode(message, &mut AlignedVec::new()), expected.next());
                        env.check(got == due, NAME, || {
                            format!("{partition} pushes {got:?}, where {due:?} was due")
                        });
                        received += 1;
                        env.counts().service_pushes += 1;
                    }
                }
                ServiceResponse::Evicted => {
                    return env
                        .check(was_silent, NAME, || format!("{partition} cuts off a channel that polls"));
                }
                _ => env.rest(5..50).await,
            }
            env.check_progress(&mut since, || format!("{partition} pushes no more after {received}"));
        }
    }
}
