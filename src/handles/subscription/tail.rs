//! Reads the end of a topic once for all cores of a node. It runs on the thread that has the records, so those of a local
//! leader go from its shard straight to the subscribers' cores.

#![expect(clippy::disallowed_types, reason = "driver: a lock for a core's first subscription to a topic")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::FutureExt as _;
use highwater_shards::batch::Compression;
use highwater_shards::ids::TopicId;
use tokio::sync::mpsc;

use super::inline_task::{DuePoll, start_inline};
use crate::handle::{Error, ErrorKind, Result};
use crate::handle_env::HandleEnv;
use crate::metadata::image::Topic;
use crate::{Consumer, ConsumerBuilder, Records};

const AHEAD_BYTES: usize = 1 << 20;
/// After a read that has unpacked to so much, the next one is left to the thread for tasks, and so holds up no shard.
const UNPACKED_BYTES_MAX: usize = 64 << 10;
/// How many reads may wait for a core. Cores take them whatever their subscribers do.
const QUEUED_MAX: usize = 8;

#[derive(Clone)]
pub(super) enum TailEvent {
    /// Comes first, and says where each partition's records will begin.
    Ends(Vec<u64>),
    Records(Arc<Records>),
    /// The partition has lost its records from `end` on, and goes on there.
    Truncated {
        partition: u32,
        end: u64,
        error: Error,
    },
    /// Comes last.
    Failed(Error),
}

type TailSender = mpsc::Sender<TailEvent>;

/// One core's share of a reader, which ends with the last of them.
pub(super) struct TailShare {
    pub events: mpsc::Receiver<TailEvent>,
    _joins: mpsc::UnboundedSender<TailSender>,
}

#[derive(Default)]
pub(crate) struct TailReaders(Mutex<BTreeMap<TopicId, mpsc::WeakUnboundedSender<TailSender>>>);

impl TailReaders {
    pub(super) fn join(&self, env: &Arc<HandleEnv>, topic: &Topic) -> TailShare {
        let (core, events) = mpsc::channel(QUEUED_MAX);
        let mut readers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(joins) = readers.get(&topic.id).and_then(mpsc::WeakUnboundedSender::upgrade)
            && joins.send(core.clone()).is_ok()
        {
            return TailShare { events, _joins: joins };
        }
        let (joins, mut joining) = mpsc::unbounded_channel();
        joins.send(core).expect("the receiver is here");
        readers.retain(|_, reader| reader.strong_count() > 0);
        readers.insert(topic.id, joins.downgrade());
        drop(readers);
        let consumer = ConsumerBuilder::new(env, &topic.name).ahead_bytes(AHEAD_BYTES);
        let is_heavy = Arc::new(AtomicBool::new(false));
        let (env, is_deferred) = (Arc::clone(env), Arc::clone(&is_heavy));
        let dispatch = move |poll: DuePoll| {
            if is_deferred.load(Ordering::Relaxed) {
                env.spawn(async move { poll.run() })
            } else {
                poll.run()
            }
        };
        start_inline(Box::new(dispatch), async move {
            let mut cores = Vec::new();
            let Err(error) = read(consumer, &mut joining, &mut cores, &is_heavy).await else { return };
            joining.close();
            joining.recv_many(&mut cores, usize::MAX).await;
            tell(&cores, &TailEvent::Failed(error)).await;
        });
        TailShare { events, _joins: joins }
    }
}

async fn read(
    consumer: ConsumerBuilder,
    joining: &mut mpsc::UnboundedReceiver<TailSender>,
    cores: &mut Vec<TailSender>,
    is_heavy: &AtomicBool,
) -> Result<()> {
    let gather = async { while joining.recv_many(cores, usize::MAX).await > 0 {} };
    let (mut consumer, mut ends) = tokio::select! {
        biased;
        opened = consumer.open_at_ends() => opened?,
        () = gather => return Ok(()),
    };
    tell(cores, &TailEvent::Ends(ends.clone())).await;
    loop {
        tokio::select! {
            biased;
            core = joining.recv() => {
                let Some(core) = core else { return Ok(()) };
                cores.retain(|core| !core.is_closed());
                if core.send(TailEvent::Ends(ends.clone())).await.is_ok() {
                    cores.push(core);
                }
            }
            records = consumer.next() => {
                // All that have come are taken first, so that their partitions share the next fetch from a node.
                let mut events = vec![event_of(records, &mut consumer, &mut ends)];
                while events.len() <= ends.len()
                    && let Some(records) = consumer.next().now_or_never()
                {
                    events.push(event_of(records, &mut consumer, &mut ends));
                }
                let unpacked: usize = events.iter().flatten().map(unpacked_bytes).sum();
                is_heavy.store(unpacked > UNPACKED_BYTES_MAX, Ordering::Relaxed);
                for event in events {
                    tell(cores, &event?).await;
                }
            }
        }
    }
}

/// Notes where the partition goes on after what the consumer has just returned.
fn event_of(records: Result<Records>, consumer: &mut Consumer, ends: &mut Vec<u64>) -> Result<TailEvent> {
    let (partition, end, event) = match records {
        Ok(records) => (records.partition(), records.next_offset(), TailEvent::Records(Arc::new(records))),
        Err(error) => {
            let rewound = consumer.rewound().filter(|_| error.kind() == ErrorKind::Truncated);
            let Some((partition, end)) = rewound else { return Err(error) };
            (partition, end, TailEvent::Truncated { partition, end, error })
        }
    };
    ends.resize(ends.len().max(partition as usize + 1), 0);
    ends[partition as usize] = end;
    Ok(event)
}

fn unpacked_bytes(event: &TailEvent) -> usize {
    let TailEvent::Records(records) = event else { return 0 };
    let packed = records
        .batches()
        .iter()
        .filter(|(header, _)| header.attributes.compression() != Some(Compression::None));
    packed.map(|(_, plain)| plain.len()).sum()
}

async fn tell(cores: &[TailSender], event: &TailEvent) {
    for core in cores {
        // The core's last subscriber may have gone.
        let _ = core.send(event.clone()).await;
    }
}
