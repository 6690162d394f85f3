//! Tests of a partition that moves between shards.

use super::*;
use crate::handoff::{Arrival, Handoff, Mail, Order, Position};
use crate::repair::Directive;

type Files = BTreeMap<FileName, Vec<u8>>;

fn start(shard: u16, files: Files, homes: Homes) -> Rig {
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

/// Takes the control core's part in a handoff of partition 0, and returns where it has arrived in the journal.
fn hand_off(from: &mut Rig, to: &mut Rig) -> Position {
    let handoff = Handoff::new(1, partition(0), (from.shard.config.shard, to.shard.config.shard));
    let order = |rig: &mut Rig, order| {
        rig.outputs.clear();
        rig.handle(Input::Control(FromControl::Handoff(handoff, order)));
        rest(rig);
        rig.outputs.remove(0)
    };
    let Output::Control(ToControl::Handoff(Report::Expecting(_, since))) = order(to, Order::Expect) else {
        panic!("the new shard refuses")
    };
    order(from, Order::Prepare(since));
    let Output::Mail { mail, .. } = order(from, Order::Leave) else { panic!("the replica stays") };
    to.files.extend(
        from.files.extract_if(.., |file, _| matches!(file, FileName::Segment(_) | FileName::Index(_))),
    );
    to.handle(Input::Mail(mail));
    rest(to);
    since
}

/// A replica moves again only once both checkpoints know of its last handoff, so only an older copy has an earlier stay.
/// And only a single replica shows the loss, which others would repair.
#[test]
fn a_checkpoint_of_an_earlier_stay_is_not_taken_for_the_log_that_has_come_back() {
    let [mut home, mut other] = [0, 1].map(|shard| start(shard, Files::new(), Homes::default()));
    let write = |rig: &mut Rig, offset| {
        let token = rig.append(0, Acks::All, batch("record"));
        rest(rig);
        assert_eq!(rig.base(token), Some(offset));
    };
    home.assign(0, Some(NODE), 0, PartitionConfig::default());
    write(&mut home, 0);
    home.handle(Input::Control(FromControl::Repair(Directive::Verify)));
    rest(&mut home);
    let older = home.files[&FileName::Checkpoint].clone();
    hand_off(&mut home, &mut other);
    write(&mut other, 1);
    let since = hand_off(&mut other, &mut home);
    write(&mut home, 2);
    home.files.insert(FileName::Checkpoint, older);
    let (id, shard) = (partition(0), ShardId(0));
    let mut home =
        start(0, home.files, Homes::new([(id, shard)].into(), [(id, Arrival::new(shard, since))].into()));
    home.assign(0, Some(NODE), 1, PartitionConfig::default());
    write(&mut home, 3);
    assert_eq!(home.shard.snapshot().repair.replicas, []);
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
