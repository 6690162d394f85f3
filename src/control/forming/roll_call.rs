//! Decides which absent nodes a member calls, so that one that returns with an empty disk learns of its cluster before
//! it founds another.
//!
//! This module runs on every member's control core and is pure. Every member calls its seeds, and the voters also call
//! the fenced nodes. A cluster whose nodes are all up makes no calls.

use std::collections::VecDeque;
use std::time::Duration;

use highwater_metadata::image::{Endpoint, Image};
use highwater_shards::ids::NodeId;

use super::Member;

/// Interval at which the driver polls [`RollCall::poll_calls`].
pub const CALL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of concurrent calls to fenced nodes that are no seeds. Further nodes take turns.
const FENCED_CALLS_MAX: usize = 8;

/// This member's place in the metadata log.
#[derive(Clone, Copy, Debug)]
pub struct RollCallContext {
    /// Whether it hears from a leader, or leads with a majority. If not, its image may show a dead node as serving.
    pub has_leader: bool,
    /// Whether it is a voter.
    pub votes: bool,
}

/// An address to call.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Absentee {
    /// The address for calls between nodes.
    pub at: Endpoint,
    /// The node that is expected there; `None` for a seed, which may have any id.
    pub node: Option<NodeId>,
}

#[derive(Debug)]
struct Seed {
    at: Endpoint,
    /// The member that last answered there. A seed's name need not be the address that its node advertises.
    answered_as: Option<NodeId>,
}

/// One member's calls to absent nodes.
#[derive(Debug)]
pub struct RollCall {
    me: NodeId,
    seeds: Vec<Seed>,
    /// The calls in flight, at most one for an address.
    open: Vec<Absentee>,
    /// The fenced nodes that have not been called in this turn.
    turn: VecDeque<NodeId>,
}

impl RollCall {
    /// Creates the calls of member `me`, which may be among its own `seeds`.
    pub fn new(me: &Member, seeds: &[Endpoint]) -> Self {
        let others = seeds.iter().filter(|at| **at != me.at);
        let seeds = others.map(|at| Seed { at: at.clone(), answered_as: None }).collect();
        Self { me: me.node, seeds, open: Vec::new(), turn: VecDeque::new() }
    }

    /// Returns the calls to make now. Report the end of each with [`Self::handle_call_ended`].
    pub fn poll_calls(&mut self, image: &Image, context: RollCallContext) -> Vec<Absentee> {
        let before = self.open.len();
        for seed in &self.seeds {
            let is_there = |node| node == self.me || (context.has_leader && image.serves(node));
            let advertising = image.nodes.values().filter(|info| info.cluster == seed.at);
            let is_absent = !advertising.map(|info| info.id).chain(seed.answered_as).any(is_there);
            if is_absent && !self.is_open(&seed.at) {
                self.open.push(Absentee { at: seed.at.clone(), node: None });
            }
        }
        if context.votes {
            self.call_fenced(image);
        }
        self.open[before..].to_vec()
    }

    /// `answered_as` is the node that has answered, if it is a member of this cluster.
    pub fn handle_call_ended(&mut self, at: &Endpoint, answered_as: Option<NodeId>) {
        self.open.retain(|open| open.at != *at);
        if let Some(seed) = self.seeds.iter_mut().find(|seed| seed.at == *at) {
            seed.answered_as = answered_as;
        }
    }

    fn call_fenced(&mut self, image: &Image) {
        if self.turn.is_empty() {
            let fenced = image.nodes.values().filter(|info| info.fenced && info.id != self.me);
            self.turn.extend(fenced.map(|info| info.id));
        }
        while self.open.iter().filter(|open| open.node.is_some()).count() < FENCED_CALLS_MAX
            && let Some(node) = self.turn.pop_front()
        {
            // A node that has only run standalone has no address.
            if let Some(info) = image.nodes.get(&node).filter(|info| !info.cluster.host.is_empty())
                && !self.is_open(&info.cluster)
            {
                self.open.push(Absentee { at: info.cluster.clone(), node: Some(node) });
            }
        }
    }

    fn is_open(&self, at: &Endpoint) -> bool {
        self.open.iter().any(|open| open.at == *at)
    }
}

#[cfg(test)]
mod tests {
    use highwater_metadata::command::{Command, Entry, RegisterNode};
    use highwater_metadata::image::DiskId;
    use highwater_shards::ids::Revision;

    use super::*;

    const VOTER: RollCallContext = RollCallContext { has_leader: true, votes: true };

    fn at(host: &str) -> Endpoint {
        Endpoint { host: host.into(), port: 9093 }
    }

    /// Returns an image of the nodes 1 to `count`, of which those in `up` serve.
    fn image(count: u32, up: &[u32]) -> Image {
        let mut image = Image::default();
        let apply = |image: &mut Image, command| {
            image.apply(Revision(image.revision.0 + 1), &Entry { commands: vec![command] });
        };
        for node in (1..=count).map(NodeId) {
            let cluster = at(&format!("n{node}"));
            apply(&mut image, Command::RegisterNode(RegisterNode { node, cluster, ..Default::default() }));
            let epoch = image.nodes[&node].epoch;
            if up.contains(&node.0) {
                apply(&mut image, Command::UnfenceNode { node, epoch });
            }
        }
        image
    }

    fn of_node_2(seeds: &[&str]) -> RollCall {
        let seeds = Vec::from_iter(seeds.iter().map(|seed| at(seed)));
        RollCall::new(&Member { node: NodeId(2), disk: DiskId(2), at: at("n2") }, &seeds)
    }

    /// Returns the hosts that are called; none of them answers.
    fn called(roll: &mut RollCall, image: &Image, context: RollCallContext) -> Vec<String> {
        let calls = roll.poll_calls(image, context);
        calls.iter().for_each(|call| roll.handle_call_ended(&call.at, None));
        calls.into_iter().map(|call| call.at.host).collect()
    }

    #[test]
    fn only_absent_seeds_and_fenced_nodes_are_called() {
        let mut roll = of_node_2(&["n1", "n2"]);
        assert!(called(&mut roll, &image(3, &[1, 2, 3]), VOTER).is_empty());
        assert_eq!(called(&mut roll, &image(3, &[2]), VOTER), ["n1", "n3"]);
        assert_eq!(called(&mut roll, &image(3, &[2]), RollCallContext { votes: false, ..VOTER }), ["n1"]);
        let leaderless = RollCallContext { has_leader: false, ..VOTER };
        assert_eq!(called(&mut roll, &image(3, &[1, 2, 3]), leaderless), ["n1"], "nobody can fence it");
    }

    #[test]
    fn a_seed_under_another_name_is_called_until_a_serving_member_answers() {
        let (mut roll, all_up) = (of_node_2(&["alias"]), image(3, &[1, 2, 3]));
        assert_eq!(roll.poll_calls(&all_up, VOTER), [Absentee { at: at("alias"), node: None }]);
        assert_eq!(roll.poll_calls(&all_up, VOTER), [], "the call is in flight");
        roll.handle_call_ended(&at("alias"), Some(NodeId(1)));
        assert_eq!(roll.poll_calls(&all_up, VOTER), []);
        assert_eq!(called(&mut roll, &image(3, &[2, 3]), VOTER), ["alias", "n1"]);
    }

    #[test]
    fn many_fenced_nodes_take_turns() {
        let (mut roll, image) = (of_node_2(&[]), image(12, &[2]));
        assert_eq!(called(&mut roll, &image, VOTER).len(), FENCED_CALLS_MAX);
        assert_eq!(called(&mut roll, &image, VOTER), ["n10", "n11", "n12"]);
    }
}
