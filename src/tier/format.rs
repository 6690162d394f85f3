//! The names and contents of objects.
//!
//! | name | content |
//! |---|---|
//! | `owners/GENERATION.CLUSTER` | a claim, with its time |
//! | `owners/GENERATION-alive-TIME-INTERVAL.CLUSTER` | a heartbeat, likewise |
//! | `clusters/CLUSTER/manifest-REVISION`, `.COPY` | a snapshot of the metadata |
//! | `clusters/CLUSTER/offsets-NODE.TIME` | the offsets of the groups that the node coordinates |
//! | `topics/TOPIC-REVISION/NUMBER` | for each partition its batches and their [`SpanIndex`], or a page; then the [`ObjectFooter`] |
//! | `topics/TOPIC-REVISION/patches/NUMBER/PARTITION/patch-RANDOM` | likewise, for something of that object that is lost |
//!
//! The metadata holds the checksum of each index and page, and an index that of each chunk of batches. So every byte that
//! is read is checked, also the offsets and epochs that a batch's own checksum leaves out.

use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use highwater_metadata::apply::PARTITIONS_PER_TOPIC_MAX;
use highwater_metadata::envelope::{self, EnvelopeError, Schema};
use highwater_metadata::tiers::{Extent, Folder, Part, Span};
use highwater_shards::batch::{self, BatchHeader};
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionIndex, ProducerId, Revision, TopicId};
use highwater_shards::transaction::Aborted;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Fault;
use crate::chain::FIRST_GAP_NUMBER;

pub const INDEX: Schema = Schema { name: "index of batches", kind: 32, schema: 1 };
pub const PAGE: Schema = Schema { name: "page of spans", kind: 33, schema: 1 };
pub const PARTS: Schema = Schema { name: "parts of an object", kind: 34, schema: 1 };
pub const OFFSETS: Schema = Schema { name: "offsets of groups", kind: 35, schema: 1 };
pub const SIGN: Schema = Schema { name: "claim to a bucket", kind: 36, schema: 1 };
const LABEL: Schema = Schema { name: "label of an object", kind: 37, schema: 1 };
pub const CLUSTERS: &str = "clusters";
pub const TOPICS: &str = "topics";

/// As on disk, a timestamp that is further ahead does not count for retention.
const AHEAD_MS_MAX: i64 = 60 * 60 * 1000;

pub fn folder_name(Folder(topic, since): Folder) -> String {
    format!("{TOPICS}/{:032x}-{since}", topic.0)
}

pub fn object_name(folder: Folder, object: u64) -> String {
    format!("{}/{object:016x}", folder_name(folder))
}

pub fn patches_name(folder: Folder) -> String {
    format!("{}/patches", folder_name(folder))
}

pub fn patch_folder(folder: Folder, object: u64, index: PartitionIndex) -> String {
    format!("{}/{object:016x}/{index}", patches_name(folder))
}

/// Returns the folder and the number in the name of an object with records, and whether it is a patch.
pub fn parse_name(name: &str) -> Option<(Folder, u64, bool)> {
    let (folder, number, is_patch) = match Vec::from_iter(name.split('/'))[..] {
        [TOPICS, folder, number] => (folder, number, false),
        [TOPICS, folder, "patches", number, _, _] => (folder, number, true),
        _ => return None,
    };
    let ((topic, since), object) = (folder.split_once('-')?, u64::from_str_radix(number, 16).ok()?);
    let folder = Folder(TopicId(u128::from_str_radix(topic, 16).ok()?), Revision(since.parse().ok()?));
    (number.len() == 16 && (is_patch || object < FIRST_GAP_NUMBER)).then_some((folder, object, is_patch))
}

pub fn cluster_folder(cluster: &str) -> String {
    format!("{CLUSTERS}/{cluster}")
}

pub fn manifest_name(cluster: &str, (revision, copy): (u64, u64)) -> String {
    let name = format!("{}/manifest-{revision:020}", cluster_folder(cluster));
    if copy == 0 { name } else { format!("{name}.{copy}") }
}

/// Returns the place of a manifest among its cluster's, or `None` if this is not the name of one.
pub fn manifest_number(name: &str) -> Option<(u64, u64)> {
    let number = name.rsplit_once("/manifest-")?.1;
    let (revision, copy) = number.split_once('.').unwrap_or((number, "0"));
    revision.parse().ok().zip(copy.parse().ok())
}

/// Returns the node and the time in the name of saved offsets; 0 if it has none.
pub fn offsets_number(name: &str) -> Option<(&str, i64)> {
    let number = name.rsplit_once("/offsets-")?.1;
    let (node, time) = number.split_once('.').unwrap_or((number, "0"));
    Some((node, time.parse().ok()?))
}

