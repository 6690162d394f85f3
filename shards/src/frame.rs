//! Splits a byte stream into frames. Each frame is preceded by its length as 4
//! bytes, big-endian. Clients and peers both use this framing.
//!
//! This module is pure: it never touches a socket. A frame that arrives whole in one socket read is copied once.
//! Consecutive small frames share one allocation. One read may hold hundreds of pipelined requests, and allocating for
//! each request would dominate the I/O driver's cost.
//!
//! If much of a large frame is still missing, the driver takes the frame's buffer ([`FrameAssembler::take_body`]),
//! reads from the socket directly into that buffer, and hands it back. This avoids a second copy.
//!
//! A frame's buffer grows with the bytes received, not with the length that the sender announced. Its capacity is at
//! most 64 KiB or four times the bytes received, whichever is more. The previous frame's bytes count too, so a stream of large
//! frames is never copied to grow. A client that announces 100 MiB and sends little takes up little memory.

use bytes::Bytes;

/// Size of the length field that precedes each frame, in bytes.
pub const PREFIX: usize = 4;

/// Initial capacity of a frame's buffer in bytes, capped at the frame's length.
const INITIAL_BUFFER_BYTES: usize = 64 * 1024;

/// A frame's buffer grows to at most this multiple of the bytes received. A larger factor would mean less copying
/// during growth, but would let a stalled sender tie up more memory.
const GROWTH_FACTOR: usize = 4;

/// Frames of up to this many bytes may share an allocation with adjacent frames.
const SMALL_FRAME_BYTES: usize = 1024;

/// Maximum size in bytes of a buffer that several small frames share. The frames' length prefixes count towards this
/// size. The whole buffer stays in memory as long as any of its frames is in use.
const SHARED_BUFFER_BYTES: usize = 4096;

/// Detects a client that connected to the wrong port. `announced` holds the four bytes that were read as a frame's
/// length. If they look like the start of TLS or HTTP, returns that protocol's name.
pub fn foreign_protocol(announced: u32) -> Option<&'static str> {
    match &announced.to_be_bytes() {
        // A handshake record (22) of any version from SSL 3.0 to TLS 1.3.
        [22, 3, ..] => Some("TLS"),
        b"GET " | b"HEAD" | b"POST" | b"PUT " | b"DELE" | b"OPTI" | b"PATC" | b"CONN" | b"PRI " => {
            Some("HTTP")
        }
        _ => None,
    }
}

/// Why the bytes of a connection cannot be split into further frames. The connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// A frame's length field exceeds the limit.
    #[error(
        "a frame announced {announced} bytes, and {max} are allowed; send smaller requests, or raise the limit, which \
         also depends on the node's memory"
    )]
    TooLarge {
        /// The value of the length field, in bytes.
        announced: u32,
        /// Largest frame length allowed, in bytes.
        max: u32,
    },
    /// A frame's length field has the given negative value.
    #[error("a frame announced the negative length {0}: the peer does not speak this protocol")]
    Negative(i32),
}

/// The body of a frame whose length is known, but whose end has not arrived yet.
#[derive(Debug)]
pub struct Body {
    /// The bytes received so far. The I/O driver reads further bytes directly into this vector's spare capacity.
    pub bytes: Vec<u8>,
    len: usize,
    /// The length of the connection's previous frame.
    previous_len: usize,
    spare_bytes: usize,
}

impl Body {
    /// Returns how many bytes of the body have not arrived yet. This is 0 once the body is complete.
    pub fn missing(&self) -> usize {
        self.len - self.bytes.len()
    }

    /// Reserves room for at least one more byte of the body, but never beyond the frame's length.
    ///
    /// The sizes are fractions of the frame's length, so the buffers that it outgrows add up to a third of it at most.
    fn grow(&mut self) {
        let allowed = (self.bytes.len().max(self.previous_len) * GROWTH_FACTOR).max(INITIAL_BUFFER_BYTES);
        let mut room = self.len;
        while room > allowed {
            room = room.div_ceil(GROWTH_FACTOR);
        }
        if room + self.spare_bytes > self.bytes.capacity() {
            self.bytes.reserve_exact(room + self.spare_bytes - self.bytes.len());
        }
    }

