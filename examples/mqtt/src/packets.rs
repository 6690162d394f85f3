//! Packets to bytes and back.

use bytes::Bytes;
use highwater::{Error, Result, Session};
use mqtt_proto::Pid;
use mqtt_proto::v3::{Header, Packet, Suback, SubscribeReturnCode};

pub const BYTES_MAX: usize = 256 << 10;

pub fn len(bytes: &[u8]) -> Result<Option<usize>> {
    match Header::decode(bytes) {
        Ok(header) => mqtt_proto::total_len(header.remaining_len as usize).map(Some).map_err(Error::other),
        Err(error) if error.is_eof() => Ok(None),
        Err(error) => Err(Error::other(error)),
    }
}

pub fn decode(frame: &[u8]) -> Result<Packet, mqtt_proto::Error> {
    Packet::decode(frame)?.ok_or(mqtt_proto::Error::InvalidRemainingLength)
}

pub fn send(session: &Session, packet: &Packet) {
    session.send(packet.encode().expect("only a payload can be too long").as_ref());
}

/// Sends the granted QoS of each filter. The codec would write a refusal as 3, where the standard has 0x80.
pub fn send_suback(session: &Session, pid: Pid, granted: &[Option<u8>]) {
    let blank = Packet::Suback(Suback::new(pid, vec![SubscribeReturnCode::MaxLevel0; granted.len()]));
    let blank = blank.encode().expect("it is shorter than its SUBSCRIBE");
    let head = &blank.as_ref()[..blank.as_ref().len() - granted.len()];
    session.send_shared(head, &granted.iter().map(|qos| qos.unwrap_or(0x80)).collect());
}

/// What differs between the PUBLISH packets of one message.
#[derive(Clone, Copy)]
pub struct Envelope {
    pub qos: u8,
    pub id: u16,
    pub is_retained: bool,
    pub is_repeated: bool,
}

impl Envelope {
    /// Writes the header by hand, because the codec would copy the payload for each subscriber.
    pub fn send(self, session: &Session, topic: &str, payload: &Bytes) {
        let id = &self.id.to_be_bytes()[..if self.qos > 0 { 2 } else { 0 }];
        let mut head = Vec::with_capacity(topic.len() + 9);
        head.push(0x30 | u8::from(self.is_repeated) << 3 | self.qos << 1 | u8::from(self.is_retained));
        let mut remaining = 2 + topic.len() + id.len() + payload.len();
        while remaining >= 0x80 {
            head.push(remaining as u8 | 0x80);
            remaining >>= 7;
        }
        head.push(remaining as u8);
        head.extend_from_slice(&(topic.len() as u16).to_be_bytes());
        head.extend_from_slice(topic.as_bytes());
        head.extend_from_slice(id);
        session.send_shared(&head, payload);
    }
}
