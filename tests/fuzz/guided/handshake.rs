//! The handshake between nodes. An input has a byte of settings, one with what the metadata knows, and the other
//! end's hello, its code, and the damage to its MACs. That end knows the secret, so any hello can be authentic.

#![no_main]

#[expect(unused, reason = "the target needs a part of the module")]
#[path = "../../../src/net/auth/mod.rs"]
mod auth;

use highwater_guided_fuzz::{bit, within};
use highwater_metadata::image::Incarnation;
use highwater_shards::ids::{NodeId, ShardId};
use ring::hmac;

use auth::*;

const SECRET: &[u8] = b"the secret of this cluster";
const NONCE: &[u8; NONCE_LEN] = &[7; NONCE_LEN];

struct Case<'a> {
    secret: Secret,
    me: PeerIdentity,
    offer: TransportOffer,
    known: KnownPeer,
    is_quic: bool,
    hello: &'a [u8; HELLO_LEN],
    code: &'a [u8; 4],
    /// The bits to flip in the proof, and then in the tag.
    flips: [u8; PROOF_LEN + session::TAG_LEN],
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((&[settings, knows], input)) = input.split_first_chunk() else { return };
    let Some((hello, input)) = input.split_first_chunk() else { return };
    let Some((code, edits)) = input.split_first_chunk() else { return };
    let cluster = ClusterId::from_text(&[b'A'; 22]).filter(|_| !bit(knows, 2));
    let me = PeerIdentity {
        node: NodeId(1),
        disk: DiskId(1),
        cluster,
        incarnation: Incarnation(1),
        version: VERSION,
    };
    let encryption =
        [Encryption::Off, Encryption::On, Encryption::Required].get(usize::from(settings >> 6)).copied();
    let offer = TransportOffer { encryption, has_certificate: bit(settings, 3), ..TransportOffer::default() };
    let known = KnownPeer {
        disk: bit(knows, 0).then_some(DiskId(2)),
        registered: bit(knows, 1).then_some(Incarnation(2)),
    };
    let (secret, is_quic) = (Secret::new(SECRET).unwrap(), bit(settings, 2));
    let mut case = Case { secret, me, offer, known, is_quic, hello, code, flips: [0; _] };
    highwater_guided_fuzz::damage(&mut case.flips, edits);
    let purposes = [Purpose::Calls, Purpose::Kafka, Purpose::Stream { from: ShardId(0), to: ShardId(1) }];
    let outcome = match purposes.get(usize::from(settings % 4)) {
        Some(&purpose) => case.dial(purpose),
        None => case.accept(),
    };
    if let Some(outcome) = outcome {
        case.check(&outcome);
    }
});

fn mac(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &parts.concat()).as_ref().try_into().unwrap()
}

/// Returns the dialer's last message. `transcript` has both hellos and both proofs.
fn open_message(transcript: [&[u8]; 4], code: &[u8]) -> [u8; OPEN_LEN] {
    let root = mac(SECRET, &[b"highwater peers: session", &transcript.concat()]);
    let tag = mac(&mac(&root, &[b"highwater peers: from d "]), &[&[0; 8], code]);
    *[code, &tag].concat().first_chunk().unwrap()
}

/// Returns whether `bytes` have stayed as they were.
fn flip(bytes: &mut [u8], flips: &[u8]) -> bool {
    bytes.iter_mut().zip(flips).for_each(|(byte, bits)| *byte ^= bits);
    flips[..bytes.len()].iter().all(|bits| *bits == 0)
}

/// A stranger must cost no memory.
fn memory_for(is_authentic: bool) -> usize {
    if is_authentic { 4096 } else { 0 }
}

impl Case<'_> {
    fn accept(&self) -> Option<HandshakeOutcome> {
        let acceptor = within(0, || Acceptor::new(&self.me, self.hello, NONCE)).ok()?.offering(self.offer);
        let mut proof = match self.is_quic {
            true => mac(SECRET, &[b"highwater quic: dialer  ", self.hello]),
            false => mac(SECRET, &[b"highwater peers: dialer ", self.hello, acceptor.hello()]),
        };
        let is_authentic = flip(&mut proof, &self.flips);
        let judge = if self.is_quic { Acceptor::verdict_over_quic } else { Acceptor::verdict };
        let judged = within(memory_for(is_authentic), || {
            judge(&acceptor, &self.secret, &proof, &|_| self.known, None)
        });
        assert_eq!(judged.is_ok(), is_authentic);
        let (mut outcome, verdict) = judged.ok()?;
        assert_eq!((acceptor.purpose(), acceptor.cluster()), (outcome.purpose, outcome.peer.cluster));
        assert_eq!(verdict[0] == 0, outcome.refusal.is_none());
        let mut open = open_message([self.hello, acceptor.hello(), &proof, &verdict[4..]], self.code);
        let is_authentic = flip(&mut open[4..], &self.flips[PROOF_LEN..]);
        assert_eq!(outcome.opened(&open).is_ok(), is_authentic);
        is_authentic.then_some(outcome)
    }

    fn dial(&self, purpose: Purpose) -> Option<HandshakeOutcome> {
        let mut dialer = Dialer::new(self.me, Some(NodeId(2)), purpose, NONCE).offering(self.offer);
        let own = *dialer.hello();
        let proof = within(0, || match self.is_quic {
            true => dialer.read_peer_hello(self.hello).map(|()| dialer.prove_over_quic(&self.secret)),
            false => dialer.prove(&self.secret, self.hello),
        });
        let proof = proof.ok()?;
        let mut answer = mac(SECRET, &[b"highwater peers: accept ", &own, self.hello, &proof, self.code]);
        let is_authentic = flip(&mut answer, &self.flips);
        let verdict = [&self.code[..], &answer].concat().try_into().unwrap();
        let finished =
            within(memory_for(is_authentic), || dialer.finish(&self.secret, &verdict, &|_| self.known));
        assert_eq!(finished.is_ok(), is_authentic);
        let (outcome, open) = finished.ok()?;
        assert_eq!(open, open_message([&own, self.hello, &proof, &answer], &open[..4]));
        assert!(outcome.refusal.is_some() || outcome.peer.node == NodeId(2));
        Some(outcome)
    }

    fn check(&self, outcome: &HandshakeOutcome) {
        let peer = outcome.peer;
        let again = *Dialer::new(peer, None, outcome.purpose, NONCE).hello();
        let identity_end = if peer.cluster.is_some() { 70 } else { 48 };
        for field in [0..10, 12..16, 24..identity_end] {
            assert_eq!(again[field.clone()], self.hello[field]);
        }
        if outcome.why().is_some() {
            return;
        }
        assert_eq!(self.code[0], 0, "the other end has refused");
        assert!(self.known.disk.is_none_or(|disk| disk == peer.disk));
        assert!(self.me.cluster.zip(peer.cluster).is_none_or(|(own, other)| own == other));
        assert!(outcome.purpose == Purpose::Calls || self.me.cluster.and(peer.cluster).is_some());
        if let Purpose::Stream { .. } = outcome.purpose {
            assert_eq!(self.known.registered, Some(peer.incarnation));
        }
        if self.offer.encryption == Some(Encryption::Required) {
            let credential = outcome.params.tls.expect("encryption is required");
            assert_eq!(credential == TlsCredential::Certificate, self.offer.has_certificate);
        }
    }
}
