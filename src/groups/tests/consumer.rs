//! Tests of consumer-protocol groups, and of conversion to and from the classic protocol.

use std::collections::BTreeSet;

use super::*;
use crate::subscription::Assignment;
use highwater_metadata::groups::consumer::{AWAY, Partitions};

const PAYMENTS: TopicId = TopicId(2);

/// The heartbeat with which a member joins.
fn joining(member: &str) -> ConsumerHeartbeat {
    ConsumerHeartbeat {
        group: "g".into(),
        member: member.into(),
        client_id: "app".into(),
        rebalance_timeout_ms: Some(60_000),
        topics: Some(BTreeSet::from(["orders".to_owned()])),
        owned: Some(Partitions::new()),
        ..ConsumerHeartbeat::default()
    }
}

fn joining_as(member: &str, instance: &str) -> ConsumerHeartbeat {
    ConsumerHeartbeat { instance: Some(instance.into()), ..joining(member) }
}

fn orders(partitions: &[u32]) -> Partitions {
    let some = |all: &[u32]| (ORDERS, all.iter().copied().collect());
    if partitions.is_empty() { Partitions::new() } else { Partitions::from([some(partitions)]) }
}

/// The client-side state of a member.
#[derive(Clone, Debug)]
struct Client {
    id: &'static str,
    epoch: i32,
    owned: Partitions,
}

impl World {
    fn ask_beat(&mut self, beat: ConsumerHeartbeat) -> AskId {
        self.ask(GroupRequest::ConsumerHeartbeat(Box::new(beat)))
    }

    fn beaten(&mut self, ask: AskId) -> Option<Result<MemberState, GroupError>> {
        match self.reply(ask)? {
            GroupReply::ConsumerHeartbeat(result) => Some(result),
            other => panic!("{other:?}"),
        }
    }

    fn beat(&mut self, beat: ConsumerHeartbeat) -> Result<MemberState, GroupError> {
        let ask = self.ask_beat(beat);
        self.beaten(ask).unwrap()
    }

    fn enter(&mut self, id: &'static str) -> Client {
        let state = self.beat(joining(id)).unwrap();
        Client { id, epoch: state.epoch, owned: state.assigned.unwrap() }
    }

    /// Sends a heartbeat with the client's owned partitions, and applies the returned epoch and assignment.
    fn follow(&mut self, client: &mut Client) {
        let owned = Some(client.owned.clone());
        let state = self.beat(silent(client, owned)).unwrap();
        client.epoch = state.epoch;
        if let Some(assigned) = state.assigned {
            client.owned = assigned;
        }
    }

    fn described(&mut self) -> DescribedConsumers {
        let ask = self.ask(GroupRequest::DescribeConsumers { groups: vec!["g".into()] });
        match self.reply(ask) {
            Some(GroupReply::DescribeConsumers(mut all)) => all.remove(0).unwrap(),
            other => panic!("{other:?}"),
        }
    }
}

/// A heartbeat that omits the subscription and rebalance timeout, as when they are unchanged.
fn silent(client: &Client, owned: Option<Partitions>) -> ConsumerHeartbeat {
    ConsumerHeartbeat {
        rebalance_timeout_ms: None,
        topics: None,
        owned,
        epoch: client.epoch,
        ..joining(client.id)
    }
}

#[test]
fn g11_epoch_0_joins_always() {
    let mut world = World::new();
    let mut first = world.enter("a");
    assert_eq!((first.epoch, &first.owned), (1, &orders(&[0, 1, 2, 3])));
    world.enter("b");
    world.follow(&mut first);
    // The process lost its state, or the answer to its first heartbeat.
    let again = world.enter("a");
    assert_eq!((again.epoch, again.owned), (2, orders(&[0, 1])));
    let unknown = ConsumerHeartbeat { epoch: 5, ..joining("c") };
    assert_eq!(world.beat(unknown.clone()), Err(GroupError::UnknownMember));
    let elsewhere = ConsumerHeartbeat { group: "none".into(), ..unknown };
    assert_eq!(world.beat(elsewhere), Err(GroupError::UnknownGroup));
}

