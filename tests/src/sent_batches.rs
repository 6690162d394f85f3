//! Records every batch that the simulated producers sent, and each batch's outcome.
//! The checkers compare the node's responses with this record.

use bytes::{Bytes, BytesMut};
use highwater_shards::ids::PartitionId;

use crate::records::{self, BatchSpec, ProducerStamp, Uid};

/// Number of an incarnation of the node, counted from 1.
pub type BootNumber = u32;

/// Identifies a sequence of batches that must be in the log in the order in which they were made. The batches of
/// one idempotent producer form such a sequence, and so do those that a plain producer sends over one connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OrderingLane(pub u64);

/// One batch that a producer made.
#[derive(Clone, Debug)]
pub struct SentBatch {
    pub partition: PartitionId,
    pub lane: OrderingLane,
    pub records: u32,
    pub bytes: u32,
    /// Hash of the part of the batch that the node must not change.
    pub hash: u64,
    /// The same for each time that its producer has renumbered it.
    pub renumbered_hashes: Vec<u64>,
    /// The batch before it in its lane, if the producer took that one for delivered without an acknowledgement of its own.
    pub covers: Option<Uid>,
    /// The node's incarnation number when the batch was first sent.
    pub first_boot: BootNumber,
    /// The node's incarnation number when the batch was last sent.
    pub last_boot: BootNumber,
    /// Whether the node told the producer that the batch is not in the log.
    pub refused: bool,
    /// Set if the batch was sent during a freeze: a period in which the partition's high watermark cannot advance. The
    /// value identifies the freeze. Consumers must not see the batch until that freeze ends.
    pub frozen: Option<u32>,
    /// Base offset of the batch in the log, if it is known.
    pub base: Option<u64>,
}

/// All batches of a run, indexed by [`Uid`].
#[derive(Debug, Default)]
pub struct SentBatches {
    sent: Vec<SentBatch>,
    /// The date at which the run begins, in ms since the epoch.
    pub date_ms: i64,
}

/// The parameters of a batch that [`SentBatches::make`] makes.
#[derive(Clone, Copy, Debug)]
pub struct NewBatchParams {
    pub partition: PartitionId,
    pub lane: OrderingLane,
    pub boot: BootNumber,
    pub records: u32,
    pub value_len: u32,
    pub stamp: Option<ProducerStamp>,
    pub frozen: Option<u32>,
}

impl NewBatchParams {
    /// Returns the parameters of a one-record batch, which is appended to a partition at the end of a run.
    ///
    /// Pass a unique number as `no`. The batch then gets its own [`OrderingLane`], which exempts it from ordering checks.
    pub fn last(partition: PartitionId, no: u64) -> Self {
        let lane = OrderingLane(u64::from(u32::MAX) << 32 | no);
        Self { partition, lane, boot: 1, records: 1, value_len: 8, stamp: None, frozen: None }
    }
}

impl SentBatches {
    /// Makes a batch that differs from all others, and remembers it.
    pub fn make(&mut self, wanted: &NewBatchParams) -> (Uid, Bytes) {
        let uid = Uid(u32::try_from(self.sent.len()).expect("a run makes fewer than 2^32 batches"));
        let mut bytes =
            BytesMut::with_capacity(100 + wanted.records as usize * (wanted.value_len as usize + 16));
        let recipe = BatchSpec {
            uid,
            records: wanted.records,
            value_len: wanted.value_len,
            timestamp: self.date_ms + i64::from(uid.0) + 1_000_000,
            stamp: wanted.stamp,
        };
        let hash = records::build(&recipe, &mut bytes);
        self.sent.push(SentBatch {
            partition: wanted.partition,
            lane: wanted.lane,
            records: wanted.records,
            bytes: u32::try_from(bytes.len()).expect("a simulated batch is small"),
            hash,
            renumbered_hashes: Vec::new(),
            covers: None,
            first_boot: wanted.boot,
            last_boot: wanted.boot,
            refused: false,
            frozen: wanted.frozen,
            base: None,
        });
        (uid, bytes.freeze())
    }

    pub fn get(&self, uid: Uid) -> Option<&SentBatch> {
        self.sent.get(uid.index())
    }

    pub fn of(&self, uid: Uid) -> &SentBatch {
        &self.sent[uid.index()]
    }

    pub fn of_mut(&mut self, uid: Uid) -> &mut SentBatch {
        &mut self.sent[uid.index()]
    }

    /// Returns the number of batches made so far.
    pub fn len(&self) -> usize {
        self.sent.len()
    }

    pub fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }
}
