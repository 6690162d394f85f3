//! Tests of offsets that are committed within transactions (KIP-447).

use highwater_shards::ids::{PartitionIndex, ProducerEpoch, ProducerId};
use highwater_shards::transaction::{CoordinatorStamp, Outcome, Producer};

use super::*;

const ASK: AskId = AskId(0);

fn producer(id: u64) -> Producer {
    Producer { id: ProducerId(id), epoch: ProducerEpoch(0) }
}

impl World {
    fn outcome(&mut self) -> Result<(), GroupError> {
        self.work();
        let Some(GroupReply::CommitOffsets(result)) = self.reply(ASK) else { panic!("no reply") };
        result
    }

    fn commit_as(&mut self, id: u64, caller: Caller, offset: i64) -> Result<(), GroupError> {
        let topics = vec![("orders".into(), vec![(0, Committed { offset, ..Committed::default() })])];
        let commit = CommitOffsets { caller, topics, knows_missing_groups: true };
        self.groups.commit_in_transaction(
            ASK,
            commit,
            producer(id),
            CoordinatorStamp::default(),
            LeaderEpoch(1),
        );
        self.outcome()
    }

    fn end_as(&mut self, id: u64, outcome: Outcome) {
        let epoch = self.image.slot_of_group("g").unwrap().epoch;
        self.groups.end_transaction(
            ASK,
            PartitionIndex(0),
            epoch,
            EndTransactionRequest::Decided(producer(id), outcome, CoordinatorStamp::default()),
        );
        assert_eq!(self.outcome(), Ok(()));
    }

    fn is_stable(&mut self) -> bool {
        let ask = self
            .ask(GroupRequest::FetchStableOffsets(FetchOffsets { group: "g".into(), ..Default::default() }));
        matches!(self.reply(ask), Some(GroupReply::FetchOffsets(Ok(_))))
    }
}

#[test]
fn offsets_are_unstable_until_their_marker_even_after_a_takeover() {
    for (outcome, expected) in [(Outcome::Commit, 7), (Outcome::Abort, 3)] {
        let mut world = World::new();
        world.commit(-1, "", 3).unwrap();
        world.commit_as(1, caller(-1, ""), 7).unwrap();
        assert!(!world.is_stable());
        world.elect(ME, 2);
        assert_eq!(
            world.commit_as(1, caller(-1, ""), 8),
            Err(GroupError::NotCoordinator),
            "verified too early"
        );
        assert_eq!((world.is_stable(), world.committed()), (false, Ok(Some(3))));
        world.end_as(1, outcome);
        assert_eq!((world.is_stable(), world.committed()), (true, Ok(Some(expected))));
    }
}

#[test]
fn the_later_record_wins_whichever_commits_first() {
    let mut world = World::new();
    world.commit_as(1, caller(-1, ""), 10).unwrap();
    world.commit(-1, "", 20).unwrap();
    world.commit_as(2, caller(-1, ""), 30).unwrap();
    world.commit_as(3, caller(-1, ""), 40).unwrap();
    for (id, expected) in [(1, 20), (3, 40), (2, 40)] {
        world.end_as(id, Outcome::Commit);
        assert_eq!(world.committed(), Ok(Some(expected)));
    }
}

#[test]
fn a_member_of_an_old_generation_is_fenced() {
    let mut world = World::new();
    let Joined { generation, member, .. } = world.stable(1).remove(0);
    assert_eq!(world.commit_as(1, caller(generation - 1, &member), 1), Err(GroupError::IllegalGeneration));
    assert_eq!(world.commit_as(1, caller(generation, "other"), 1), Err(GroupError::UnknownMember));
    assert_eq!(world.commit_as(1, caller(generation, &member), 1), Ok(()));
    assert_eq!(world.commit_as(1, caller(-1, ""), 1), Ok(()));
}