#[test]
fn g12_only_the_present_epoch_counts_and_the_one_before_if_its_answer_was_lost() {
    let mut world = World::new();
    let mut first = world.enter("a");
    let old = first.clone();
    world.enter("b");
    world.follow(&mut first);
    assert_eq!((first.epoch, &first.owned), (1, &orders(&[0, 1])), "it has to give up two first");
    world.follow(&mut first);
    assert_eq!(first.epoch, 2);
    let with = |epoch, owned: &[u32]| silent(&Client { epoch, ..old.clone() }, Some(orders(owned)));
    assert_eq!(world.beat(with(3, &[])), Err(GroupError::FencedEpoch));
    assert_eq!(world.beat(with(1, &[0, 1, 2])), Err(GroupError::FencedEpoch), "2 is not its own any more");
    assert_eq!(world.beat(with(1, &[0])).map(|state| state.epoch), Ok(2));
    let third = world.enter("c");
    assert_eq!(third.epoch, 3);
    world.follow(&mut first);
    world.follow(&mut first);
    assert_eq!(world.beat(with(1, &[])), Err(GroupError::FencedEpoch));
}

#[test]
fn g13_a_partition_is_given_up_before_another_member_gets_it() {
    let mut world = World::new();
    let mut first = world.enter("a");
    let mut second = world.enter("b");
    assert_eq!((second.epoch, &second.owned), (2, &orders(&[])));
    assert_eq!(world.described().state, "Reconciling");
    world.follow(&mut second);
    assert_eq!(second.owned, orders(&[]), "its owner does not even know yet");
    // The owner is told, but has not given up anything.
    let owned = first.owned.clone();
    world.follow(&mut first);
    assert_eq!(first.owned, orders(&[0, 1]));
    assert_eq!(world.beat(silent(&first, Some(owned))).unwrap().epoch, 1);
    world.follow(&mut second);
    assert_eq!(second.owned, orders(&[]));
    // Now it has.
    world.follow(&mut first);
    assert_eq!((first.epoch, &first.owned), (2, &orders(&[0, 1])));
    world.follow(&mut second);
    assert_eq!((second.epoch, &second.owned), (2, &orders(&[2, 3])));
    assert_eq!(world.described().state, "Stable");
    // An assignment that the member has reported is not repeated.
    world.follow(&mut second);
    assert_eq!(world.beat(silent(&second, None)).unwrap().assigned, None);
}

/// A heartbeat with all fields, as clients send it after an error.
fn full(client: &Client, owned: &[u32]) -> ConsumerHeartbeat {
    ConsumerHeartbeat { epoch: client.epoch, owned: Some(orders(owned)), ..joining(client.id) }
}

#[test]
fn g13_a_report_from_before_an_assignment_releases_nothing() {
    for has_takeover in [false, true] {
        let mut world = World::new();
        let (mut first, mut second) = (world.enter("a"), world.enter("b"));
        if has_takeover {
            world.elect(OTHER, 2);
            world.elect(ME, 3);
        }
        // The first member is still applying its assignment.
        for _ in 0..3 {
            let state = world.beat(full(&first, &[])).unwrap();
            assert_eq!((state.epoch, &state.assigned), (1, &Some(orders(&[0, 1, 2, 3]))));
            assert_eq!(world.beat(silent(&first, None)).unwrap(), state);
            world.follow(&mut second);
            assert_eq!(second.owned, orders(&[]));
        }
        world.follow(&mut first);
        assert_eq!(first.owned, orders(&[0, 1]));
        world.beat(full(&first, &[0, 1])).unwrap();
        world.follow(&mut second);
        assert_eq!(second.owned, orders(&[2, 3]));
    }
}

