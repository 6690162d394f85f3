//! Compresses and decompresses the records of a batch.
//!
//! Compressed records may come from a hostile client, so the caller limits their decompressed size. The codec's window
//! takes additional memory: at most 2^[`ZSTD_WINDOW_LOG_MAX`] bytes for zstd, and 8 MiB for the others.
//!
//! This module reads several variants of each codec, and writes one that every client can read:
//!
//! | codec | read | written |
//! |---|---|---|
//! | gzip | one or more members | one member, level 6 |
//! | snappy | a bare block, or blocks in xerial's frame | xerial's frame, blocks of 32 KiB |
//! | lz4 | one frame, blocks of any size, linked or not | one frame, independent blocks of 64 KiB, no checksum of the content |
//! | zstd | one or more frames | one frame that states its content's size, level 3 |
//!
//! lz4 is written with independent blocks because Java's reader refuses linked blocks. Xerial's snappy framing has a
//! 16-byte header: `\x82SNAPPY\0`, the version (1), and the oldest compatible version (1). Length-prefixed blocks
//! follow. The versions and lengths are 32-bit big-endian integers.

#[cfg(feature = "compression")]
mod packing;
#[cfg(feature = "decompression")]
mod unpacking;

use super::Compression;

/// The largest accepted zstd window is 2 to the power of this value, in bytes (128 MiB). This is zstd's default limit,
/// and is enough for its highest compression level. Only the filled part of a window takes up memory.
pub const ZSTD_WINDOW_LOG_MAX: u32 = 27;

/// Why records could not be compressed or decompressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The input is not valid data for the codec.
    #[error("the compressed records are malformed")]
    Malformed,
    /// The decompressed records exceed the caller's limit.
    #[error("the records are larger than {bytes_max} bytes when decompressed")]
    TooLarge {
        /// The limit on the decompressed size, in bytes.
        bytes_max: usize,
    },
    /// The codec failed while compressing.
    #[error("the records could not be compressed")]
    Pack,
    /// The crate was built without the `compression` feature.
    #[error("this program was built without the feature `compression`")]
    Missing,
}

/// Decompresses `packed` and appends the result to `out`. Fails if the result is
/// larger than `bytes_max`. After an error, `out` holds a part of the result.
pub fn decompress(
    codec: Compression,
    packed: &[u8],
    bytes_max: usize,
    out: &mut Vec<u8>,
) -> Result<(), CodecError> {
    if codec == Compression::None {
        if packed.len() > bytes_max {
            return Err(CodecError::TooLarge { bytes_max });
        }
        out.extend_from_slice(packed);
        return Ok(());
    }
    #[cfg(feature = "decompression")]
    return unpacking::unpack(codec, packed, bytes_max, out);
    #[cfg(not(feature = "decompression"))]
    Err(CodecError::Missing)
}

/// Compresses `plain` and appends the result to `out`.
pub fn compress(codec: Compression, plain: &[u8], out: &mut Vec<u8>) -> Result<(), CodecError> {
    if codec == Compression::None {
        out.extend_from_slice(plain);
        return Ok(());
    }
    #[cfg(feature = "compression")]
    return packing::pack(codec, plain, out).map_err(|_| CodecError::Pack);
    #[cfg(not(feature = "compression"))]
    Err(CodecError::Missing)
}

#[cfg(all(test, feature = "compression"))]
mod tests {
    use super::unpacking::{XERIAL_HEADER, unpack_zstd_in_rust};
    use super::*;

