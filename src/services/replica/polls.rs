//! The leader's side of the polls for pushes. A poll is also its channel's sign of life.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use crate::pushes::PushChannels;
use crate::wire::{CallerOrigin, PushPoll, ServiceEntry, ServiceResponse};

/// A poll is answered after this long, also without pushes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
const SWEEP_EVERY: Duration = Duration::from_millis(100);
/// A channel that holds so much does not wait for the next sweep.
const URGENT_BYTES: usize = 1 << 20;

struct ChannelPollState<C> {
    held: Option<C>,
    next: u64,
    /// When the last poll came or was answered.
    heard: Instant,
}

pub(super) struct PushPolls<C> {
    by_channel: BTreeMap<u64, ChannelPollState<C>>,
    sweep_at: Instant,
    /// The incarnation with which each node has last registered.
    incarnations: BTreeMap<NodeId, u64>,
    pub responses: Vec<(C, ServiceResponse)>,
}

impl<C> PushPolls<C> {
    pub fn new() -> Self {
        let (by_channel, incarnations, responses) = Default::default();
        Self { by_channel, sweep_at: Instant::ZERO, incarnations, responses }
    }

    pub fn set_incarnations(&mut self, now: Instant, incarnations: BTreeMap<NodeId, u64>) {
        if self.incarnations != incarnations {
            (self.incarnations, self.sweep_at) = (incarnations, self.sweep_at.min(now));
        }
    }

    fn has_restarted(&self, owner: &CallerOrigin) -> bool {
        self.incarnations.get(&NodeId(owner.node)).is_some_and(|newest| owner.incarnation < *newest)
    }

    /// Forgets all, so that each channel has its whole timeout to find the leader again.
    pub fn take_callers(&mut self) -> impl Iterator<Item = C> + use<C> {
        std::mem::take(&mut self.by_channel).into_values().filter_map(|polled| polled.held)
    }

    /// `channels` is `None` while the state is being saved.
    pub fn on_poll(&mut self, now: Instant, caller: C, poll: PushPoll, channels: Option<&PushChannels>) {
        if channels.is_none() && !self.by_channel.contains_key(&poll.channel) {
            return self
                .responses
                .push((caller, ServiceResponse::Again("the leader is taking a snapshot".into())));
        }
        let polled = ChannelPollState { held: Some(caller), next: poll.next, heard: now };
        if let Some(earlier) = self.by_channel.insert(poll.channel, polled).and_then(|old| old.held) {
            self.responses.push((earlier, ServiceResponse::Again("a newer poll replaces it".into())));
        }
        if let Some(channels) = channels {
            self.serve(now, poll.channel, channels);
        }
    }

    pub fn serve(&mut self, now: Instant, id: u64, channels: &PushChannels) {
        let Some(polled) = self.by_channel.get_mut(&id) else { return };
        let Some(channel) = channels.by_id.get(&id) else {
            self.responses.extend(polled.held.take().map(|caller| (caller, ServiceResponse::Evicted)));
            self.by_channel.remove(&id);
            return;
        };
        let Some(caller) = polled.held.take() else { return };
        if channel.bytes > URGENT_BYTES {
            self.sweep_at = now;
        }
        match channel.read(polled.next) {
            Some(pushes) if pushes.is_empty() => polled.held = Some(caller),
            pushes => {
                polled.heard = now;
                self.responses
                    .push((caller, pushes.map_or(ServiceResponse::Evicted, ServiceResponse::Pushes)));
            }
        }
    }

    /// Returns when [`Self::sweep`] is due.
    pub fn due(&self, channels: Option<&PushChannels>) -> Option<Instant> {
        let is_idle = self.by_channel.is_empty() && channels.is_none_or(|of| of.by_id.is_empty());
        (!is_idle).then_some(self.sweep_at)
    }

    /// Answers old polls. Returns an entry if pushes were confirmed, or channels have been silent for `timeout`, or
    /// their nodes have restarted.
    pub fn sweep(
        &mut self,
        now: Instant,
        timeout: Duration,
        channels: Option<&PushChannels>,
    ) -> Option<ServiceEntry> {
        // A leader that was paused could not hear anybody.
        let was_paused = now.since(self.sweep_at) > LONG_POLL_TIMEOUT;
        self.sweep_at = now + SWEEP_EVERY;
        for polled in self.by_channel.values_mut() {
            if was_paused && polled.held.is_none() {
                polled.heard = now;
            } else if let Some(caller) = polled.held.take_if(|_| now.since(polled.heard) >= LONG_POLL_TIMEOUT)
            {
                polled.heard = now;
                self.responses.push((caller, ServiceResponse::Pushes(Vec::new())));
            }
        }
        let (mut confirmed, mut silent) = (Vec::new(), Vec::new());
        for (id, channel) in &channels?.by_id {
            let polled =
                self.by_channel.entry(*id).or_insert(ChannelPollState { held: None, next: 0, heard: now });
            if polled.held.is_none() && now.since(polled.heard) > timeout {
                silent.push(*id);
            } else if polled.next > channel.first && channel.bytes > 0 {
                confirmed.push((*id, polled.next));
            }
        }
        silent
            .extend(channels?.owners.iter().filter(|(_, owner)| self.has_restarted(owner)).map(|(id, _)| id));
        (!confirmed.is_empty() || !silent.is_empty()).then_some(ServiceEntry::Channels { confirmed, silent })
    }
}