pub fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

pub fn open<T: DeserializeOwned>(schema: Schema, name: &str, bytes: &[u8]) -> Result<T, Fault> {
    envelope::open(schema, bytes).map_err(|error| match error {
        EnvelopeError::Newer { .. } => Fault::Other(format!("the object {name}: {error}")),
        _ => Fault::Damaged(name.into()),
    })
}

/// Whether a log can have this span. A checksum does not show that, and a restore puts the span into the metadata.
pub(crate) fn is_possible(&Span { base, end, extent, epochs: (first, last), .. }: &Span) -> bool {
    base <= end
        && extent.len > 0
        && i64::try_from(end.0.max(extent.at)).is_ok()
        && i32::try_from(first.max(last).0).is_ok()
}

/// What a restore needs to know of an object's topic when it has no manifest.
#[derive(Debug, Serialize, Deserialize)]
pub struct ObjectLabel {
    pub topic: String,
    pub partitions: u32,
    pub replicas: u16,
    /// Where the histories of the object's partitions start. It tells deleted records from lost ones.
    pub starts: Vec<(PartitionIndex, Offset)>,
    pub producer_id_next: ProducerId,
}

/// The end of an object: the label, which older objects and patches lack, and the list of parts. Each is followed by
/// its length in 4 bytes.
#[derive(Default)]
pub struct ObjectFooter {
    pub label: Option<ObjectLabel>,
    pub parts: Vec<Part>,
}

impl ObjectFooter {
    pub fn parse(tail: &[u8]) -> Option<Self> {
        fn last<T: DeserializeOwned>(schema: Schema, bytes: &[u8]) -> Option<(&[u8], T)> {
            let (rest, len) = bytes.split_last_chunk()?;
            let (rest, sealed) = rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?);
            Some((rest, envelope::open(schema, sealed).ok()?))
        }
        let (rest, parts) = last::<Vec<Part>>(PARTS, tail)?;
        let label = last::<ObjectLabel>(LABEL, rest).map(|(_, label)| label);
        let label = label.filter(|label| label.partitions as usize <= PARTITIONS_PER_TOPIC_MAX);
        let is_sound =
            |part: &Part| (part.index.0 as usize) < PARTITIONS_PER_TOPIC_MAX && is_possible(&part.span);
        parts.iter().all(is_sound).then_some(Self { label, parts })
    }
}

/// Whole batches that are checked together.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SpanChunk {
    pub end: Offset,
    pub len: u32,
    pub crc: u32,
    pub newest_ms: i64,
}

/// What a reader needs to know of a span's batches.
#[derive(Default, Debug, Serialize, Deserialize)]
pub struct SpanIndex {
    pub chunks: Vec<SpanChunk>,
    /// Each leader epoch with its first offset in the span.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
    /// Each aborted transaction's producer, its first offset, and the end of its last batch in the span.
    pub aborted: Vec<(ProducerId, Offset, Offset)>,
}

impl SpanIndex {
    /// Returns the places of the chunks of `span`.
    pub fn extents(&self, span: &Span) -> Vec<Extent> {
        let (object, mut end) = (span.extent.object, span.extent.at.saturating_sub(span.bytes));
        let place = |chunk: &SpanChunk| {
            end += u64::from(chunk.len);
            Extent { object, at: end - u64::from(chunk.len), len: chunk.len, crc: chunk.crc }
        };
        self.chunks.iter().map(place).collect()
    }

    /// Returns the position of the first chunk that ends after `offset`.
    pub fn find(&self, offset: Offset) -> usize {
        self.chunks.partition_point(|chunk| chunk.end <= offset)
    }

    /// Returns the offsets of the chunk at a position.
    pub fn offsets(&self, span: &Span, at: usize) -> std::ops::Range<Offset> {
        self.chunks[..at].last().map_or(span.base, |before| before.end)..self.chunks[at].end
    }
}

/// Splits a chunk into its batches, each with its offsets.
pub fn batches(chunk: &[u8]) -> impl Iterator<Item = (BatchHeader, std::ops::Range<Offset>, &[u8])> {
    let mut rest = chunk;
    std::iter::from_fn(move || {
        let header = batch::parse_header(rest).ok()?;
        let (base, batch) = (header.base()?, rest.split_off(..header.len as usize)?);
        Some((header, base..base.plus(header.offsets()), batch))
    })
}

/// Puts an object together.
pub struct ObjectWriter {
    bytes: Vec<u8>,
    chunk_bytes: u32,
    pub parts: Vec<Part>,
    /// The partition whose batches are being added.
    index: SpanIndex,
}

