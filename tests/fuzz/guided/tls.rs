//! The TLS record layer between nodes. An input is a byte that picks the side and the cipher, and then the steps of
//! the other end. That end has the keys, so any record can be authentic.

#![no_main]

mod recording;
#[expect(unused, reason = "the target needs a part of the module")]
#[path = "../../../shards/src/reactor/tls/mod.rs"]
mod tls;

use std::io::IoSlice;

use bytes::BytesMut;
use highwater_guided_fuzz::{bit, damage, steps, within};
// `tls` looks for these here.
use highwater_shards::{front, sort};
use ring::{aead, hmac};
use rustls::CipherSuite;

use recording::{RECORDINGS, Recording, split};

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
const PLAIN_BYTES_MAX: usize = 16 << 10;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [pick, input @ ..] = input else { return };
    let Recording { settings, suite, records, secrets } = &RECORDINGS[usize::from(*pick) % RECORDINGS.len()];
    let [handshake_key, their_key, our_key] =
        secrets.clone().map(|secret| Key { suite: *suite, secret, sequence: 0 });
    let session = settings.begin_with_peer().unwrap();
    let (wire, expected, received, is_disturbed, end) = Default::default();
    let mut stream = Stream {
        session,
        handshake: records,
        handshake_key,
        their_key,
        our_key,
        wire,
        expected,
        received,
        is_disturbed,
        end,
    };
    within(2 << 20, || {
        let outcome = steps(input).try_for_each(|(options, content)| stream.step(options, content));
        let end = outcome.and_then(|()| stream.deliver(&[])).err();
        assert!(stream.expected.starts_with(&stream.received), "the plaintext is not what was sent");
        if !stream.is_disturbed {
            assert_eq!(end, stream.end);
            assert_eq!(stream.session.is_handshaking(), !stream.handshake.is_empty());
            assert!(end == Some(End::Failed) || stream.received == stream.expected, "plaintext is missing");
        }
        stream.session.encrypt(&[], true, &mut BytesMut::new());
    });
});

#[derive(Clone, Copy, PartialEq, Debug)]
enum End {
    Closed,
    Failed,
}

struct Stream {
    session: Box<dyn tls::TlsSession>,
    /// The records of the handshake that the other end has not sent yet.
    handshake: &'static [Vec<u8>],
    handshake_key: Key,
    their_key: Key,
    our_key: Key,
    /// What the other end has sent, and the session has not got yet.
    wire: Vec<u8>,
    expected: Vec<u8>,
    received: Vec<u8>,
    /// Whether bytes were sent whose effect is not predicted.
    is_disturbed: bool,
    /// How the authentic records must end the session.
    end: Option<End>,
}

impl Stream {
    fn step(&mut self, options: u8, content: &[u8]) -> Result<(), End> {
        // A short input can then fill a record, with data or with padding.
        let fill = |index, byte| vec![byte; if bit(options, index) { PLAIN_BYTES_MAX - 8 } else { 0 }];
        match options % 8 {
            0 => self.play(self.handshake.len()),
            1 => self.play(self.handshake.len().min(1)),
            2 | 3 => self.seal(&[&fill(3, 1), content, &fill(4, 0)].concat()),
            4 => {
                self.is_disturbed = true;
                self.wire.extend(content);
            }
            5 => {
                self.is_disturbed = true;
                damage(&mut self.wire, content);
            }
            6 => self.deliver(content)?,
            _ => self.send(&[&fill(3, 1), content, &fill(4, 0)]),
        }
        Ok(())
    }

    fn play(&mut self, count: usize) {
        for record in self.handshake.split_off(..count).unwrap() {
            self.handshake_key.sequence += u64::from(record[0] == DATA);
            self.wire.extend(record);
        }
    }

