//! The benchmark client's implementation of the Kafka protocol. Setup and lookup requests use the `kafka_protocol`
//! crate. Produce and Fetch have dedicated encoders and decoders, because these requests are the measured load.

pub mod audit;
pub mod batch;
pub mod client;
pub mod describe;
pub mod fetch;
pub mod produce;
pub mod stamp;
pub mod values;

use kafka_protocol::ResponseError;

/// Returns the name of an error code, such as `NOT_LEADER_OR_FOLLOWER (6)`, or only the number
/// if Kafka has no such code.
pub fn error_name(code: i16) -> String {
    match ResponseError::try_from_code(code) {
        Some(error) if !matches!(error, ResponseError::Unknown(_)) => {
            let debug = format!("{error:?}");
            let mut name = String::with_capacity(debug.len() + 8);
            for (i, c) in debug.chars().enumerate() {
                if i > 0 && c.is_ascii_uppercase() {
                    name.push('_');
                }
                name.push(c.to_ascii_uppercase());
            }
            format!("{name} ({code})")
        }
        _ => format!("error {code}"),
    }
}

/// What the client does after an answer with a given error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorAction {
    Success,
    Retry,
    /// Look up the partition's leader again, then retry.
    Moved,
    Refuse,
}

pub fn judge(code: i16, is_idempotent: bool) -> ErrorAction {
    match code {
        0 => ErrorAction::Success,
        // Duplicate sequence number: the batch is in the log already, so the retry has succeeded.
        46 if is_idempotent => ErrorAction::Success,
        // Sequence number out of order: an earlier batch was refused. The order is right again once
        // that batch has been retried.
        45 if is_idempotent => ErrorAction::Retry,
        // Unknown topic or partition, leader not available, not the leader, listener not found, fenced leader epoch,
        // unknown leader epoch, unknown topic id.
        3 | 5 | 6 | 72 | 74 | 75 | 100 => ErrorAction::Moved,
        // Timeout, broker or replica not available, network error, coordinator loading or not available, not enough
        // replicas (before or after the append), storage error, offset not available, throttling.
        7 | 8 | 9 | 13 | 14 | 15 | 19 | 20 | 56 | 78 | 89 => ErrorAction::Retry,
        _ => ErrorAction::Refuse,
    }
}

/// Reads the big-endian fields of an answer in order. Its methods return `None` if too few bytes are left.
pub struct ResponseCursor<'a> {
    bytes: &'a [u8],
}

impl<'a> ResponseCursor<'a> {
    pub fn new(bytes: &'a [u8]) -> ResponseCursor<'a> {
        ResponseCursor { bytes }
    }

    pub fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.bytes.split_at_checked(count)?;
        self.bytes = rest;
        Some(taken)
    }

    pub fn i16(&mut self) -> Option<i16> {
        Some(i16::from_be_bytes(self.take(2)?.try_into().expect("two bytes")))
    }

    pub fn i32(&mut self) -> Option<i32> {
        Some(i32::from_be_bytes(self.take(4)?.try_into().expect("four bytes")))
    }

    pub fn i64(&mut self) -> Option<i64> {
        Some(i64::from_be_bytes(self.take(8)?.try_into().expect("eight bytes")))
    }

    /// Reads a string in the classic encoding: two bytes of length, then the text. A null
    /// string is read as an empty one.
    pub fn string(&mut self) -> Option<&'a [u8]> {
        let length = self.i16()?;
        self.take(usize::try_from(length).unwrap_or(0))
    }

    /// Reads the length of an array, which is 0 for a null array. Returns `None` if the remaining bytes cannot hold
    /// that many items of at least `item_bytes_min` bytes.
    pub fn array(&mut self, item_bytes_min: usize) -> Option<usize> {
        let length = usize::try_from(self.i32()?).unwrap_or(0);
        (length.checked_mul(item_bytes_min)? <= self.bytes.len()).then_some(length)
    }
}

/// Returns the size of the answer at the start of `bytes`, including its length prefix, or
/// `None` while it is incomplete.
pub fn whole_frame(bytes: &[u8]) -> Result<Option<usize>, crate::load::LoadWireError> {
    let Some(prefix) = bytes.first_chunk::<4>() else { return Ok(None) };
    let length = i32::from_be_bytes(*prefix);
    if length < 4 {
        return Err(crate::load::LoadWireError::Malformed("its length is less than a header"));
    }
    let total = length as usize + 4;
    if total > crate::load::io::INBOX_BYTES_MAX {
        return Err(crate::load::LoadWireError::TooLarge(total));
    }
    Ok((bytes.len() >= total).then_some(total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_have_their_kafka_names() {
        assert_eq!(error_name(6), "NOT_LEADER_OR_FOLLOWER (6)");
        assert_eq!(error_name(19), "NOT_ENOUGH_REPLICAS (19)");
        assert_eq!(error_name(12345), "error 12345");
    }

    #[test]
    fn a_hostile_array_length_is_refused() {
        let bytes = i32::MAX.to_be_bytes();
        assert_eq!(ResponseCursor::new(&bytes).array(1), None);
        assert!(whole_frame(&i32::MAX.to_be_bytes()).is_err());
        assert!(whole_frame(&(-1i32).to_be_bytes()).is_err());
        assert_eq!(whole_frame(&[0, 0, 0, 4, 0]).unwrap(), None);
    }
}
