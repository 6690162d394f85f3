//! The frames of an authenticated connection. Each carries a chunk of a request or response.
//!
//! This module does no I/O. A frame has this layout, with numbers in little endian:
//!
//! | at | size | what |
//! |---|---|---|
//! | 0 | 4 | length of the chunk, [`CHUNK_MAX`] at most |
//! | 4 | 1 | type: 1 call, 2 answer, 3 refusal, 4 ping, 5 pong |
//! | 5 | 1 | class: 0 urgent, 1 append, 2 bulk |
//! | 6 | 2 | kind of the call |
//! | 8 | 8 | number of the call on this connection; its answer has the same number |
//! | 16 | 4 | length of the whole body |
//! | 20 | 4 | offset of the chunk in the body |
//! | 24 | | the chunk |
//! | | 16 | tag, unless TLS or QUIC protects the connection |
//!
//! Within a priority class, bodies are sent one at a time, each with its chunks in order. Chunks of a more urgent class
//! may be sent in between.

use bytes::{Bytes, BytesMut};

use super::auth::session::{BadTag, FrameKey, TAG_LEN};
use super::{BODY_MAX, Class};

/// Maximum length of a frame with its header and its tag, in bytes.
pub const FRAME_MAX: usize = 64 * 1024;
/// Maximum length of a chunk (the part of a message body that one frame carries), in bytes.
pub const CHUNK_MAX: usize = FRAME_MAX - FRAME_OVERHEAD;
pub const FRAME_OVERHEAD: usize = HEADER_LEN + TAG_LEN;
const HEADER_LEN: usize = 24;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameType {
    Call = 1,
    Answer = 2,
    Refusal = 3,
    Ping = 4,
    Pong = 5,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RpcFrameHeader {
    pub chunk_len: usize,
    pub what: FrameType,
    pub class: Class,
    pub kind: u16,
    pub call: u64,
    pub body_len: usize,
    pub at: usize,
}

/// The other end violated the protocol, or its bytes were modified in transit. The connection has to be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RpcFrameError {
    #[error("a frame was altered in transit, or arrived out of order")]
    Tag,
    #[error("a frame is longer than the protocol allows")]
    TooLong,
    #[error("a frame has an unknown or unexpected type")]
    Unknown,
    #[error("a chunk does not continue the message that it belongs to")]
    Chunk,
}

impl From<BadTag> for RpcFrameError {
    fn from(_: BadTag) -> Self {
        Self::Tag
    }
}

impl RpcFrameHeader {
    /// Returns the header of a frame without a body.
    pub fn bare(what: FrameType) -> Self {
        Self { chunk_len: 0, what, class: Class::Urgent, kind: 0, call: 0, body_len: 0, at: 0 }
    }

    fn encode(&self) -> [u8; HEADER_LEN] {
        let u32_of = |n: usize| u32::try_from(n).expect("bodies are far below 4 GiB").to_le_bytes();
        let mut bytes = [0; HEADER_LEN];
        bytes[0..4].copy_from_slice(&u32_of(self.chunk_len));
        bytes[4] = self.what as u8;
        bytes[5] = self.class as u8;
        bytes[6..8].copy_from_slice(&self.kind.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.call.to_le_bytes());
        bytes[16..20].copy_from_slice(&u32_of(self.body_len));
        bytes[20..24].copy_from_slice(&u32_of(self.at));
        bytes
    }

    fn decode(bytes: &[u8; HEADER_LEN]) -> Result<Self, RpcFrameError> {
        let what = match bytes[4] {
            1 => FrameType::Call,
            2 => FrameType::Answer,
            3 => FrameType::Refusal,
            4 => FrameType::Ping,
            5 => FrameType::Pong,
            _ => return Err(RpcFrameError::Unknown),
        };
        let class = *Class::ALL.get(usize::from(bytes[5])).ok_or(RpcFrameError::Unknown)?;
        let u32_at = |at: usize| {
            let n = u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
            usize::try_from(n).expect("a usize has 32 bits at least")
        };
        Ok(Self {
            chunk_len: u32_at(0),
            what,
            class,
            kind: u16::from_le_bytes([bytes[6], bytes[7]]),
            call: u64::from_le_bytes(bytes[8..16].try_into().expect("8 bytes")),
            body_len: u32_at(16),
            at: u32_at(20),
        })
    }
}

