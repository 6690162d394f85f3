//! The record layer of TLS 1.3 (RFC 8446, section 5) for replication streams.
//!
//! rustls copies each byte twice to send it and three times to receive it. Here a byte is copied once into its record,
//! and is decrypted where the kernel has put it. rustls still makes the handshake and derives all keys, and the bytes on
//! the wire are the same.
//!
//! Both ends are nodes, which send no session tickets and never split a KeyUpdate, so those are errors here. So is every
//! alert but `close_notify`. A bad record closes the connection without an alert.

use std::io::IoSlice;
use std::ops::Range;

use bytes::BytesMut;
use ring::aead::{self, Aad, LessSafeKey, UnboundKey};
use rustls::client::ClientConnectionData;
use rustls::crypto::cipher::{Iv, Nonce};
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{ConnectionTrafficSecrets, Error, ExtractedSecrets, InvalidMessage, SupportedCipherSuite};

const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
const PLAIN_BYTES_MAX: usize = 16 * 1024;
const SEALED_BYTES_MAX: usize = PLAIN_BYTES_MAX + 256;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
const CLOSE_NOTIFY: [u8; 2] = [1, 0];
/// A KeyUpdate that asks for none in return.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

/// What is left of a rustls connection after its handshake: it derives the next keys.
pub(super) enum KeySchedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

/// The key of one direction, and the number of the next record under it.
struct TrafficKey {
    key: LessSafeKey,
    iv: Iv,
    sequence: u64,
}

impl TrafficKey {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, Error> {
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
            _ => return Err(Error::General("the cipher is unknown".into())),
        };
        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(|_| Error::EncryptError)?;
        Ok(Self { key: LessSafeKey::new(key), iv, sequence })
    }

    fn next_nonce(&mut self) -> aead::Nonce {
        let nonce = Nonce::new(&self.iv, self.sequence);
        self.sequence = self.sequence.checked_add(1).expect("no connection lives for 2^64 records");
        aead::Nonce::assume_unique_for_key(nonce.0)
    }

    /// Appends one record. `fill` appends its plaintext.
    fn seal(&mut self, kind: u8, records: &mut BytesMut, fill: impl FnOnce(&mut BytesMut)) {
        let start = records.len();
        records.extend_from_slice(&[APPLICATION_DATA, 3, 3, 0, 0]);
        fill(records);
        records.extend_from_slice(&[kind]);
        let (header, plain) = records[start..].split_at_mut(HEADER_BYTES);
        assert!(plain.len() <= PLAIN_BYTES_MAX + 1, "the plaintext fits one record");
        header[3..].copy_from_slice(&((plain.len() + TAG_BYTES) as u16).to_be_bytes());
        let nonce = self.next_nonce();
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(&*header), plain);
        records.extend_from_slice(tag.expect("a record is far below the cipher's limit").as_ref());
    }

    /// Decrypts the `record` in `bytes` to the start of `bytes`. Returns its kind and the length of its plaintext.
    fn open(&mut self, bytes: &mut [u8], record: Range<usize>) -> Result<(u8, usize), Error> {
        let header: [u8; HEADER_BYTES] = *bytes[record.start..].first_chunk().expect("the record is whole");
        let (nonce, sealed) = (self.next_nonce(), record.start + HEADER_BYTES..);
        let plain = self.key.open_within(nonce, Aad::from(header), &mut bytes[..record.end], sealed);
        let plain = plain.map_err(|_| Error::DecryptError)?;
        match plain.iter().rposition(|&byte| byte != 0) {
            _ if plain.len() > PLAIN_BYTES_MAX + 1 => Err(Error::PeerSentOversizedRecord),
            Some(len) => Ok((plain[len], len)),
            None => Err(InvalidMessage::InvalidContentType.into()),
        }
    }
}

/// Returns the length of the record at the start of `bytes`, if it is whole.
pub(super) fn whole_record(bytes: &[u8]) -> Result<Option<usize>, Error> {
    let Some(&[.., high, low]) = bytes.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    match usize::from(u16::from_be_bytes([high, low])) {
        len if len > SEALED_BYTES_MAX => Err(Error::PeerSentOversizedRecord),
        len => Ok(Some(HEADER_BYTES + len).filter(|&len| len <= bytes.len())),
    }
}

