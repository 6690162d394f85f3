//! Turns a request into commands for the metadata log, and builds the reply from the commands' outcomes.
//!
//! This module runs on the control core and is pure. A request's commands form its *plan*, and each command is a
//! *step*. A request that is too large for one log entry is split into several steps. Planning checks the request
//! against the metadata image that the commands will be applied to. Most invalid requests are therefore refused here
//! and never reach the log.

mod configs;
mod create;
mod memory;
mod mirrors;
mod needs;
mod partitions;
mod queues;
mod security;
mod services;
mod tiers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use highwater_shards::ids::{NodeId, PartitionIndex, TopicId};
use highwater_shards::sort;
use rand_xoshiro::Xoshiro256PlusPlus;

pub(super) use self::create::PlacementInput;
use super::limits::{ITEMS_MAX, REQUEST_TIMEOUT, STEP_BYTES_MAX, STEP_PARTITIONS_MAX};
use highwater_metadata::apply::Outcome;
use highwater_metadata::balance::BalanceChange;
use highwater_metadata::command::{Command, ConfigChange, ConfigOp, SetTopicConfig, Stage, replica_set};
use highwater_metadata::image::{FeatureLevel, Image};
use highwater_metadata::operation::Report;
use highwater_metadata::placement::Placement;
use highwater_metadata::request::{
    AlterConfig, ConfigResource, CreatedTopic, DeletedTopic, NewTopic, NodeChange, PartitionRef, Refusal,
    Reply, Request, TopicRef, Why,
};
use highwater_metadata::security::acl::Acl;
use highwater_metadata::security::login::Verdict;
use highwater_metadata::slots::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC, is_internal};
use highwater_metadata::topic_config::{InvalidSetting, TopicDefaults};

/// The metadata and settings from which a plan is made.
pub struct PlanContext<'a> {
    pub image: &'a Image,
    pub defaults: &'a TopicDefaults,
    pub placement: &'a Placement,
    /// Source of random topic ids.
    pub entropy: &'a mut Xoshiro256PlusPlus,
    /// This node, which proposes the commands.
    pub node: NodeId,
}

/// The properties common to all kinds of request, such as the timeout. To add a kind of request, handle it in
/// `RequestParams::of`, and turn it into commands in [`RequestPlan::new`].
#[derive(Clone, Copy, Debug)]
pub struct RequestParams {
    pub timeout: Duration,
    /// Whether the request is only to be validated, without any change.
    pub validate_only: bool,
    /// Number of items in the request; each gets its own result.
    items: usize,
    /// Makes the reply from the results of all items.
    reply: fn(ItemResults) -> Reply,
}