#[test]
fn g13_a_later_assignment_is_not_revoked_before_it_is_reported() {
    let mut world = World::new();
    let (mut first, second) = (world.enter("a"), world.enter("b"));
    world.follow(&mut first);
    world.follow(&mut first);
    world.beat(ConsumerHeartbeat { epoch: LEAVE, ..silent(&second, None) }).unwrap();
    world.follow(&mut first);
    assert_eq!(first.owned, orders(&[0, 1, 2, 3]));
    // The application is busy, so its client has not applied the assignment yet.
    let mut third = world.enter("c");
    for beat in [silent(&first, None), full(&first, &[0, 1])] {
        assert_eq!(world.beat(beat).unwrap().assigned, Some(orders(&[0, 1, 2, 3])));
    }
    world.follow(&mut third);
    assert_eq!(third.owned, orders(&[]));
    world.follow(&mut first);
    world.follow(&mut first);
    world.follow(&mut third);
    assert_eq!((first.owned, third.owned), (orders(&[0, 1]), orders(&[2, 3])));
}

#[test]
fn g13_an_assignment_is_repeated_until_the_member_reports_it() {
    let mut world = World::new();
    let (mut first, mut second) = (world.enter("a"), world.enter("b"));
    world.follow(&mut second);
    world.follow(&mut first);
    let told = |world: &mut World, client: &Client| world.beat(silent(client, None)).unwrap().assigned;
    // The response with the revocation may have timed out.
    assert_eq!(told(&mut world, &first), Some(orders(&[0, 1])));
    world.follow(&mut first);
    world.follow(&mut second);
    // So may the response with the new partitions.
    assert_eq!(told(&mut world, &second), Some(orders(&[2, 3])));
    world.follow(&mut second);
    assert_eq!((told(&mut world, &first), told(&mut world, &second)), (None, None));
}

#[test]
fn g13_the_wait_for_a_report_ends_with_the_rebalance_timeout() {
    let mut world = World::new();
    let (first, mut second) = (world.enter("a"), world.enter("b"));
    for _ in 0..3 {
        assert_eq!(world.beat(full(&first, &[])).unwrap().epoch, 1);
        world.follow(&mut second);
        world.pass(20);
    }
    assert_eq!(world.beat(full(&first, &[])).unwrap().assigned, Some(orders(&[0, 1])));
    world.follow(&mut second);
    assert_eq!(second.owned, orders(&[2, 3]));
}

#[test]
fn g13_no_report_is_awaited_from_a_member_that_will_send_none() {
    // This member has never reported its partitions.
    let mut world = World::new();
    let (first, _) = (world.enter("a"), world.enter("b"));
    assert_eq!(world.beat(silent(&first, None)).unwrap().assigned, Some(orders(&[0, 1])));
    // This member has lost its state and joins again.
    let mut world = World::new();
    let (first, _) = (world.enter("a"), world.enter("b"));
    world.beat(full(&first, &[])).unwrap();
    assert_eq!(world.enter("a").owned, orders(&[0, 1]));
    // This member has unsubscribed, so its client no longer looks up the topic.
    let mut world = World::new();
    let (first, mut second) = (world.enter("a"), world.enter("b"));
    world.beat(ConsumerHeartbeat { topics: Some(BTreeSet::new()), ..full(&first, &[]) }).unwrap();
    world.follow(&mut second);
    assert_eq!(second.owned, orders(&[0, 1, 2, 3]));
}

#[test]
fn g13_a_full_heartbeat_with_only_a_pattern_hears_the_assignment_again() {
    let mut world = World::new();
    let join = ConsumerHeartbeat { topics: None, pattern: Some("or.*".into()), ..joining("a") };
    let epoch = world.beat(join.clone()).unwrap().epoch;
    let again = world.beat(ConsumerHeartbeat { epoch, ..join }).unwrap();
    assert_eq!(again.assigned, Some(orders(&[0, 1, 2, 3])));
}