    /// Moves bytes from the front of `input` into the body, until the body is complete or `input` is empty.
    fn fill(&mut self, input: &mut &[u8]) {
        while !input.is_empty() && self.missing() > 0 {
            if self.bytes.len() == self.bytes.capacity() {
                self.grow();
            }
            let room = (self.bytes.capacity() - self.bytes.len()).min(self.missing()).min(input.len());
            let (head, rest) = input.split_at(room);
            self.bytes.extend_from_slice(head);
            *input = rest;
        }
    }
}

#[derive(Debug)]
enum AssemblerState {
    /// The next frame's length field is being received. `len` counts the bytes of that field that have arrived.
    Prefix {
        bytes: [u8; PREFIX],
        len: usize,
    },
    Body(Body),
    /// The I/O driver holds the unfinished frame's buffer, and reads from the socket directly into it.
    Taken,
    /// Framing is disabled: bytes are passed through as they arrive.
    Raw,
}

const BETWEEN_FRAMES: AssemblerState = AssemblerState::Prefix { bytes: [0; PREFIX], len: 0 };

fn frame_len(announced: i32, max: u32) -> Result<usize, FrameError> {
    let len = u32::try_from(announced).map_err(|_| FrameError::Negative(announced))?;
    if len > max {
        return Err(FrameError::TooLarge { announced: len, max });
    }
    Ok(len as usize)
}

/// Copies the small, complete frames at the front of `input` into one shared buffer. Calls `each` with every frame's
/// slice of that buffer, and returns the rest of `input`. Does nothing if there are fewer than two such frames.
fn split_small_frames<'a>(
    input: &'a [u8],
    frame_bytes_max: u32,
    own: &impl Fn(&[u8]) -> Bytes,
    each: &mut impl FnMut(Bytes),
) -> &'a [u8] {
    let small = SMALL_FRAME_BYTES.min(frame_bytes_max as usize);
    let frame_end = |start: usize| {
        let prefix = input.get(start..start + PREFIX)?;
        let len = u32::from_be_bytes(prefix.try_into().expect("a prefix is 4 bytes")) as usize;
        let end = start + PREFIX + len;
        (len <= small && end <= input.len().min(SHARED_BUFFER_BYTES)).then_some(end)
    };
    let Some(first_end) = frame_end(0) else { return input };
    let Some(mut end) = frame_end(first_end) else { return input };
    while let Some(next) = frame_end(end) {
        end = next;
    }
    let run = own(&input[..end]);
    let mut start = 0;
    while start < end {
        let frame_end = frame_end(start).expect("found above");
        each(run.slice(start + PREFIX..frame_end));
        start = frame_end;
    }
    &input[end..]
}

/// Splits the bytes received from one connection into frames.
#[derive(Debug)]
pub struct FrameAssembler {
    frame_bytes_max: u32,
    state: AssemblerState,
    last_len: usize,
    /// The room that a large frame's buffer has beyond the frame, for a driver that decrypts within it.
    pub(crate) spare_bytes: usize,
}

impl FrameAssembler {
    /// Creates an assembler that accepts frames of up to `frame_bytes_max` bytes, not counting the length field.
    pub fn new(frame_bytes_max: u32) -> Self {
        Self { frame_bytes_max, state: BETWEEN_FRAMES, last_len: 0, spare_bytes: 0 }
    }

    /// Changes the maximum frame length. A frame whose length field has already arrived is not affected.
    pub fn set_limit(&mut self, frame_bytes_max: u32) {
        self.frame_bytes_max = frame_bytes_max;
    }

    /// Returns an assembler that passes bytes through as they arrive, for protocols with different framing or none.
    pub fn raw() -> Self {
        Self { frame_bytes_max: u32::MAX, state: AssemblerState::Raw, last_len: 0, spare_bytes: 0 }
    }

    /// Splits the received bytes into frames, and calls `each` with every complete frame, without its length field.
    ///
    /// # Errors
    ///
    /// Fails at the first length field that is negative or above the limit. The frames
    /// before it have already gone to `each`. Every later call fails with the same error.
    pub fn feed(&mut self, input: &[u8], each: impl FnMut(Bytes)) -> Result<(), FrameError> {
        self.split(input, Bytes::copy_from_slice, each)
    }

