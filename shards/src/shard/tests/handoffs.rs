//! Tests of a partition that moves between shards.

use std::collections::BTreeSet;

use super::damage::find;
use super::*;
use crate::handoff::{Handoff, HandoffCommand, HandoffNote, Mail};
use crate::log::disk::{DiskError, FileNo, SECTOR};
use crate::log::storage::claims::{NodeFiles, check_homes};
use crate::marks::{self, RareBranch};
use crate::repair::ShardCommand;

type Files = BTreeMap<FileName, Vec<u8>>;

fn start(shard: u16, files: Files, homes: ShardPlacements) -> Rig {
    let mut config = Rig::config(NODE, ShardId(shard), 0, ReplicationConfig::default());
    config.storage.journal.on_damage = OnDamage::Repair;
    let shard = Shard::new(config, Echo { is_ready: true }).with_repair(None).with_homes(Arc::new(homes));
    let mut rig = Rig::of(shard, files, Instant::from_nanos(1));
    rig.run_disk();
    rig
}

/// Lets time pass until the shard has done what it had to.
fn rest(rig: &mut Rig) {
    for _ in 0..20 {
        rig.after(Duration::from_millis(50));
        rig.run_disk();
    }
}

fn write(rig: &mut Rig, offset: u64) {
    let token = rig.append(0, Acks::All, batch("record"));
    rest(rig);
    assert_eq!(rig.base(token), Some(offset));
}

/// The shards of a node share the partitions' folders.
fn pass_folders(from: &mut Files, to: &mut Files) {
    to.extend(from.extract_if(.., |file, _| matches!(file, FileName::Segment(_) | FileName::Index(_))));
}

fn homes_with(note: HandoffNote) -> ShardPlacements {
    ShardPlacements::new([(partition(0), note.shard)].into(), [(partition(0), note)].into())
}

/// Takes the control core's part in a handoff of partition 0. Returns its note, and the mail with the replica.
fn send_off(from: &mut Rig, to: &mut Rig) -> (HandoffNote, Input<Echo>) {
    let handoff = Handoff::new(1, partition(0), (from.shard.config.shard, to.shard.config.shard));
    let order = |rig: &mut Rig, order| {
        rig.outputs.clear();
        rig.handle(Input::Control(FromControl::Handoff(handoff, order)));
        rest(rig);
        rig.outputs.remove(0)
    };
    let Output::Control(ToControl::Handoff(HandoffReport::Expecting(_, since))) =
        order(to, HandoffCommand::Expect)
    else {
        panic!("the new shard refuses")
    };
    let Output::Control(ToControl::Handoff(HandoffReport::Sealed(_, state))) =
        order(from, HandoffCommand::Prepare(since))
    else {
        panic!("the old shard refuses")
    };
    let Output::Mail { mail, .. } = order(from, HandoffCommand::Leave) else { panic!("the replica stays") };
    pass_folders(&mut from.files, &mut to.files);
    (
        HandoffNote { shard: handoff.to, since, from: Some(handoff.from), state: Some(state) },
        Input::Mail(mail),
    )
}

fn hand_off(from: &mut Rig, to: &mut Rig) -> HandoffNote {
    let (note, mail) = send_off(from, to);
    to.handle(mail);
    rest(to);
    note
}

/// A replica moves again only once both checkpoints know of its last handoff, so only an older copy has an earlier stay.
/// And only a single replica shows the loss, which others would repair.
#[test]
fn a_checkpoint_of_an_earlier_stay_is_not_taken_for_the_log_that_has_come_back() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    home.handle(Input::Control(FromControl::Repair(ShardCommand::Verify)));
    rest(&mut home);
    let older = home.files[&FileName::Checkpoint].clone();
    hand_off(&mut home, &mut other);
    write(&mut other, 1);
    let since = hand_off(&mut other, &mut home).since;
    write(&mut home, 2);
    home.files.insert(FileName::Checkpoint, older);
    let (id, shard) = (partition(0), ShardId(0));
    let mut home = start(
        0,
        home.files,
        ShardPlacements::new([(id, shard)].into(), [(id, HandoffNote::new(shard, since))].into()),
    );
    home.assign(0, Some(NODE), 1, PartitionConfig::default());
    write(&mut home, 3);
    assert_eq!(home.shard.snapshot().repair.replicas, []);
}

