//! The auditor, a client that starts when the faults are over and all nodes have recovered. It appends one more batch
//! to every partition. It then reads every replica's whole log and passes the log to the invariant checkers.

use std::time::Duration;

use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{Acks, Locate, PartitionError};

use crate::checkers::{CheckResult, broken, liveness};
use crate::client::{ClientContext, ClientStep, OpenCall};
use crate::records::Uid;
use crate::rng::Rng;
use crate::sent_batches::NewBatchParams;
use crate::wire::{ReadCall, WireAnswer, WireCall};

const READ_BYTES: u32 = 1 << 20;

#[derive(Debug, Default)]
pub struct Auditor {
    todo: Vec<PartitionId>,
    begun: bool,
    stage: AuditStage,
    log: Vec<(u64, Uid)>,
    lanes: u64,
    /// Number of records read so far, from all replicas.
    pub records: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
enum AuditStage {
    #[default]
    Append,
    /// The auditor asks the leader for the partition's latest offset. The answer must be at least `end`, the offset
    /// just past the batch that the auditor wrote in [`Self::Append`].
    Locate { end: u64 },
    /// Reads the log of the last node in `replicas`, from offset `at` to `end`.
    Read { replicas: Vec<usize>, at: u64, end: u64 },
}

impl Auditor {
    pub fn is_done(&self) -> bool {
        self.begun && self.todo.is_empty()
    }

    /// Describes the current stage and partition, for an error message.
    pub fn place(&self) -> String {
        format!("{:?} of {:?}", self.stage, self.todo.last())
    }

    pub fn next_move(&mut self, context: &mut ClientContext<'_>, rng: &mut Rng, open: usize) -> ClientStep {
        if !self.begun {
            self.begun = true;
            self.todo = context.partitions.to_vec();
        }
        let Some(&partition) = self.todo.last() else { return ClientStep::Rest(Duration::from_secs(1)) };
        if open > 0 {
            return ClientStep::Rest(Duration::from_millis(2));
        }
        let leader = context.leader(partition, rng);
        match &self.stage {
            AuditStage::Append => {
                self.lanes += 1;
                let mut wanted = NewBatchParams::last(partition, self.lanes);
                context.judge.on_wanted(&mut wanted);
                let (uid, records) = context.judge.sent_batches().make(&wanted);
                let timeout = Duration::from_secs(2);
                let call = WireCall::Append { partition, acks: Acks::All, timeout, records };
                ClientStep::Call(leader, call, vec![uid])
            }
            AuditStage::Locate { .. } => {
                ClientStep::Call(leader, WireCall::Locate { partition, at: Locate::Latest }, Vec::new())
            }
            AuditStage::Read { replicas, at, .. } => {
                let read = ReadCall {
                    partition,
                    offset: Offset(*at),
                    bytes_max: READ_BYTES,
                    bytes_min: 1,
                    wait: Duration::from_millis(20),
                    from_follower: true,
                };
                ClientStep::Call(*replicas.last().expect("one is left"), WireCall::Read(read), Vec::new())
            }
        }
    }

    /// Handles a response during the final read-back of all logs. Failed requests are retried until the audit times
    /// out.
    pub fn hear(
        &mut self,
        open: &OpenCall,
        said: WireAnswer,
        context: &mut ClientContext<'_>,
    ) -> CheckResult {
        let partition = *self.todo.last().expect("a call is open");
        match (&mut self.stage, said) {
            (AuditStage::Append, WireAnswer::Appended(Ok(base))) => {
                context.judge.on_acked(open, open.uids[0], base.0, context.now)?;
                self.stage = AuditStage::Locate { end: base.0 + 1 };
            }
            (AuditStage::Locate { end }, WireAnswer::Located(Ok(Some(latest)))) => {
                context.judge.on_latest(open, partition, latest.0, context.now)?;
                if latest.0 < *end {
                    let what = format!("{partition}: the end is {latest}, though {end} was acknowledged");
                    return Err(broken(liveness::NAME, what));
                }
                let mut replicas = context.replicas(partition);
                // Only in a users' cluster may a node stay down.
                replicas.retain(|node| context.config.users.is_none() || context.serving.contains(node));
                self.stage =
                    AuditStage::Read { replicas, at: context.judge.deleted(partition), end: latest.0 };
            }
            (AuditStage::Read { replicas, at, end }, WireAnswer::Read(Ok(said))) => {
                let WireCall::Read(read) = &open.call else {
                    return Err(broken("wire", "a read nobody sent"));
                };
                let (batches, next) =
                    context.judge.on_read(open, read, &said, context.now, context.config)?;
                self.log.extend(batches.iter().map(|b| (b.base_offset, b.uid)));
                *at = next;
                if next >= *end {
                    context.judge.audit(partition, open.node, &self.log, next)?;
                    self.records += next;
                    self.log.clear();
                    *at = context.judge.deleted(partition);
                    replicas.pop();
                    if replicas.is_empty() {
                        self.todo.pop();
                        self.stage = AuditStage::Append;
                    }
                }
            }
            // Retention goes on during the audit.
            (AuditStage::Read { at, .. }, WireAnswer::Read(Err(PartitionError::OffsetOutOfRange))) => {
                *at = context.judge.deleted(partition).max(*at);
            }
            (_, WireAnswer::Appended(Err(_)) | WireAnswer::Located(Err(_)) | WireAnswer::Read(Err(_))) => {}
            (stage, said) => return Err(broken("wire", format!("at {stage:?} the auditor heard {said:?}"))),
        }
        Ok(())
    }
}