impl RequestParams {
    pub fn of(request: &Request) -> Self {
        let (timeout, validate_only, items, reply): (_, _, _, fn(ItemResults) -> Reply) = match request {
            Request::CreateTopics { topics, validate_only, timeout } => {
                (*timeout, *validate_only, topics.len(), |results| {
                    Reply::CreateTopics(results.each(|done| match done {
                        ItemOutcome::Created(topic) => topic,
                        other => unreachable!("creating a topic does not come to {other:?}"),
                    }))
                })
            }
            Request::DeleteTopics { topics, timeout } => (*timeout, false, topics.len(), |results| {
                Reply::DeleteTopics(results.each(|done| match done {
                    ItemOutcome::Deleted(topic) => topic,
                    other => unreachable!("deleting a topic does not come to {other:?}"),
                }))
            }),
            Request::CreatePartitions { topics, validate_only, timeout } => {
                (*timeout, *validate_only, topics.len(), |results| {
                    Reply::CreatePartitions(results.each(|_| ()))
                })
            }
            Request::AlterConfigs { resources, validate_only } => {
                (REQUEST_TIMEOUT, *validate_only, resources.len(), |results| {
                    Reply::AlterConfigs(results.each(|_| ()))
                })
            }
            Request::Queues(changes) => {
                (REQUEST_TIMEOUT, false, changes.len(), |results| Reply::AlterConfigs(results.each(|_| ())))
            }
            Request::AlterQuotas { changes, validate_only } => {
                (REQUEST_TIMEOUT, *validate_only, changes.len(), |results| {
                    Reply::AlterQuotas(results.each(|_| ()))
                })
            }
            Request::ChangeNode { timeout, .. } => {
                (*timeout, false, 1, |results| Reply::ChangeNode(results.only()))
            }
            Request::Reassign { partitions, timeout } => {
                (*timeout, false, partitions.len(), |results| Reply::Reassign(results.each(|_| ())))
            }
            Request::Balance(changes) => {
                (REQUEST_TIMEOUT, false, changes.len(), |results| Reply::Reassign(results.each(|_| ())))
            }
            Request::ElectLeaders { partitions, timeout, .. } => {
                (*timeout, false, partitions.as_ref().map_or(1, Vec::len), |mut results| {
                    Reply::ElectLeaders(match results.partitions.take() {
                        Some(partitions) => Ok(partitions.into_iter().zip(results.each(|_| ())).collect()),
                        None => results.only().map(|()| Vec::new()),
                    })
                })
            }
            Request::SetFeatureLevel { timeout, .. } => {
                (*timeout, false, 1, |results| Reply::SetFeatureLevel(results.only()))
            }
            Request::Security(changes) => (REQUEST_TIMEOUT, false, changes.len(), |results| {
                Reply::Security(results.each(|done| match done {
                    ItemOutcome::Secured(deleted) => deleted,
                    other => unreachable!("changing users or ACLs does not come to {other:?}"),
                }))
            }),
            Request::Login(_) => (REQUEST_TIMEOUT, false, 0, |_| {
                Reply::Login(Verdict::Unavailable("only a client's session can log in".to_owned()))
            }),
            Request::Store(_) | Request::Tier(_) | Request::HandOver(_) | Request::Mirror(_) => {
                (REQUEST_TIMEOUT, false, 1, |results| Reply::Store(results.only()))
            }
            Request::Operation(_) => {
                (REQUEST_TIMEOUT, false, 1, |results| Reply::Operation(results.only().map(|()| Report::Done)))
            }
            Request::Group(_) | Request::Transaction(_) | Request::TxnOffsets(_) => {
                unreachable!("the coordinators answer these")
            }
            Request::NewProducerId => (REQUEST_TIMEOUT, false, 1, |results| {
                Reply::NewProducerId(match results.only() {
                    Err(refusal) => Err(refusal),
                    Ok(()) => unreachable!("ids are handed out without a plan"),
                })
            }),
        };
        Self { timeout, validate_only, items, reply }
    }
}

/// The results of all items of a request, in their order.
#[derive(Debug)]
struct ItemResults {
    items: Vec<Result<ItemOutcome, Refusal>>,
    partitions: Option<Vec<PartitionRef>>,
}

impl ItemResults {
    fn each<T>(self, map: impl Fn(ItemOutcome) -> T) -> Vec<Result<T, Refusal>> {
        self.items.into_iter().map(|result| result.map(&map)).collect()
    }

    fn only(self) -> Result<(), Refusal> {
        self.items.into_iter().next().expect("such a request has one item").map(|_| ())
    }
}

/// The metadata commands that carry out one request, and the request's results so far.
#[derive(Debug)]
pub struct RequestPlan {
    pub params: RequestParams,
    /// Whether the request explicitly asks to set the cluster's feature level. This is false if the plan raises the
    /// level only because another change needs it.
    sets_level: bool,
    /// Whether a mirror asks, which alone may change its copies.
    is_of_mirror: bool,
    /// The result of each item of the request; `None` until it is known.
    slots: Vec<Option<Result<ItemOutcome, Refusal>>>,
    /// Indexes into `slots` of the results that depend on an uncommitted metadata log entry.
    tentative: Vec<usize>,
    /// The partitions that an ElectLeaders request applies to, in the order of their results. Unused for other
    /// requests.
    ///
    /// If the request names no partitions, the planner sets this field to the partitions that need an election.
    partitions: Option<Vec<PartitionRef>>,
    /// Steps that are still to be proposed, in order.
    steps: VecDeque<PlannedCommand>,
}

