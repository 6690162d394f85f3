//! Plans new topics and new partitions: ids, replicas and settings.
//!
//! This module runs on the control core and is pure.

use highwater_shards::ids::TopicId;
use highwater_shards::sort;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::RngCore;

use super::*;
use crate::limits::PARTITIONS_PER_REQUEST_MAX;
use highwater_metadata::apply::PARTITIONS_PER_TOPIC_MAX;
use highwater_metadata::command::{CreatePartitions, CreateTopic};
use highwater_metadata::image::{NodeInfo, Topic};
use highwater_metadata::placement::{Load, NewPartitions, NodeView, PlacementError};
use highwater_metadata::queues::is_ledger;
use highwater_metadata::request::{MorePartitions, NewTopic};
use highwater_metadata::services::service_of;
use highwater_metadata::slots::new_internal_topic;
use highwater_metadata::topic_config::shorten;

pub(super) fn topics(plan: &mut RequestPlan, topics: &[NewTopic], context: &mut PlanContext<'_>) {
    let mut once = DuplicateCheck::new(topics.iter().map(|t| &t.name));
    let mut room = PARTITIONS_PER_REQUEST_MAX;
    let mut pack = CommandPacker::new(Command::CreateTopics);
    let mut placement_input = PlacementInput::new(context.image);
    // The topic becomes a copy only after it is placed.
    if plan.is_of_mirror {
        placement_input.nodes.retain(|node| !context.image.lacks_sources(node.id));
    }
    for (slot, topic) in topics.iter().enumerate() {
        let new = match once
            .check(&topic.name, "a topic")
            .and_then(|()| new_topic(topic, room, context, &placement_input))
        {
            Ok(new) => new,
            Err(refusal) => {
                plan.refuse(slot, refusal);
                continue;
            }
        };
        let (encoded_bytes, partitions) = (new.weight(), new.replicas.len());
        room -= partitions;
        placement_input.add(&new.replicas);
        let (id, is_placed) = (new.id, !topic.assignment.is_empty());
        if encoded_bytes <= STEP_BYTES_MAX && partitions <= STEP_PARTITIONS_MAX {
            pack.add(plan, slot, new, encoded_bytes, partitions);
            if is_placed {
                pack.finish(plan);
                plan.pin_last(id, PartitionIndex(0), context.image);
            }
            continue;
        }
        pack.finish(plan);
        match context.image.check_new_name(&new.name, new.automatic) {
            Ok(None) => {
                let (staged, replicas) = plan.stage(context.node, new.id, slot, new.replicas);
                let partitions = replicas.len();
                let topic = CreateTopic { replicas, ..new };
                plan.push(Command::CreateStaged { by: context.node, staged, topic }, vec![slot], partitions);
                if is_placed {
                    plan.pin_last(id, PartitionIndex(0), context.image);
                }
            }
            Ok(Some(known)) => plan.slots[slot] = Some(Ok(ItemOutcome::Created(known))),
            Err(refusal) => plan.refuse(slot, refusal),
        }
    }
    pack.finish(plan);
}

fn new_topic(
    topic: &NewTopic,
    room: usize,
    context: &mut PlanContext<'_>,
    placement_input: &PlacementInput,
) -> Result<CreateTopic, Refusal> {
    let id = random_topic_id(context.entropy);
    context.image.check_new_name(&topic.name, topic.automatic)?;
    if is_ledger(&topic.name) {
        return Err(Refusal::new(
            Why::InvalidTopicName,
            "such names are reserved for the state of share groups",
        ));
    }
    let mut config: Vec<(String, String)> = Vec::new();
    for (name, value) in &topic.config {
        let Some(value) = value else {
            let name = shorten(name);
            let words = format!("topic setting '{name}' has no value: leave it out to get the default");
            return Err(Refusal::new(Why::InvalidConfig, words));
        };
        configs::check(name, Some(value), context)?;
        if config.iter().any(|(earlier, _)| earlier == name) {
            let twice = InvalidSetting::Twice { name: shorten(name) };
            return Err(Refusal::new(Why::InvalidRequest, twice.to_string()));
        }
        config.push((name.clone(), value.clone()));
    }
    if is_internal(&topic.name) {
        // An operator may create the topic first. Its coordinators still rely on these settings.
        for (name, value) in new_internal_topic(&topic.name, context.image).config {
            if config.iter().all(|(own, _)| *own != name) {
                config.extend(value.map(|value| (name, value)));
            }
        }
    }
    let set =
        |(key, value): &(String, String)| ConfigChange { key: key.clone(), op: ConfigOp::Set(value.clone()) };
    super::tiers::check_changes(&BTreeMap::new(), &Vec::from_iter(config.iter().map(set)), context)?;
    let draft = Topic { id, ..needs::draft(&topic.name, config.iter().cloned().collect()) };
    let replicas = new_replicas(topic, &draft, room, context, placement_input)?;
    Ok(CreateTopic { id, name: topic.name.clone(), replicas, config, automatic: topic.automatic })
}

