//! Checks a tiered partition: its history grows only by its leader's records, loses only what retention or a client gives
//! up, and each offset has the same batch wherever it is read.

use std::collections::BTreeMap;

use bytes::Bytes;
use highwater::metadata::image::Image;
use highwater::metadata::tiers::{Folder, History, Span};
use highwater::metadata::topic_config::{TopicDefaults, whole_log};
use highwater_shards::ids::{Offset, PartitionId};

use super::batches::{offsets, split};
use super::{CheckResult, broken};

pub const NAME: &str = "bucket";

#[derive(Clone, Default)]
pub struct HistoryChecker {
    /// All that were ever committed, pages too.
    pub spans: Vec<Span>,
    /// The batches that were read or uploaded, by the offset behind each.
    pub batches: BTreeMap<Offset, Bytes>,
    /// A client has asked to delete the records below this offset.
    pub deleted: Offset,
}

impl HistoryChecker {
    /// Checks batches that were served from `next` on. Returns the offset behind them.
    pub fn on_batches<'a>(
        &mut self,
        mut next: Offset,
        batches: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Offset, String> {
        for batch in batches {
            let offsets = offsets(batch);
            if !offsets.contains(&next) {
                return Err(format!("the batch of {offsets:?} comes in place of offset {next}"));
            }
            self.batches.entry(offsets.end).or_insert_with(|| Bytes::copy_from_slice(batch));
            if self.from(next).next().is_some_and(|known| known != batch) {
                return Err(format!("offset {next} has had other bytes before"));
            }
            next = offsets.end;
        }
        Ok(next)
    }

    pub fn from(&self, offset: Offset) -> impl Iterator<Item = &Bytes> {
        self.batches.range(offset.plus(1)..).map(|(_, batch)| batch)
    }

    /// Returns the spans of batches that `history` has, also behind its pages.
    pub fn live(&self, history: &History) -> impl Iterator<Item = &Span> {
        self.spans
            .iter()
            .filter(|span| span.level == 0 && span.end > history.start && span.end <= history.end())
    }

    /// Checks one entry of the metadata log. `object` returns what the bucket holds under a number.
    pub fn on_change(
        &mut self,
        partition: PartitionId,
        (before, after): (&Image, &Image),
        wall_ms: i64,
        object: impl Fn(Folder, u64) -> Option<Bytes>,
    ) -> CheckResult {
        let fail = |what: String| broken(NAME, format!("{partition}: {what}"));
        let Some(((folder, new), topic)) = after.history(partition).zip(after.topic_by_id(partition.topic))
        else {
            return Ok(());
        };
        let old = before.history(partition).map(|(_, old)| History::clone(old)).unwrap_or_default();
        if new.start < old.start || new.end() < old.end() {
            return Err(fail("the history goes back".into()));
        }
        let mut end = old.end();
        for span in &new.spans {
            let Some(intent) = before.tiers.intents.get(&span.extent.object) else { continue };
            let leads = |image: &&Image| {
                image.partition(partition).is_some_and(|state| state.leader == Some(intent.node))
            };
            if ![before, after].iter().any(leads) {
                return Err(fail(format!("node {} commits an upload, and does not lead", intent.node)));
            }
            let bytes = object(folder, span.extent.object)
                .ok_or_else(|| fail(format!("{span:?} is not in the bucket")))?;
            self.spans.push(*span);
            if span.level == 0 {
                let batches = split(&bytes[(span.extent.at - span.bytes) as usize..span.extent.at as usize]);
                if !(end..=end.max(self.deleted)).contains(&span.base)
                    || self.on_batches(span.base, batches).map_err(fail)? != span.end
                {
                    return Err(fail(format!("{span:?} does not continue the history at {end}")));
                }
                end = span.end;
            }
        }
        let (log, from) = (whole_log(topic, after, &TopicDefaults::default()), old.start.max(self.deleted));
        let mut gone = self.live(&old).filter(|span| span.end > from && span.base < new.start);
        let is_old = |span: &Span| log.retention_ms.is_some_and(|ms| span.newest_ms + ms <= wall_ms);
        let is_too_much = log
            .retention_bytes
            .is_some_and(|most| self.live(new).map(|span| span.bytes).sum::<u64>() >= most);
        if new.start > from && !is_too_much && !gone.all(is_old) {
            return Err(fail(format!("the records from {from} to {} are deleted too soon", new.start)));
        }
        Ok(())
    }
}
