//! The gzip, snappy, lz4 and zstd implementations behind [`super`].

use std::io::{self, Read, Write};

use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};

use super::{CodecError, ZSTD_WINDOW_LOG_MAX};
use crate::batch::Compression;

const ZSTD_LEVEL: i32 = 3;
pub(super) const XERIAL_HEADER: [u8; 16] = *b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
/// Length of the magic number that distinguishes xerial's snappy framing from a bare snappy block, in bytes.
const XERIAL_MAGIC_BYTES: usize = 8;
const XERIAL_BLOCK_BYTES: usize = 32 * 1024;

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
        Compression::Zstd => {
            let mut reader =
                zstd::stream::read::Decoder::with_buffer(packed).map_err(|_| CodecError::Malformed)?;
            reader.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(|_| CodecError::Malformed)?;
            read_all(reader, bytes_max, out)
        }
    }
}

fn read_all(reader: impl Read, bytes_max: usize, out: &mut Vec<u8>) -> Result<(), CodecError> {
    let before = out.len();
    // One byte more than allowed is read, to see whether the result is too large.
    reader.take(bytes_max as u64 + 1).read_to_end(out).map_err(|_| CodecError::Malformed)?;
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

pub(super) fn pack(codec: Compression, plain: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    match codec {
        Compression::None => unreachable!("the caller handles plain records"),
        Compression::Gzip => {
            let mut writer = GzEncoder::new(out, flate2::Compression::new(6));
            writer.write_all(plain)?;
            writer.finish()?;
        }
        Compression::Snappy => {
            out.extend_from_slice(&XERIAL_HEADER);
            let mut encoder = snap::raw::Encoder::new();
            for block in plain.chunks(XERIAL_BLOCK_BYTES) {
                let length_at = out.len();
                let start = length_at + 4;
                out.resize(start + snap::raw::max_compress_len(block.len()), 0);
                let len = encoder.compress(block, &mut out[start..])?;
                out.truncate(start + len);
                let len = u32::try_from(len).expect("a block of 32 KiB stays small");
                out[length_at..start].copy_from_slice(&len.to_be_bytes());
            }
        }
        Compression::Lz4 => {
            let info = FrameInfo::new().block_mode(BlockMode::Independent).block_size(BlockSize::Max64KB);
            let mut writer = FrameEncoder::with_frame_info(info, out);
            writer.write_all(plain)?;
            writer.finish()?;
        }
        Compression::Zstd => out.extend_from_slice(&zstd::bulk::compress(plain, ZSTD_LEVEL)?),
    }
    Ok(())
}
