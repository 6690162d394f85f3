//! The subscriptions and assignments that Kafka consumers embed in classic-protocol messages.
//!
//! This module is pure. New versions append fields, so a payload that ends early is from an older version.

use bytes::{Buf, BufMut, Bytes};

use super::offsets::{get_text, put_text};

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::PartitionsByTopicName as Named;

/// A list of `(topic name, partition indexes)` pairs.
pub type PartitionsByTopicName = Vec<(String, Vec<i32>)>;

/// A consumer's metadata in JoinGroup (Kafka's `ConsumerProtocolSubscription`).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Subscription {
    version: u16,
    /// The names of the topics that the member subscribes to.
    pub topics: Vec<String>,
    /// The partitions that the member owned when it joined. The list is empty with an eager assignor, because the
    /// member then revokes all partitions before it joins.
    pub owned: PartitionsByTopicName,
    /// The consumer's `client.rack`; `None` if it is unset or the subscription's version is below 3.
    pub rack: Option<String>,
}

/// A consumer's assignment in SyncGroup (Kafka's `ConsumerProtocolAssignment`).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Assignment {
    /// The partitions assigned to the member, by topic name.
    pub partitions: PartitionsByTopicName,
    /// Whether the client-side assignor attached user data.
    pub has_user_data: bool,
}

pub(super) fn get_many<T>(bytes: &mut &[u8], get: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    let count = bytes.try_get_i32().ok()?;
    (0..count).map(|_| get(bytes)).collect()
}

fn get_partitions(bytes: &mut &[u8]) -> Option<(String, Vec<i32>)> {
    Some((get_text(bytes)?, get_many(bytes, |bytes| bytes.try_get_i32().ok())?))
}

/// Skips the user data of the client-side assignor, and returns the data's length.
fn skip_user_data(bytes: &mut &[u8]) -> Option<usize> {
    let len = usize::try_from(bytes.try_get_i32().ok()?).unwrap_or(0);
    *bytes = bytes.get(len..)?;
    Some(len)
}

impl Subscription {
    /// Decodes a subscription. Returns `None` if the bytes do not follow the consumer protocol.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let version = bytes.try_get_u16().ok()?;
        let topics = get_many(&mut bytes, get_text)?;
        let mut subscription = Self { version, topics, ..Self::default() };
        if bytes.is_empty() {
            return Some(subscription);
        }
        skip_user_data(&mut bytes)?;
        if version >= 1 && !bytes.is_empty() {
            subscription.owned = get_many(&mut bytes, get_partitions)?;
        }
        if version >= 2 && !bytes.is_empty() {
            // The generation in which it had them.
            bytes.try_get_i32().ok()?;
        }
        if version >= 3 && bytes.first().is_some_and(|byte| *byte < 0x80) {
            subscription.rack = Some(get_text(&mut bytes)?);
        }
        Some(subscription)
    }
}

impl Assignment {
    /// Decodes an assignment; empty bytes mean no partitions. Returns `None` if the bytes are malformed.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        bytes.try_get_u16().ok()?;
        let partitions = get_many(&mut bytes, get_partitions)?;
        let has_user_data = !bytes.is_empty() && skip_user_data(&mut bytes)? > 0;
        Some(Self { partitions, has_user_data })
    }
}

/// Encodes a member's assignment, in the same format version as the member's `subscription`.
pub fn encode_assignment(subscription: &Subscription, partitions: &PartitionsByTopicName) -> Bytes {
    let mut out = Vec::new();
    out.put_u16(subscription.version);
    out.put_i32(i32::try_from(partitions.len()).unwrap_or(i32::MAX));
    for (topic, indexes) in partitions {
        put_text(&mut out, topic);
        out.put_i32(i32::try_from(indexes.len()).unwrap_or(i32::MAX));
        indexes.iter().for_each(|index| out.put_i32(*index));
    }
    // No data of an assignor.
    out.put_i32(-1);
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_of_all_versions_are_read() {
        let topics = vec!["a".to_owned(), "bc".to_owned()];
        let begin = |version: &[u8]| [version, b"\0\0\0\x02\0\x01a\0\x02bc\xff\xff\xff\xff"].concat();
        let mut expected = Subscription { topics, ..Subscription::default() };
        assert_eq!(Subscription::decode(&begin(b"\0\0")), Some(expected.clone()));
        let owned = b"\0\0\0\x01\0\x01a\0\0\0\x02\0\0\0\x05\0\0\0\x07";
        (expected.version, expected.owned) = (1, vec![("a".to_owned(), vec![5, 7])]);
        assert_eq!(Subscription::decode(&[&begin(b"\0\x01"), &owned[..]].concat()), Some(expected.clone()));
        (expected.version, expected.rack) = (3, Some("r1".to_owned()));
        let last = [&begin(b"\0\x03"), &owned[..], b"\0\0\0\x09\0\x02r1"].concat();
        assert_eq!(Subscription::decode(&last), Some(expected.clone()));
        let without_rack = [&begin(b"\0\x03"), &owned[..], b"\0\0\0\x09\xff\xff"].concat();
        expected.rack = None;
        assert_eq!(Subscription::decode(&without_rack), Some(expected));
        assert_eq!(Subscription::decode(b"\0\x01\x7f\xff\xff\xff"), None);
        assert_eq!(Subscription::decode(b"topics of another protocol"), None);
    }

    #[test]
    fn an_assignment_comes_back_as_it_went_in() {
        let partitions = vec![("a".to_owned(), vec![0, 3]), ("b".to_owned(), vec![1])];
        let encoded = encode_assignment(&Subscription::default(), &partitions);
        let decoded = Assignment::decode(&encoded).unwrap();
        assert_eq!(decoded, Assignment { partitions, has_user_data: false });
        let with_data = [&encoded[..encoded.len() - 4], b"\0\0\0\x01x"].concat();
        assert!(Assignment::decode(&with_data).unwrap().has_user_data);
        assert_eq!(Assignment::decode(b""), Some(Assignment::default()));
        assert_eq!(Assignment::decode(b"share"), None);
    }
}