/// Generates a random topic id. The id is a version 4 UUID, so it cannot equal any of Kafka's reserved ids.
fn random_topic_id(entropy: &mut Xoshiro256PlusPlus) -> TopicId {
    let random = (u128::from(entropy.next_u64()) << 64) | u128::from(entropy.next_u64());
    let version = (random & !(0xf << 76)) | (0x4 << 76);
    TopicId((version & !(0x3 << 62)) | (0x2 << 62))
}

fn new_replicas(
    topic: &NewTopic,
    draft: &Topic,
    room: usize,
    context: &PlanContext<'_>,
    placement_input: &PlacementInput,
) -> Result<Vec<Vec<NodeId>>, Refusal> {
    if !topic.assignment.is_empty() {
        let sets = assigned_replicas(topic, room)?;
        return needs::check_assignment(draft, &sets, context.image).map(|()| sets);
    }
    let count = topic.partitions.unwrap_or(context.defaults.partitions_in(context.image));
    if count == 0 {
        return Err(Refusal::new(Why::InvalidPartitions, "a topic needs at least one partition"));
    }
    let count = within(usize::try_from(count).unwrap_or(usize::MAX), room)?;
    let factor = topic.replication_factor.unwrap_or(context.defaults.replication_factor_in(context.image));
    let new = NewPartitions { topic: draft.id, first: PartitionIndex(0), count, factor: factor.into() };
    placement_input.place(draft, &new, context)
}

/// The input to replica placement: the nodes that can take new replicas, and each node's load.
///
/// When a request creates several topics, the load includes the request's topics that were already placed.
pub(crate) struct PlacementInput {
    pub nodes: Vec<NodeView>,
    pub load: Load,
    /// The nodes that would take replicas if they were up, those with the fewest first.
    absent: Vec<NodeView>,
}

impl PlacementInput {
    pub fn new(image: &Image) -> Self {
        let all = || image.nodes.values().map(AsRef::as_ref);
        let view = |node: &NodeInfo| NodeView { rack: node.rack.clone(), ..NodeView::new(node.id) };
        let nodes = all().filter(|node: &&NodeInfo| node.takes_replicas()).map(view);
        let mut load = Load::default();
        for (node, held) in image.loads() {
            load.put(node, held);
        }
        let mut absent: Vec<_> =
            all().filter(|node| node.takes_replicas_when_up() && !node.is_active()).map(view).collect();
        sort::by_key(&mut absent, |node| load.of(node.id).replicas);
        Self { nodes: nodes.collect(), load, absent }
    }

    /// Returns the nodes that take replicas and can serve the topic.
    pub fn able_nodes(&self, topic: &Topic, image: &Image) -> Vec<NodeView> {
        self.nodes.iter().filter(|node| image.can_serve(node.id, topic)).cloned().collect()
    }