#[test]
fn g27_a_refused_join_does_not_shorten_the_retention_of_an_empty_group() {
    const DAY_MS: i64 = 24 * 60 * 60 * 1000;
    let mut world = World::new();
    assert_eq!(world.commit(-1, "", 5), Ok(()));
    let one = world.enter("a");
    world.wall_ms += 8 * DAY_MS;
    world.beat(ConsumerHeartbeat { epoch: LEAVE, ..silent(&one, None) }).unwrap();
    let ask = world.join(classic("stranger", &[]));
    assert_eq!(world.joined(ask).unwrap().unwrap_err().0, GroupError::UnknownMember);
    world.pass(601);
    assert_eq!(world.committed(), Ok(Some(5)));
    world.wall_ms += 8 * DAY_MS;
    world.pass(601);
    assert_eq!(world.committed(), Ok(None));
}

#[test]
fn g13_changes_of_subscriptions_and_topics_begin_an_epoch() {
    let mut world = World::new();
    let mut one = world.enter("a");
    let both = BTreeSet::from(["orders".to_owned(), "payments".to_owned()]);
    let more = ConsumerHeartbeat { topics: Some(both), ..silent(&one, Some(one.owned.clone())) };
    assert_eq!(world.beat(more).unwrap().epoch, 2);
    one.epoch = 2;
    // The second topic is created now.
    put_topic(&mut world.image, PAYMENTS, "payments", std::iter::once(PartitionState::default()));
    world.look();
    world.follow(&mut one);
    assert_eq!((one.epoch, one.owned.len()), (3, 2));
    // An unrelated change of the metadata is none of the group's.
    put_topic(&mut world.image, TopicId(3), "other", std::iter::once(PartitionState::default()));
    world.look();
    world.follow(&mut one);
    assert_eq!((one.epoch, world.described().epoch), (3, 3));
}

#[test]
fn g13_what_a_member_hears_is_stored_before() {
    let mut world = World::new();
    world.answers = false;
    let ask = world.ask_beat(joining("a"));
    assert_eq!(world.beaten(ask), None);
    world.answers = true;
    world.work();
    assert_eq!(world.beaten(ask).unwrap().unwrap().epoch, 1);
    // When the slot gets another coordinator meanwhile, the member has to ask that one.
    world.answers = false;
    let ask = world.ask_beat(joining("b"));
    world.elect(OTHER, 2);
    assert_eq!(world.beaten(ask), Some(Err(GroupError::NotCoordinator)));
}

#[test]
fn g14_a_silent_member_is_out_and_one_that_gives_nothing_up_too() {
    let mut world = World::new();
    let mut first = world.enter("a");
    world.pass(44);
    world.follow(&mut first);
    world.pass(44);
    assert_eq!(world.described().members.len(), 1);
    world.pass(1);
    assert_eq!(world.described().state, "Empty");
    let mut first = world.enter("a");
    let mut second = world.enter("b");
    let all = first.owned.clone();
    world.follow(&mut first);
    for seconds in 1..=60 {
        assert_eq!(world.described().members.len(), 2, "after {seconds} s");
        if seconds % 5 == 0 {
            world.beat(silent(&first, Some(all.clone()))).unwrap();
            world.follow(&mut second);
        }
        world.pass(1);
    }
    assert_eq!(world.beat(silent(&first, None)), Err(GroupError::UnknownMember));
    world.follow(&mut second);
    assert_eq!(second.owned, orders(&[0, 1, 2, 3]));
}