/// Appends a frame with this header and chunk to `out`. Frames must be sent in the order in which they are sealed:
/// `key` gives each frame a sequence number, and each frame's authentication tag covers that number.
pub fn seal(header: &RpcFrameHeader, chunk: &[u8], key: &mut FrameKey, out: &mut Vec<u8>) {
    assert!(chunk.len() == header.chunk_len && chunk.len() <= CHUNK_MAX);
    let start = out.len();
    out.extend_from_slice(&header.encode());
    out.extend_from_slice(chunk);
    if key.has_tags() {
        let tag = key.sign(&out[start..]);
        out.extend_from_slice(&tag);
    }
}

/// A received frame. Its authentication tag, if it has one, was verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VerifiedFrame<'a> {
    pub header: RpcFrameHeader,
    pub chunk: &'a [u8],
    /// Length of the whole frame, in bytes.
    pub used: usize,
}

/// Verifies the frame at the beginning of `bytes`. Returns `None` while the
/// frame is incomplete. After an error, the connection has to be closed.
pub fn open<'a>(bytes: &'a [u8], key: &mut FrameKey) -> Result<Option<VerifiedFrame<'a>>, RpcFrameError> {
    let Some((len, _)) = bytes.split_first_chunk::<4>() else { return Ok(None) };
    let chunk_len = usize::try_from(u32::from_le_bytes(*len)).unwrap_or(usize::MAX);
    if chunk_len > CHUNK_MAX {
        return Err(RpcFrameError::TooLong);
    }
    let overhead = if key.has_tags() { FRAME_OVERHEAD } else { HEADER_LEN };
    let Some(frame) = bytes.get(..chunk_len + overhead) else { return Ok(None) };
    let (signed, tag) = frame.split_at(HEADER_LEN + chunk_len);
    if key.has_tags() {
        key.verify(signed, tag)?;
    }
    let (header, chunk) = signed.split_first_chunk().expect("the header is part of it");
    Ok(Some(VerifiedFrame { header: RpcFrameHeader::decode(header)?, chunk, used: frame.len() }))
}

/// A message whose chunks have all arrived.
#[derive(PartialEq, Eq, Debug)]
pub struct RpcMessage {
    pub what: FrameType,
    pub class: Class,
    pub kind: u16,
    pub call: u64,
    /// The whole body, or `None` if the receiver declined the body and its chunks were discarded.
    pub body: Option<Bytes>,
}

/// Reassembles message bodies from chunks. Holds at most one partial body per priority class, and discards bodies that
/// the receiver declines.
#[derive(Default)]
pub struct Assembler {
    unfinished: [Option<PartialMessage>; 3],
}

struct PartialMessage {
    first: RpcFrameHeader,
    received: usize,
    /// The chunks that have arrived, or `None` if the body is discarded.
    body: Option<BytesMut>,
}

impl Assembler {
    /// Adds one chunk of a message's body, and returns the message after its last chunk. The callback `wanted` runs on
    /// the first chunk. If it returns `false`, the message is returned without its body.
    pub fn add(
        &mut self,
        header: &RpcFrameHeader,
        chunk: &[u8],
        wanted: impl FnOnce(&RpcFrameHeader) -> bool,
    ) -> Result<Option<RpcMessage>, RpcFrameError> {
        assert_eq!(chunk.len(), header.chunk_len);
        let slot = &mut self.unfinished[header.class as usize];
        let body_goes_on = header.at.checked_add(chunk.len()).is_some_and(|end| end <= header.body_len);
        if !body_goes_on || header.body_len > BODY_MAX {
            return Err(RpcFrameError::Chunk);
        }
        let Some(unfinished) = slot else {
            if header.at != 0 || (chunk.is_empty() && header.body_len > 0) {
                return Err(RpcFrameError::Chunk);
            }
            let wanted = wanted(header);
            if chunk.len() == header.body_len {
                let body = wanted.then(|| Bytes::copy_from_slice(chunk));
                return Ok(Some(message(header, body)));
            }
            // All memory for the body is allocated in one piece. This is safe, because
            // the sender is authenticated and `wanted` has accepted the length.
            let body = wanted.then(|| {
                let mut body = BytesMut::with_capacity(header.body_len);
                body.extend_from_slice(chunk);
                body
            });
            *slot = Some(PartialMessage { first: *header, received: chunk.len(), body });
            return Ok(None);
        };
        let expected =
            RpcFrameHeader { chunk_len: header.chunk_len, at: unfinished.received, ..unfinished.first };
        if *header != expected || chunk.is_empty() {
            return Err(RpcFrameError::Chunk);
        }
        unfinished.received += chunk.len();
        if let Some(body) = &mut unfinished.body {
            body.extend_from_slice(chunk);
        }
        if unfinished.received < header.body_len {
            return Ok(None);
        }
        let body = slot.take().and_then(|unfinished| unfinished.body).map(BytesMut::freeze);
        Ok(Some(message(header, body)))
    }
}

