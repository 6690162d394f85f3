//! Transactions: records for several partitions and a group's offsets, which take effect together or not at all.
//!
//! A transaction is collected in memory, and the cluster hears of it only at its commit. So it holds consumers back for
//! a few round trips, however long the program takes.

mod line;
mod writer;

use std::fmt;
use std::sync::Arc;

use highwater_services::keys::of_key;
use highwater_shards::batch::BatchWriter;
use litemap::LiteMap;

use self::line::CommitLine;
use self::writer::{COMMIT_TIMEOUT, TopicWriter, TransactionContent, TransactionWriter};
use super::group::Group;
use super::handle_env::HandleEnv;
use super::record::{Record, Records};
use super::rights::HandleRights;
use crate::handle::{Error, ErrorKind, Pending, Reason, Result};
use crate::metadata::image::Topic;
use crate::metadata::security::acl::{Operation, Resource};

const BYTES_MAX: usize = 32 << 20;
/// A batch takes no further record beyond this size, so that little is sent in vain if the leader refuses it.
const BATCH_BYTES: usize = 1 << 20;

/// Writes transactions under one transactional id, one after the other. Opening it ends an earlier holder of the id,
/// and aborts that one's open transaction.
///
/// A transaction collects its records in memory, and the cluster hears of it only at the commit. Do not also commit its
/// partitions with [`Group::commit`], which does not wait for transactions.
#[non_exhaustive]
pub struct Transaction {
    env: Arc<HandleEnv>,
    rights: HandleRights,
    /// The topics that it has written to. It stays with their ids.
    topics: LiteMap<Arc<str>, Arc<TopicWriter>>,
    content: TransactionContent,
    turn: u32,
    line: Arc<CommitLine<TransactionContent>>,
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a transaction of {} bytes", self.content.bytes)
    }
}

impl Transaction {
    #[doc(hidden)]
    pub fn open(env: &Arc<HandleEnv>, id: &str, rights: HandleRights) -> Pending<Self> {
        if let Err(error) = rights.check(env, Operation::Write, Resource::TransactionalId(id)) {
            return Pending::ready(Err(error));
        }
        let (done, opened) = Pending::channel(Error::stopped);
        let (topics, content, turn, line) = Default::default();
        let handle = Self { env: Arc::clone(env), rights, topics, content, turn, line };
        let mut writer = TransactionWriter::new(env, id, &handle.line);
        if let Err(stopped) = env.stop.register(&writer.accepted) {
            return Pending::ready(Err(stopped));
        }
        let until = env.now() + COMMIT_TIMEOUT;
        env.spawn(async move {
            // Unless somebody gets the handle, it is dropped here, which ends the writer.
            drop(done.send(writer.init_producer(until).await.map(|()| handle)));
            writer.run().await;
        });
        opened
    }

    /// Asks for the metadata of `topic`, so that the first [`Self::publish`] of a `Remote` does not block for it.
    ///
    /// # Errors
    /// When there is no such topic, or the user may not write it.
    pub async fn add_topic(&mut self, topic: &str) -> Result<()> {
        self.rights.check(&self.env, Operation::Write, Resource::Topic(topic))?;
        self.env.load_topic(topic).await?;
        let image = self.env.image();
        let found = image.topic(topic).ok_or_else(|| Error::no_topic(topic))?;
        let open = || Arc::new(TopicWriter::new(found, &self.env));
        self.topics.entry(Arc::clone(&found.name)).or_insert_with(open);
        Ok(())
    }

