//! Reads a few records of a partition that this node leads, within fixed limits of bytes and time.

use std::sync::Arc;

use bytes::Bytes;
use highwater_shards::batch;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{Answer, Locate, Op, Token};
use highwater_shards::observation::Replica;
use highwater_shards::reactor::outside::{Answers, Gate};
use tokio::sync::mpsc;

use super::off_core;
use super::query::{Excerpt, ExcerptPosition, Preview, RecordPreview};

const READ_BYTES_MAX: u32 = 256 << 10;
/// Maximum number of log reads to fetch the records that the admin page shows for one partition.
const READS_MAX: usize = 8;
/// Maximum size of a batch after decompression.
const UNPACKED_BYTES_MAX: usize = 32 << 20;
/// Maximum number of bytes shown of a record's value.
const VALUE_BYTES_MAX: usize = 4096;
/// Maximum number of bytes shown of a key, a header name or a header value.
const KEY_BYTES_MAX: usize = 256;
const HEADERS_MAX: usize = 16;

/// Reads at most `count` records. Fewer are read if the partition's records are large.
pub async fn read(gate: &Gate, replica: &Replica, position: ExcerptPosition, count: u64) -> Excerpt {
    let record_bytes = replica.size_bytes / replica.log_end.0.saturating_sub(replica.log_start.0).max(1);
    let count = (2 * u64::from(READ_BYTES_MAX) / record_bytes.max(1)).clamp(1, count);
    let mut excerpt = Excerpt { partition: replica.partition.index, ..Excerpt::default() };
    excerpt.error =
        ExcerptReader { gate, partition: replica.partition }.fill(&mut excerpt, position, count).await.err();
    excerpt
}

struct ExcerptReader<'a> {
    gate: &'a Gate,
    partition: PartitionId,
}

struct ReadAnswerSender(mpsc::Sender<Option<Answer>>);

// Only the first event counts, and the reader may be gone, so a failed send does not matter.
impl Answers for ReadAnswerSender {
    fn on_answer(&self, _: Token, answer: Answer) {
        let _ = self.0.try_send(Some(answer));
    }

    fn on_end(&self) {
        let _ = self.0.try_send(None);
    }
}

impl ExcerptReader<'_> {
    async fn fill(&self, excerpt: &mut Excerpt, position: ExcerptPosition, count: u64) -> Result<(), String> {
        let start = self.locate(Locate::Earliest).await?.unwrap_or(0);
        let mut end = self.locate(Locate::Latest).await?.unwrap_or(start);
        let from = match position {
            ExcerptPosition::Before(offset) => {
                end = end.min(offset.max(start + count));
                end.saturating_sub(count)
            }
            ExcerptPosition::From(offset) => offset,
            ExcerptPosition::Time(ms) => self.locate(Locate::Timestamp(ms.max(0))).await?.unwrap_or(end),
        };
        excerpt.from = from.min(end).max(start);
        excerpt.next = excerpt.from;
        for _ in 0..READS_MAX {
            if excerpt.next >= end || excerpt.messages.len() as u64 >= count {
                break;
            }
            let batches = self.batches(Offset(excerpt.next)).await?;
            let mut taken = std::mem::take(excerpt);
            let result;
            (result, *excerpt) = off_core(move || (decode(&batches, end, count, &mut taken), taken)).await;
            result?;
        }
        Ok(())
    }

    async fn locate(&self, at: Locate) -> Result<Option<u64>, String> {
        match self.run(Op::Locate { current_epoch: None, at }).await? {
            Answer::Located(found) => {
                Ok(found.map_err(|error| error.to_string())?.map(|found| found.offset.0))
            }
            _ => unreachable!("a lookup is answered with a position"),
        }
    }

    async fn batches(&self, offset: Offset) -> Result<Vec<Bytes>, String> {
        let op = Op::Read {
            from_follower: false,
            nearer: Vec::new(),
            current_epoch: None,
            offset,
            bytes_max: READ_BYTES_MAX,
            first_batch_whole: true,
            watch_below_bytes: 0,
        };
        match self.run(op).await? {
            Answer::Read(read) => read.map(|read| read.records).map_err(|refused| refused.error.to_string()),
            _ => unreachable!("a read without a watch is answered with records"),
        }
    }

    async fn run(&self, op: Op) -> Result<Answer, String> {
        run(self.gate, self.partition, op).await
    }
}