/// One metadata command that carries out part of a request.
///
/// The command covers some of the request's items, such as topics. `slots` lists the indexes of these items in the
/// request, in the order of the command's results.
#[derive(Debug)]
pub struct PlannedCommand {
    pub command: Command,
    pub slots: Vec<usize>,
    /// Upper bound on the command's size in a metadata log entry, in bytes.
    pub encoded_bytes: usize,
    /// Number of partitions that the command creates, changes or deletes.
    pub partitions: usize,
    /// A command that follows in the same entry, and whose outcome does not count.
    pub attached: Option<Command>,
}

impl PlannedCommand {
    fn attach(&mut self, command: Command) {
        self.encoded_bytes += command.weight();
        assert!(self.attached.replace(command).is_none(), "a step has room for one more command");
    }
}

#[derive(Debug)]
enum ItemOutcome {
    Created(CreatedTopic),
    Deleted(DeletedTopic),
    Secured(Vec<Acl>),
    Changed,
}

impl RequestPlan {
    /// Translates a request into the metadata commands that carry it out.
    ///
    /// The request must not be `Group`, `Transaction`, `TxnOffsets` or `NewProducerId`.
    pub fn new(request: &Request, context: &mut PlanContext<'_>) -> Self {
        let mut plan = Self::of(request);
        match request {
            Request::CreateTopics { topics, .. } => {
                create::topics(&mut plan, topics, context);
                let level = |topic: &NewTopic| match topic.name.as_str() {
                    // With this topic the cluster begins to store groups.
                    OFFSETS_TOPIC => FeatureLevel::GROUPS,
                    TRANSACTIONS_TOPIC => FeatureLevel::TRANSACTIONS,
                    _ => configs::required_feature_level(
                        topic.config.iter().map(|(name, value)| (name, value.as_deref())),
                    ),
                };
                plan.raise_level(topics.iter().map(level), context.image);
            }
            Request::DeleteTopics { topics, .. } => delete_topics(&mut plan, topics, context),
            Request::CreatePartitions { topics, .. } => create::partitions(&mut plan, topics, context),
            Request::AlterConfigs { resources, .. } => configs::alter(&mut plan, resources, context),
            Request::AlterQuotas { changes, .. } => configs::alter_quotas(&mut plan, changes, context),
            Request::ChangeNode { node, change, .. } => change_node(&mut plan, *node, *change, context),
            Request::Reassign { partitions, .. } => partitions::reassign(&mut plan, partitions, context),
            Request::ElectLeaders { kind, .. } => partitions::elect(&mut plan, *kind, context),
            Request::SetFeatureLevel { level, .. } => {
                plan.sets_level = true;
                plan.push(Command::SetFeatureLevel(FeatureLevel(*level)), vec![0], 0);
            }
            Request::Security(changes) => security::changes(&mut plan, changes, context.image),
            Request::Queues(changes) => queues::changes(&mut plan, changes, context.image),
            Request::Tier(change) => tiers::change(&mut plan, change, context.image),
            Request::Mirror(request) => mirrors::request(&mut plan, request, context),
            Request::Balance(changes) => partitions::balance(&mut plan, changes, context.image),
            Request::HandOver(handover) => plan.push(Command::HandOver(vec![*handover]), vec![0], 1),
            Request::Login(_) => {}
            Request::Operation(_) => {
                plan.refuse(0, Refusal::new(Why::InvalidRequest, "only a running node can answer this"))
            }
            Request::Store(op) => {
                match op
                    .check()
                    .map_err(Refusal::from)
                    .and_then(|()| check_level(FeatureLevel::STORE, "the store", context.image))
                {
                    Ok(()) => {
                        plan.push(Command::Store(op.clone()), vec![0], 0);
                        plan.raise_level(std::iter::once(FeatureLevel::STORE), context.image);
                    }
                    Err(refusal) => plan.refuse(0, refusal),
                }
            }
            Request::Group(_) | Request::Transaction(_) | Request::TxnOffsets(_) | Request::NewProducerId => {
                unreachable!("these have no plan")
            }
        }
        plan
    }

