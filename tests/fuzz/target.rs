//! The targets of the fuzzer. Each one is a decoder with an oracle, which judges what the decoder reads.

use highwater_sim::rng::Rng;

use crate::{bucket, checkpoint, journal, queue, segment, service, stream, swim};

/// A fuzz target: a decoder, and the checks that decide whether its output is correct. To fuzz another decoder,
/// implement this trait and add the new type to [`targets`].
pub trait FuzzTarget {
    /// Returns the name of the target and of its corpus folder.
    fn name(&self) -> &'static str;

    /// Generates the files of the corpus, with their names.
    fn generate(&self) -> Vec<(&'static str, Vec<u8>)>;

    /// A format without them relies on those of the log or of the connection, so any damage to it is hostile.
    fn has_checksums(&self) -> bool {
        true
    }

    /// Corrects the CRCs of a damaged file, as far as its structure can still be recognized.
    fn seal(&self, _bytes: &mut [u8]) {}

    /// Decodes `bytes`, a damaged copy of the corpus file `good`. Checks that all decoded data also occurs in `good`.
    fn damaged(&self, rng: &mut Rng, _good: &[u8], bytes: &[u8]) -> Result<(), String> {
        assert!(!self.has_checksums(), "{} needs an oracle for plain damage", self.name());
        self.hostile(rng, bytes)
    }

    /// Decodes `bytes`, a damaged file whose CRCs were recomputed to match. The decoder cannot detect such damage, so
    /// this checks only that its output is self-consistent.
    fn hostile(&self, rng: &mut Rng, bytes: &[u8]) -> Result<(), String>;
}

pub fn targets() -> Vec<Box<dyn FuzzTarget>> {
    vec![
        Box::new(journal::JournalTarget),
        Box::new(segment::SegmentTarget),
        Box::new(segment::IndexTarget),
        Box::new(checkpoint::CheckpointTarget),
        Box::new(swim::GossipTarget),
        Box::new(stream::StreamTarget),
        Box::new(queue::QueueTarget),
        Box::new(service::ServiceTarget),
        Box::new(bucket::BucketTarget),
    ]
}

/// Returns an error with the text of `why` if `holds` is false.
pub fn hold(holds: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why()) }
}

/// Computes the CRC-32C of `bytes`, stores it at position `at`, and returns it.
///
/// The CRC field is first filled with the value of `before`, because the checksum includes that field.
pub fn put_crc(bytes: &mut [u8], at: usize, before: [u8; 4]) -> [u8; 4] {
    bytes[at..at + 4].copy_from_slice(&before);
    let crc = crc_fast::crc32_iscsi(bytes).to_be_bytes();
    bytes[at..at + 4].copy_from_slice(&crc);
    crc
}

/// Reads the big-endian `u32` at position `at`. Returns 0 if `bytes` is too short.
pub fn u32_at(bytes: &[u8], at: usize) -> usize {
    bytes.get(at..at + 4).map_or(0, |b| u32::from_be_bytes([b[0], b[1], b[2], b[3]]) as usize)
}