pub(super) async fn run(gate: &Gate, partition: PartitionId, op: Op) -> Result<Answer, String> {
    let (reply, mut answer) = mpsc::channel(1);
    let visitor = gate.enter(Arc::new(ReadAnswerSender(reply)));
    visitor.submit(Token(0), partition, op);
    answer.recv().await.flatten().ok_or_else(|| "the node is stopping".to_owned())
}

/// Decodes `batches` and adds their records to `excerpt`, starting at offset `excerpt.next`. Stops at offset `end`, or
/// when the excerpt holds `count` records.
///
/// If a batch's records are unreadable, `excerpt.next` moves past the batch, so that the user can skip it.
fn decode(batches: &[Bytes], end: u64, count: u64, excerpt: &mut Excerpt) -> Result<(), String> {
    let mut unpacked = Vec::new();
    for bytes in batches {
        let header = batch::parse_header(bytes).map_err(|error| error.to_string())?;
        let (base, from) = (header.base().unwrap_or_default().0, excerpt.next);
        let unreadable =
            |error: &dyn std::fmt::Display| format!("cannot show the batch at offset {base}: {error}");
        excerpt.next = (base + header.offsets()).min(end);
        if header.attributes.is_control() {
            continue;
        }
        let plain = batch::plain_records(&header, bytes, UNPACKED_BYTES_MAX, &mut unpacked)
            .map_err(|e| unreadable(&e))?;
        for record in batch::Records::new(&header, plain) {
            let record = record.map_err(|e| unreadable(&e))?;
            let offset = base + u64::from(record.offset_delta);
            if offset >= end || excerpt.messages.len() as u64 >= count {
                excerpt.next = offset.min(end);
                return Ok(());
            }
            if offset >= from {
                let short = |bytes: &[u8]| preview(bytes, KEY_BYTES_MAX);
                let headers = record.headers().take(HEADERS_MAX);
                excerpt.messages.push(RecordPreview {
                    offset,
                    timestamp_ms: header.timestamp_ms(record.timestamp_delta_ms),
                    key: record.key.map(short),
                    value: record.value.map(|value| preview(value, VALUE_BYTES_MAX)),
                    headers: headers.map(|(name, value)| (short(name), value.map(short))).collect(),
                });
            }
        }
    }
    Ok(())
}

fn preview(bytes: &[u8], bytes_max: usize) -> Preview {
    let (shown, is_cut) = (&bytes[..bytes.len().min(bytes_max)], bytes.len() > bytes_max);
    let text = match std::str::from_utf8(shown) {
        // The cut may have split a character.
        Err(error) if is_cut && error.error_len().is_none() => {
            std::str::from_utf8(&shown[..error.valid_up_to()]).ok()
        }
        text => text.ok(),
    };
    let text = text.filter(|text| text.chars().all(|c| !c.is_control() || c.is_ascii_whitespace()));
    let digits = shown
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16));
    Preview {
        text: text.map_or_else(|| digits.collect(), str::to_owned),
        is_hex: text.is_none(),
        is_cut,
        bytes: bytes.len(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use highwater_shards::ids::LeaderEpoch;

    use super::*;

    #[test]
    fn an_excerpt_ends_at_its_count_or_its_end_and_skips_gaps() {
        let batches = [10, 20].map(|base| {
            let batch = batch::BatchBuilder::new().record(1, None, None).record(2, None, None).build();
            let mut stored = BytesMut::new();
            batch::put_patched(&mut stored, &batch, Offset(base), LeaderEpoch(1));
            stored.freeze()
        });
        for (end, count, offsets, next) in
            [(99, 9, &[11, 20, 21][..], 22), (99, 2, &[11, 20], 21), (15, 9, &[11], 15)]
        {
            let mut excerpt = Excerpt { next: 11, ..Excerpt::default() };
            decode(&batches, end, count, &mut excerpt).unwrap();
            let found: Vec<u64> = excerpt.messages.iter().map(|message| message.offset).collect();
            assert_eq!((&found[..], excerpt.next), (offsets, next));
        }
    }

    #[test]
    fn text_is_cut_between_characters_and_other_bytes_are_hexadecimal() {
        let shown = |bytes: &[u8]| {
            let Preview { text, is_hex, is_cut, .. } = preview(bytes, 3);
            (text, is_hex, is_cut)
        };
        assert_eq!(shown("grün".as_bytes()), ("gr".into(), false, true));
        assert_eq!(shown(b"gr\xc3"), ("6772c3".into(), true, false));
        assert_eq!(shown(b"\0a"), ("0061".into(), true, false));
        assert_eq!(shown(b""), (String::new(), false, false));
    }
}