/// The lost entries may have replaced the first record, and no mark in the journal says that there are other replicas.
#[test]
fn a_replicated_log_without_marks_gives_up_what_precedes_lost_entries() {
    let mut rig = start(0, Files::new(), ShardPlacements::default());
    for (epoch, text) in (0..).zip(["first", "lost", "last"]) {
        rig.assign(0, Some(NODE), epoch, PartitionConfig::default());
        rig.append(0, Acks::All, batch(text));
        rest(&mut rig);
    }
    rig.files.retain(|file, _| !matches!(file, FileName::Segment(_) | FileName::Index(_)));
    for bytes in rig.files.values_mut() {
        find(bytes, "lost").into_iter().for_each(|at| bytes[at] ^= 1);
    }
    for (replicated, kept) in [(None, 1), (Some(partition(0)), 0)] {
        let homes = ShardPlacements { replicated: replicated.into_iter().collect(), ..Default::default() };
        let replicas = start(0, rig.files.clone(), homes).shard.replicas;
        assert_eq!(replicas.holes(replicas.slot(partition(0)).unwrap()), [Offset(kept)..Offset(2)]);
    }
}

/// Recovery without a checkpoint could not tell these segments from those of a stay on another shard.
#[test]
fn a_crash_of_a_new_shard_rebuilds_no_log() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    other.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut other, 0);
    let (note, _) = send_off(&mut other, &mut home);
    let replicas = start(0, home.files, homes_with(note)).shard.replicas;
    assert!(!replicas.partitions[replicas.slot(partition(0)).unwrap()].trust.is_rebuilt());
}

/// Starts shard 0 without its checkpoint. Returns whether its log is rebuilt.
fn is_rebuilt_from(mut files: Files, homes: ShardPlacements) -> bool {
    files.remove(&FileName::Checkpoint);
    let replicas = start(0, files, homes).shard.replicas;
    replicas.partitions[replicas.slot(partition(0)).unwrap()].trust.is_rebuilt()
}

/// The other shard may have truncated the records of the first stay. The database is an older copy, and has no note.
#[test]
fn a_log_whose_journal_lacks_a_stay_on_another_shard_is_rebuilt() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    assert!(!is_rebuilt_from(home.files.clone(), ShardPlacements::default()));
    hand_off(&mut home, &mut other);
    write(&mut other, 1);
    hand_off(&mut other, &mut home);
    write(&mut home, 2);
    assert!(is_rebuilt_from(home.files, ShardPlacements::default()));
}

/// No batch follows the stay, so only the segments know of it.
#[test]
fn a_log_whose_journal_ends_before_its_segments_is_rebuilt() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    hand_off(&mut home, &mut other);
    write(&mut other, 1);
    hand_off(&mut other, &mut home);
    assert!(is_rebuilt_from(home.files, ShardPlacements::default()));
}

/// The other shard has replaced a record, so the journal has no gap.
#[test]
fn a_log_whose_segments_begin_an_epoch_before_its_journal_does_is_rebuilt() {
    for histories in [[&[0, 0, 1][..], &[0, 1, 1]], [&[0, 0, 0], &[0, 1]]] {
        let [mut journal, mut segments] = histories.map(|epochs| {
            let mut rig = start(0, Files::new(), ShardPlacements::default());
            for (offset, &epoch) in (0..).zip(epochs) {
                rig.assign(0, Some(NODE), epoch, PartitionConfig::default());
                write(&mut rig, offset);
            }
            rig.files
        });
        pass_folders(&mut segments, &mut journal);
        assert!(is_rebuilt_from(journal, ShardPlacements::default()), "{histories:?}");
    }
}

#[test]
fn a_log_that_has_only_the_note_of_its_arrival_is_rebuilt_since_it_may_have_moved_again() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    other.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut other, 0);
    let note = hand_off(&mut other, &mut home);
    write(&mut home, 1);
    assert!(is_rebuilt_from(home.files, homes_with(note)));
}