    /// Returns the initial plan for `request`, with no commands and no results yet.
    fn of(request: &Request) -> Self {
        let params = RequestParams::of(request);
        let partitions = match request {
            Request::ElectLeaders { partitions, .. } => partitions.clone(),
            _ => None,
        };
        let slots = (0..params.items).map(|_| None).collect();
        Self {
            params,
            sets_level: false,
            is_of_mirror: false,
            slots,
            tentative: Vec::new(),
            partitions,
            steps: VecDeque::new(),
        }
    }

    /// Returns the reply that refuses the whole request.
    pub fn refused(request: &Request, refusal: &Refusal) -> Reply {
        let mut plan = Self::of(request);
        plan.give_up(refusal);
        plan.reply()
    }

    fn push(&mut self, command: Command, slots: Vec<usize>, partitions: usize) {
        let encoded_bytes = command.weight();
        self.steps.push_back(PlannedCommand { command, slots, encoded_bytes, partitions, attached: None });
    }

    /// Pins the partitions of `topic` from `first` on, which the last step creates.
    fn pin_last(&mut self, topic: TopicId, first: PartitionIndex, image: &Image) {
        if image.feature_level >= FeatureLevel::BALANCE {
            let pin =
                Command::Balance(BalanceChange::Pin { topic, indexes: first.0..u32::MAX, is_pinned: true });
            self.steps.back_mut().expect("a step creates the partitions").attach(pin);
        }
    }

    /// Prepends a step that raises the cluster's feature level, if any item of the request needs a higher level.
    /// `levels` yields the level that each item needs. Once the level is raised, nodes that do not support it cannot
    /// join.
    fn raise_level(&mut self, levels: impl Iterator<Item = FeatureLevel>, image: &Image) {
        let needed = levels.zip(0..).filter(|&(_, slot)| self.slots[slot].is_none()).max();
        if let Some((level, slot)) = needed.filter(|&(level, _)| level > image.feature_level) {
            let command = Command::SetFeatureLevel(level);
            let encoded_bytes = command.weight();
            self.steps.push_front(PlannedCommand {
                command,
                slots: vec![slot],
                encoded_bytes,
                partitions: 0,
                attached: None,
            });
        }
    }

    fn refuse(&mut self, slot: usize, refusal: Refusal) {
        self.slots[slot] = Some(Err(refusal));
    }

    /// Returns the next metadata command to propose.
    ///
    /// Commands that are no longer needed are dropped, such as a command for a topic that was already refused.
    pub fn next_step(&mut self) -> Option<&PlannedCommand> {
        while let Some(step) = self.steps.front()
            && step.slots.iter().all(|&slot| self.slots[slot].is_some())
        {
            self.steps.pop_front();
        }
        self.steps.front()
    }

    pub fn take_step(&mut self) -> Option<PlannedCommand> {
        self.next_step()?;
        self.steps.pop_front()
    }

    /// Requeues skipped commands, ahead of the request's other commands.
    ///
    /// A command is skipped if it would change nothing after the pending metadata log entry. Call this if that entry
    /// fails or does not have the predicted effect.
    pub fn put_back(&mut self, held: Vec<(PlannedCommand, Outcome)>) {
        for (step, _) in held.into_iter().rev() {
            self.steps.push_front(step);
        }
    }

