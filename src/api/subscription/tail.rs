//! Reads the end of a topic once for all cores of a node, on the thread of its connections.

#![expect(clippy::disallowed_types, reason = "driver: a lock for a core's first subscription to a topic")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::FutureExt as _;
use highwater_shards::ids::TopicId;
use tokio::sync::mpsc;

use crate::api::handle_env::HandleEnv;
use crate::api::{ConsumerBuilder, Records};
use crate::handle::{Error, Result};
use crate::metadata::image::Topic;

const AHEAD_BYTES: usize = 1 << 20;
/// How many reads may wait for a core. Cores take them whatever their subscribers do.
const QUEUED_MAX: usize = 8;

pub(super) enum TailEvent {
    /// Comes first, and says where each partition's records will begin.
    Ends(Vec<u64>),
    Records(Arc<Records>),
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
pub(in crate::api) struct TailReaders(Mutex<BTreeMap<TopicId, mpsc::WeakUnboundedSender<TailSender>>>);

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
        let consumer = ConsumerBuilder::new(env, &topic.name).ahead_bytes(AHEAD_BYTES);
        env.spawn(async move {
            let mut cores = Vec::new();
            let Err(error) = read(consumer, &mut joining, &mut cores).await else { return };
            joining.close();
            joining.recv_many(&mut cores, usize::MAX).await;
            tell(&cores, || TailEvent::Failed(error.clone())).await;
        });
        TailShare { events, _joins: joins }
    }
}

async fn read(
    consumer: ConsumerBuilder,
    joining: &mut mpsc::UnboundedReceiver<TailSender>,
    cores: &mut Vec<TailSender>,
) -> Result<()> {
    let gather = async { while joining.recv_many(cores, usize::MAX).await > 0 {} };
    let (mut consumer, mut ends) = tokio::select! {
        opened = consumer.open_at_ends() => opened?,
        () = gather => return Ok(()),
    };
    tell(cores, || TailEvent::Ends(ends.clone())).await;
    loop {
        tokio::select! {
            core = joining.recv() => {
                let Some(core) = core else { return Ok(()) };
                cores.retain(|core| !core.is_closed());
                if core.send(TailEvent::Ends(ends.clone())).await.is_ok() {
                    cores.push(core);
                }
            }
            records = consumer.next() => {
                // All that have come are taken first, so that their partitions share the next fetch from a node.
                let ready = std::iter::from_fn(|| consumer.next().now_or_never()).take(ends.len());
                for records in Vec::from_iter([records].into_iter().chain(ready)) {
                    let records = Arc::new(records?);
                    let index = records.partition() as usize;
                    ends.resize(ends.len().max(index + 1), 0);
                    ends[index] = records.next_offset();
                    tell(cores, || TailEvent::Records(Arc::clone(&records))).await;
                }
            }
        }
    }
}

async fn tell(cores: &[TailSender], event: impl Fn() -> TailEvent) {
    for core in cores {
        // The core's last subscriber may have gone.
        let _ = core.send(event()).await;
    }
}