/// The first recovery finds nothing of the log, and its checkpoint leaves the damage behind.
#[test]
fn a_log_that_is_lost_stays_in_doubt_although_its_node_restarts_before_any_assignment() {
    let mut rig = start(0, Files::new(), ShardPlacements::default());
    rig.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut rig, 0);
    let homes = ShardPlacements::new([(partition(0), ShardId(0))].into(), BTreeMap::new());
    rig.assign(1, Some(NODE), 0, PartitionConfig::default());
    rig.append(1, Acks::All, batch("later"));
    rest(&mut rig);
    let mut files = rig.files;
    files.retain(|file, _| matches!(file, FileName::Journal(_)));
    let (at, journal) = files.values_mut().find_map(|bytes| Some((find(bytes, "record")?, bytes))).unwrap();
    journal[at / SECTOR * SECTOR + 8] ^= 1;

    rig = start(0, files, homes.clone());
    rig.handle(Input::Control(FromControl::Stop { deadline: Duration::from_secs(30) }));
    rest(&mut rig);
    rig = start(0, rig.files, homes);
    rig.assign(0, None, 1, PartitionConfig::default());
    let slot = rig.shard.replicas.slot(partition(0)).unwrap();
    let damage = rig.shard.replicas.storage.damage(slot);
    assert!(damage.is_some_and(|damage| damage.is_tail_suspect));
}

/// Zeros behind a clean checkpoint would end the replay at once. The new journal would then grow into the old one, and a
/// later recovery would take those batches for the newest.
#[test]
fn an_older_clean_checkpoint_hides_no_journal_from_a_shard_that_has_cause_for_doubt() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    other.handle(Input::Control(FromControl::Stop { deadline: Duration::from_secs(30) }));
    rest(&mut other);
    let older = other.files[&FileName::Checkpoint].clone();
    let mut other = start(1, other.files, ShardPlacements::default());
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    let note = hand_off(&mut home, &mut other);
    (1..4).for_each(|offset| write(&mut other, offset));
    let mut files = other.files;
    files.insert(FileName::Checkpoint, older);
    let journal = files.get_mut(&FileName::Journal(FileNo(0))).unwrap();
    let at = find(journal, "record").unwrap();
    journal[..at].fill(0);
    let replicas = start(1, files, homes_with(note)).shard.replicas;
    assert_eq!(replicas.storage.end(replicas.slot(partition(0)).unwrap()), Some(Offset(4)));
}

/// A checkpoint waits until the journal is flushed as far as its departures, which an idle journal would never be again.
#[test]
fn a_departure_behind_the_lost_end_of_the_journal_holds_up_no_checkpoint() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    home.append(0, Acks::All, batch("zeroed"));
    rest(&mut home);
    let note = hand_off(&mut home, &mut other);
    // Nothing is left behind the damage, so it looks like a torn write.
    let journal = home.files.get_mut(&FileName::Journal(FileNo(0))).unwrap();
    let at = find(journal, "zeroed").unwrap();
    journal[at / SECTOR * SECTOR..].fill(0);
    let before = home.files[&FileName::Checkpoint].clone();
    let mut home = start(0, home.files, homes_with(note));
    rest(&mut home);
    assert!(home.files[&FileName::Checkpoint] != before, "no checkpoint is written");
    // The lost entries may have been all that the shard had of another log.
    assert!(home.shard.replicas.storage.take_lost_logs().with_journal);
}

#[test]
fn a_request_does_not_overtake_one_that_is_on_its_way_to_the_old_owner() {
    let mut rig = Rig::new();
    rig.assign(0, Some(NODE), 0, PartitionConfig::default());
    let (moving, from, to) = (partition(200), ShardId(1), ShardId(2));
    let handoff = Handoff::new(1, moving, (from, to));
    let sent = |rig: &mut Rig| {
        rig.drain();
        let ops = rig.outputs.drain(..).filter_map(|output| match output {
            Output::Mail { to, mail: ShardMail::Op { reply_to, .. } } => Some((to, reply_to.token)),
            _ => None,
        });
        Vec::from_iter(ops)
    };
    rig.shard.submit(ConnId(1), from, moving, Token(1), Op::DescribeProducers);
    rig.handle(Input::Control(FromControl::Placed(handoff, ())));
    rig.shard.submit(ConnId(1), to, moving, Token(2), Op::DescribeProducers);
    assert_eq!(sent(&mut rig), [(from, Token(1))]);
    rig.handle(Input::Mail(ShardMail::Handoff(Mail::Passed(handoff))));
    assert_eq!(sent(&mut rig), [(to, Token(2))]);
}

#[test]
fn a_replica_that_arrives_at_a_stopping_shard_is_whole_at_the_next_start() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    let (note, mail) = send_off(&mut home, &mut other);
    other.handle(Input::Control(FromControl::Stop { deadline: Duration::from_secs(30) }));
    other.handle(mail);
    assert!(marks::take().any(|branch| branch == RareBranch::HandoffMeetsStop));
    rest(&mut other);
    assert!(other.shard.stop == ShardStopStage::Done);
    let mut other = start(1, other.files, homes_with(note));
    other.assign(0, Some(NODE), 1, PartitionConfig::default());
    write(&mut other, 1);
    assert_eq!(other.shard.snapshot().repair.replicas, []);
}

