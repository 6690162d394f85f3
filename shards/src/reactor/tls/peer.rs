//! The TLS session of a replication stream: a handshake on the unbuffered API of rustls, and then a [`RecordLayer`].

use std::io::IoSlice;
use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::BytesMut;
use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, InsufficientSizeError, UnbufferedStatus};
use rustls::{AlertDescription, CommonState, Error};

use super::records::{KeySchedule, RecordLayer, whole_record};
use super::session::explain;
use super::{ListenerTls, Tls, TlsSession};
use crate::front::VerifiedCertificate;

pub(super) struct PeerSession {
    /// `None` once the handshake is over, or has failed for good.
    handshake: Option<Box<PeerHandshake>>,
    records: Option<RecordLayer>,
    /// The start of a record whose end has not arrived.
    partial: Vec<u8>,
    /// Records of the handshake that wait to be sent.
    outgoing: Vec<u8>,
}

struct PeerHandshake {
    side: HandshakeSide,
    /// The records that rustls still needs.
    incoming: Vec<u8>,
}

enum HandshakeSide {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

impl PeerHandshake {
    fn state(&self) -> &CommonState {
        match &self.side {
            HandshakeSide::Client(connection) => connection,
            HandshakeSide::Server(connection) => connection,
        }
    }

    /// Processes `incoming` until rustls waits for more. After a failure, `outgoing` has the alert.
    fn advance(&mut self, outgoing: &mut Vec<u8>) -> Result<(), Error> {
        let mut outcome = Ok(true);
        while outcome == Ok(true) || (outcome.is_err() && self.state().wants_write()) {
            let (discard, step) = match &mut self.side {
                HandshakeSide::Client(it) => take_step(it.process_tls_records(&mut self.incoming), outgoing),
                HandshakeSide::Server(it) => take_step(it.process_tls_records(&mut self.incoming), outgoing),
            };
            self.incoming.drain(..discard);
            outcome = outcome.and(step);
        }
        outcome.map(drop)
    }

