//! Carries out what the threads of nodes and the cluster's operators ask for.

use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::{ConnId, PartitionId, ShardId};
use highwater_shards::mail::{Op, ReplyTo, ShardMail, Token};
use highwater_shards::shard::{ClientInput, Input};

use super::nodes::SimNode;
use super::{SimFault, SimNodeBuilder, SimWorld, WorldEvent, WorldPhase};
use crate::checkers::CheckResult;
use crate::disk::CrashKind;
use crate::plane::Plane;
use crate::turn::TurnInput;

/// The sender of the operations that come from a node's other threads.
pub(super) const THREADS: ShardId = ShardId(u16::MAX);

/// Each `usize` is the index of a node.
pub enum Intervention {
    /// An operation from a thread of the node. Its answers go to [`Plane::on_answer`].
    Op(usize, ShardId, (ConnId, Token), PartitionId, Op),
    /// An event of a Kafka connection to an incarnation. What the shard does with it goes to [`Plane::on_kafka_output`].
    Kafka(usize, u32, ShardId, ClientInput),
    Knock(usize, ShardId),
    /// Has no effect once the faults are over.
    Fault(SimFault, Duration),
    /// Cuts the way from one host to another, also after the faults.
    Cut(usize, usize, Duration),
    /// Kills the node once all replicas are whole, and keeps it down.
    TakeDown(usize),
    /// Cuts the node's power at once, and keeps it down.
    PowerOff(usize),
    /// Stops the node cleanly. It starts again by itself.
    Stop(usize),
    /// The node's process ends with an error. It starts again by itself.
    Exit(usize),
    BringBack {
        node: usize,
        has_new_disk: bool,
    },
}

impl<B: SimNodeBuilder> SimWorld<B> {
    pub(super) fn intervene(&mut self, intervention: Intervention) -> CheckResult {
        match intervention {
            Intervention::Op(node, ..) | Intervention::Knock(node, _) if !self.net.node(node).up => {}
            Intervention::Kafka(node, incarnation, shard, input) => {
                if self.net.is_incarnation(node, incarnation) {
                    self.deliver(node, shard, TurnInput::Input(Input::Client(input)));
                }
            }
            Intervention::Op(node, shard, (conn, token), partition, op) => {
                let reply_to = ReplyTo { shard: THREADS, conn, token };
                self.deliver(
                    node,
                    shard,
                    TurnInput::Input(Input::Mail(ShardMail::Op { reply_to, partition, op })),
                );
            }
            Intervention::Knock(node, shard) => {
                let knock = ClientInput::Frame { conn: ConnId::INSIDE, frame: Bytes::new() };
                self.deliver(node, shard, TurnInput::Input(Input::Client(knock)));
            }
            Intervention::Fault(fault, lasts) if self.phase == WorldPhase::Faults => {
                return self.inflict_for(fault, lasts);
            }
            Intervention::Fault(..) => {}
            Intervention::Cut(from, to, lasts) => {
                self.after(lasts, WorldEvent::Reconnect(from, to));
                return self.inflict_for(SimFault::Cut(from, to), lasts);
            }
            Intervention::TakeDown(node) => self.after(Duration::ZERO, WorldEvent::TakeDown(node)),
            Intervention::PowerOff(node) => {
                self.net.node_mut(node).is_kept_down = true;
                if self.net.node(node).up {
                    self.crash(node, CrashKind::Power);
                    self.counts.nodes_switched_off += 1;
                    self.counts.cold_starts +=
                        u64::from((0..self.config.nodes).all(|n| !self.net.node(n).up));
                }
            }
            Intervention::Stop(node) => return self.stop(node),
            Intervention::Exit(node) => self.crash(node, CrashKind::Kill),
            Intervention::BringBack { node, has_new_disk } => {
                if has_new_disk {
                    self.nodes[node] = SimNode::new(node, &self.config);
                    self.plane.replace_disk(node);
                    self.counts.new_disks += 1;
                }
                self.net.node_mut(node).is_kept_down = false;
                self.after(Duration::ZERO, WorldEvent::Restart(node));
            }
        }
        Ok(())
    }

    pub(super) fn take_down(&mut self, node: usize) {
        if !self.is_unharmed() || self.unrepaired().is_some() || self.absence.is_some() {
            return self.after(Duration::from_millis(10), WorldEvent::TakeDown(node));
        }
        self.net.node_mut(node).is_kept_down = true;
        self.crash(node, CrashKind::Kill);
    }
}