impl NodeFiles for [Files; 2] {
    fn checkpoint(&mut self, shard: ShardId) -> Option<Bytes> {
        self[usize::from(shard.0)].get(&FileName::Checkpoint).cloned().map(Bytes::from)
    }

    fn journal_files(&mut self, shard: ShardId) -> Vec<(FileNo, u64)> {
        let journals = self[usize::from(shard.0)].iter().filter_map(|(file, bytes)| match file {
            FileName::Journal(number) => Some((*number, bytes.len() as u64)),
            _ => None,
        });
        journals.collect()
    }

    fn read_journal(
        &mut self,
        shard: ShardId,
        file: FileNo,
        position: u64,
        len: u32,
    ) -> Result<Bytes, DiskError> {
        let bytes = &self[usize::from(shard.0)][&FileName::Journal(file)];
        Ok(bytes.iter().skip(usize::try_from(position).unwrap()).take(len as usize).copied().collect())
    }

    fn folders(&mut self) -> BTreeSet<PartitionId> {
        let folder =
            |file: &FileName| if let FileName::Segment(name) = file { Some(name.partition) } else { None };
        self.iter().flat_map(Files::keys).filter_map(folder).collect()
    }

    fn has_segments(&mut self, partition: PartitionId) -> bool {
        self.folders().contains(&partition)
    }
}

#[test]
fn the_note_of_a_dropped_replica_restores_its_log_only_while_the_folder_is_there() {
    for has_folder in [true, false] {
        let [mut home, mut other] =
            [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
        home.assign(0, Some(NODE), 0, PartitionConfig::default());
        write(&mut home, 0);
        let (note, _) = send_off(&mut home, &mut other);
        if !has_folder {
            pass_folders(&mut other.files, &mut Files::new());
        }
        let mut files = [home.files, other.files];
        let homes = ShardPlacements::new(BTreeMap::new(), [(partition(0), note)].into());
        let homes = check_homes(homes, 2, &mut files, |_| 0);
        let [_, own] = files;
        let mut rig = start(1, own, homes);
        rig.assign(0, Some(NODE), 1, PartitionConfig::default());
        write(&mut rig, u64::from(has_folder));
        assert_eq!(rig.shard.snapshot().repair.replicas, []);
    }
}

#[test]
fn an_older_note_of_a_handoff_does_not_cut_a_single_replica_that_has_gone_back() {
    for has_state in [true, false] {
        let [mut home, mut other] =
            [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
        home.assign(0, Some(NODE), 0, PartitionConfig::default());
        write(&mut home, 0);
        let mut note = hand_off(&mut home, &mut other);
        note.state.take_if(|_| !has_state);
        write(&mut other, 1);
        // The node crashes before the other shard's checkpoint says that the log has left.
        let before_leaving = other.files[&FileName::Checkpoint].clone();
        hand_off(&mut other, &mut home);
        write(&mut home, 2);
        other.files.insert(FileName::Checkpoint, before_leaving);
        let mut files = [home.files, other.files];
        let homes = check_homes(homes_with(note), 2, &mut files, |_| 1);
        let owner = homes.of(partition(0)).unwrap().0;
        let mut own = std::mem::take(&mut files[usize::from(owner)]);
        pass_folders(&mut files[0], &mut own);
        let mut rig = start(owner, own, homes);
        rig.assign(0, Some(NODE), 1, PartitionConfig::default());
        rest(&mut rig);
        write(&mut rig, 3);
        assert_eq!(rig.shard.snapshot().repair.replicas, []);
    }
}

/// Its segments may be older copies, and no checkpoint of its shard has the epochs that would show that.
#[test]
fn a_log_that_a_dispute_leaves_with_only_its_segments_is_rebuilt() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    let note = hand_off(&mut home, &mut other);
    write(&mut other, 1);
    // The database is an older copy, and has no note of the way back.
    hand_off(&mut other, &mut home);
    let before_arriving = start(0, Files::new(), ShardPlacements::default()).files;
    let mut files = [before_arriving, other.files];
    pass_folders(&mut home.files, &mut files[0]);
    let homes = check_homes(homes_with(note), 2, &mut files, |_| 1);
    assert!(homes.disputed.contains_key(&partition(0)));
    let owner = homes.of(partition(0)).unwrap().0;
    let mut own = std::mem::take(&mut files[usize::from(owner)]);
    pass_folders(&mut files[0], &mut own);
    let replicas = start(owner, own, homes).shard.replicas;
    assert!(replicas.partitions[replicas.slot(partition(0)).unwrap()].trust.is_rebuilt());
}

#[test]
fn a_crash_during_a_handoff_starts_no_dispute() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    let mut files = [home.files.clone(), other.files.clone()];
    let (note, _) = send_off(&mut home, &mut other);
    let homes = check_homes(homes_with(note), 2, &mut files, |_| 1);
    assert_eq!((homes.of(partition(0)), homes.disputed.len()), (Some(ShardId(1)), 0));
}