impl ObjectWriter {
    pub fn new(capacity: usize, chunk_bytes: u32) -> Self {
        Self {
            bytes: Vec::with_capacity(capacity),
            chunk_bytes,
            parts: Vec::new(),
            index: SpanIndex::default(),
        }
    }

    pub fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Adds the result of a `read_committed` read, and returns the offset after it.
    pub fn add(&mut self, records: &[Bytes], aborted: &[Aborted]) -> Option<Offset> {
        let (SpanIndex { chunks, epochs, aborted: known }, mut end) = (&mut self.index, None);
        let mut open: Vec<Aborted> = aborted.to_vec();
        for (header, offsets, batch) in records.iter().flat_map(|batch| batches(batch)) {
            if chunks.last().is_none_or(|chunk| chunk.len + header.len > self.chunk_bytes) {
                chunks.push(SpanChunk { end: offsets.end, len: 0, crc: 0, newest_ms: i64::MIN });
            }
            let chunk = chunks.last_mut()?;
            (chunk.end, chunk.len) = (offsets.end, chunk.len + header.len);
            if header.records > 0 {
                chunk.newest_ms = chunk.newest_ms.max(batch::max_timestamp_ms(&header, batch));
            }
            let epoch = LeaderEpoch::from_wire(header.leader_epoch).unwrap_or_default();
            if epochs.last().is_none_or(|(last, _)| *last < epoch) {
                epochs.push((epoch, offsets.start));
            }
            let producer = header.transactional().map(|producer| producer.id);
            if let Some(at) =
                open.iter().position(|of| Some(of.producer) == producer && of.first <= offsets.start)
            {
                let Aborted { producer, first } = open[at];
                match known
                    .iter_mut()
                    .rfind(|(of, ..)| *of == producer)
                    .filter(|(_, begun, _)| *begun == first)
                {
                    Some((.., last)) => *last = offsets.end,
                    None => known.push((producer, first, offsets.end)),
                }
                if header.attributes.is_control() {
                    open.remove(at);
                }
            }
            self.bytes.extend_from_slice(batch);
            end = Some(offsets.end);
        }
        end
    }

    /// Ends the batches of one partition, which continue its history at `base`.
    pub fn close(&mut self, (index, epoch): (PartitionIndex, LeaderEpoch), base: Offset, wall_ms: i64) {
        let mut own = std::mem::take(&mut self.index);
        let (Some(last), Some(oldest), Some(latest)) =
            (own.chunks.last(), own.epochs.first(), own.epochs.last())
        else {
            return;
        };
        let mut span = Span {
            base,
            end: last.end,
            newest_ms: i64::MIN,
            epochs: (oldest.0, latest.0),
            ..Span::default()
        };
        for chunk in own.chunks.iter_mut().rev() {
            let end = self.bytes.len() - span.bytes as usize;
            chunk.crc = checksum(&self.bytes[end - chunk.len as usize..end]);
            span.bytes += u64::from(chunk.len);
            span.newest_ms = span.newest_ms.max(chunk.newest_ms);
        }
        let is_plausible = (0..=wall_ms.saturating_add(AHEAD_MS_MAX)).contains(&span.newest_ms);
        span.aged_ms = if is_plausible { span.newest_ms } else { wall_ms };
        span.extent = self.put(INDEX, &own);
        self.parts.push(Part { index, epoch, span });
    }

    /// Adds a page that stands for `spans`.
    pub fn fold(&mut self, (index, epoch): (PartitionIndex, LeaderEpoch), spans: &[Span]) {
        let mut page =
            Span { level: spans[0].level + 1, extent: self.put(PAGE, &spans), bytes: 0, ..spans[0] };
        for span in spans {
            (page.end, page.epochs.1, page.bytes) = (span.end, span.epochs.1, page.bytes + span.bytes);
            (page.newest_ms, page.aged_ms) =
                (page.newest_ms.max(span.newest_ms), page.aged_ms.max(span.aged_ms));
        }
        self.parts.push(Part { index, epoch, span: page });
    }

    fn put(&mut self, schema: Schema, body: &impl Serialize) -> Extent {
        let (at, sealed) = (self.size(), envelope::seal(schema, body));
        self.bytes.extend_from_slice(&sealed);
        Extent { object: 0, at, len: sealed.len() as u32, crc: checksum(&sealed) }
    }

    pub fn finish(mut self, label: Option<&ObjectLabel>) -> (Bytes, Vec<Part>) {
        if let Some(label) = label {
            let len = self.put(LABEL, label).len;
            self.bytes.extend_from_slice(&len.to_le_bytes());
        }
        let parts = std::mem::take(&mut self.parts);
        let len = self.put(PARTS, &parts).len;
        self.bytes.extend_from_slice(&len.to_le_bytes());
        (self.bytes.into(), parts)
    }
}
