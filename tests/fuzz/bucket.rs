//! Fuzzes the restore and the reading of a bucket in which one object is damaged: records, a manifest, or saved offsets.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use highwater::metadata::image::{FeatureLevel, Image, PartitionState, Topic};
use highwater::metadata::tiers::{Folder, History, Part, Span, TieredTopic};
use highwater::metadata::{envelope, snapshot};
use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionIndex, ProducerId, Revision, TopicId};
use highwater_sim::checkers::batches::{header, offsets};
use highwater_sim::cluster::apps::restore_alone;
use highwater_sim::rng::Rng;
use highwater_tier::format::{
    OFFSETS, ObjectFooter, ObjectLabel, ObjectWriter, PARTS, checksum, cluster_folder, manifest_name,
    object_name,
};

use crate::frames::FuzzLog;
use crate::target::{FuzzTarget, hold};

const FOLDER: Folder = Folder(TopicId(7), Revision(3));
const ENVELOPE_MAGIC: &[u8] = b"WH";

pub struct BucketTarget;

/// Returns an object with two spans and a page that stands for them, its parts, and its batches.
fn object() -> (Bytes, Vec<Part>, FuzzLog) {
    object_of(PartitionIndex(0), 1)
}

/// Likewise for a partition of a topic that has so many `partitions`.
pub fn object_of(index: PartitionIndex, partitions: u32) -> (Bytes, Vec<Part>, FuzzLog) {
    let (mut writer, mut log, at) = (ObjectWriter::new(0, 100), FuzzLog::default(), (index, LeaderEpoch(0)));
    (0..3).for_each(|number| log.push(&[number], b"value"));
    for batches in log.batches.chunks(2) {
        writer.add(batches, &[]);
        writer.close(at, offsets(&batches[0]).start, 1);
    }
    writer.fold(at, &Vec::from_iter(writer.parts.iter().map(|part| part.span)));
    let label = ObjectLabel {
        topic: "t".into(),
        partitions,
        replicas: 1,
        starts: vec![Default::default()],
        producer_id_next: ProducerId(9),
    };
    let (bytes, parts) = writer.finish(Some(&label));
    (bytes, parts, log)
}

pub fn manifest(span: Span) -> Vec<u8> {
    let mut image = Image::default();
    (image.cluster_id, image.feature_level, image.tiers.object_next) = ("old".into(), FeatureLevel::TIERS, 1);
    let partitions =
        [PartitionState { replicas: vec![NodeId(1)], ..PartitionState::default() }].into_iter().collect();
    let config = Arc::new([("remote.storage.enable".to_owned(), "true".to_owned())].into());
    image.put_topic(Topic { id: FOLDER.0, name: "t".into(), partitions, config });
    let mut tiered = TieredTopic { folder: FOLDER, ..TieredTopic::default() };
    tiered.histories.insert(PartitionIndex(0), Arc::new(History { spans: vec![span], ..History::default() }));
    image.tiers.shelves.insert(FOLDER.0, tiered);
    snapshot::encode(&image)
}

/// Puts the file where its kind belongs, and returns the batches that a restored cluster serves.
pub fn restore(file: &[u8]) -> Vec<Bytes> {
    let name = match file.strip_prefix(ENVELOPE_MAGIC) {
        Some(rest) if rest.starts_with(&OFFSETS.kind.to_le_bytes()) => {
            format!("{}/offsets-1.1", cluster_folder("old"))
        }
        Some(_) => manifest_name("old", (0, 0)),
        None => object_name(FOLDER, 0),
    };
    restore_alone([(object_name(FOLDER, 0), object().0), (name, Bytes::copy_from_slice(file))])
}

#[test]
fn a_page_that_names_an_impossible_span_is_lost() {
    let served = |change: fn(&mut Span)| {
        let (mut writer, mut log, at) = (ObjectWriter::new(0, 100), FuzzLog::default(), Default::default());
        log.push(&[0], b"value");
        writer.add(&log.batches, &[]);
        writer.close(at, Default::default(), 1);
        let mut span = writer.parts[0].span;
        change(&mut span);
        writer.fold(at, &[span]);
        let (object, parts) = writer.finish(None);
        let manifest = manifest(Span { level: 1, end: parts[0].span.end, ..parts[1].span });
        restore_alone([(object_name(FOLDER, 0), object), (manifest_name("old", (0, 0)), manifest.into())])
    };
    assert_eq!(header(&served(|_| {})[0]).records, 1);
    assert_eq!(header(&served(|span| span.end.0 = u64::MAX)[0]).records, 0);
}

/// Corrects the checksums of the indexes in the list of parts, which may change its length.
fn with_sound_parts(object: &[u8]) -> Option<Vec<u8>> {
    let (mut parts, (rest, len)) = (ObjectFooter::parse(object)?.parts, object.split_last_chunk()?);
    for extent in parts.iter_mut().map(|part| &mut part.span.extent) {
        extent.crc = checksum(object.get(extent.at as usize..)?.get(..extent.len as usize)?);
    }
    let sealed = envelope::seal(PARTS, &parts);
    Some(
        [
            &rest[..rest.len() - u32::from_le_bytes(*len) as usize],
            &sealed,
            &(sealed.len() as u32).to_le_bytes(),
        ]
        .concat(),
    )
}

impl FuzzTarget for BucketTarget {
    fn name(&self) -> &'static str {
        "bucket"
    }

    fn generate(&self) -> Vec<(&'static str, Vec<u8>)> {
        let (bytes, parts, _) = object();
        let groups = BTreeMap::from([("g", (1_i64, BTreeMap::from([(("t", 0_u32), 2_u64)])))]);
        vec![
            ("manifest", manifest(parts[2].span)),
            ("records", bytes.into()),
            ("offsets", envelope::seal(OFFSETS, &groups)),
        ]
    }

    fn seal(&self, bytes: &mut [u8]) {
        for at in 0..bytes.len() {
            let Some((head, rest)) = bytes[at..].split_at_mut_checked(16) else { return };
            let len = u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize;
            if let Some(body) = rest.get(..len).filter(|_| head.starts_with(ENVELOPE_MAGIC)) {
                let crc = checksum(&[&head[..12], body].concat());
                head[12..].copy_from_slice(&crc.to_le_bytes());
            }
        }
    }

    fn damaged(&self, _: &mut Rng, good: &[u8], bytes: &[u8]) -> Result<(), String> {
        let ((_, parts, log), served) = (object(), restore(bytes));
        hold(ObjectFooter::parse(bytes).is_none_or(|footer| footer.parts == parts), || {
            "other parts are accepted".into()
        })?;
        let is_written = |batch: &Bytes| header(batch).records == 0 || log.batches.contains(batch);
        hold(served.iter().all(is_written), || format!("other batches are served: {served:?}"))?;
        let has_records = bytes == good || bytes.starts_with(ENVELOPE_MAGIC);
        hold(!has_records || served == log.batches, || {
            format!("of sound records, only {served:?} are served")
        })
    }

    fn hostile(&self, _: &mut Rng, bytes: &[u8]) -> Result<(), String> {
        restore(with_sound_parts(bytes).as_deref().unwrap_or(bytes));
        Ok(())
    }
}