fn message(header: &RpcFrameHeader, body: Option<Bytes>) -> RpcMessage {
    let RpcFrameHeader { what, class, kind, call, .. } = *header;
    RpcMessage { what, class, kind, call, body }
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{RngCore, SeedableRng};

    use super::*;
    use crate::auth::session::tests::pair;

    fn call(class: Class, call: u64, chunk_len: usize, body_len: usize, at: usize) -> RpcFrameHeader {
        RpcFrameHeader { chunk_len, what: FrameType::Call, class, kind: 0x0101, call, body_len, at }
    }

    /// Returns three frames of different lengths.
    fn frames(key: &mut FrameKey) -> Vec<Vec<u8>> {
        let seal_one = |n: u8| {
            let mut bytes = Vec::new();
            let chunk = vec![n; 10 * usize::from(n)];
            seal(&call(Class::Append, u64::from(n), chunk.len(), chunk.len(), 0), &chunk, key, &mut bytes);
            bytes
        };
        [1, 2, 3].map(seal_one).into()
    }

    /// Returns the call numbers of the accepted frames, and the error that stopped decoding, if any.
    fn take(mut bytes: &[u8], key: &mut FrameKey) -> (Vec<u64>, Result<(), RpcFrameError>) {
        let mut calls = Vec::new();
        loop {
            match open(bytes, key) {
                Ok(Some(VerifiedFrame { header, used, .. })) => {
                    calls.push(header.call);
                    bytes = &bytes[used..];
                }
                Ok(None) => return (calls, Ok(())),
                Err(error) => return (calls, Err(error)),
            }
        }
    }

    #[test]
    fn frames_come_out_as_they_went_in() {
        let (mut a, mut b) = pair();
        assert_eq!(take(&frames(&mut a.send).concat(), &mut b.receive), (vec![1, 2, 3], Ok(())));
        let (mut a, mut b) = pair();
        assert_eq!(take(&frames(&mut b.send).concat(), &mut a.receive), (vec![1, 2, 3], Ok(())));
    }

    #[test]
    fn a_frame_with_any_changed_bit_does_not_pass() {
        let (mut a, _) = pair();
        let bytes = frames(&mut a.send).concat();
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let (_, mut b) = pair();
            let (calls, end) = take(&bad, &mut b.receive);
            // If the changed bit makes the frame longer, the receiver may
            // wait for more bytes. No later frame passes in this case.
            let hit = if bit / 8 < 50 {
                0
            } else if bit / 8 < 110 {
                1
            } else {
                2
            };
            assert_eq!(calls, (1..=hit).collect::<Vec<u64>>(), "bit {bit}: {end:?}");
        }
    }

    #[test]
    fn frames_that_are_moved_repeated_or_left_out_do_not_pass() {
        for (order, pass) in [
            (vec![1, 0, 2], 0),
            (vec![0, 2, 1], 1),
            (vec![0, 0, 1, 2], 1),
            (vec![0, 1, 1, 2], 2),
            (vec![0, 2], 1),
            (vec![1, 2], 0),
        ] {
            let (mut a, mut b) = pair();
            let frames = frames(&mut a.send);
            let bytes = order.iter().map(|at| frames[*at].clone()).collect::<Vec<_>>().concat();
            let (calls, end) = take(&bytes, &mut b.receive);
            assert_eq!((calls.len(), end), (pass, Err(RpcFrameError::Tag)), "{order:?}");
        }
    }

    #[test]
    fn a_stream_that_is_cut_anywhere_gives_whole_frames_only() {
        let (mut a, _) = pair();
        let bytes = frames(&mut a.send).concat();
        for len in 0..bytes.len() {
            let (_, mut b) = pair();
            let (calls, end) = take(&bytes[..len], &mut b.receive);
            assert_eq!(end, Ok(()), "nothing wrong came");
            assert_eq!(calls.len(), [50, 110, 180].iter().filter(|end| len >= **end).count(), "length {len}");
        }
    }

    #[test]
    fn a_frame_longer_than_the_protocol_allows_is_refused_by_its_first_four_bytes() {
        let (_, mut b) = pair();
        let len = u32::try_from(CHUNK_MAX + 1).unwrap();
        assert_eq!(open(&len.to_le_bytes(), &mut b.receive), Err(RpcFrameError::TooLong));
        assert_eq!(open(&[0xff; 64], &mut b.receive), Err(RpcFrameError::TooLong));
    }

    #[test]
    fn random_bytes_never_pass_and_never_panic() {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(11);
        for _ in 0..20_000 {
            let (_, mut b) = pair();
            let mut bytes = vec![0; usize::try_from(random.next_u64() % 300).unwrap()];
            random.fill_bytes(&mut bytes);
            if let Some(len) = bytes.get_mut(..4) {
                // Most of these lengths make a complete frame.
                len.copy_from_slice(&u32::try_from(random.next_u64() % 260).unwrap().to_le_bytes());
            }
            let (calls, _) = take(&bytes, &mut b.receive);
            assert!(calls.is_empty());
        }
    }

    #[test]
    fn headers_that_a_peer_makes_up_never_break_the_assembler_nor_take_more_than_it_may() {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(12);
        let mut pick = |among: &[usize]| among[usize::try_from(random.next_u64()).unwrap() % among.len()];
        let chunk = [7; CHUNK_MAX];
        let (mut whole, mut wrong) = (0, 0);
        let mut assembler = Assembler::default();
        for _ in 0..200_000 {
            let mut bytes = [0; HEADER_LEN];
            bytes[4] = u8::try_from(pick(&[0, 1, 1, 1, 2, 9])).unwrap();
            bytes[5] = u8::try_from(pick(&[0, 1, 2, 2, 3])).unwrap();
            bytes[8] = u8::try_from(pick(&[1, 1, 1, 2])).unwrap();
            bytes[0..4].copy_from_slice(&u32::try_from(pick(&[0, 1, 5, CHUNK_MAX])).unwrap().to_le_bytes());
            let body_len =
                pick(&[0, 5, 10, CHUNK_MAX, 2 * CHUNK_MAX, BODY_MAX, BODY_MAX + 1, u32::MAX as usize]);
            bytes[16..20].copy_from_slice(&u32::try_from(body_len).unwrap().to_le_bytes());
            let at = pick(&[0, 0, 5, 5, CHUNK_MAX, u32::MAX as usize]);
            bytes[20..24].copy_from_slice(&u32::try_from(at).unwrap().to_le_bytes());
            let Ok(header) = RpcFrameHeader::decode(&bytes) else { continue };
            match assembler.add(&header, &chunk[..header.chunk_len], |_| true) {
                Ok(Some(message)) => {
                    assert_eq!(message.body.unwrap().len(), header.body_len);
                    whole += 1;
                }
                Ok(None) => {}
                // A connection also ends at its first error.
                Err(_) => {
                    assembler = Assembler::default();
                    wrong += 1;
                }
            }
            let held: usize = assembler.unfinished.iter().flatten().map(|u| u.first.body_len).sum();
            assert!(held <= 3 * BODY_MAX);
        }
        assert!(whole > 1000 && wrong > 1000, "{whole} {wrong}");
    }

    #[test]
    fn a_body_is_put_together_from_its_chunks_while_more_urgent_ones_pass() {
        let mut assembler = Assembler::default();
        let mut add = |header: RpcFrameHeader, chunk: &[u8]| assembler.add(&header, chunk, |_| true);
        assert_eq!(add(call(Class::Bulk, 1, 3, 5, 0), b"abc"), Ok(None));
        let urgent = add(call(Class::Urgent, 2, 1, 1, 0), b"x").unwrap().unwrap();
        assert_eq!((urgent.call, urgent.body.as_deref()), (2, Some(&b"x"[..])));
        let bulk = add(call(Class::Bulk, 1, 2, 5, 3), b"de").unwrap().unwrap();
        assert_eq!((bulk.call, bulk.body.as_deref()), (1, Some(&b"abcde"[..])));
        assert_eq!(
            add(call(Class::Bulk, 1, 2, 5, 3), b"de"),
            Err(RpcFrameError::Chunk),
            "it has no beginning"
        );
    }

    #[test]
    fn a_body_that_nobody_wants_takes_no_memory() {
        let mut assembler = Assembler::default();
        let chunk = [1; CHUNK_MAX];
        let mut last = None;
        let allocated = allocation_counter::measure(|| {
            let mut at = 0;
            while at < BODY_MAX {
                let len = CHUNK_MAX.min(BODY_MAX - at);
                let header = call(Class::Bulk, 1, len, BODY_MAX, at);
                last = assembler.add(&header, &chunk[..len], |_| false).unwrap();
                at += len;
            }
        });
        assert_eq!(allocated.count_total, 0);
        assert_eq!(last.map(|message| message.body), Some(None));
    }
}