#[test]
fn g15_a_static_member_finds_its_partitions_when_it_comes_back() {
    let mut world = World::new();
    let first = world.beat(joining_as("a1", "a")).unwrap();
    assert_eq!(world.beat(joining_as("a2", "a")), Err(GroupError::UnreleasedInstance));
    let mut other = world.enter("b");
    let leave = |member: &str, epoch| ConsumerHeartbeat { epoch, ..joining_as(member, "a") };
    assert_eq!(world.beat(leave("a1", AWAY)).unwrap().epoch, AWAY);
    world.follow(&mut other);
    assert_eq!(other.owned, orders(&[]), "they wait for it");
    let back = world.beat(joining_as("a2", "a")).unwrap();
    assert_eq!((first.epoch, back.epoch, back.assigned), (1, 2, Some(orders(&[0, 1]))));
    assert_eq!(world.beat(leave("a1", 1)), Err(GroupError::FencedInstance));
    // It leaves for good.
    assert_eq!(world.beat(leave("a2", LEAVE)).unwrap().epoch, LEAVE);
    world.follow(&mut other);
    assert_eq!(other.owned, orders(&[0, 1, 2, 3]));
    // A tool removes it by its instance id.
    world.beat(joining_as("a3", "a")).unwrap();
    let members = vec![DepartingMember { member: String::new(), instance: Some("a".into()) }];
    let ask = world.ask(GroupRequest::Leave { group: "g".into(), members });
    assert_eq!(world.reply(ask), Some(GroupReply::Leave(Ok(vec![Ok(())]))));
    world.follow(&mut other);
    assert_eq!(other.owned, orders(&[0, 1, 2, 3]));
    // Or it never comes back.
    world.beat(joining_as("a3", "a")).unwrap();
    world.follow(&mut other);
    world.follow(&mut other);
    world.beat(joining_as("a3", "a")).unwrap();
    world.beat(leave("a3", AWAY)).unwrap();
    world.pass(40);
    world.follow(&mut other);
    assert_eq!(other.owned, orders(&[0, 1]));
    world.pass(5);
    world.follow(&mut other);
    assert_eq!(other.owned, orders(&[0, 1, 2, 3]));
}

#[test]
fn g17_patterns_find_topics_and_new_ones_soon_after() {
    let mut world = World::new();
    let by =
        |pattern: &str| ConsumerHeartbeat { topics: None, pattern: Some(pattern.into()), ..joining("a") };
    assert_eq!(world.beat(by("(")), Err(GroupError::InvalidPattern));
    assert_eq!(world.groups.stats().groups, 0);
    let state = world.beat(by("or.*|pay.*")).unwrap();
    assert_eq!(state.assigned, Some(orders(&[0, 1, 2, 3])));
    let mut one = Client { id: "a", epoch: state.epoch, owned: orders(&[0, 1, 2, 3]) };
    put_topic(&mut world.image, PAYMENTS, "payments", std::iter::once(PartitionState::default()));
    world.look();
    world.follow(&mut one);
    assert_eq!(one.owned.len(), 1);
    world.pass(10);
    world.follow(&mut one);
    assert_eq!(one.owned.len(), 2);
}

#[test]
fn a_pattern_matches_only_topics_that_the_member_may_describe() {
    use highwater_metadata::security::acl::{Acl, Operation, Pattern, Permission, ResourceType};
    use highwater_metadata::security::authorizer::Subject;
    let acl = Acl {
        principal: "User:ann".into(),
        resource_type: ResourceType::Topic,
        name: "orders".into(),
        pattern: Pattern::Literal,
        host: "*".into(),
        operation: Operation::Read,
        permission: Permission::Allow,
    };
    let mut world = World::new();
    world.image.security.acls.insert(acl.clone());
    put_topic(&mut world.image, PAYMENTS, "payments", std::iter::once(PartitionState::default()));
    world.look();
    let join = |world: &mut World, user: &str| {
        let subject = Some(Subject::new(user, [10, 0, 0, 1].into(), false).into());
        let beat = ConsumerHeartbeat { topics: None, pattern: Some(".*".into()), subject, ..joining(user) };
        world.beat(beat).unwrap().assigned.unwrap()
    };
    assert_eq!(join(&mut world, "bob"), orders(&[]));
    assert_eq!(join(&mut world, "ann"), orders(&[0, 1, 2, 3]));

    // The group's topics stay the same, and only the members' rights change.
    world.image.security.acls = [Acl { principal: "User:bob".into(), ..acl }].into_iter().collect();
    world.image.revision.0 += 1;
    world.look();
    assert_eq!(join(&mut world, "ann"), orders(&[]));
    assert_eq!(join(&mut world, "bob"), orders(&[0, 1, 2, 3]));
}