/// The database forgets the placement of a dropped replica before the shard's journal has the drop.
#[test]
fn a_crash_while_a_replica_that_has_moved_is_dropped_starts_no_dispute() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    hand_off(&mut home, &mut other);
    let mut files = [home.files, other.files];
    // The stored metadata may still count the replica.
    for (replicas, disputes) in [(0, 0), (3, 0), (1, 1)] {
        let homes = check_homes(ShardPlacements::default(), 2, &mut files, |_| replicas);
        assert_eq!(
            (homes.of(partition(0)), homes.disputed.len()),
            (Some(ShardId(1)), disputes),
            "{replicas}"
        );
    }
}

/// The database is older than the topic, and only the lost checkpoint said that the log has left its first shard.
#[test]
fn a_log_without_a_placement_and_a_folder_is_recovered_by_one_shard() {
    for is_checkpointed in [true, false] {
        let [mut home, mut other] =
            [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
        home.assign(0, Some(NODE), 0, PartitionConfig::default());
        write(&mut home, 0);
        let (_, mail) = send_off(&mut home, &mut other);
        let before_arriving = other.files[&FileName::Checkpoint].clone();
        other.handle(mail);
        write(&mut other, 1);
        if !is_checkpointed {
            other.files.insert(FileName::Checkpoint, before_arriving);
        }
        home.files.remove(&FileName::Checkpoint);
        pass_folders(&mut other.files, &mut Files::new());
        let mut files = [home.files, other.files];
        let homes = check_homes(ShardPlacements::default(), 2, &mut files, |_| 0);
        let holds =
            |(shard, files)| start(shard, files, homes.clone()).shard.replicas.slot(partition(0)).is_some();
        assert_eq!(Vec::from_iter((0..).zip(files).map(holds)), [false, true], "{is_checkpointed}");
    }
}

/// The note loses its state when the replica is taken away, and no checkpoint has had the log yet.
#[test]
fn a_crash_after_an_arrival_was_dropped_and_added_again_rebuilds_no_log() {
    for has_stayed_before in [false, true] {
        let [mut home, mut other] =
            [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
        home.assign(0, Some(NODE), 0, PartitionConfig::default());
        write(&mut home, 0);
        if has_stayed_before {
            hand_off(&mut home, &mut other);
            hand_off(&mut other, &mut home);
        }
        let checkpoint = other.files[&FileName::Checkpoint].clone();
        let note = HandoffNote { state: None, ..hand_off(&mut home, &mut other) };
        write(&mut other, 1);
        other.delta(Vec::new(), vec![partition(0)]);
        rest(&mut other);
        other.assign(0, Some(NODE), 1, PartitionConfig::default());
        write(&mut other, 0);
        other.handle(Input::Control(FromControl::Repair(ShardCommand::Verify)));
        let journal =
            other.files.clone().into_iter().filter(|(file, _)| matches!(file, FileName::Journal(_)));
        rest(&mut other);
        other.files.extend(journal.chain([(FileName::Checkpoint, checkpoint)]));

        let mut files = [home.files, other.files];
        let homes = check_homes(homes_with(note), 2, &mut files, |_| 3);
        let [_, own] = files;
        let mut rig = start(1, own, homes);
        let replicas = &rig.shard.replicas;
        assert!(!replicas.partitions[replicas.slot(partition(0)).unwrap()].trust.is_rebuilt());
        rig.assign(0, Some(NODE), 2, PartitionConfig::default());
        write(&mut rig, 1);
        assert_eq!(rig.shard.snapshot().repair.replicas, []);
    }
}

/// The database never hears that a checkpoint has the log, so the note keeps its state.
#[test]
fn an_arrival_that_was_truncated_to_nothing_stays_empty() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    let note = hand_off(&mut home, &mut other);
    let (replicas, now) = (&mut other.shard.replicas, other.now);
    let slot = replicas.slot(partition(0)).unwrap();
    replicas.storage.truncate(now, slot, Offset::ZERO).unwrap();
    replicas.partitions[slot].rewind(Offset::ZERO);
    for restarts in 0..3 {
        rest(&mut other);
        other.handle(Input::Control(FromControl::Stop { deadline: Duration::from_secs(30) }));
        rest(&mut other);
        other = start(1, other.files, homes_with(note.clone()));
        other.assign(0, None, 1, PartitionConfig::default());
        let replicas = &other.shard.replicas;
        assert_eq!(
            replicas.storage.end(replicas.slot(partition(0)).unwrap()),
            Some(Offset::ZERO),
            "{restarts}"
        );
    }
    other.assign(0, Some(NODE), 2, PartitionConfig::default());
    write(&mut other, 0);
}

/// An earlier release's checkpoint leaves out a log that was truncated to nothing, and its note has no state by then.
#[test]
fn an_arrival_whose_records_are_all_in_the_journal_is_not_taken_for_lost() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    let note = hand_off(&mut home, &mut other);
    write(&mut other, 0);
    let mut files = [home.files, other.files];
    let homes = check_homes(homes_with(HandoffNote::new(note.shard, note.since)), 2, &mut files, |_| 3);
    marks::take().for_each(drop);
    let [_, own] = files;
    let mut rig = start(1, own, homes);
    assert!(!marks::take().any(|branch| branch == RareBranch::ArrivalRebuilt));
    rig.assign(0, Some(NODE), 1, PartitionConfig::default());
    write(&mut rig, 1);
}

