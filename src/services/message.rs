//! Commands, queries and answers as bytes, by rkyv.

use std::cell::Cell;
use std::num::NonZeroUsize;
use std::sync::LazyLock;

use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator, to_bytes_in_with_alloc};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Failure;
use rkyv::ser::allocator::{Arena, ArenaHandle};
use rkyv::util::AlignedVec;
use rkyv::validation::Validator;
use rkyv::validation::archive::ArchiveValidator;
use rkyv::validation::shared::SharedValidator;
use rkyv::{Archive, Archived, Deserialize, Serialize};

/// The largest command or query that every service takes, in bytes.
pub const BYTES_MAX: usize = 512 << 10;
/// The largest one, if the service's topic takes batches of twice that size.
pub const LARGE_BYTES_MAX: usize = 8 << 20;
/// The largest answer or push.
pub(crate) const REPLY_BYTES_MAX: usize = 8 << 20;
/// How deeply a message may nest. The check recurses, so a client could overflow the stack without a limit.
const DEPTH_MAX: Option<NonZeroUsize> = NonZeroUsize::new(64);

thread_local! {
    static ARENA: Cell<Option<Arena>> = const { Cell::new(None) };
}

/// A command, query or answer: any type that derives `rkyv::Archive` and `rkyv::Serialize`. `Vec<u8>` is one, for a
/// format of your own.
pub trait Message: Archive {
    /// Replaces the content of `buffer`.
    #[doc(hidden)]
    fn encode(&self, buffer: &mut AlignedVec);

    /// Checks `bytes`, and reads them where they are. Only bytes that are not aligned are copied, to `buffer`.
    #[doc(hidden)]
    fn view<'a>(bytes: &'a [u8], buffer: &'a mut AlignedVec) -> Option<&'a Self::Archived>;
}

impl<T> Message for T
where
    T: Archive + for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Failure>>,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Failure>>,
{
    fn encode(&self, buffer: &mut AlignedVec) {
        buffer.clear();
        // rkyv's own arena panics on a thread that is ending.
        let mut arena = ARENA.try_with(Cell::take).ok().flatten().unwrap_or_default();
        let written = to_bytes_in_with_alloc::<_, _, Failure>(self, std::mem::take(buffer), arena.acquire());
        arena.shrink();
        let _ = ARENA.try_with(|kept| kept.set(Some(arena)));
        *buffer = written.expect("rkyv can serialize the message");
    }

    fn view<'a>(mut bytes: &'a [u8], buffer: &'a mut AlignedVec) -> Option<&'a Self::Archived> {
        if !bytes.as_ptr().addr().is_multiple_of(<AlignedVec>::ALIGNMENT) {
            buffer.clear();
            buffer.extend_from_slice(bytes);
            bytes = buffer.as_slice();
        }
        let mut checks =
            Validator::new(ArchiveValidator::with_max_depth(bytes, DEPTH_MAX), SharedValidator::new());
        rkyv::api::access_with_context::<_, _, Failure>(bytes, &mut checks).ok()
    }
}

/// An answer: a [`Message`] that also derives `rkyv::Deserialize`, so that the caller gets a value of its own.
pub trait Reply: Message + Sized {
    #[doc(hidden)]
    fn decode(bytes: &[u8], buffer: &mut AlignedVec) -> Option<Self>;
}

impl<T: Message> Reply for T
where
    T::Archived: Deserialize<T, HighDeserializer<Failure>>,
{
    fn decode(bytes: &[u8], buffer: &mut AlignedVec) -> Option<Self> {
        rkyv::deserialize::<T, Failure>(T::view(bytes, buffer)?).ok()
    }
}

const BIG_ENDIAN: u8 = 1 << 4;
const UNALIGNED: u8 = 1 << 5;

/// Returns the format in which this program's rkyv writes. Any crate of the program can change it with a feature.
pub fn format() -> u8 {
    static IS_BIG: LazyLock<bool> = LazyLock::new(|| {
        let mut bytes = AlignedVec::new();
        1u16.encode(&mut bytes);
        bytes[0] == 0
    });
    size_of::<Archived<usize>>() as u8
        | if *IS_BIG { BIG_ENDIAN } else { 0 }
        | if align_of::<Archived<u32>>() == 1 { UNALIGNED } else { 0 }
}

/// Whether any program's rkyv can have this format.
pub(crate) fn is_format(byte: u8) -> bool {
    matches!(byte & !(BIG_ENDIAN | UNALIGNED), 2 | 4 | 8)
}

/// Fails with words if `whose` bytes have another format than this program's.
pub fn check_format(whose: &str, theirs: u8) -> Result<(), String> {
    let features = |format: u8| {
        let order = if format & BIG_ENDIAN == 0 { "little_endian" } else { "big_endian" };
        let alignment = if format & UNALIGNED == 0 { "aligned" } else { "unaligned" };
        format!("{order}, {alignment}, pointer_width_{}", u32::from(format & 15) * 8)
    };
    if theirs == format() {
        return Ok(());
    }
    Err(format!(
        "{whose} has rkyv's format ({}), and this node's program has ({}); build both with the same features of rkyv, \
         which `cargo tree -e features -i rkyv` shows",
        features(theirs),
        features(format())
    ))
}