    /// Like [`Self::feed`], with the buffers of [`crate::spares::copy`].
    #[cfg(feature = "uring")]
    pub(crate) fn feed_spares(&mut self, input: &[u8], each: impl FnMut(Bytes)) -> Result<(), FrameError> {
        self.split(input, crate::spares::copy, each)
    }

    /// Like [`Self::feed`], but a frame that lies wholly in `input` is a slice of it.
    #[cfg(feature = "uring")]
    pub(crate) fn feed_shared(&mut self, input: &Bytes, each: impl FnMut(Bytes)) -> Result<(), FrameError> {
        self.split(input, |part| input.slice_ref(part), each)
    }

    /// `own` turns a part of `input` into bytes that outlive the call.
    fn split(
        &mut self,
        mut input: &[u8],
        own: impl Fn(&[u8]) -> Bytes,
        mut each: impl FnMut(Bytes),
    ) -> Result<(), FrameError> {
        loop {
            match &mut self.state {
                AssemblerState::Prefix { bytes, len } => {
                    if *len == 0 {
                        let rest = split_small_frames(input, self.frame_bytes_max, &own, &mut each);
                        if rest.len() < input.len() {
                            input = rest;
                            continue;
                        }
                    }
                    let n = (PREFIX - *len).min(input.len());
                    bytes[*len..*len + n].copy_from_slice(&input[..n]);
                    *len += n;
                    input = &input[n..];
                    if *len < PREFIX {
                        return Ok(());
                    }
                    let body_len = frame_len(i32::from_be_bytes(*bytes), self.frame_bytes_max)?;
                    let previous_len = std::mem::replace(&mut self.last_len, body_len);
                    if input.len() >= body_len {
                        let (frame, rest) = input.split_at(body_len);
                        self.state = BETWEEN_FRAMES;
                        input = rest;
                        each(own(frame));
                    } else {
                        let (bytes, spare_bytes) = (Vec::new(), self.spare_bytes);
                        self.state =
                            AssemblerState::Body(Body { bytes, len: body_len, previous_len, spare_bytes });
                    }
                }
                AssemblerState::Body(body) => {
                    body.fill(&mut input);
                    if body.missing() > 0 {
                        return Ok(());
                    }
                    each(Bytes::from(std::mem::take(&mut body.bytes)));
                    self.state = BETWEEN_FRAMES;
                }
                AssemblerState::Taken => panic!("a frame assembler is not fed while its body is out"),
                AssemblerState::Raw => {
                    if !input.is_empty() {
                        each(own(input));
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Returns the number of bytes that are still needed to complete the current frame. Returns 0 if:
    /// - no frame is in progress;
    /// - the frame's length prefix is incomplete; or
    /// - the I/O driver has borrowed the frame's buffer with `take_body`.
    pub fn missing(&self) -> usize {
        match &self.state {
            AssemblerState::Body(body) => body.missing(),
            AssemblerState::Prefix { .. } | AssemblerState::Taken | AssemblerState::Raw => 0,
        }
    }

    /// Takes out the body of the unfinished frame, if there is one, so that the driver can receive into its
    /// spare capacity. The driver must put it back with [`Self::put_body`] before it calls [`Self::feed`] again.
    ///
    /// The body has room for at least one more byte. The driver must not add more than [`Body::missing`] bytes to it.
    pub fn take_body(&mut self) -> Option<Body> {
        if !matches!(self.state, AssemblerState::Body(_)) {
            return None;
        }
        let AssemblerState::Body(mut body) = std::mem::replace(&mut self.state, AssemblerState::Taken) else {
            unreachable!("matched above")
        };
        body.grow();
        Some(body)
    }

    /// Puts the body back after the I/O driver has read more bytes into it. Returns the frame if it is now complete.
    pub fn put_body(&mut self, body: Body) -> Option<Bytes> {
        assert!(body.bytes.len() <= body.len, "a body is not filled past the end of its frame");
        self.put_body_and_rest(body).map(|(frame, _)| frame)
    }

    /// Like [`Self::put_body`], for a body that may be filled past its end. The caller must feed that rest.
    pub(crate) fn put_body_and_rest(&mut self, body: Body) -> Option<(Bytes, Bytes)> {
        assert!(matches!(self.state, AssemblerState::Taken), "a body is put back where it was taken");
        if body.bytes.len() < body.len {
            self.state = AssemblerState::Body(body);
            return None;
        }
        self.state = BETWEEN_FRAMES;
        let mut frame = Bytes::from(body.bytes);
        let rest = frame.split_off(body.len);
        Some((frame, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(frames: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        for frame in frames {
            out.extend_from_slice(&u32::try_from(frame.len()).unwrap().to_be_bytes());
            out.extend_from_slice(frame);
        }
        out
    }

    fn feed(a: &mut FrameAssembler, input: &[u8]) -> Result<Vec<Bytes>, FrameError> {
        let mut out = Vec::new();
        a.feed(input, |f| out.push(f)).map(|()| out)
    }

    /// A small seeded random generator, which makes failures reproducible.
    struct Lcg(u64);

    impl Lcg {
        fn below(&mut self, n: usize) -> usize {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(self.0 >> 33).unwrap() % n
        }
    }

    #[test]
    fn without_frames_bytes_are_handed_out_as_they_come() {
        let mut a = FrameAssembler::raw();
        assert_eq!(feed(&mut a, b"").unwrap(), [] as [&[u8]; 0]);
        for bytes in [&b"GET / HTTP/1.1"[..], &[0xff; 5]] {
            assert_eq!(feed(&mut a, bytes).unwrap(), [bytes]);
        }
        assert!(a.missing() == 0 && a.take_body().is_none());
    }

    #[test]
    fn many_frames_in_one_slice_come_out_in_order() {
        let mut a = FrameAssembler::new(100);
        let out = feed(&mut a, &framed(&[b"one", b"", b"three"])).unwrap();
        assert_eq!(out, [&b"one"[..], b"", b"three"]);
        assert_eq!(a.missing(), 0);
    }

    #[test]
    #[cfg(feature = "uring")]
    fn whole_frames_of_shared_bytes_are_not_copied() {
        let frames: [&[u8]; 4] = [b"one", b"two", &[3; 2000], b"four"];
        let (mut a, input, mut out) = (FrameAssembler::new(2000), Bytes::from(framed(&frames)), Vec::new());
        for part in [input.slice(..input.len() - 1), input.slice(input.len() - 1..)] {
            a.feed_shared(&part, |frame| out.push(frame)).unwrap();
        }
        assert_eq!(out, frames);
        let is_shared =
            Vec::from_iter(out.iter().map(|frame| input.as_ptr_range().contains(&frame.as_ptr())));
        assert_eq!(is_shared, [true, true, true, false]);
    }

    #[test]
    fn bytes_that_come_one_by_one_make_the_same_frames() {
        let mut a = FrameAssembler::new(100);
        let mut out = Vec::new();
        for byte in framed(&[b"one", b"", b"three"]) {
            out.extend(feed(&mut a, &[byte]).unwrap());
        }
        assert_eq!(out, [&b"one"[..], b"", b"three"]);
    }

    #[test]
    fn any_split_and_any_mix_of_feeding_and_bodies_makes_the_same_frames() {
        for seed in 0..200 {
            let mut rng = Lcg(seed);
            let frames: Vec<Vec<u8>> = (0..20)
                .map(|_| {
                    let len = if rng.below(4) == 0 { rng.below(300_000) } else { rng.below(300) };
                    (0..len).map(|i| (i * 31 + len) as u8).collect()
                })
                .collect();
            let refs: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();
            let stream = framed(&refs);
            let mut a = FrameAssembler::new(300_000);
            let mut out = Vec::new();
            let mut rest = &stream[..];
            while !rest.is_empty() {
                if a.missing() > 0 && rng.below(2) == 0 {
                    let mut body = a.take_body().unwrap();
                    let room = (body.bytes.capacity() - body.bytes.len()).min(body.missing());
                    assert!(room > 0);
                    let n = rng.below(room.min(rest.len())) + 1;
                    body.bytes.extend_from_slice(&rest[..n]);
                    rest = &rest[n..];
                    out.extend(a.put_body(body));
                } else {
                    let n = rng.below(rest.len().min(40_000)) + 1;
                    out.extend(feed(&mut a, &rest[..n]).unwrap());
                    rest = &rest[n..];
                }
            }
            assert_eq!(out, frames, "seed {seed}");
        }
    }

    #[test]
    fn small_frames_share_allocations_of_a_bounded_size() {
        let frames: Vec<&[u8]> = vec![&[5; 100]; 100];
        let out = feed(&mut FrameAssembler::new(1000), &framed(&frames)).unwrap();
        assert_eq!(out, frames);
        let (first, last) = (out[0].as_ptr() as usize, out[SHARED_BUFFER_BYTES / 104 - 1].as_ptr() as usize);
        assert_eq!(last - first, 104 * (SHARED_BUFFER_BYTES / 104 - 1), "one run");
        // The next run may lie anywhere but right behind this one, where the allocator keeps a header.
        assert_ne!(
            out[SHARED_BUFFER_BYTES / 104].as_ptr() as usize,
            first + 104 * (SHARED_BUFFER_BYTES / 104),
            "the next run"
        );
    }

    #[test]
    fn a_limit_below_the_size_of_small_frames_holds_for_runs() {
        let mut a = FrameAssembler::new(10);
        let mut out = Vec::new();
        let error = a.feed(&framed(&[b"a", b"b", &[0; 11]]), |f| out.push(f));
        assert_eq!(error, Err(FrameError::TooLarge { announced: 11, max: 10 }));
        assert_eq!(out, [&b"a"[..], b"b"]);
    }

    #[test]
    fn hostile_lengths_are_refused_again_and_again() {
        let mut a = FrameAssembler::new(1000);
        let negative = FrameError::Negative(-1);
        assert_eq!(feed(&mut a, &[0xff; 4]), Err(negative));
        assert_eq!(feed(&mut a, b"more"), Err(negative));
        let mut a = FrameAssembler::new(1000);
        assert_eq!(
            feed(&mut a, &1001_u32.to_be_bytes()),
            Err(FrameError::TooLarge { announced: 1001, max: 1000 })
        );
        let mut a = FrameAssembler::new(1000);
        assert_eq!(feed(&mut a, &framed(&[&[7; 1000]])).unwrap().len(), 1);
    }

    #[test]
    fn frames_before_a_bad_length_are_handed_out() {
        let mut a = FrameAssembler::new(10);
        let mut input = framed(&[b"good"]);
        input.extend_from_slice(&[0xff; 4]);
        let mut out = Vec::new();
        assert!(a.feed(&input, |f| out.push(f)).is_err());
        assert_eq!(out, [&b"good"[..]]);
    }

    #[test]
    fn the_buffers_that_a_frame_outgrows_add_up_to_a_third_of_it() {
        let mut body = Body { bytes: Vec::new(), len: 5 << 20, previous_len: 0, spare_bytes: 0 };
        let mut allocated = 0;
        while body.missing() > 0 {
            body.grow();
            allocated += body.bytes.capacity();
            body.bytes.resize(body.bytes.capacity(), 0);
        }
        assert!(allocated <= body.len / 3 * 4, "{allocated}");
    }

    #[test]
    fn memory_follows_the_bytes_that_came_and_not_the_announced_length() {
        let mut a = FrameAssembler::new(u32::MAX);
        feed(&mut a, &i32::MAX.to_be_bytes()).unwrap();
        let mut came = 0;
        for n in [1, 1, 70_000, 1000, 500_000, 1] {
            feed(&mut a, &vec![0; n]).unwrap();
            came += n;
            let body = a.take_body().unwrap();
            assert_eq!(body.bytes.len(), came);
            assert!(
                body.bytes.capacity() <= (came * GROWTH_FACTOR).max(INITIAL_BUFFER_BYTES),
                "{}",
                body.bytes.capacity()
            );
            assert!(body.bytes.capacity() > came);
            assert_eq!(a.put_body(body), None);
        }
    }

    #[test]
    fn a_large_frame_gets_its_whole_buffer_after_another_large_one() {
        let (mut frames, len) = (FrameAssembler::new(u32::MAX), 16 * INITIAL_BUFFER_BYTES);
        for (announced, room) in [(len, INITIAL_BUFFER_BYTES), (len, len), (16 * len, 4 * len)] {
            frames.feed(&(announced as u32).to_be_bytes(), |_| unreachable!()).unwrap();
            let mut body = frames.take_body().unwrap();
            assert_eq!(body.bytes.capacity(), room);
            body.bytes.resize(announced, 0);
            assert!(frames.put_body(body).is_some());
        }
    }
}