    /// Records the results of a step.
    pub fn fill(&mut self, slots: &[usize], outcome: Outcome) {
        fn all<T>(
            results: Vec<Result<T, Refusal>>,
            done: impl Fn(T) -> ItemOutcome,
        ) -> Vec<Result<ItemOutcome, Refusal>> {
            results.into_iter().map(|result| result.map(&done)).collect()
        }
        let results = match outcome {
            Outcome::Created(results) => all(results, ItemOutcome::Created),
            Outcome::Deleted(results) => all(results, ItemOutcome::Deleted),
            Outcome::Secured(result) => all(vec![result], ItemOutcome::Secured),
            Outcome::Grown(results)
            | Outcome::TopicConfigSet(results)
            | Outcome::QuotasAltered(results)
            | Outcome::Elected(results)
            | Outcome::Reassigned(results) => all(results, |()| ItemOutcome::Changed),
            // The change that the request asked for follows in a later step.
            Outcome::FeatureLevelSet(Ok(())) if !self.sets_level => return,
            Outcome::ClusterConfigSet(result)
            | Outcome::NodeConfigSet(result)
            | Outcome::Fenced(result)
            | Outcome::NodeRemoved(result)
            | Outcome::Stored(result)
            | Outcome::FeatureLevelSet(result) => all(vec![result], |()| ItemOutcome::Changed),
            // A later step creates the partitions, unless staging them failed.
            Outcome::Staged(Ok(())) => return,
            Outcome::Staged(Err(refusal)) => vec![Err(refusal)],
            other => unreachable!("no step of a plan has the outcome {other:?}"),
        };
        assert_eq!(results.len(), slots.len(), "one result for each item of the step");
        for (&slot, result) in slots.iter().zip(results) {
            self.slots[slot].get_or_insert(result);
        }
    }

    /// Marks the request's current results as tentative, because they depend on an uncommitted metadata log entry.
    ///
    /// For example, "topic already exists" is tentative until the entry that creates the topic commits.
    pub fn mark_tentative(&mut self) {
        self.tentative = (0..self.slots.len()).filter(|&slot| self.slots[slot].is_some()).collect();
    }

    /// Makes the request's tentative results final. Call this once the metadata log entry that they depend on has been
    /// applied as predicted.
    pub fn confirm(&mut self) {
        self.tentative.clear();
    }

    /// Replaces the request's tentative results with an error. Call this if the metadata log entry that they depend on
    /// was not applied as predicted.
    pub fn retract(&mut self, refusal: &Refusal) {
        for slot in self.tentative.drain(..) {
            self.slots[slot] = Some(Err(refusal.clone()));
        }
    }

    /// Fails the rest of the request, and drops the commands that are not yet proposed. Items (such as topics) that
    /// already have a final result keep it. All other items get the error `refusal`.
    pub fn give_up(&mut self, refusal: &Refusal) {
        self.retract(refusal);
        self.steps.clear();
        for slot in &mut self.slots {
            slot.get_or_insert_with(|| Err(refusal.clone()));
        }
    }

    /// Whether at least one of the request's items (such as topics) already has a result. Also returns `true` for an
    /// empty request.
    pub fn has_results(&self) -> bool {
        self.slots.is_empty() || self.slots.iter().any(Option::is_some)
    }

    pub fn is_complete(&self) -> bool {
        self.slots.iter().all(Option::is_some)
    }

    /// Returns the reply to the request. Every item of the request must already have its result.
    pub fn reply(self) -> Reply {
        let items = self.slots.into_iter().map(|slot| slot.expect("the plan is complete")).collect();
        (self.params.reply)(ItemResults { items, partitions: self.partitions })
    }

    /// Splits a replica assignment into chunks that each fit into one metadata command.
    ///
    /// Each chunk but the last is added to the plan as a `Stage` command, which stores the chunk for later use. The
    /// caller puts the last chunk into the command that creates the partitions.
    ///
    /// Returns `(number of partitions in the earlier chunks, last chunk)`.
    fn stage(
        &mut self,
        by: NodeId,
        topic: TopicId,
        slot: usize,
        replicas: Vec<Vec<NodeId>>,
    ) -> (u32, Vec<Vec<NodeId>>) {
        let (mut at, mut part, mut bytes) = (0, Vec::new(), 0);
        for set in replicas {
            let encoded_bytes = replica_set(&set);
            if part.len() >= STEP_PARTITIONS_MAX || bytes + encoded_bytes > STEP_BYTES_MAX {
                let count = part.len();
                let stage = Stage { by, topic, at, replicas: std::mem::take(&mut part) };
                self.push(Command::Stage(stage), vec![slot], count);
                at += u32::try_from(count).expect("bounded by STEP_PARTITIONS_MAX");
                bytes = 0;
            }
            bytes += encoded_bytes;
            part.push(set);
        }
        (at, part)
    }
}