    const PACKED: [Compression; 4] =
        [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

    fn text(len: usize) -> Vec<u8> {
        let mut state = 1_u32;
        let mut out = Vec::with_capacity(len);
        while out.len() < len {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            out.extend_from_slice(&format!("record {} ", state >> 24).into_bytes());
        }
        out.truncate(len);
        out
    }

    fn unpacked(codec: Compression, packed: &[u8], bytes_max: usize) -> Result<Vec<u8>, CodecError> {
        let mut out = Vec::new();
        decompress(codec, packed, bytes_max, &mut out).map(|()| out)
    }

    #[test]
    fn every_codec_reads_what_it_wrote() {
        for codec in PACKED.into_iter().chain([Compression::None]) {
            for len in [0, 1, 100, 32 * 1024, 32 * 1024 + 1, 300_000] {
                let plain = text(len);
                let mut packed = Vec::new();
                compress(codec, &plain, &mut packed).unwrap();
                assert_eq!(unpacked(codec, &packed, usize::MAX).as_ref(), Ok(&plain), "{codec:?} {len}");
                assert_eq!(unpacked(codec, &packed, len), Ok(plain), "{codec:?} {len}");
                if len > 1000 && codec != Compression::None {
                    assert!(packed.len() < len / 2, "{codec:?}");
                }
                if len > 0 {
                    let small = unpacked(codec, &packed, len - 1);
                    assert_eq!(small, Err(CodecError::TooLarge { bytes_max: len - 1 }), "{codec:?} {len}");
                }
            }
        }
    }

    #[test]
    fn bombs_end_at_the_bound() {
        let zeros = vec![0; 64 << 20];
        for codec in PACKED {
            let mut packed = Vec::new();
            compress(codec, &zeros, &mut packed).unwrap();
            let mut out = Vec::new();
            let result = decompress(codec, &packed, 10_000, &mut out);
            assert_eq!(result, Err(CodecError::TooLarge { bytes_max: 10_000 }), "{codec:?}");
            assert!(out.capacity() < 1 << 20, "{codec:?} took {}", out.capacity());
        }
        // These five bytes announce a block of 4 GiB.
        let promise = [0xff, 0xff, 0xff, 0xff, 0x0f];
        assert!(unpacked(Compression::Snappy, &promise, 1 << 20).is_err());
    }

    #[test]
    fn snappy_is_read_with_and_without_its_frame() {
        let plain = text(5000);
        let bare = snap::raw::Encoder::new().compress_vec(&plain).unwrap();
        assert_eq!(unpacked(Compression::Snappy, &bare, 5000), Ok(plain));
        let mut framed = Vec::new();
        compress(Compression::Snappy, b"0123", &mut framed).unwrap();
        assert_eq!(framed[..16], XERIAL_HEADER);
        assert_eq!(framed[16..20], (framed.len() as u32 - 20).to_be_bytes());
    }

    #[test]
    fn lz4_is_written_with_independent_blocks() {
        let mut packed = Vec::new();
        compress(Compression::Lz4, &text(200_000), &mut packed).unwrap();
        // The frame has version 1, independent blocks of up to 64 KiB, no checksums and no content size.
        assert_eq!(packed[..6], [0x04, 0x22, 0x4d, 0x18, 0x60, 0x40]);
    }

    /// Each input holds five repetitions of "highwater ". The gzip input was made with zlib, and the lz4 and zstd
    /// inputs with their command-line tools.
    #[test]
    fn output_of_other_implementations_is_read() {
        let plain = b"highwater ".repeat(5);
        for (codec, packed) in foreign::GOLDEN {
            assert_eq!(unpacked(codec, packed, 1000), Ok(plain.clone()), "{codec:?}");
        }
    }

    #[test]
    fn zstd_is_read_without_the_c_library() {
        let in_rust = |packed: &[u8], bytes_max| {
            let mut out = Vec::new();
            unpack_zstd_in_rust(packed, bytes_max, &mut out).map(|()| out)
        };
        let (_, golden) = foreign::GOLDEN[3];
        assert_eq!(in_rust(golden, 50), Ok(b"highwater ".repeat(5)));
        // Clients stream their records, so that a frame does not state its size. Between two frames is one to skip.
        let plain = text(300_000);
        let mut packed = zstd::stream::encode_all(&plain[..200_000], 3).unwrap();
        packed.extend([0x50, 0x2a, 0x4d, 0x18, 2, 0, 0, 0, 7, 7]);
        compress(Compression::Zstd, &plain[200_000..], &mut packed).unwrap();
        assert_eq!(in_rust(&packed, 299_999), Err(CodecError::TooLarge { bytes_max: 299_999 }));
        assert_eq!(in_rust(&packed, 300_000), Ok(plain));

        packed.clear();
        compress(Compression::Zstd, &text(1000), &mut packed).unwrap();
        for at in 0..packed.len() {
            assert_eq!(in_rust(&packed[..at], 10_000), Err(CodecError::Malformed));
            for bit in 0..8 {
                let mut bad = packed.clone();
                bad[at] ^= 1 << bit;
                assert!(in_rust(&bad, 10_000).unwrap_or_default().len() <= 10_000);
            }
        }
    }

    mod foreign {
        use super::Compression;

        #[rustfmt::skip]
        pub const GOLDEN: [(Compression, &[u8]); 4] = [
            (Compression::Gzip, &[0x1f, 0x8b, 0x08, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x03, 0xcb, 0xc8, 0x4c, 0xcf, 0x28, 0x4f, 0x2c, 0x49, 0x2d, 0x52, 0xc8, 0x20, 0x92, 0x05, 0x00, 0x18, 0x67, 0xff, 0xd2, 0x32, 0x00, 0x00, 0x00]),
            (Compression::Lz4, &[0x04, 0x22, 0x4d, 0x18, 0x64, 0x40, 0xa7, 0x14, 0x00, 0x00, 0x00, 0xaf, 0x68, 0x69, 0x67, 0x68, 0x77, 0x61, 0x74, 0x65, 0x72, 0x20, 0x0a, 0x00, 0x10, 0x50, 0x61, 0x74, 0x65, 0x72, 0x20, 0x00, 0x00, 0x00, 0x00, 0xbc, 0x46, 0xcd, 0x2f]),
            (Compression::Lz4, &[0x04, 0x22, 0x4d, 0x18, 0x6c, 0x40, 0x32, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x18, 0x14, 0x00, 0x00, 0x00, 0xaf, 0x68, 0x69, 0x67, 0x68, 0x77, 0x61, 0x74, 0x65, 0x72, 0x20, 0x0a, 0x00, 0x10, 0x50, 0x61, 0x74, 0x65, 0x72, 0x20, 0x00, 0x00, 0x00, 0x00, 0xbc, 0x46, 0xcd, 0x2f]),
            (Compression::Zstd, &[0x28, 0xb5, 0x2f, 0xfd, 0x24, 0x32, 0x85, 0x00, 0x00, 0x50, 0x68, 0x69, 0x67, 0x68, 0x77, 0x61, 0x74, 0x65, 0x72, 0x20, 0x01, 0x00, 0x5b, 0x16, 0x24, 0xde, 0xc7, 0x3f, 0x59]),
        ];
    }

    #[test]
    fn damaged_input_is_an_error_or_other_bytes_but_never_a_panic() {
        let plain = text(3000);
        for codec in PACKED {
            let mut packed = Vec::new();
            compress(codec, &plain, &mut packed).unwrap();
            for at in 0..packed.len() {
                let _ = unpacked(codec, &packed[..at], 10_000);
                for bit in 0..8 {
                    let mut bad = packed.clone();
                    bad[at] ^= 1 << bit;
                    let _ = unpacked(codec, &bad, 10_000);
                }
            }
        }
    }
}
