//! Measures the round trips to the other members, by which probes and suspicions wait longer for a far one.
//!
//! This module runs on the control core and is pure.

use std::collections::VecDeque;
use std::time::Duration;

use highwater_shards::round_trip;
use highwater_shards::time::Instant;

use super::Membership;
use crate::identity::{GossipId, MemberIndex};
use crate::suspicion::SuspicionBounds;

/// So many unanswered pings are remembered, also after their probes have failed.
const PINGS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Distances {
    pings: VecDeque<(GossipId, u32, Instant)>,
    /// The longest round trip. It stands in for a member that was not measured yet, as most in a large cluster are.
    farthest: Option<(MemberIndex, Duration)>,
}

impl Distances {
    pub(crate) fn on_ping(&mut self, now: Instant, to: GossipId, nonce: u32) {
        if self.pings.len() == PINGS_MAX {
            self.pings.pop_front();
        }
        self.pings.push_back((to, nonce, now));
    }
}

impl Membership {
    /// Returns the names of the live members that have answered a ping, with their round trips.
    #[doc(hidden)]
    pub fn round_trips(&self) -> impl Iterator<Item = (&str, Duration)> {
        let live = self.members.iter().map(|(_, member)| member).filter(|member| member.status.is_live());
        live.filter_map(|member| Some((&*member.name, member.round_trip.get()?)))
    }

    /// Takes an ack as a measurement, unless the member in `slot` has only relayed it.
    pub(crate) fn measure_ack(&mut self, now: Instant, slot: MemberIndex, nonce: u32) {
        let (member, Distances { pings, farthest }) = (self.members.get_mut(slot), &mut self.distances);
        let at = pings.iter().rposition(|ping| (ping.0, ping.1) == (member.id, nonce));
        let Some((.., sent)) = at.and_then(|at| pings.remove(at)) else { return };
        member.round_trip.record(now.since(sent));
        let round_trip = member.round_trip.get().expect("it was just measured");
        if farthest.is_none_or(|(known, longest)| known == slot || longest < round_trip) {
            *farthest = Some((slot, round_trip));
        }
    }

    /// Returns the round trip that waits for this member allow for.
    pub(crate) fn round_trip_to(&self, slot: MemberIndex) -> Duration {
        let known = self.members.get(slot).round_trip.get().or(self.distances.farthest.map(|(_, time)| time));
        known.filter(|_| self.config.extensions.stall_aware).unwrap_or_default()
    }

    /// Returns the bounds of a suspicion, which has to reach the member, whose refutation has to come back.
    pub(crate) fn limits_of(&self, slot: MemberIndex) -> SuspicionBounds {
        self.limits().with_slack(round_trip::slack(self.round_trip_to(slot)))
    }
}