    /// Returns the nodes for partitions of `factor` replicas. As in Kafka, nodes that are down make up the number if at
    /// least one is up. They catch up when they return.
    fn candidates(&self, topic: &Topic, factor: usize, image: &Image) -> Vec<NodeView> {
        let mut nodes = self.able_nodes(topic, image);
        make_up(&mut nodes, factor, self.absent.iter().filter(|node| image.can_serve(node.id, topic)));
        if service_of(topic).is_some() {
            // A new service arrives node by node, and the first one waits for its topics. The others follow meanwhile.
            let plain = needs::draft(&topic.name, BTreeMap::new());
            let all = self.nodes.iter().chain(&self.absent);
            make_up(&mut nodes, factor, all.filter(|node| image.can_serve(node.id, &plain)));
        }
        nodes
    }

    fn place(
        &self,
        topic: &Topic,
        new: &NewPartitions,
        &PlanContext { image, placement, .. }: &PlanContext<'_>,
    ) -> Result<Vec<Vec<NodeId>>, Refusal> {
        let candidates = self.candidates(topic, new.factor, image);
        image.agreed_placement(*placement).place(&candidates, &self.load, new).map_err(|error| {
            let mut all = self.nodes.iter().chain(&self.absent);
            let unable = all.find_map(|node| Some((node.id, image.why_cannot_serve(node.id, topic)?)));
            let why = match (&error, unable) {
                (PlacementError::TooFewNodes { factor, nodes }, Some((node, lack))) => {
                    let words = format!(
                        "topic '{}' needs {factor} of the nodes, but only {nodes} can serve it: node {node} {lack}",
                        topic.name
                    );
                    // Fewer replicas would not help if no node is left.
                    let why = if *nodes == 0 { Why::InvalidConfig } else { Why::InvalidReplicationFactor };
                    return Refusal::new(why, words);
                }
                (PlacementError::NoReplicas | PlacementError::TooFewNodes { .. }, _) => {
                    Why::InvalidReplicationFactor
                }
                (PlacementError::NoRoom { .. } | PlacementError::TooManyNodes, _) => Why::LimitReached,
                _ => Why::InvalidRequest,
            };
            Refusal::new(why, error.to_string())
        })
    }

    fn add(&mut self, replicas: &[Vec<NodeId>]) {
        replicas.iter().for_each(|set| self.load.add(set));
    }
}

/// Adds `spare` nodes until there are `factor`, from the racks that have the fewest. An empty list stays empty.
fn make_up<'a>(nodes: &mut Vec<NodeView>, factor: usize, spare: impl Iterator<Item = &'a NodeView> + Clone) {
    while (1..factor).contains(&nodes.len()) {
        let in_rack =
            |new: &&NodeView| nodes.iter().filter(|it| it.rack.is_some() && it.rack == new.rack).count();
        let Some(next) = spare.clone().filter(|it| !nodes.contains(it)).min_by_key(in_rack) else { return };
        nodes.push(next.clone());
    }
}

fn within(count: usize, room: usize) -> Result<usize, Refusal> {
    if count > PARTITIONS_PER_TOPIC_MAX {
        let words = format!("a topic has at most {PARTITIONS_PER_TOPIC_MAX} partitions, not {count}");
        return Err(Refusal::new(Why::LimitReached, words));
    }
    if count > room {
        let words = format!("more than {PARTITIONS_PER_REQUEST_MAX} new partitions in one request: split it");
        return Err(Refusal::new(Why::LimitReached, words));
    }
    Ok(count)
}

fn assigned_replicas(topic: &NewTopic, room: usize) -> Result<Vec<Vec<NodeId>>, Refusal> {
    let count = within(topic.assignment.len(), room)?;
    let asked = topic.partitions.map(|n| usize::try_from(n) == Ok(count));
    let first = &topic.assignment[0].1;
    let factor = topic.replication_factor.map(|n| usize::from(n) == first.len());
    if asked == Some(false) || factor == Some(false) {
        let words = "the assignment contradicts the number of partitions or the replication factor";
        return Err(Refusal::new(Why::InvalidRequest, words));
    }
    let mut sets: BTreeMap<PartitionIndex, &Vec<NodeId>> = BTreeMap::new();
    for (index, replicas) in &topic.assignment {
        if sets.insert(*index, replicas).is_some() {
            let words = format!("partition {index} is assigned twice");
            return Err(Refusal::new(Why::InvalidAssignment, words));
        }
        if replicas.len() != first.len() {
            let words = "all partitions of a new topic must have the same number of replicas";
            return Err(Refusal::new(Why::InvalidAssignment, words));
        }
    }
    if !sets.keys().zip(0..).all(|(index, expected)| index.0 == expected) {
        let words = "the assignment has gaps: partitions are numbered from 0 on";
        return Err(Refusal::new(Why::InvalidAssignment, words));
    }
    Ok(sets.into_values().cloned().collect())
}