/// Packs items of one kind into commands, each small enough for one entry of the metadata log.
struct CommandPacker<T> {
    command: fn(Vec<T>) -> Command,
    items: Vec<T>,
    slots: Vec<usize>,
    bytes: usize,
    partitions: usize,
}

impl<T> CommandPacker<T> {
    fn new(command: fn(Vec<T>) -> Command) -> Self {
        Self { command, items: Vec::new(), slots: Vec::new(), bytes: 0, partitions: 0 }
    }

    fn add(&mut self, plan: &mut RequestPlan, slot: usize, item: T, bytes: usize, partitions: usize) {
        if self.bytes + bytes > STEP_BYTES_MAX || self.partitions + partitions > STEP_PARTITIONS_MAX {
            self.finish(plan);
        }
        self.items.push(item);
        self.slots.push(slot);
        self.bytes += bytes;
        self.partitions += partitions;
    }

    fn finish(&mut self, plan: &mut RequestPlan) {
        if !self.items.is_empty() {
            let command = (self.command)(std::mem::take(&mut self.items));
            plan.push(command, std::mem::take(&mut self.slots), self.partitions);
        }
        (self.bytes, self.partitions) = (0, 0);
    }
}

/// A check that refuses duplicate items in a request, and items beyond [`ITEMS_MAX`].
struct DuplicateCheck<'a, K> {
    sorted: Vec<&'a K>,
    taken: usize,
}

impl<'a, K: Ord> DuplicateCheck<'a, K> {
    fn new(keys: impl Iterator<Item = &'a K>) -> Self {
        let mut sorted = Vec::from_iter(keys);
        sort::by(&mut sorted, Ord::cmp);
        Self { sorted, taken: 0 }
    }

    fn check(&mut self, key: &'a K, words: &str) -> Result<(), Refusal> {
        self.taken += 1;
        if self.taken > ITEMS_MAX {
            let words = format!("more than {ITEMS_MAX} items in one request: split it");
            return Err(Refusal::new(Why::LimitReached, words));
        }
        let first = self.sorted.partition_point(|other| *other < key);
        if self.sorted.get(first + 1) == Some(&key) {
            return Err(Refusal::new(Why::InvalidRequest, format!("{words} is in the request twice")));
        }
        Ok(())
    }
}

fn delete_topics(plan: &mut RequestPlan, topics: &[TopicRef], context: &PlanContext<'_>) {
    let ids: Vec<Result<TopicId, Refusal>> =
        topics.iter().map(|topic| resolve(topic, context.image)).collect();
    let mut once = DuplicateCheck::new(ids.iter().filter_map(|id| id.as_ref().ok()));
    let mut pack = CommandPacker::new(Command::DeleteTopics);
    for (slot, id) in ids.iter().enumerate() {
        let checked =
            id.as_ref().map_err(Clone::clone).and_then(|id| once.check(id, "a topic").map(|()| *id));
        match checked {
            Ok(id) => {
                let partitions = context.image.topic_by_id(id).map_or(0, |t| t.partitions.len());
                pack.add(plan, slot, id, 19, partitions);
            }
            Err(refusal) => plan.refuse(slot, refusal),
        }
    }
    pack.finish(plan);
    let level = |id: &Result<TopicId, Refusal>| {
        id.as_ref().map_or(FeatureLevel::FIRST, |id| queues::level_for_deletion(*id, context.image))
    };
    plan.raise_level(ids.iter().map(level), context.image);
}

