//! Packets to bytes and back. What MQTT 3.1.1 forbids is an error, and ends the connection.

use bytes::Bytes;
use highwater::{Error, Result, Session};

use crate::commands::Message;
use crate::topics;

pub const PUBACK: u8 = 0x40;
pub const PUBREC: u8 = 0x50;
pub const PUBREL: u8 = 0x62;
pub const PUBCOMP: u8 = 0x70;
pub const SUBACK: u8 = 0x90;
pub const UNSUBACK: u8 = 0xb0;
pub const PINGRESP: [u8; 2] = [0xd0, 0];

/// A core does nothing else while it handles one packet.
const LIST_MAX: usize = 10_000;

pub enum Packet<'a> {
    Connect(Connect<'a>),
    /// A CONNECT with this protocol level. The rest of it may have any form.
    OtherLevel(u8),
    Publish(Message, u16),
    Puback(u16),
    Pubrec(u16),
    Pubrel(u16),
    Pubcomp(u16),
    Subscribe(u16, Vec<(&'a str, u8)>),
    Unsubscribe(u16, Vec<&'a str>),
    Pingreq,
    Disconnect,
}

pub struct Connect<'a> {
    pub client: &'a str,
    pub is_clean: bool,
    /// Another broker, which has set the level's highest bit.
    pub is_bridge: bool,
    pub keep_alive_s: u16,
    pub will: Option<Message>,
    pub user: Option<&'a str>,
    pub password: &'a [u8],
}

fn require(is_so: bool, otherwise: &str) -> Result<()> {
    if is_so { Ok(()) } else { Err(Error::other(format!("it has sent {otherwise}"))) }
}

/// Returns the lengths of a packet's header and of its body, once they are known. A length may be padded.
pub fn lengths(bytes: &[u8]) -> Result<Option<(usize, usize)>> {
    let mut body = 0;
    for (at, byte) in bytes.iter().skip(1).take(4).enumerate() {
        body |= usize::from(byte & 0x7f) << (7 * at);
        if *byte < 0x80 {
            return Ok(Some((2 + at, body)));
        }
    }
    require(bytes.len() < 5, "a length of over four bytes").map(|()| None)
}

pub fn decode(frame: &[u8]) -> Result<Packet<'_>> {
    let (header, _) = lengths(frame)?.expect("the frame was cut by its length");
    let mut body = Fields(&frame[header..]);
    let packet = match frame[0] {
        0x10 => body.connect()?,
        first @ 0x30..=0x3f => {
            let (qos, is_repeated) = (first >> 1 & 3, first & 8 != 0);
            require(qos < 3 && (qos > 0 || !is_repeated), "a PUBLISH with invalid flags")?;
            let (topic, id) = (body.topic()?, if qos > 0 { body.id()? } else { 0 });
            Packet::Publish(Message { topic, payload: body.rest().into(), qos, retain: first & 1 != 0 }, id)
        }
        PUBACK => Packet::Puback(body.id()?),
        PUBREC => Packet::Pubrec(body.id()?),
        PUBREL => Packet::Pubrel(body.id()?),
        PUBCOMP => Packet::Pubcomp(body.id()?),
        0x82 => Packet::Subscribe(body.id()?, body.list(|body| Ok((body.filter()?, body.qos()?)))?),
        0xa2 => Packet::Unsubscribe(body.id()?, body.list(Fields::filter)?),
        0xc0 => Packet::Pingreq,
        0xe0 => Packet::Disconnect,
        first => return Err(Error::other(format!("it has sent a packet of type and flags {first:#04x}"))),
    };
    require(body.0.is_empty(), "a packet with bytes behind its last field").map(|()| packet)
}

/// What is left of a packet.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        self.0.split_off(..len).ok_or_else(|| Error::other("it has sent a packet that lacks a field"))
    }

    fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    fn byte(&mut self) -> Result<u8> {
        Ok(self.take(1)?[0])
    }

    fn number(&mut self) -> Result<u16> {
        Ok(u16::from_be_bytes([self.byte()?, self.byte()?]))
    }

    fn id(&mut self) -> Result<u16> {
        self.number().and_then(|id| require(id > 0, "the packet id 0").map(|()| id))
    }

    fn qos(&mut self) -> Result<u8> {
        self.byte().and_then(|qos| require(qos < 3, "a QoS above 2").map(|()| qos))
    }

    fn binary(&mut self) -> Result<&'a [u8]> {
        self.number().and_then(|len| self.take(len.into()))
    }

    fn text(&mut self) -> Result<&'a str> {
        let text = str::from_utf8(self.binary()?).ok().filter(|text| !text.contains('\0'));
        text.ok_or_else(|| Error::other("it has sent text that is no UTF-8, or has the character 0"))
    }

    fn topic(&mut self) -> Result<String> {
        let topic = self.text()?;
        require(topics::is_name(topic), "a topic that is empty, over 8 KiB, or has a wildcard")?;
        Ok(topic.into())
    }

    fn filter(&mut self) -> Result<&'a str> {
        let filter = self.text()?;
        require(topics::is_filter(filter), "a filter that is empty, or has a misplaced wildcard")?;
        Ok(filter)
    }

    /// Reads at least one item.
    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while !self.0.is_empty() {
            require(items.len() < LIST_MAX, "over 10,000 filters in one packet")?;
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn connect(&mut self) -> Result<Packet<'a>> {
        let (name, level) = (self.text()?, self.byte()?);
        require(matches!(name, "MQTT" | "MQIsdp"), "a CONNECT of another protocol")?;
        // The packets of MQTT 3.1 have the same form.
        if !matches!((name, level & 0x7f), ("MQTT", 4) | ("MQIsdp", 3)) {
            self.rest();
            return Ok(Packet::OtherLevel(level));
        }
        let (flags, keep_alive_s, client) = (self.byte()?, self.number()?, self.text()?);
        let [is_reserved, is_clean, has_will, _, _, retain, has_password, has_user] =
            std::array::from_fn(|bit| flags >> bit & 1 == 1);
        let qos = flags >> 3 & 3;
        let is_will_valid = if has_will { qos < 3 } else { qos == 0 && !retain };
        require(
            !is_reserved && is_will_valid && (has_user || !has_password),
            "a CONNECT with invalid flags",
        )?;
        let mut will = None;
        if has_will {
            will = Some(Message { topic: self.topic()?, payload: self.binary()?.into(), qos, retain });
        }
        let user = has_user.then(|| self.text()).transpose()?;
        let password = if has_password { self.binary()? } else { &[] };
        let is_bridge = level & 0x80 != 0;
        Ok(Packet::Connect(Connect { client, is_clean, is_bridge, keep_alive_s, will, user, password }))
    }
}