/// Encodes a subscription to `orders` with these owned partitions.
fn subscription(owned: &[u8]) -> Bytes {
    let mut text = b"\0\x01\0\0\0\x01\0\x06orders\xff\xff\xff\xff\0\0\0\x01\0\x06orders\0\0\0".to_vec();
    text.push(u8::try_from(owned.len()).unwrap());
    owned.iter().for_each(|partition| text.extend([0, 0, 0, *partition]));
    text.into()
}

fn classic(id: &str, owned: &[u8]) -> Join {
    Join { protocols: vec![("cooperative-sticky".into(), subscription(owned))], ..member(id) }
}

fn partitions(assignment: &Bytes) -> Vec<i32> {
    let all = Assignment::decode(assignment).unwrap().partitions;
    all.into_iter().flat_map(|(_, partitions)| partitions).collect()
}

impl World {
    /// Creates a stable group whose only member uses the classic protocol and owns all partitions.
    fn alone(&mut self) -> Joined {
        let ask = self.join(classic("", &[]));
        self.pass(3);
        let joined = self.joined(ask).unwrap().unwrap();
        let all =
            b"\0\x01\0\0\0\x01\0\x06orders\0\0\0\x04\0\0\0\0\0\0\0\x01\0\0\0\x02\0\0\0\x03\xff\xff\xff\xff";
        let assignments = vec![(joined.member.clone(), Bytes::from_static(all))];
        let caller = caller(joined.generation, &joined.member);
        let ask = self.ask(GroupRequest::Sync(Box::new(Sync { caller, assignments, ..Sync::default() })));
        assert_eq!(partitions(&self.synced(ask).unwrap().unwrap()), [0, 1, 2, 3]);
        joined
    }

    fn rejoin(&mut self, id: &str, owned: &[u8]) -> (Joined, Vec<i32>) {
        let ask = self.join(classic(id, owned));
        let joined = self.joined(ask).unwrap().unwrap();
        let ask = self.sync(&joined, &[]);
        (joined, partitions(&self.synced(ask).unwrap().unwrap()))
    }
}

#[test]
fn g18_g19_a_live_classic_group_is_converted_and_its_members_take_part() {
    let mut world = World::new();
    let old = world.alone();
    assert_eq!(world.commit(old.generation, &old.member, 5), Ok(()));
    let mut new = world.enter("new");
    assert_eq!(
        (new.epoch, &new.owned),
        (old.generation + 1, &orders(&[])),
        "the epoch goes on from the generation"
    );
    // Offsets and their committer are still there.
    assert_eq!(world.committed(), Ok(Some(5)));
    assert_eq!(world.commit(old.generation, &old.member, 6), Ok(()));
    // A heartbeat tells the classic member to join again, which is answered at once.
    assert_eq!(world.heartbeat(old.generation, &old.member), Err(GroupError::Rebalancing));
    let (joined, owned) = world.rejoin(&old.member, &[0, 1, 2, 3]);
    assert_eq!((joined.generation, owned), (old.generation, vec![0, 1]));
    world.follow(&mut new);
    assert_eq!(new.owned, orders(&[]), "the classic member has not confirmed that it gave them up");
    assert_eq!(world.heartbeat(old.generation, &old.member), Err(GroupError::Rebalancing));
    let (joined, owned) = world.rejoin(&old.member, &[0, 1]);
    assert_eq!((joined.generation, owned), (old.generation + 1, vec![0, 1]));
    assert_eq!(world.heartbeat(joined.generation, &old.member), Ok(()));
    world.follow(&mut new);
    assert_eq!((new.epoch, &new.owned, world.described().state), (2, &orders(&[2, 3]), "Stable"));
}

#[test]
fn g18_only_groups_of_ordinary_consumers_are_converted() {
    let mut world = World::new();
    world.stable(1);
    assert_eq!(
        world.beat(joining("new")),
        Err(GroupError::UnknownGroup),
        "its assignment is not a consumer's"
    );
    assert_eq!(world.state(), "Stable");
}