pub(super) struct RecordLayer {
    schedule: KeySchedule,
    sending: TrafficKey,
    receiving: TrafficKey,
    /// The number of records that one key may protect.
    pub records_per_key_max: u64,
    /// Whether the other end has asked for a new key for our records.
    owes_key_update: bool,
    has_sent_close: bool,
    has_received_close: bool,
}

impl RecordLayer {
    pub fn new(secrets: ExtractedSecrets, schedule: KeySchedule) -> Result<Self, Error> {
        let suite = match &schedule {
            KeySchedule::Client(keys) => keys.negotiated_cipher_suite(),
            KeySchedule::Server(keys) => keys.negotiated_cipher_suite(),
        };
        let SupportedCipherSuite::Tls13(suite) = suite else {
            return Err(Error::General("nodes speak only TLS 1.3".into()));
        };
        Ok(Self {
            schedule,
            sending: TrafficKey::new(secrets.tx)?,
            receiving: TrafficKey::new(secrets.rx)?,
            records_per_key_max: suite.common.confidentiality_limit,
            owes_key_update: false,
            has_sent_close: false,
            has_received_close: false,
        })
    }

    /// Appends `plain` to `records`, and then a `close_notify` if `is_last`.
    pub fn seal(
        &mut self,
        plain: &[IoSlice<'_>],
        is_last: bool,
        records: &mut BytesMut,
    ) -> Result<(), Error> {
        let mut parts = plain.iter().map(|part| &**part).filter(|part| !part.is_empty());
        let mut next = parts.next().filter(|_| !self.has_sent_close);
        while next.is_some() {
            self.update_key_if_due(records)?;
            self.sending.seal(APPLICATION_DATA, records, |records| {
                let mut room = PLAIN_BYTES_MAX;
                while let Some(part) = next.filter(|_| room > 0) {
                    let (head, rest) = part.split_at(part.len().min(room));
                    records.extend_from_slice(head);
                    room -= head.len();
                    next = if rest.is_empty() { parts.next() } else { Some(rest) };
                }
            });
        }
        if is_last && !std::mem::replace(&mut self.has_sent_close, true) {
            self.sending.seal(ALERT, records, |records| records.extend_from_slice(&CLOSE_NOTIFY));
        }
        Ok(())
    }

    fn update_key_if_due(&mut self, records: &mut BytesMut) -> Result<(), Error> {
        // The last record of a key is the one that retires it.
        if std::mem::take(&mut self.owes_key_update) || self.sending.sequence + 1 >= self.records_per_key_max
        {
            self.sending.seal(HANDSHAKE, records, |records| records.extend_from_slice(&KEY_UPDATE));
            self.sending = TrafficKey::new(match &mut self.schedule {
                KeySchedule::Client(keys) => keys.update_tx_secret(),
                KeySchedule::Server(keys) => keys.update_tx_secret(),
            }?)?;
        }
        Ok(())
    }

    /// Decrypts the whole records in `bytes`. Their plaintext takes the place of the first. Returns its length, and where
    /// the bytes of an incomplete record begin.
    pub fn open(&mut self, bytes: &mut [u8]) -> Result<(usize, usize), Error> {
        let (mut written, mut read) = (0, 0);
        while !self.has_received_close
            && let Some(len) = whole_record(&bytes[read..])?
        {
            let record = read - written..read - written + len;
            let (kind, plain_len) = self.receiving.open(&mut bytes[written..], record)?;
            match (kind, &bytes[written..written + plain_len]) {
                (APPLICATION_DATA, _) => written += plain_len,
                (ALERT, [_, 0]) => self.has_received_close = true,
                (ALERT, &[_, alert]) => return Err(Error::AlertReceived(alert.into())),
                (HANDSHAKE, &[24, 0, 0, 1, request @ (0 | 1)]) => {
                    self.owes_key_update |= request == 1;
                    self.receiving = TrafficKey::new(match &mut self.schedule {
                        KeySchedule::Client(keys) => keys.update_rx_secret(),
                        KeySchedule::Server(keys) => keys.update_rx_secret(),
                    }?)?;
                }
                _ => return Err(InvalidMessage::UnexpectedMessage("after the handshake").into()),
            }
            read += len;
        }
        Ok((written, if self.has_received_close { bytes.len() } else { read }))
    }

    pub fn has_received_close(&self) -> bool {
        self.has_received_close
    }
}