fn resolve(topic: &TopicRef, image: &Image) -> Result<TopicId, Refusal> {
    let id = find(topic, image)?;
    check_internal(id, image)?;
    image.topic_by_id(id).map_or(Ok(()), |topic| services::check_deletion(topic, image))?;
    Ok(id)
}

/// Refuses to delete an internal topic or add partitions to it. After either change, the group or transaction
/// coordinators would no longer find their state.
fn check_internal(id: TopicId, image: &Image) -> Result<(), Refusal> {
    if let Some(name) = image.topic_by_id(id).map(|topic| &*topic.name).filter(|name| is_internal(name)) {
        let content = match name {
            OFFSETS_TOPIC => "the offsets of consumer groups",
            TRANSACTIONS_TOPIC => "the state of transactions",
            _ => "the state of a topic's share groups",
        };
        let words = format!("'{name}' holds {content} and stays as it is");
        return Err(Refusal::new(Why::InvalidTopicName, words));
    }
    Ok(())
}

fn find(topic: &TopicRef, image: &Image) -> Result<TopicId, Refusal> {
    match topic {
        TopicRef::Name(name) => known(name, image),
        TopicRef::Id(id) if image.topic_by_id(*id).is_some() => Ok(*id),
        TopicRef::Id(id) => Err(Refusal::new(Why::UnknownTopicId, format!("no topic has the id {id}"))),
    }
}

fn known(name: &str, image: &Image) -> Result<TopicId, Refusal> {
    match image.topic(name) {
        Some(topic) => Ok(topic.id),
        None => Err(Refusal::new(Why::UnknownTopic, "there is no topic of this name")),
    }
}

/// Refuses the feature `what` unless every node's release supports feature level `level`.
fn check_level(level: FeatureLevel, what: &str, image: &Image) -> Result<(), Refusal> {
    let Some(old) = image.nodes.values().find(|node| node.feature_level < level) else { return Ok(()) };
    let words = format!(
        "node {} runs an older release of Highwater, which does not support {what}: upgrade it first, or raise its \
         `cluster.feature_level_max`",
        old.id
    );
    Err(Refusal::new(Why::InvalidConfig, words))
}

fn change_node(plan: &mut RequestPlan, node: NodeId, change: NodeChange, context: &PlanContext<'_>) {
    match (context.image.nodes.get(&node), change) {
        (None, _) => {
            let words = format!("node {node} is not in the cluster");
            plan.refuse(0, Refusal::new(Why::UnknownNode, words));
        }
        (Some(info), NodeChange::Fence) => {
            plan.push(Command::FenceNode { node, epoch: info.epoch }, vec![0], 0);
        }
        (Some(_), NodeChange::Remove | NodeChange::RemoveByForce) => {
            let force = change == NodeChange::RemoveByForce;
            plan.push(Command::RemoveNode { node, force }, vec![0], 0);
        }
        (Some(_), NodeChange::Undrain) => plan.push(Command::DrainNode { node, drained: false }, vec![0], 0),
        (Some(_), NodeChange::Drain) => {
            match check_level(FeatureLevel::DRAINING, "draining", context.image) {
                Ok(()) => {
                    plan.push(Command::DrainNode { node, drained: true }, vec![0], 0);
                    plan.raise_level(std::iter::once(FeatureLevel::DRAINING), context.image);
                }
                Err(refusal) => plan.refuse(0, refusal),
            }
        }
        (Some(_), NodeChange::ReplaceDisk | NodeChange::GiveUpDisk) => {
            match check_level(FeatureLevel::LOST_DISKS, "declaring a disk lost", context.image) {
                Ok(()) => {
                    let returns = change == NodeChange::ReplaceDisk;
                    plan.push(Command::LoseDisk { node, returns }, vec![0], 0);
                    plan.raise_level(std::iter::once(FeatureLevel::LOST_DISKS), context.image);
                }
                Err(refusal) => plan.refuse(0, refusal),
            }
        }
    }
}