pub(super) fn partitions(plan: &mut RequestPlan, topics: &[MorePartitions], context: &PlanContext<'_>) {
    let mut once = DuplicateCheck::new(topics.iter().map(|t| &t.topic));
    let mut room = PARTITIONS_PER_REQUEST_MAX;
    let mut pack = CommandPacker::new(Command::CreatePartitions);
    let mut placement_input = PlacementInput::new(context.image);
    for (slot, more) in topics.iter().enumerate() {
        let checked = once
            .check(&more.topic, "a topic")
            .and_then(|()| more_partitions(plan, more, room, context, &placement_input));
        let is_placed = !more.assignment.is_empty();
        let more = match checked {
            Ok(more) => more,
            Err(refusal) => {
                plan.refuse(slot, refusal);
                continue;
            }
        };
        let (encoded_bytes, partitions) = (more.weight(), more.replicas.len());
        room -= partitions;
        placement_input.add(&more.replicas);
        let (id, first) = (more.topic, more.first);
        if encoded_bytes <= STEP_BYTES_MAX && partitions <= STEP_PARTITIONS_MAX {
            pack.add(plan, slot, more, encoded_bytes, partitions);
        } else {
            pack.finish(plan);
            let (staged, replicas) = plan.stage(context.node, more.topic, slot, more.replicas);
            let partitions = replicas.len();
            let more = CreatePartitions { replicas, ..more };
            plan.push(Command::GrowStaged { by: context.node, staged, more }, vec![slot], partitions);
        }
        if is_placed {
            pack.finish(plan);
            plan.pin_last(id, first, context.image);
        }
    }
    pack.finish(plan);
}

fn more_partitions(
    plan: &RequestPlan,
    more: &MorePartitions,
    room: usize,
    context: &PlanContext<'_>,
    placement_input: &PlacementInput,
) -> Result<CreatePartitions, Refusal> {
    let id = known(&more.topic, context.image)?;
    check_internal(id, context.image)?;
    let topic = context.image.topic_by_id(id).expect("it was found by its name").clone();
    super::services::check_growth(&topic)?;
    super::mirrors::check_change(plan, &topic, "its number of partitions", context.image)?;
    let had = topic.partitions.len();
    let total = usize::try_from(more.total).unwrap_or(usize::MAX);
    let Some(count) = total.checked_sub(had).filter(|&count| count > 0) else {
        let words = format!(
            "topic '{}' already has {had} partitions: the new total must be higher, not {total}",
            topic.name
        );
        return Err(Refusal::new(Why::InvalidPartitions, words));
    };
    let count = within(count, room)?;
    let factor = topic.partitions.head().map_or(1, |p| p.replicas.len() - p.removing.len());
    let first = PartitionIndex(u32::try_from(had).expect("bounded by PARTITIONS_PER_TOPIC_MAX"));
    let replicas = if more.assignment.is_empty() {
        placement_input.place(&topic, &NewPartitions { topic: id, first, count, factor }, context)?
    } else if more.assignment.len() == count && more.assignment.iter().all(|set| set.len() == factor) {
        needs::check_assignment(&topic, &more.assignment, context.image)?;
        more.assignment.clone()
    } else {
        let words = format!("the assignment must name {count} new partitions with {factor} replicas each");
        return Err(Refusal::new(Why::InvalidAssignment, words));
    };
    Ok(CreatePartitions { topic: id, first, replicas })
}