    /// Adds a record for `topic`.
    ///
    /// # Errors
    /// When there is no such topic or partition, the topic was deleted since this handle first wrote to it, the record
    /// is too large for it or has a timestamp below -1, or the transaction has 32 MiB. The transaction stays as it was.
    pub fn publish(&mut self, topic: &str, record: Record<'_>) -> Result<()> {
        self.rights.check(&self.env, Operation::Write, Resource::Topic(topic))?;
        let known = self.topics.get(topic).map(|known| known.leaders.routes.id);
        // A process without a node may not have heard yet of new partitions, or of a higher limit.
        let is_beyond = |topic: &Topic| {
            record.partition.is_some_and(|index| index as usize >= topic.partitions.len())
                || record.batch_bytes_min() > self.env.batch_bytes_max(topic, &self.env.image())
        };
        if known.is_none()
            || (self.env.remote.is_some() && self.env.image().topic(topic).is_some_and(|of| is_beyond(of)))
        {
            self.env.load_topic_blocking(topic)?;
        }
        let image = self.env.image();
        let found = match known {
            Some(id) => image.topic_by_id(id).ok_or_else(|| Error::deleted(topic))?,
            None => image.topic(topic).ok_or_else(|| Error::no_topic(topic))?,
        };
        let (count, len, batch_bytes_max) =
            (found.partitions.len() as u32, record.bytes(), self.env.batch_bytes_max(found, &image));
        let index =
            record.partition.or(record.key.map(|key| of_key(key, count))).unwrap_or(self.turn % count);
        if index >= count {
            return Err(Error::new(ErrorKind::Unknown, format!("there is no partition {topic}/{index}")));
        }
        if record.has_negative_timestamp() {
            return Err(super::record::negative_timestamp(topic));
        }
        if record.batch_bytes_min() > batch_bytes_max || self.content.bytes + len > BYTES_MAX {
            let words = format!(
                "a record of {len} bytes exceeds the `max.message.bytes` of `{topic}`, or the 32 MiB of a transaction"
            );
            let fits_another = record.batch_bytes_min() <= batch_bytes_max && len <= BYTES_MAX;
            let reason = if fits_another { Reason::TransactionFull } else { Reason::RecordTooLarge };
            return Err(Error::new(ErrorKind::Invalid, words).because(reason));
        }
        let (_, batches) = self.content.batches.entry((found.id, index)).or_insert_with(|| {
            let open = || Arc::new(TopicWriter::new(found, &self.env));
            (Arc::clone(self.topics.entry(Arc::clone(&found.name)).or_insert_with(open)), Vec::new())
        });
        if batches.last().is_none_or(|last| last.bytes() + len > batch_bytes_max.min(BATCH_BYTES)) {
            batches.push(BatchWriter::default());
        }
        record.write(batches.last_mut().expect("there is one now"), self.env.wall_ms());
        self.content.bytes += len;
        Ok(())
    }

    /// Adds the commit of `records` for `group`. The transaction fails unless the member has had their partition ever
    /// since it read them.
    ///
    /// # Errors
    /// When the group has not read these records.
    pub fn consumed(&mut self, group: &Group, records: &Records) -> Result<()> {
        group.add_input(&mut self.content.inputs, records)
    }

    /// Commits what was added since the last commit or abort, within 60 s. The next transaction can be added to at once.
    /// Two commits are under way at most. A third one waits for room, and is cancelled if its result is dropped then.
    ///
    /// A failure also fails the commits that wait behind it. [`Error::outcome`] says whether the transaction may be
    /// committed all the same. No later commit passes over its input: [`Group::next`] returns the records after the
    /// last commit again, unless [`Group::seek`] has moved on. After an unknown outcome, the group first asks
    /// the coordinator for its committed offsets.
    pub fn commit(&mut self) -> Pending<()> {
        if self.env.is_inherited() {
            return Pending::ready(Err(Error::stopped()));
        }
        self.turn = self.turn.wrapping_add(1);
        let mut content = std::mem::take(&mut self.content);
        // Each input is claimed, so that all of them are read again if one cannot be committed.
        let mut refusals = Vec::from_iter(content.inputs.iter_mut().filter_map(|input| input.claim().err()));
        match refusals.pop() {
            None => self.line.enter(content, self.env.now() + COMMIT_TIMEOUT),
            Some(error) => Pending::ready(Err(error)),
        }
    }

    /// Drops what was added since the last commit or abort. A group reads on, and its next commit covers the dropped
    /// input, unless [`Group::seek`] goes back to it. A commit that was already called is not affected.
    ///
    /// ```
    /// use highwater::{Group, Records, Result, Start, Transaction};
    ///
    /// fn start_over(transaction: &mut Transaction, group: &mut Group, orders: &Records) -> Result<()> {
    ///     transaction.abort();
    ///     match orders.iter().next() {
    ///         Some(first) => group.seek(orders.partition(), Start::Offset(first.offset())),
    ///         None => Ok(()),
    ///     }
    /// }
    /// ```
    pub fn abort(&mut self) {
        self.content = TransactionContent::default();
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        if !self.env.is_inherited() {
            self.line.close();
        }
    }
}
