//! Writes and reads logs without handles, which gives the truth that their results are compared with.

use std::rc::Rc;

use highwater_shards::batch::{Attributes, BatchWriter, Records, plain_records};
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::transaction::ledger::CommittedFilter;

use crate::checkers::batches::{header, offsets};
use crate::cluster::apps::env::TaskEnv;
use crate::cluster::apps::topics::{append, read};

/// What each record's value begins with. The workload says what the numbers mean.
pub type Label = [u64; 2];
pub const LABEL_BYTES: usize = 16;

pub fn value(label: Label, len: usize) -> Vec<u8> {
    let mut value = label.map(u64::to_be_bytes).concat();
    value.resize(len.max(LABEL_BYTES), 0);
    value
}

pub fn label(value: Option<&[u8]>) -> Label {
    let (numbers, _) = value.expect("all records have values").as_chunks();
    [0, 1].map(|at| u64::from_be_bytes(numbers[at]))
}

fn labels(batch: &[u8]) -> Vec<Label> {
    let (header, mut unpacked) = (header(batch), Vec::new());
    let plain = plain_records(&header, batch, 1 << 20, &mut unpacked).expect("a node serves whole batches");
    Records::new(&header, plain).map(|record| label(record.expect("and whole records").value)).collect()
}

/// Sends a batch once, and returns whether it is acknowledged.
pub async fn write(env: &Rc<TaskEnv>, partition: PartitionId, labels: &[Label]) -> bool {
    let mut batch = BatchWriter::default();
    for value in labels.iter().map(|label| value(*label, 0)) {
        // A compacted topic needs a key.
        batch.push(env.wall_ms(), Some(&value), Some(&value), &[]);
    }
    let op = append(batch.finish(Attributes::default(), None));
    matches!(env.ask_leader(partition, op).await, Answer::Appended(Ok(_)))
}

/// Returns the labels of a log's committed records, up to the first open transaction.
pub async fn committed(env: &Rc<TaskEnv>, partition: PartitionId) -> Vec<Label> {
    let attempt = async || {
        let (mut all, mut next, end) = (Vec::new(), Offset::ZERO, env.high_watermark(partition).await?);
        while next < end {
            let answer = env.ask_leader(partition, Op::Committed(Box::new(read(next, 1 << 20)))).await;
            let unread = || format!("{partition} cannot be read at {next}: {answer:?}");
            let Answer::Read(Ok(out)) = &answer else { return Err(unread()) };
            if out.first_unstable.is_some_and(|unstable| unstable <= next) {
                break;
            }
            next = offsets(out.records.last().ok_or_else(unread)?).end;
            let mut filter = CommittedFilter::new(&out.aborted);
            let delivered = out.records.iter().filter(|batch| filter.delivers(&header(batch)));
            all.extend(delivered.flat_map(|batch| labels(batch)));
        }
        Ok(all)
    };
    env.eventually(attempt).await
}

/// Waits until all replicas of a topic are in sync, so that no election loses records any more.
pub async fn settle(env: &TaskEnv, topic: &str) {
    for partition in env.partitions(topic) {
        let is_whole =
            || env.image().partition(partition).is_some_and(|state| state.isr.len() == state.replicas.len());
        env.eventually(async || is_whole().then_some(()).ok_or(format!("{partition} lacks replicas"))).await;
    }
}
