//! A shard whose sessions use a partition that moves between two others.

use super::*;
use crate::handoff::{Handoff, Mail};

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
