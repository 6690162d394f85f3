//! The gzip, snappy, lz4 and zstd decoders behind [`super`]. They need no C compiler.

use std::io::Read;

use flate2::bufread::MultiGzDecoder;
use lz4_flex::frame::FrameDecoder;

use super::{CodecError, ZSTD_WINDOW_LOG_MAX};
use crate::batch::Compression;

pub(super) const XERIAL_HEADER: [u8; 16] = *b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
/// Length of the magic number that distinguishes xerial's snappy framing from a bare snappy block, in bytes.
const XERIAL_MAGIC_BYTES: usize = 8;

/// Decompresses `packed` with `codec`, which must not be `Compression::None`.
pub(super) fn unpack(
    codec: Compression,
    packed: &[u8],
    bytes_max: usize,
    out: &mut Vec<u8>,
) -> Result<(), CodecError> {
    match codec {
        Compression::None => unreachable!("the caller handles plain records"),
        Compression::Gzip => read_all(MultiGzDecoder::new(packed), bytes_max, out),
        Compression::Snappy => unpack_snappy(packed, bytes_max, out),
        Compression::Lz4 => read_all(FrameDecoder::new(packed), bytes_max, out),
        #[cfg(feature = "compression")]
        Compression::Zstd => {
            let mut reader =
                zstd::stream::read::Decoder::with_buffer(packed).map_err(|_| CodecError::Malformed)?;
            reader.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(|_| CodecError::Malformed)?;
            read_all(reader, bytes_max, out)
        }
        #[cfg(not(feature = "compression"))]
        Compression::Zstd => unpack_zstd_in_rust(packed, bytes_max, out),
    }
}

/// Decompresses zstd frames without the C library, which is faster.
#[cfg(any(test, not(feature = "compression")))]
pub(super) fn unpack_zstd_in_rust(
    mut packed: &[u8],
    bytes_max: usize,
    out: &mut Vec<u8>,
) -> Result<(), CodecError> {
    use ruzstd::decoding::StreamingDecoder;
    use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};

    let before = out.len();
    loop {
        match StreamingDecoder::new_with_max_window_size(&mut packed, 1 << ZSTD_WINDOW_LOG_MAX) {
            Ok(frame) => {
                read_all(frame, bytes_max - (out.len() - before), out).map_err(|error| match error {
                    CodecError::TooLarge { .. } => CodecError::TooLarge { bytes_max },
                    error => error,
                })?
            }
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length, ..
            })) => {
                packed = packed.get(length as usize..).ok_or(CodecError::Malformed)?;
            }
            Err(_) => return Err(CodecError::Malformed),
        }
        if packed.is_empty() {
            return Ok(());
        }
    }
}

fn read_all(reader: impl Read, bytes_max: usize, out: &mut Vec<u8>) -> Result<(), CodecError> {
    let before = out.len();
    // One byte more than allowed is read, to see whether the result is too large.
    reader.take((bytes_max as u64).saturating_add(1)).read_to_end(out).map_err(|_| CodecError::Malformed)?;
    if out.len() - before > bytes_max { Err(CodecError::TooLarge { bytes_max }) } else { Ok(()) }
}

fn unpack_snappy(packed: &[u8], bytes_max: usize, out: &mut Vec<u8>) -> Result<(), CodecError> {
    let limit = out.len().saturating_add(bytes_max);
    let block = |block: &[u8], out: &mut Vec<u8>| {
        // The announced length of a block is checked before memory is allocated for it.
        let len = snap::raw::decompress_len(block).map_err(|_| CodecError::Malformed)?;
        let start = out.len();
        if len > limit - start {
            return Err(CodecError::TooLarge { bytes_max });
        }
        out.resize(start + len, 0);
        let written = snap::raw::Decoder::new().decompress(block, &mut out[start..]);
        if written == Ok(len) { Ok(()) } else { Err(CodecError::Malformed) }
    };
    if !packed.starts_with(&XERIAL_HEADER[..XERIAL_MAGIC_BYTES]) {
        return block(packed, out);
    }
    let mut left = packed.get(XERIAL_HEADER.len()..).ok_or(CodecError::Malformed)?;
    while !left.is_empty() {
        let (len, after) = left.split_first_chunk().ok_or(CodecError::Malformed)?;
        let len = u32::from_be_bytes(*len) as usize;
        let (packed, after) = after.split_at_checked(len).ok_or(CodecError::Malformed)?;
        block(packed, out)?;
        left = after;
    }
    Ok(())
}