#[test]
fn g18_waiting_joins_are_told_to_join_again() {
    let mut world = World::new();
    let waiting = world.join(classic("", &[]));
    assert_eq!(world.joined(waiting), None);
    let new = world.enter("new");
    let (error, id) = world.joined(waiting).unwrap().unwrap_err();
    assert_eq!(
        (error, new.owned),
        (GroupError::Rebalancing, orders(&[1, 3])),
        "half is for the other member"
    );
    assert_eq!(world.rejoin(&id, &[]).1, [0, 2]);
}

#[test]
fn g18_what_a_member_says_it_has_is_not_given_to_others() {
    let mut world = World::new();
    let old = world.alone();
    // It joins again with all partitions in its hands, and the others of its group are to get some.
    world.join(classic("", &[]));
    world.join(classic(&old.member, &[0, 1, 2, 3]));
    let mut new = world.enter("new");
    for _ in 0..3 {
        world.follow(&mut new);
        assert_eq!(new.owned, orders(&[]));
    }
}

#[test]
fn g20_the_group_is_classic_again_when_the_last_new_member_goes() {
    let mut world = World::new();
    let old = world.alone();
    let new = world.enter("new");
    let (settled, _) = world.rejoin(&old.member, &[0, 1]);
    let leave = ConsumerHeartbeat { epoch: LEAVE, ..silent(&new, None) };
    assert_eq!(world.beat(leave).unwrap().epoch, LEAVE);
    assert_eq!(world.state(), "PreparingRebalance");
    // The member keeps its partitions until it joins again.
    assert_eq!(world.heartbeat(settled.generation, &old.member), Err(GroupError::Rebalancing));
    assert_eq!(world.commit(settled.generation, &old.member, 5), Ok(()));
    let ask = world.join(classic(&old.member, &[0, 1]));
    let joined = world.joined(ask).unwrap().unwrap();
    assert_eq!((joined.leader == old.member, joined.generation), (true, settled.generation + 1));
    world.sync(&joined, &[]);
    assert_eq!(world.state(), "Stable");
    // An empty group takes the protocol of whoever comes.
    let leave = vec![DepartingMember { member: old.member, instance: None }];
    world.ask(GroupRequest::Leave { group: "g".into(), members: leave });
    assert_eq!(world.enter("new").owned, orders(&[0, 1, 2, 3]));
}