/// Without its checkpoint and the note of the way back, the first shard replays both stays as one.
#[test]
fn a_replayed_truncation_within_a_batch_of_an_earlier_stay_leaves_a_hole() {
    let truncate = |rig: &mut Rig, end| {
        let replicas = &mut rig.shard.replicas;
        let slot = replicas.slot(partition(0)).unwrap();
        replicas.storage.truncate(rig.now, slot, Offset(end)).unwrap();
        replicas.partitions[slot].rewind(Offset(end));
        rest(rig);
    };
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    let long = (0..3).fold(BatchBuilder::new(), |batch, _| batch.record(1000, None, Some(b"old")));
    home.append(0, Acks::All, long.build());
    rest(&mut home);
    hand_off(&mut home, &mut other);
    truncate(&mut other, 1);
    (1..4).for_each(|offset| write(&mut other, offset));
    hand_off(&mut other, &mut home);
    truncate(&mut home, 3);
    write(&mut home, 3);
    home.files.remove(&FileName::Checkpoint);
    let replicas = start(0, home.files, ShardPlacements::default()).shard.replicas;
    assert_eq!(replicas.holes(replicas.slot(partition(0)).unwrap()), [Offset(1)..Offset(3)]);
}

/// The database is older than the lost checkpoint, so its note has the log as it arrived.
#[test]
fn without_a_checkpoint_an_arrival_keeps_the_segments_that_it_has_written_since() {
    for arrives_with in [0, 1] {
        let [mut home, mut other] =
            [0, 1].map(|shard| start(shard, Files::new(), ShardPlacements::default()));
        home.assign(0, Some(NODE), 0, PartitionConfig::default());
        (0..arrives_with).for_each(|offset| write(&mut home, offset));
        let note = HandoffNote { from: None, ..hand_off(&mut home, &mut other) };
        let mut end = arrives_with;
        while other.files.contains_key(&FileName::Journal(FileNo(0))) {
            write(&mut other, end);
            other.handle(Input::Control(FromControl::Repair(ShardCommand::Verify)));
            end += 1;
            assert!(end < 1000, "the journal releases its first file");
        }
        other.files.remove(&FileName::Checkpoint);
        let mut rig = start(1, other.files, homes_with(note));
        rig.assign(0, Some(NODE), 1, PartitionConfig::default());
        rest(&mut rig);
        assert_eq!(rig.shard.snapshot().repair.replicas, [], "{arrives_with}");
        write(&mut rig, end);
        let replicas = &rig.shard.replicas;
        assert_eq!(replicas.storage.start(replicas.slot(partition(0)).unwrap()), Some(Offset::ZERO));
    }
}
