//! Classic-protocol members in a consumer-protocol group, during the migration between the two protocols.
//!
//! This module is pure. JoinGroup is answered at once, because the coordinator computes the assignment. When a member
//! has partitions to revoke or receive, its next Heartbeat response tells it to rejoin.

use highwater_shards::time::Instant;

use super::convert::{encode, partitions_of};
use super::{
    LiveConsumerGroup, LiveConsumerMember, UnreportedPartitions, plain, rebalance_timeout, session_of,
};
use crate::subscription::Subscription;
use crate::{AskId, Cx, classic};
use highwater_metadata::collect::Collect as _;
use highwater_metadata::groups::CONSUMER;
use highwater_metadata::groups::consumer::{ClassicProtocols, ConsumerMember};
use highwater_metadata::groups::request::{
    Caller, DepartingMember, GroupError, GroupReply, Join, JoinRefused, Joined, Sync, Synced,
};

/// Returns the protocol metadata from a classic member's last JoinGroup.
fn protocols(persistent: &ConsumerMember) -> Result<&ClassicProtocols, GroupError> {
    persistent.classic.as_ref().ok_or(GroupError::UnknownMember)
}

impl LiveConsumerGroup {
    pub fn join(&mut self, cx: &mut Cx<'_>, ask: AskId, join: Join) {
        match self.try_join(cx, &join) {
            Ok(joined) => cx.after_store.push((ask, GroupReply::Join(Ok(Box::new(joined))))),
            Err(refused) => cx.replies.push((ask, GroupReply::Join(Err(refused)))),
        }
    }

    fn try_join(&mut self, cx: &mut Cx<'_>, join: &Join) -> Result<Joined, JoinRefused> {
        let refused = |error| JoinRefused { error, member: join.member.clone() };
        if !self.supports(join) {
            return Err(refused(GroupError::InconsistentProtocol));
        }
        let is_new = join.member.is_empty();
        let name = join.instance.as_ref().unwrap_or(&join.client_id);
        let id = if is_new { classic::new_id(cx.draw, name) } else { join.member.clone() };
        if is_new && join.needs_id && join.instance.is_none() {
            return Err(JoinRefused { error: GroupError::MemberIdRequired, member: id });
        }
        let known = join.instance.as_ref().map(|instance| self.static_members.get(instance).cloned());
        match &known {
            Some(Some(known)) if !is_new && *known != id => return Err(refused(GroupError::FencedInstance)),
            Some(None) if !is_new => return Err(refused(GroupError::UnknownMember)),
            _ => {}
        }
        let subscription = Subscription::decode(&join.protocols[0].1)
            .ok_or_else(|| refused(GroupError::InconsistentProtocol))?;
        match known.flatten() {
            Some(known) if is_new => self.replace(&known, &id),
            _ if self.members.contains_key(&id) => {}
            _ => self.add(&id, join.instance.as_ref()).map_err(refused)?,
        }
        let member = self.members.get_mut(&id).expect("it was found or added");
        // A JoinGroup request always lists the member's current partitions, so no later report is awaited.
        member.reports = UnreportedPartitions::default();
        let mut new = ConsumerMember::clone(&member.persistent);
        new.client_id.clone_from(&join.client_id);
        new.client_host.clone_from(&join.client_host);
        new.rebalance_timeout_ms = u32::try_from(join.rebalance_timeout_ms).unwrap_or(0);
        new.rack = subscription.rack.or(new.rack);
        new.pattern.clear();
        new.classic = Some(ClassicProtocols {
            session_timeout_ms: u32::try_from(join.session_timeout_ms).unwrap_or(0),
            protocols: join.protocols.clone(),
        });
        let topics = subscription.topics.into_iter().collect_tree();
        self.update(cx, &id, new, Some(topics), Some(&partitions_of(cx.image, &subscription.owned)));
        let member = self.members.get_mut(&id).expect("it was just updated");
        member.expires = cx.now + session_of(&member.persistent, cx.consumer_session);
        // It has to send a Sync now.
        member.rebalance_deadline = Some(cx.now + rebalance_timeout(&member.persistent));
        Ok(Joined {
            generation: member.persistent.epoch,
            protocol_type: CONSUMER.to_owned(),
            protocol: join.protocols[0].0.clone(),
            member: id,
            ..Joined::default()
        })
    }