#[test]
fn g21_members_commit_from_the_epoch_in_which_they_got_the_partition() {
    let mut world = World::new();
    let mut first = world.enter("a");
    let commit = |world: &mut World, epoch, knows_missing_groups| {
        let topics = vec![("orders".to_owned(), vec![(0, Committed::default())])];
        let commit = CommitOffsets { caller: caller(epoch, "a"), topics, knows_missing_groups };
        let ask = world.ask(GroupRequest::CommitOffsets(commit));
        match world.reply(ask) {
            Some(GroupReply::CommitOffsets(result)) => result,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(commit(&mut world, 1, true), Ok(()));
    assert_eq!(commit(&mut world, 1, false), Err(GroupError::UnsupportedVersion));
    assert_eq!(commit(&mut world, -1, true), Err(GroupError::StaleEpoch));
    let mut second = world.enter("b");
    world.follow(&mut first);
    world.follow(&mut first);
    assert_eq!(first.epoch, 2);
    assert_eq!(commit(&mut world, 1, true), Ok(()), "it has had partition 0 since epoch 1");
    assert_eq!(commit(&mut world, 3, true), Err(GroupError::StaleEpoch));
    // Without the partition in between, the old epoch is worth nothing.
    world.beat(ConsumerHeartbeat { epoch: LEAVE, ..silent(&first, None) }).unwrap();
    world.follow(&mut second);
    assert_eq!(world.enter("a").epoch, 4);
    assert_eq!(commit(&mut world, 1, true), Err(GroupError::StaleEpoch));
}

#[test]
fn a_takeover_changes_nothing_for_members() {
    let mut world = World::new();
    let (mut first, mut second) = (world.enter("a"), world.enter("b"));
    world.follow(&mut first);
    let before = world.described();
    world.elect(OTHER, 2);
    world.elect(ME, 3);
    assert_eq!(world.described(), before);
    world.follow(&mut second);
    assert_eq!(second.owned, orders(&[]), "the new coordinator knows what is not given up yet");
    world.follow(&mut first);
    world.follow(&mut second);
    assert_eq!((second.owned, world.described().epoch), (orders(&[2, 3]), 2));
}

#[test]
fn g15_a_static_member_cannot_come_back_under_the_id_of_another_member() {
    let mut world = World::new();
    let mut send = |member: &str, instance: &str, epoch| {
        let (group, member, instance) = ("g".into(), member.into(), Some(instance.into()));
        let beat = ConsumerHeartbeat { group, member, instance, epoch, ..ConsumerHeartbeat::default() };
        let ask = world.ask(GroupRequest::ConsumerHeartbeat(Box::new(beat)));
        let Some(GroupReply::ConsumerHeartbeat(result)) = world.reply(ask) else { panic!("no answer") };
        result.map(drop)
    };
    assert_eq!([send("1", "a", 0), send("2", "b", 0), send("1", "a", AWAY)], [Ok(()); 3]);
    assert_eq!(send("2", "a", 0), Err(GroupError::FencedInstance));
}

#[test]
fn g14_the_configured_session_decides_heartbeats_and_expiry() {
    for (session_s, heartbeat_s) in [(9, 1), (45, 5), (90, 5)] {
        let mut world = World::new();
        world.groups.consumer_session = std::time::Duration::from_secs(session_s);
        assert_eq!(world.beat(joining("a")).unwrap().heartbeat_interval.as_secs(), heartbeat_s);
        world.pass(session_s - 1);
        assert_eq!(world.groups.stats().members, 1);
        world.pass(1);
        assert_eq!(world.groups.stats().members, 0);
    }
}

#[test]
fn g14_a_session_restarts_when_the_coordinator_regains_its_lease() {
    let mut world = World::new();
    world.enter("a");
    world.groups.set_lease(Some(world.now));
    world.pass(60);
    world.groups.set_lease(None);
    world.pass(44);
    assert_eq!(world.groups.stats().members, 1);
    world.pass(1);
    assert_eq!(world.groups.stats().members, 0);
}

#[test]
fn g19_the_ids_of_a_classic_member_are_checked_before_its_subscription() {
    let mut world = World::new();
    world.beat(joining_as("a", "one")).unwrap();
    for (join, expected) in [
        (instance("stranger", "one"), GroupError::FencedInstance),
        (instance("stranger", "two"), GroupError::UnknownMember),
        (Join { needs_id: true, ..member("") }, GroupError::MemberIdRequired),
        (member(""), GroupError::InconsistentProtocol),
    ] {
        let ask = world.join(join);
        assert_eq!(world.joined(ask).unwrap().unwrap_err().0, expected);
    }
    assert_eq!(world.groups.stats().members, 1);
}

#[test]
fn g8_a_tool_removes_a_member_of_the_consumer_protocol_by_its_id() {
    let mut world = World::new();
    world.enter("a");
    let members = ["a", "stranger"].map(|id| DepartingMember { member: id.into(), instance: None }).into();
    let ask = world.ask(GroupRequest::Leave { group: "g".into(), members });
    assert_eq!(world.reply(ask), Some(GroupReply::Leave(Ok(vec![Ok(()), Err(GroupError::UnknownMember)]))));
    assert_eq!(world.groups.stats().members, 0);
}

#[test]
fn the_rebalance_after_a_downgrade_survives_a_takeover() {
    let mut world = World::new();
    let old = world.alone();
    let new = world.enter("new");
    world.beat(ConsumerHeartbeat { epoch: LEAVE, ..silent(&new, None) }).unwrap();
    world.elect(OTHER, 2);
    world.elect(ME, 3);
    assert_eq!(world.state(), "PreparingRebalance");
    let ask = world.join(classic(&old.member, &[0, 1, 2, 3]));
    assert_eq!(world.joined(ask).unwrap().unwrap().leader, old.member);
}