    /// Sends an authentic record. `inner` has its content, its type and its padding.
    fn seal(&mut self, inner: &[u8]) {
        if !self.handshake.is_empty() {
            self.is_disturbed = true;
            return self.wire.extend(self.handshake_key.seal(inner));
        }
        self.wire.extend(self.their_key.seal(inner));
        match &inner[..inner.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1)] {
            _ if self.end.is_some() => {}
            _ if inner.len() > PLAIN_BYTES_MAX + 1 => self.end = Some(End::Failed),
            [data @ .., DATA] => self.expected.extend(data),
            [24, 0, 0, 1, 0 | 1, HANDSHAKE] => self.their_key.update(),
            [_, 0, ALERT] => self.end = Some(End::Closed),
            _ => self.end = Some(End::Failed),
        }
    }

    /// Hands the wire to the session. Each of the `cuts` gives the length of a piece, and the way to decrypt it.
    fn deliver(&mut self, cuts: &[u8]) -> Result<(), End> {
        let wire = std::mem::take(&mut self.wire);
        let mut rest = &wire[..];
        let pieces = cuts.iter().take(16).map(|cut| (usize::from(cut / 3), usize::from(cut % 3)));
        for (len, way) in pieces.chain([(usize::MAX, cuts.len() % 3)]) {
            let piece = rest.split_off(..len.min(rest.len())).unwrap();
            let mut own = BytesMut::from(piece);
            let has_closed = if way == 0
                && let Some(result) = self.session.decrypt_within(&mut own)
            {
                result.inspect(|_| self.received.extend_from_slice(&own))
            } else if way == 1 {
                let from = self.received.len();
                self.received.extend([&self.session.take_partial_record().unwrap(), piece].concat());
                self.session.decrypt_in_place(&mut self.received, from)
            } else {
                self.session.decrypt(piece, &mut |plain| self.received.extend(plain))
            };
            if has_closed.map_err(|_| End::Failed)? {
                return Err(End::Closed);
            }
        }
        Ok(())
    }

    /// Has the session send `parts`, and reads them as the other end.
    fn send(&mut self, parts: &[&[u8]; 3]) {
        assert!(self.session.encrypt(&[], false, &mut BytesMut::new()));
        let (mut records, mut plain) = (BytesMut::new(), Vec::new());
        let is_taken = self.session.encrypt(&parts.map(IoSlice::new), false, &mut records);
        assert_eq!(is_taken, !self.session.is_handshaking());
        for record in split(&records) {
            match &self.our_key.open(record)[..] {
                [data @ .., DATA] if data.len() <= PLAIN_BYTES_MAX => plain.extend_from_slice(data),
                [24, 0, 0, 1, 0, HANDSHAKE] => self.our_key.update(),
                inner => panic!("the session has sent {inner:?}"),
            }
        }
        assert_eq!(plain, if is_taken { parts.concat() } else { Vec::new() });
    }
}

/// The key of one direction (RFC 8446, sections 5 and 7). It shares no code with the session.
struct Key {
    suite: CipherSuite,
    secret: Vec<u8>,
    sequence: u64,
}

impl Key {
    fn expand(&self, label: &[u8], len: usize) -> Vec<u8> {
        let hash = if self.secret.len() == 48 { hmac::HMAC_SHA384 } else { hmac::HMAC_SHA256 };
        let info = [&[0, len as u8, 6 + label.len() as u8][..], b"tls13 ", label, &[0, 1]].concat();
        hmac::sign(&hmac::Key::new(hash, &self.secret), &info).as_ref()[..len].to_vec()
    }

    fn update(&mut self) {
        (self.secret, self.sequence) = (self.expand(b"traffic upd", self.secret.len()), 0);
    }

    fn next(&mut self) -> (aead::LessSafeKey, aead::Nonce) {
        let cipher = match self.suite {
            CipherSuite::TLS13_AES_128_GCM_SHA256 => &aead::AES_128_GCM,
            CipherSuite::TLS13_AES_256_GCM_SHA384 => &aead::AES_256_GCM,
            _ => &aead::CHACHA20_POLY1305,
        };
        let key = aead::UnboundKey::new(cipher, &self.expand(b"key", cipher.key_len())).unwrap();
        let mut nonce = self.expand(b"iv", 12);
        nonce[4..].iter_mut().zip(self.sequence.to_be_bytes()).for_each(|(byte, bits)| *byte ^= bits);
        self.sequence += 1;
        (aead::LessSafeKey::new(key), aead::Nonce::try_assume_unique_for_key(&nonce).unwrap())
    }

    fn seal(&mut self, inner: &[u8]) -> Vec<u8> {
        let [high, low] = u16::try_from(inner.len() + 16).unwrap().to_be_bytes();
        let ((key, nonce), header, mut sealed) = (self.next(), [DATA, 3, 3, high, low], inner.to_vec());
        key.seal_in_place_append_tag(nonce, aead::Aad::from(header), &mut sealed).unwrap();
        [&header[..], &sealed].concat()
    }

    fn open(&mut self, record: &[u8]) -> Vec<u8> {
        let ((key, nonce), (header, sealed)) = (self.next(), record.split_at(5));
        key.open_in_place(nonce, aead::Aad::from(header), &mut sealed.to_vec()).unwrap().to_vec()
    }
}
