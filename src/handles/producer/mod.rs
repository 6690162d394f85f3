//! Publishes records from any thread.

mod deliveries;
mod delivery;
mod failures;
mod line;
mod lock;
mod send_queue;
mod sender;
mod spares;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[cfg(feature = "compression")]
use highwater_shards::batch::Compression;
use highwater_shards::mail::Acks;

pub use deliveries::Deliveries;
pub use delivery::{Delivery, Placed};

use super::handle_env::HandleEnv;
use super::record::Record;
use crate::handle::{Error, Pending, Result};
use delivery::RecordTicket;
use send_queue::SendOptions;
use sender::Sender;

/// Longest time that a batch waits for more records.
const LINGER_MAX: Duration = Duration::from_secs(3600);

/// A builder for a [`Producer`].
#[derive(Clone, Debug)]
#[must_use = "`open` makes the producer"]
pub struct ProducerBuilder {
    env: Arc<HandleEnv>,
    topic: String,
    acks: Acks,
    buffer_bytes: usize,
    options: SendOptions,
}

impl ProducerBuilder {
    #[doc(hidden)]
    pub fn new(env: &Arc<HandleEnv>, topic: &str) -> Self {
        Self {
            env: Arc::clone(env),
            topic: topic.to_owned(),
            acks: Acks::All,
            buffer_bytes: 32 << 20,
            options: SendOptions::default(),
        }
    }

    /// Acknowledges a record once the leader has it (`acks=1`), without waiting for all in-sync replicas.
    pub fn leader_only(mut self) -> Self {
        self.acks = Acks::Leader;
        self
    }

    /// Sets how many bytes may be queued or in flight. The default is 32 MiB. One record may exceed that.
    ///
    /// A quarter is kept in equal shares for the partitions, so that those without a leader cannot take all the room.
    pub fn buffer_bytes(mut self, bytes: usize) -> Self {
        self.buffer_bytes = bytes;
        self
    }

    /// Lets each batch wait up to `time` (at most an hour) for more records, which trades latency for throughput. The
    /// wait ends early when the batch or the buffer is full, on [`Producer::flush`], when the producer is dropped,
    /// and when the engine stops.
    ///
    /// The default is zero. With any linger, a batch also waits while five others are in flight. If the last commit
    /// took less than 50 us, a batch that is not full waits even for a single one.
    pub fn linger(mut self, time: Duration) -> Self {
        self.options.linger = time.min(LINGER_MAX);
        self
    }

    /// Sets whether the log deduplicates retried batches. It does by default. Without that, only one batch of a
    /// partition is in flight.
    pub fn idempotent(mut self, is_idempotent: bool) -> Self {
        self.options.is_idempotent = is_idempotent;
        self
    }

    /// Sets how long after its call a record fails, at most an hour. The default is 120 s. The linger does not count,
    /// nor does the time for which a quota holds the producer back.
    pub fn timeout(mut self, time: Duration) -> Self {
        self.options.timeout = time.min(LINGER_MAX);
        self
    }

    /// Compresses batches, on the thread that sends each. Under load, that is often one of the node's cores.
    #[cfg(feature = "compression")]
    pub fn compression(mut self, codec: Compression) -> Self {
        self.options.codec = codec;
        self
    }

    /// Opens the producer. Records wait in the buffer until the producer has its id, so only a `Remote` blocks here.
    ///
    /// # Errors
    /// When there is no such topic, or the engine has stopped.
    pub fn open(self) -> Result<Producer> {
        self.env.load_topic_blocking(&self.topic)?;
        self.open_loaded()
    }

    /// Like [`Self::open`], without blocking.
    pub fn open_async(self) -> Pending<Producer> {
        Pending::begun(async move {
            self.env.load_topic(&self.topic).await?;
            self.open_loaded()
        })
    }

    fn open_loaded(self) -> Result<Producer> {
        let image = self.env.image();
        let topic = image.topic(&self.topic).ok_or_else(|| Error::no_topic(&self.topic))?;
        if self.env.has_stopped() {
            return Err(Error::stopped());
        }
        super::service::check_ordinary(topic)?;
        let sender = Sender::open(self.env, topic, self.acks, self.buffer_bytes, self.options)?;
        Ok(Producer(Arc::new(ProducerHandle(sender)), Arc::default()))
    }
}

/// Publishes records to one topic. Clones share one buffer, and may be used by any thread.
///
/// Records that were enqueued are delivered even if the producer is dropped, and a stop of the engine waits for them.
///
/// While the buffer has room, a record is copied once, into its batch, and needs no allocation of its own. New batches use
/// the memory of acknowledged ones, of which the producer keeps up to a quarter of its buffer's size beside the buffer.
pub struct Producer(
    Arc<ProducerHandle>,
    /// The number of failed records that this clone's flushes need not report.
    Arc<AtomicU64>,
);

impl Clone for Producer {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0), Arc::new(self.0.0.reported.load(Ordering::Relaxed).into()))
    }
}

impl fmt::Debug for Producer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer").finish_non_exhaustive()
    }
}

/// A record that was not enqueued because the producer's buffer is full.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Full<'a>(pub Record<'a>);

impl Producer {
    /// Publishes a record. The result is the record's partition and offset, available once the record is acknowledged.
    /// If the buffer is full, the record first waits for room, behind earlier ones of its partition.
    pub fn publish(&self, record: Record<'_>) -> Pending<Placed> {
        match self.0.0.push(&record) {
            Ok(ticket) => ticket.into_published(),
            Err(place) => Pending::new(async { place.turn().await?.into_delivery().await }),
        }
    }

    /// Enqueues a record as soon as the buffer has room. Await the returned [`Delivery`] for the acknowledgement.
    pub fn enqueue(&self, record: Record<'_>) -> Pending<Delivery> {
        match self.0.0.push(&record) {
            Ok(ticket) => ticket.into_enqueued(),
            Err(place) => Pending::new(async { place.turn().await.map(RecordTicket::into_delivery) }),
        }
    }

    /// Enqueues a record if the buffer has room, and no earlier one waits for it.
    ///
    /// # Errors
    /// When the buffer is full. [`Full`] gives the record back.
    pub fn try_enqueue<'a>(&self, record: Record<'a>) -> Result<Delivery, Full<'a>> {
        self.0.0.try_push(&record).map(RecordTicket::into_delivery).ok_or(Full(record))
    }

    /// Waits until the records of all earlier calls are acknowledged, whichever clone has made them. Fails if any
    /// record has failed since the last flush of this clone, so no clone takes an error away from another. A new clone
    /// does not hear of failures that a flush has reported before.
    pub fn flush(&self) -> Pending<()> {
        let (sender, reported, place) = (Arc::clone(&self.0.0), Arc::clone(&self.1), self.0.0.flush());
        Pending::new(async move {
            // Another flush of this clone may take the error of these first.
            let mut seen = None;
            for delivery in place.turn().await? {
                seen = seen.or(delivery.whole_batch().await.err());
            }
            sender.report_failure(&reported).or(seen).map_or(Ok(()), Err)
        })
    }
}

/// The handle that all clones of a producer share. Pending records are still sent after the last clone is dropped.
struct ProducerHandle(Arc<Sender>);

impl Drop for ProducerHandle {
    fn drop(&mut self) {
        self.0.orphan();
    }
}
