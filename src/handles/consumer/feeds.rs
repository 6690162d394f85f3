//! Lets a local shard pass each new batch to a consumer that is at the end of a log, without being asked again.
//!
//! A shard only says that there is something to read. A *feed* then reads on the shard's own thread, passes the records on,
//! and waits behind them. It ends when the consumer has fallen behind the log or has no credit left, and the consumer asks anew.

#![expect(clippy::disallowed_types, reason = "driver: shards only try the lock")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use highwater_shards::batch;
use highwater_shards::ids::{Offset, PartitionId, PartitionIndex, ShardId};
use highwater_shards::mail::{Answer, Op, ReadOut, Token};
use highwater_shards::reactor::outside::Answers;

use crate::handle_env::HandleEnv;
use crate::inbox::InboxOwner;
use crate::link::requests::PartitionRead;
use crate::lock::try_lock;
use crate::world::LocalShards;

/// Counts the reads of a partition that the consumer is done with. Only the consumer writes it.
#[derive(Clone, Default)]
pub(super) struct Credit(Arc<AtomicU32>);

impl Credit {
    pub fn give(&self) {
        self.0.store(self.given().wrapping_add(1), Ordering::Relaxed);
    }

    fn given(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Returns a read, which waits for further records if it finds fewer than `watch_below_bytes`.
pub(super) fn read_op(read: PartitionRead, watch_below_bytes: u32) -> Op {
    Op::Read {
        from_follower: false,
        nearer: Vec::new(),
        current_epoch: read.current_epoch,
        offset: read.offset,
        bytes_max: read.bytes_max,
        first_batch_whole: true,
        watch_below_bytes,
    }
}

/// Whether a further answer follows this one of a feed: more records, an error, or `Readable` if the feed ends.
pub(super) fn feeds_on(answer: &Answer) -> bool {
    matches!(answer, Answer::Read(Ok(read)) if read.watching)
}

/// Returns the offset behind a read's batches.
pub(super) fn end_of(read: &ReadOut) -> Option<Offset> {
    let header = batch::parse_header(read.records.last()?).ok()?;
    Some(header.base()?.plus(header.offsets()))
}

/// The consumer's side.
pub(super) struct Feeds {
    shared: Arc<SharedFeeds>,
    /// Where the newest feed of each partition has begun.
    begun: BTreeMap<PartitionIndex, ((ShardId, PartitionId), Token)>,
}

#[repr(align(128))]
struct SharedFeeds {
    shards: Box<dyn LocalShards>,
    /// A feed that is not here, because one side has found this locked, ends with its first records.
    all: Mutex<BTreeMap<PartitionIndex, Feed>>,
}

struct Feed {
    place: (ShardId, PartitionId),
    token: Token,
    /// The next read.
    read: PartitionRead,
    /// How many bytes the consumer has had room for.
    room_bytes: u32,
    credit: Credit,
    /// What `credit` would be if the consumer had no room for another read.
    spent: u32,
}

impl Feeds {
    pub fn new(env: &HandleEnv, inbox: Arc<dyn Answers>, reader: Arc<dyn InboxOwner>) -> Self {
        let shared = Arc::new_cyclic(|shared| SharedFeeds {
            shards: env.world.enter(Arc::new(Feeder { shared: Weak::clone(shared), inbox, reader })),
            all: Mutex::default(),
        });
        Self { shared, begun: BTreeMap::new() }
    }

    /// The consumer has room for `reads`, and for another whenever it gives `credit`.
    pub fn begin(
        &mut self,
        place @ (shard, partition): (ShardId, PartitionId),
        token: Token,
        read: PartitionRead,
        (credit, reads): (&Credit, u32),
    ) {
        self.begun.insert(read.index, (place, token));
        if let Some(mut all) = try_lock(&self.shared.all) {
            let (credit, spent) = (credit.clone(), credit.given().wrapping_sub(reads));
            all.insert(read.index, Feed { place, token, read, room_bytes: read.bytes_max, credit, spent });
        }
        self.shared.shards.submit_committed(shard, token, partition, read_op(read, u32::MAX));
    }

    /// Answers that are under way still come.
    pub fn end(&mut self, index: PartitionIndex) {
        if let Some(((shard, partition), token)) = self.begun.remove(&index) {
            self.shared.all.lock().unwrap_or_else(PoisonError::into_inner).remove(&index);
            self.shared.shards.submit(shard, token, partition, Op::Unwatch);
        }
    }
}

impl Drop for Feeds {
    fn drop(&mut self) {
        while let Some(&index) = self.begun.keys().next() {
            self.end(index);
        }
    }
}

/// The shards' side.
#[repr(align(128))]
struct Feeder {
    shared: Weak<SharedFeeds>,
    inbox: Arc<dyn Answers>,
    reader: Arc<dyn InboxOwner>,
}

impl Feeder {
    /// Returns whether the feed is there, and `step` lets it go on.
    fn with_feed(&self, token: Token, step: impl FnOnce(&mut Feed, &dyn LocalShards) -> bool) -> bool {
        let Some(shared) = self.shared.upgrade() else { return false };
        let Some(mut all) = try_lock(&shared.all) else { return false };
        let feed = all.get_mut(&PartitionIndex(token.0 as u32)).filter(|feed| feed.token == token);
        feed.is_some_and(|feed| step(feed, &*shared.shards))
    }
}

impl Feed {
    /// Returns whether the feed has credit for that.
    fn read(&mut self, shards: &dyn LocalShards) -> bool {
        let has_credit = self.read.bytes_max > 0;
        if has_credit {
            shards.repeat_committed(self.place.0, self.token, self.place.1, read_op(self.read, u32::MAX));
        }
        has_credit
    }

    /// Moves behind a read that the consumer was given. Returns whether that has credit for the next.
    fn advance(&mut self, shards: &dyn LocalShards, end: Option<Offset>, bytes: usize) -> bool {
        self.spent = self.spent.wrapping_add(1);
        let has_credit = self.credit.given().wrapping_sub(self.spent).cast_signed() > 0;
        let left = self.room_bytes.saturating_sub(bytes.try_into().unwrap_or(u32::MAX));
        let next = end.filter(|_| has_credit).map(|end| (end, left));
        (self.read.offset, self.read.bytes_max) = next.unwrap_or_default();
        if self.read.bytes_max == 0 {
            shards.submit(self.place.0, self.token, self.place.1, Op::Unwatch);
        }
        self.read.bytes_max > 0
    }
}

impl Answers for Feeder {
    fn on_answer(&self, token: Token, answer: Answer) {
        match &answer {
            Answer::Read(Ok(read)) if read.watching && read.records.is_empty() => {}
            Answer::Read(Ok(read)) if read.watching => {
                let (end, bytes) = (end_of(read), read.records.iter().map(|batch| batch.len()).sum());
                // The records go first, since the credit is in the consumer's cache.
                self.inbox.on_answer(token, answer);
                if !self.with_feed(token, |feed, shards| feed.advance(shards, end, bytes)) {
                    self.inbox.on_answer(token, Answer::Readable);
                }
            }
            // A thread takes longer to wake up than the shard to read, so both begin now.
            Answer::Readable if self.with_feed(token, Feed::read) => self.reader.on_answers(),
            _ => self.inbox.on_answer(token, answer),
        }
    }

    fn on_end(&self) {
        self.inbox.on_end();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use highwater_shards::batch::{BatchWriter, Compression};
    use highwater_shards::ids::TopicId;

    use super::*;

    const TOKEN: Token = Token(7 << 32);

    /// Stands for the shard and the consumer, and says what each gets.
    struct Notes(mpsc::Sender<String>);

    impl LocalShards for Notes {
        fn submit(&self, _: ShardId, _: Token, _: PartitionId, op: Op) {
            let Op::Committed(op) = op else { return self.0.send("unwatch".into()).unwrap_or_default() };
            let Op::Read { offset, .. } = *op else { unreachable!("a feed only reads") };
            self.0.send(format!("read {offset}")).unwrap();
        }
    }

    impl Answers for Notes {
        fn on_answer(&self, _: Token, answer: Answer) {
            self.0.send(if feeds_on(&answer) { "records" } else { "end" }.into()).unwrap();
        }

        fn on_end(&self) {}
    }

    impl InboxOwner for Notes {
        fn on_answers(&self) {}
    }

    /// Begins a feed with room for two reads. Returns it with a function that commits the record at an offset.
    fn feed(bytes_max: u32, credit: &Credit) -> (Feeds, impl Fn(u64) -> Vec<String> + use<>) {
        let (notes, noted) = mpsc::channel();
        let shared = Arc::new(SharedFeeds { shards: Box::new(Notes(notes.clone())), all: Mutex::default() });
        let consumer = Arc::new(Notes(notes));
        let feeder = Feeder { shared: Arc::downgrade(&shared), inbox: consumer.clone(), reader: consumer };
        let (mut feeds, index) = (Feeds { shared, begun: BTreeMap::new() }, PartitionIndex(0));
        let read = PartitionRead { index, current_epoch: None, offset: Offset(0), bytes_max };
        feeds.begin((ShardId(0), PartitionId { topic: TopicId(1), index }), TOKEN, read, (credit, 2));
        assert_eq!(Vec::from_iter(noted.try_iter()), ["read 0"]);
        let commit = move |offset: u64| {
            feeder.on_answer(TOKEN, Answer::Readable);
            let mut notes = Vec::from_iter(noted.try_iter());
            if notes.last().is_some_and(|note| note.starts_with("read")) {
                let mut writer = BatchWriter::default();
                writer.push(0, None, None, &[]);
                let mut batch = writer.finish_with(Compression::None, None).to_vec();
                batch[..8].copy_from_slice(&offset.to_be_bytes());
                let read = ReadOut { records: vec![batch.into()], watching: true, ..ReadOut::default() };
                feeder.on_answer(TOKEN, Answer::Read(Ok(read)));
                notes.extend(noted.try_iter());
            }
            notes
        };
        (feeds, commit)
    }

    #[test]
    fn a_feed_goes_on_for_as_long_as_the_consumer_gives_credit() {
        let credit = Credit::default();
        let (_feeds, commit) = feed(1000, &credit);
        for offset in 0..5 {
            assert_eq!(commit(offset), [format!("read {offset}"), "records".into()]);
            credit.give();
        }
        assert_eq!(commit(5), ["read 5", "records"]);
        assert_eq!(commit(6), ["read 6", "records", "unwatch", "end"]);
        assert_eq!(commit(7), ["end"]);
    }

    #[test]
    fn a_feed_ends_when_its_bytes_are_used_up_and_at_a_seek() {
        let (_feeds, commit) = feed(10, &Credit::default());
        assert_eq!(commit(0), ["read 0", "records", "unwatch", "end"]);
        let (mut feeds, commit) = feed(1000, &Credit::default());
        feeds.end(PartitionIndex(0));
        assert_eq!(commit(0), ["unwatch", "end"]);
    }
}