    fn into_records(self) -> Result<RecordLayer, Error> {
        match self.side {
            HandshakeSide::Client(connection) => {
                let (secrets, keys) = connection.dangerous_into_kernel_connection()?;
                RecordLayer::new(secrets, KeySchedule::Client(keys))
            }
            HandshakeSide::Server(connection) => {
                let (secrets, keys) = connection.dangerous_into_kernel_connection()?;
                RecordLayer::new(secrets, KeySchedule::Server(keys))
            }
        }
    }
}

/// Does what `status` asks for. Returns the bytes that rustls has consumed, and whether another step follows.
fn take_step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    outgoing: &mut Vec<u8>,
) -> (usize, Result<bool, Error>) {
    let step = status.state.and_then(|state| match state {
        ConnectionState::EncodeTlsData(mut data) => {
            let Err(EncodeError::InsufficientSize(InsufficientSizeError { required_size })) =
                data.encode(&mut [])
            else {
                unreachable!("a record is not empty")
            };
            let start = outgoing.len();
            outgoing.resize(start + required_size, 0);
            data.encode(&mut outgoing[start..]).expect("it has the room that it asked for");
            Ok(true)
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok(true)
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => Ok(false),
        ConnectionState::PeerClosed => Err(Error::AlertReceived(AlertDescription::CloseNotify)),
        _ => Err(Error::HandshakeNotComplete),
    });
    (status.discard, step)
}

impl PeerSession {
    /// The settings must allow the extraction of secrets.
    pub fn new(tls: &Tls) -> Result<Self, Error> {
        let side = match tls {
            Tls::Client(config) => HandshakeSide::Client(UnbufferedClientConnection::new(
                Arc::clone(config),
                Ipv4Addr::UNSPECIFIED.into(),
            )?),
            Tls::Server(config) => {
                HandshakeSide::Server(UnbufferedServerConnection::new(Arc::clone(config))?)
            }
        };
        let (mut handshake, mut outgoing) =
            (Box::new(PeerHandshake { side, incoming: Vec::new() }), Vec::new());
        handshake.advance(&mut outgoing)?;
        Ok(Self { handshake: Some(handshake), records: None, partial: Vec::new(), outgoing })
    }

    fn open(&mut self, bytes: &mut Vec<u8>, from: usize) -> Result<bool, Error> {
        // rustls gets one record at a time, so that it never sees those behind the handshake.
        while let Some(handshake) = &mut self.handshake
            && let Some(len) = whole_record(&bytes[from..])?
        {
            handshake.incoming.extend(bytes.drain(from..from + len));
            handshake.advance(&mut self.outgoing)?;
            if let Some(over) = self.handshake.take_if(|handshake| !handshake.state().is_handshaking()) {
                self.records = Some(over.into_records()?);
            }
        }
        let (plain_len, rest) = self.records.as_mut().map_or(Ok((0, 0)), |it| it.open(&mut bytes[from..]))?;
        self.partial = bytes[from + rest..].to_vec();
        bytes.truncate(from + plain_len);
        Ok(self.records.as_ref().is_some_and(RecordLayer::has_received_close))
    }
}

impl TlsSession for PeerSession {
    fn is_handshaking(&self) -> bool {
        self.records.is_none()
    }

    fn decrypt(&mut self, records: &[u8], each: &mut dyn FnMut(&[u8])) -> Result<bool, String> {
        let mut bytes = std::mem::take(&mut self.partial);
        bytes.extend_from_slice(records);
        let has_ended = self.decrypt_in_place(&mut bytes, 0)?;
        each(&bytes);
        Ok(has_ended)
    }

    fn decrypt_within(&mut self, records: &mut BytesMut) -> Option<Result<bool, String>> {
        let layer = self.records.as_mut().filter(|_| self.partial.is_empty())?;
        Some(layer.open(records).map_err(explain).map(|(plain_len, rest)| {
            self.partial.extend_from_slice(&records[rest..]);
            records.truncate(plain_len);
            layer.has_received_close()
        }))
    }

    fn take_partial_record(&mut self) -> Option<Vec<u8>> {
        Some(std::mem::take(&mut self.partial))
    }

    fn decrypt_in_place(&mut self, bytes: &mut Vec<u8>, from: usize) -> Result<bool, String> {
        self.open(bytes, from).map_err(explain).inspect_err(|_| bytes.truncate(from))
    }

    fn encrypt(&mut self, plain: &[IoSlice<'_>], is_last: bool, records: &mut BytesMut) -> bool {
        records.extend_from_slice(&std::mem::take(&mut self.outgoing));
        match &mut self.records {
            Some(layer) => layer.seal(plain, is_last, records).is_ok(),
            None => plain.is_empty(),
        }
    }

    fn certificate(&self) -> Result<Option<(VerifiedCertificate, i64)>, String> {
        unreachable!("only the clients of a listener are asked for their certificates")
    }

    fn verify(&self, _: &ListenerTls) -> Result<(), String> {
        unreachable!("only the clients of a listener are verified again")
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use rustls::crypto::CryptoProvider;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::version::TLS13;
    use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection};

    use super::*;
    use crate::reactor::tls::provider;

    /// Returns our end, and the other as earlier releases have it.
    fn pair(is_client: bool, suite: usize, is_trusted: bool) -> (PeerSession, Connection) {
        let mut suites = provider().cipher_suites.clone();
        suites.retain(|suite| suite.tls13().is_some());
        let provider =
            Arc::new(CryptoProvider { cipher_suites: vec![suites[suite]], ..(*provider()).clone() });
        let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["0.0.0.0".into()]).unwrap());
        let mut roots = RootCertStore::empty();
        roots.add(if is_trusted { &own } else { &other }.cert.der().clone()).unwrap();
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let mut client = client.unwrap().with_root_certificates(roots).with_no_client_auth();
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]).unwrap();
        let mut server =
            server.with_no_client_auth().with_single_cert(vec![own.cert.der().clone()], key).unwrap();
        (client.enable_secret_extraction, server.enable_secret_extraction) = (true, true);
        // Messages of the handshake then span records.
        (client.max_fragment_size, server.max_fragment_size) =
            ((!is_client).then_some(100), is_client.then_some(100));
        server.send_tls13_tickets = 0;
        let (client, server) = (Arc::new(client), Arc::new(server));
        let (ours, mut theirs): (_, Connection) = if is_client {
            (Tls::Client(client), ServerConnection::new(server).unwrap().into())
        } else {
            (Tls::Server(server), ClientConnection::new(client, Ipv4Addr::UNSPECIFIED.into()).unwrap().into())
        };
        theirs.set_buffer_limit(None);
        (PeerSession::new(&ours).unwrap(), theirs)
    }

    fn written(theirs: &mut Connection) -> Vec<u8> {
        let mut records = Vec::new();
        while theirs.wants_write() {
            theirs.write_tls(&mut records).unwrap();
        }
        records
    }

    fn send(ours: &mut PeerSession, theirs: &mut Connection, parts: &[&[u8]]) -> Result<Vec<u8>, Error> {
        let (mut records, mut plain) = (BytesMut::new(), Vec::new());
        assert!(ours.encrypt(
            &Vec::from_iter(parts.iter().map(|part| IoSlice::new(part))),
            false,
            &mut records
        ));
        let mut rest = &records[..];
        while !rest.is_empty() {
            theirs.read_tls(&mut rest).unwrap();
            theirs.process_new_packets()?;
            let _ = theirs.reader().read_to_end(&mut plain);
        }
        Ok(plain)
    }

    /// Takes the records in pieces of `step` bytes, in turns by copy, in place, and within their own buffer.
    fn receive(ours: &mut PeerSession, records: &[u8], step: usize) -> Result<Vec<u8>, String> {
        let mut plain = Vec::new();
        for (turn, piece) in records.chunks(step).enumerate() {
            let mut own = BytesMut::from(piece);
            if turn % 3 == 0 && ours.decrypt_within(&mut own).transpose()?.is_some() {
                plain.extend_from_slice(&own);
            } else if turn % 2 == 1 {
                ours.decrypt(piece, &mut |part| plain.extend_from_slice(part))?;
            } else {
                let from = plain.len();
                plain.extend(ours.take_partial_record().unwrap().iter().chain(piece));
                ours.decrypt_in_place(&mut plain, from)?;
            }
        }
        Ok(plain)
    }

    fn established(is_client: bool, suite: usize) -> (PeerSession, Connection) {
        let (mut ours, mut theirs) = pair(is_client, suite, true);
        theirs.writer().write_all(b"early").unwrap();
        let mut plain = Vec::new();
        for _ in 0..3 {
            send(&mut ours, &mut theirs, &[]).unwrap();
            plain.extend(receive(&mut ours, &written(&mut theirs), 333).unwrap());
        }
        assert!(!ours.is_handshaking() && !theirs.is_handshaking() && plain == b"early");
        (ours, theirs)
    }

    #[test]
    fn rustls_understands_both_sides_with_each_cipher_across_key_updates() {
        let bytes = Vec::from_iter((0..70_000_u32).map(|n| (n % 251 * (n % 2)) as u8));
        for (is_client, suite) in [true, false].into_iter().flat_map(|side| (0..3).map(move |n| (side, n))) {
            let (mut ours, mut theirs) = established(is_client, suite);
            for (len, step) in [(1, 1), (16_384, 7), (16_385, 16_406), (70_000, 50_000)] {
                let (head, tail) = bytes[..len].split_at(len / 3);
                assert!(send(&mut ours, &mut theirs, &[head, &[], tail]).unwrap() == bytes[..len]);
                theirs.refresh_traffic_keys().unwrap();
                theirs.writer().write_all(&bytes[..len]).unwrap();
                assert!(receive(&mut ours, &written(&mut theirs), step).unwrap() == bytes[..len]);
            }
        }
    }

    #[test]
    fn a_key_is_replaced_at_its_limit_and_on_request() {
        const RECORD: usize = 22 + 1;
        const KEY_UPDATE: usize = 22 + 5;
        let sent_bytes = |ours: &mut PeerSession, theirs: &mut Connection| {
            let mut records = BytesMut::new();
            ours.encrypt(&[IoSlice::new(b"x")], false, &mut records);
            theirs.read_tls(&mut &records[..]).unwrap();
            theirs.process_new_packets().unwrap();
            records.len()
        };
        let (mut ours, mut theirs) = established(true, 0);
        assert_eq!(std::mem::replace(&mut ours.records.as_mut().unwrap().records_per_key_max, 3), 1 << 24);
        let lens = [(); 5].map(|()| sent_bytes(&mut ours, &mut theirs));
        assert_eq!(lens, [RECORD, RECORD, KEY_UPDATE + RECORD, RECORD, KEY_UPDATE + RECORD]);
        theirs.refresh_traffic_keys().unwrap();
        receive(&mut ours, &written(&mut theirs), 100).unwrap();
        assert_eq!(sent_bytes(&mut ours, &mut theirs), KEY_UPDATE + RECORD);
    }

    #[test]
    fn a_changed_repeated_or_missing_record_yields_no_plaintext() {
        for case in 0..32 {
            let (mut ours, mut theirs) = established(false, 0);
            let [mut first, second] = [b"12345678"; 2].map(|plain| {
                theirs.writer().write_all(plain).unwrap();
                written(&mut theirs)
            });
            match case {
                30 => first.clear(),
                31 => drop(receive(&mut ours, &first, 100).unwrap()),
                at => first[at] ^= 1,
            }
            // A length that has grown waits for further bytes.
            let mut bytes = [first, second, vec![0; 300]].concat();
            assert!(ours.decrypt_in_place(&mut bytes, 0).is_err() && bytes.is_empty(), "case {case}");
        }
    }

    #[test]
    fn each_side_hears_why_the_other_ends() {
        let (mut ours, mut theirs) = pair(true, 0, false);
        send(&mut ours, &mut theirs, &[]).unwrap();
        assert!(receive(&mut ours, &written(&mut theirs), 5000).unwrap_err().contains("trusted CA"));
        assert!(matches!(send(&mut ours, &mut theirs, &[]), Err(Error::AlertReceived(_))));

        let (mut ours, mut theirs) = established(true, 0);
        let mut records = BytesMut::new();
        ours.encrypt(&[], true, &mut records);
        theirs.read_tls(&mut &records[..]).unwrap();
        assert!(theirs.process_new_packets().unwrap().peer_has_closed());
        theirs.send_close_notify();
        assert_eq!(ours.decrypt(&written(&mut theirs), &mut |_| {}), Ok(true));
    }
}
