//! Tests of datagram encryption, including clusters in which some members cannot encrypt.

use super::Encryption::{Off, On, Required};
use super::*;
use crate::auth::DatagramRecipient;
use crate::identity::GossipId;

const METADATA: &[u8] = b"confidential metadata";

/// Returns a test network with one member for each encryption setting in `settings`. All members have tried to join
/// through the first member.
fn joined(settings: &[Option<Encryption>]) -> Net {
    let mut net = Net::new(settings.len());
    for (node, setting) in settings.iter().enumerate() {
        let keys = setting.map_or_else(keys, |setting| keys().with_encryption(setting));
        let config = SwimConfig { metadata: METADATA.into(), ..config(node) };
        net.nodes[node] = Some(Membership::new(config, keys, &entropy(node, 1), Instant::ZERO).unwrap());
        net.feed(node, Input::Join { seeds: vec![addr(0)] });
    }
    net.run(Duration::from_secs(3));
    net
}

fn shows_metadata(net: &Net) -> bool {
    net.record.iter().any(|sent| sent.bytes.windows(METADATA.len()).any(|bytes| bytes == METADATA))
}

#[test]
fn nothing_is_readable_from_the_first_join_on() {
    let mut net = joined(&[Some(On), Some(Required), Some(Off)]);
    assert!((0..3).all(|node| net.node(node).live_count() == 3));
    assert!(!shows_metadata(&net));
    assert!(shows_metadata(&joined(&[Some(Off); 3])));
}

#[test]
fn members_encrypt_pair_by_pair_beside_one_that_cannot() {
    let mut net = joined(&[None, Some(On), Some(On)]);
    assert!((0..3).all(|node| net.node(node).live_count() == 3) && net.deaths() == 0);
    for sent in net.record.iter().filter(|sent| sent.bytes[0] != auth::TO_ANY) {
        assert_eq!(sent.bytes[0] == auth::TO_ONE, [sent.from, sent.to].contains(&addr(0)), "{sent:?}");
    }
}

#[test]
fn a_member_that_requires_encryption_ignores_one_that_cannot() {
    for settings in [[None, Some(Required)], [Some(Required), None]] {
        let mut net = joined(&settings);
        assert!((0..2).all(|node| net.node(node).live_count() == 1) && !shows_metadata(&net));
    }
}

#[test]
fn altered_and_replayed_datagrams_get_no_reply() {
    let mut net = joined(&[Some(On); 2]);
    let (last, sent_before) = (net.delivered.last().unwrap().clone(), net.record.len());
    let rejected = |net: &mut Net, why: Reject| -> u64 {
        (0..2).map(|node| net.node(node).stats().rejected[why as usize]).sum()
    };
    net.deliver(&last);
    assert_eq!(rejected(&mut net, Reject::Replay), 1);
    for at in 2..last.bytes.len() {
        let mut altered = last.clone();
        altered.bytes[at] ^= 1;
        net.deliver(&altered);
    }
    assert_eq!(rejected(&mut net, Reject::Tag), last.bytes.len() as u64 - 2);
    assert_eq!(net.record.len(), sent_before);
}

fn sealed(body: &[u8]) -> Vec<u8> {
    let mut datagram = Vec::new();
    auth::begin(&mut datagram);
    datagram.extend_from_slice(body);
    let to = DatagramRecipient::One { id: GossipId(3), boot: 0xe7c3_5b00_0000_0004, number: 5 };
    auth::seal(&keys().with_encryption(On), GossipId(1), 2, to, &mut datagram);
    datagram
}

#[test]
fn a_repeated_sequence_number_does_not_repeat_the_key_stream() {
    assert_ne!(sealed(b"one")[..auth::HEADER_BYTES], sealed(b"two")[..auth::HEADER_BYTES]);
}

/// Checks the wire format of an encrypted datagram against fixed bytes. These bytes were computed independently, with
/// Python's `hmac` and `openssl enc`.
#[test]
fn an_encrypted_datagram_stays_as_it_is_on_the_wire() {
    let hex: Vec<String> = sealed(b"body").iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        hex.concat(),
        "1301ce68b8acc07798e2e4150d94984cc92012c839917f0da4078b4ff23a2d65eaa9602d4db828939faa87e14d8b"
    );
}