    /// Whether a JoinGroup request offers an assignor that all current JoinGroup-based members support.
    fn supports(&self, join: &Join) -> bool {
        let others = || self.members.values().filter_map(|member| member.persistent.classic.as_ref());
        let has = |classic: &ClassicProtocols, name: &str| classic.protocols.iter().any(|(n, _)| n == name);
        let is_common = |name: &str| others().all(|classic| has(classic, name));
        join.protocol_type == CONSUMER && join.protocols.iter().any(|(name, _)| is_common(name))
    }

    /// Finds the classic member that matches a request's member id, instance id and generation.
    fn classic_member(
        &mut self,
        id: &str,
        instance: Option<&String>,
        generation: i32,
    ) -> Result<&mut LiveConsumerMember, GroupError> {
        if let Some(instance) = instance {
            let known = self.static_members.get(instance).ok_or(GroupError::UnknownMember)?;
            if known != id {
                return Err(GroupError::FencedInstance);
            }
        }
        let member = self.members.get_mut(id).ok_or(GroupError::UnknownMember)?;
        protocols(&member.persistent)?;
        if member.persistent.epoch == generation { Ok(member) } else { Err(GroupError::IllegalGeneration) }
    }

    pub fn sync(&mut self, cx: &mut Cx<'_>, ask: AskId, sync: &Sync) {
        match self.try_sync(cx, sync) {
            Ok(synced) => cx.after_store.push((ask, GroupReply::Sync(Ok(synced)))),
            Err(error) => cx.replies.push((ask, GroupReply::Sync(Err(error)))),
        }
    }

    fn try_sync(&mut self, cx: &Cx<'_>, sync: &Sync) -> Result<Synced, GroupError> {
        let epoch = self.epoch;
        let Caller { generation, member, instance, .. } = &sync.caller;
        let member = self.classic_member(member, instance.as_ref(), *generation)?;
        let protocols = &protocols(&member.persistent)?.protocols;
        let (protocol, subscription) = protocols.first().ok_or(GroupError::UnknownMember)?;
        let differs = |said: &Option<String>, known: &str| said.as_ref().is_some_and(|said| said != known);
        if differs(&sync.protocol_type, CONSUMER) || differs(&sync.protocol, protocol) {
            return Err(GroupError::InconsistentProtocol);
        }
        if epoch > member.persistent.epoch && member.persistent.revoking.is_empty() {
            member.rebalance_deadline.get_or_insert(cx.now + rebalance_timeout(&member.persistent));
            return Err(GroupError::Rebalancing);
        }
        let synced = Synced {
            protocol_type: CONSUMER.to_owned(),
            protocol: protocol.clone(),
            assignment: encode(cx.image, subscription, &plain(&member.persistent.assigned)),
        };
        member.rebalance_deadline = None;
        member.expires = cx.now + session_of(&member.persistent, cx.consumer_session);
        Ok(synced)
    }

    pub fn classic_heartbeat(&mut self, now: Instant, caller: &Caller) -> Result<(), GroupError> {
        let Self { epoch, target_epoch, session, .. } = *self;
        let member = self.classic_member(&caller.member, caller.instance.as_ref(), caller.generation)?;
        member.expires = now + session_of(&member.persistent, session);
        let persistent = member.persistent.clone();
        let has =
            |topic, partition| persistent.assigned.get(topic).is_some_and(|all| all.contains_key(partition));
        let mut missing =
            persistent.target.iter().flat_map(|(topic, all)| all.iter().map(move |p| (topic, p)));
        let is_behind = persistent.epoch < epoch || !persistent.revoking.is_empty();
        let can_get_more = persistent.epoch == target_epoch
            && missing.any(|(topic, p)| !has(topic, p) && self.holders.is_free(*topic, *p));
        if !is_behind && !can_get_more {
            return Ok(());
        }
        let member = self.members.get_mut(&caller.member).expect("it was just found");
        member.rebalance_deadline.get_or_insert(now + rebalance_timeout(&persistent));
        Err(GroupError::Rebalancing)
    }

    pub fn classic_leave(&mut self, cx: &Cx<'_>, leaving: &DepartingMember) -> Result<(), GroupError> {
        let id = match &leaving.instance {
            None => leaving.member.clone(),
            Some(instance) => {
                let known = self.static_members.get(instance).ok_or(GroupError::UnknownMember)?;
                if !leaving.member.is_empty() && *known != leaving.member {
                    return Err(GroupError::FencedInstance);
                }
                known.clone()
            }
        };
        // Tools remove members of both protocols with this request.
        if !self.members.contains_key(&id) {
            return Err(GroupError::UnknownMember);
        }
        self.remove(cx, &[id]);
        Ok(())
    }
}