/// The return code of a CONNACK.
#[derive(Clone, Copy)]
pub enum ConnectCode {
    Accepted,
    UnacceptableLevel,
    IdentifierRejected,
    ServerUnavailable,
    BadUserOrPassword,
    NotAuthorized,
}

pub fn connack(was_present: bool, code: ConnectCode) -> [u8; 4] {
    [0x20, 2, was_present.into(), code as u8]
}

/// Returns a packet that consists of an id and, in a SUBACK, of `codes`.
pub fn ack(first: u8, id: u16, codes: &[u8]) -> Vec<u8> {
    let mut packet = header(first, 2 + codes.len(), 2 + codes.len());
    packet.extend(id.to_be_bytes().iter().chain(codes));
    packet
}

fn header(first: u8, mut body: usize, spare: usize) -> Vec<u8> {
    let mut header = Vec::with_capacity(5 + spare);
    header.push(first);
    while body >= 0x80 {
        header.push(body as u8 | 0x80);
        body >>= 7;
    }
    header.push(body as u8);
    header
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
    pub fn send(self, session: &Session, topic: &str, payload: &Bytes) {
        let id = &self.id.to_be_bytes()[..if self.qos > 0 { 2 } else { 0 }];
        let first = 0x30 | u8::from(self.is_repeated) << 3 | self.qos << 1 | u8::from(self.is_retained);
        let fields = 2 + topic.len() + id.len();
        let mut head = header(first, fields + payload.len(), fields);
        head.extend_from_slice(&(topic.len() as u16).to_be_bytes());
        head.extend_from_slice(topic.as_bytes());
        head.extend_from_slice(id);
        session.send_shared(&head, payload);
    }
}
