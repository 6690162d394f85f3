//! Record batches and their codecs. An input is a byte with the topic's settings, and then two steps for each batch:
//! the batch, and the damage to its records once they are compressed.

#![no_main]

#[allow(unused, unfulfilled_lint_expectations, reason = "the target needs a part of the module")]
#[path = "../../../shards/src/batch/mod.rs"]
mod batch;

use bytes::BytesMut;
use highwater_guided_fuzz::{bit, damage, steps, within};
// `batch` looks for `error` and `ids` here. The crate's own `batch` is built without zstd's C library.
use highwater_shards::{batch as without_c, ids, mail as error};

use batch::{BatchHeader, Batches, Compression, HEADER_BYTES, Intake, Limits, Records, codec};
use ids::{LeaderEpoch, Offset};

const CODECS: [Compression; 5] =
    [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
/// Far below a node's limit, at which a few bombs would take all the time.
const PLAIN_BYTES_MAX: usize = 64 << 10;
/// LZ4 has the largest buffers: two blocks of its legacy format.
const CODEC_BYTES_MAX: usize = 16 << 20;
const BASE: Offset = Offset(1000);

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [settings, input @ ..] = input else { return };
    let (mut steps, mut records) = (steps(input).take(6), Vec::new());
    while let Some((options, content)) = steps.next() {
        records.extend(build(options, content, steps.next().unwrap_or_default().1));
    }
    let mut rest = &records[..];
    while let Ok(header) = batch::parse_header(rest)
        && let Some(batch) = rest.split_off(..header.len as usize)
    {
        if !check_stored(batch) {
            return;
        }
    }
    let limits = Limits { batch_bytes_max: 2048, keys_required: bit(*settings, 3) };
    let Ok(batches) = batch::validate_produced(&records, limits) else { return };
    let produced = contents(&batches);
    for ((header, _), plain) in batches.iter().zip(&produced) {
        if limits.keys_required || header.attributes.compression() == Some(Compression::None) {
            let read: Vec<_> = Records::new(header, plain.as_ref().unwrap()).map(Result::unwrap).collect();
            assert_eq!(read.len() as u64, header.offsets());
            assert!(!limits.keys_required || read.iter().all(|record| record.key.is_some()));
        }
    }
    let intake = Intake {
        compression: CODECS.get(usize::from(settings % 8)).copied(),
        log_append_time: bit(*settings, 4),
        behind_ms_max: bit(*settings, 5).then_some(1000),
    };
    if let Ok(stored) =
        intake.apply(&batches, 1010, limits.batch_bytes_max, &mut Default::default(), &mut Vec::new())
    {
        assert_eq!((stored.offsets(), contents(&stored)), (batches.offsets(), produced));
        for (header, batch) in stored.iter() {
            assert_eq!((batch::parse_header(batch), batch::check_crc(batch)), (Ok(*header), true));
        }
    }
});

/// Compresses the records, and mends the length and the CRC, unless `options` leave one of these out.
fn build(options: u8, content: &[u8], edits: &[u8]) -> Vec<u8> {
    let Some((header, plain)) = content.split_at_checked(HEADER_BYTES) else { return content.to_vec() };
    let codec = CODECS.get(usize::from(header[22] % 8)).filter(|_| !bit(options, 0));
    let mut batch = header.to_vec();
    codec::compress(*codec.unwrap_or(&Compression::None), plain, &mut batch).unwrap();
    if codec == Some(&Compression::Zstd) && plain.len() <= PLAIN_BYTES_MAX {
        assert_eq!(unpack_zstd_without_c(&batch[HEADER_BYTES..]).as_deref(), Some(plain));
    }
    damage(&mut batch[HEADER_BYTES..], edits);
    if !bit(options, 1) {
        let (len, crc) = (batch.len() as u32 - 12, crc_fast::crc32_iscsi(&batch[21..]));
        batch[8..12].copy_from_slice(&len.to_be_bytes());
        batch[17..21].copy_from_slice(&crc.to_be_bytes());
    }
    batch
}

fn unpack_zstd_without_c(packed: &[u8]) -> Option<Vec<u8>> {
    let mut plain = Vec::new();
    without_c::codec::decompress(without_c::Compression::Zstd, packed, PLAIN_BYTES_MAX, &mut plain).ok()?;
    Some(plain)
}

fn plain(header: &BatchHeader, batch: &[u8]) -> Result<Vec<u8>, codec::CodecError> {
    within(CODEC_BYTES_MAX + 8 * PLAIN_BYTES_MAX, || {
        batch::plain_records(header, batch, PLAIN_BYTES_MAX, &mut Vec::new()).map(<[u8]>::to_vec)
    })
}

fn contents(batches: &Batches<'_>) -> Vec<Option<Vec<u8>>> {
    batches.iter().map(|(header, batch)| plain(header, batch).ok()).collect()
}

/// Reads a batch as a log that holds it would, valid or not. Returns `false` for a bomb.
fn check_stored(sent: &[u8]) -> bool {
    let mut batch = BytesMut::new();
    batch::put_patched(&mut batch, sent, BASE, LeaderEpoch(1));
    let header = batch::parse_header(&batch).unwrap();
    let plain = plain(&header, &batch);
    if let Err(codec::CodecError::TooLarge { .. }) = plain {
        return false;
    }
    if header.attributes.compression() == Some(Compression::Zstd) {
        // The two libraries can read different bytes from one damaged frame, so only `build` compares them.
        assert!(unpack_zstd_without_c(&batch[HEADER_BYTES..]).unwrap_or_default().len() <= PLAIN_BYTES_MAX);
    }
    let plain = plain.unwrap_or_default();
    assert!(plain.len() <= PLAIN_BYTES_MAX);
    for record in Records::new(&header, &plain).flatten() {
        let mut copy = Vec::new();
        record.put_with_timestamp_delta(&mut copy, !record.timestamp_delta_ms);
        let read = Records::new(&header, &copy).next().unwrap().unwrap();
        assert_eq!((read.key, read.value), (record.key, record.value));
        assert_eq!(
            (read.offset_delta, !read.timestamp_delta_ms),
            (record.offset_delta, record.timestamp_delta_ms)
        );
        assert!(read.headers().eq(record.headers()));
    }
    let searches = [
        batch::first_at_or_after(&header, &batch, BASE, 11),
        batch::largest_timestamp(&header, &batch, BASE),
    ];
    for found in searches.into_iter().flatten() {
        assert!(
            (BASE..BASE.plus(header.offsets())).contains(&found.offset),
            "{found:?} is outside of {header:?}"
        );
    }
    true
}
