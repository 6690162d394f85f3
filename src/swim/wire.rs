//! The body of a datagram: one message, followed by membership updates ("news").
//!
//! This module does no I/O. Reading borrows from the datagram and allocates nothing. A body that cannot be read to its
//! end is malformed. Numbers are little endian.
//!
//! Each message and each update begins with a kind byte. In the tables, the number after a field is its size in bytes.
//! `1 + n` and `2 + n` mean a length prefix of 1 or 2 bytes, followed by `n` bytes.
//!
//! - `view` is a hash of the sender's member table.
//! - `boot` is a random id that a member picks each time its process starts.
//! - A *record* describes a member in full. The other updates name a member only by id.
//! - Kinds 10 to 13 serve anti-entropy, which divides the member table into 64 buckets. A *page* lists members of the
//!   buckets in its bit mask. A *pull* requests records.
//!
//! | kind | message | fields |
//! |---|---|---|
//! | 1, 2 | ping, ack | nonce 4, view 4 |
//! | 3 | ask for a probe | nonce 4, target 8 |
//! | 4 | nack | nonce 4 |
//! | 5 | gossip | |
//! | 6 | join | nonce 16 |
//! | 7 | challenge | challenge 16 |
//! | 8 | challenge to a join | the join's nonce 16, challenge 16 |
//! | 9 | echo | challenge 16 |
//! | 10 | hashes | 64 hashes, 4 each |
//! | 11 | page | mask of buckets 8, number of entries 2, and for each entry: id 8, incarnation 8 |
//! | 12 | pull | number of ids 2, and each id 8 |
//! | 13 | records | |
//!
//! | kind | update | fields |
//! |---|---|---|
//! | 0 | padding | |
//! | 1, 2, 3 | record: alive, suspect, left | name 1 + n, incarnation 8, boot 8, address 7 or 19, metadata 2 + n |
//! | 4, 5 | suspect, dead | id 8, incarnation 8, accuser 8 |
//! | 6 | left | id 8, incarnation 8 |

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::auth::FRAME_BYTES;
use super::identity::{GossipId, Incarnation, Status};
use super::{METADATA_BYTES_MAX, NAME_BYTES_MAX};

/// Number of hash buckets into which anti-entropy divides the member table.
pub(super) const BUCKETS: usize = 64;
/// Length of a ping without piggybacked updates, in bytes, including header and tag.
pub(super) const PING_BYTES: usize = FRAME_BYTES + 9;
/// Size in bytes of a gossip update that announces a member, excluding the member's name and metadata. The size assumes
/// an IPv6 address, which is the worst case.
pub(super) const ALIVE_FIXED_BYTES: usize = 1 + 1 + 8 + 8 + 19 + 2;
/// Length of a challenge in bytes, including header and tag. A datagram shorter than this is never answered with a
/// challenge, because a reply must not be larger than its request.
pub(super) const CHALLENGE_BYTES: usize = FRAME_BYTES + 17;
/// Length in bytes of a whole join request datagram. The reply has the same length.
pub(super) const JOIN_BYTES: usize = FRAME_BYTES + 33;
pub(super) const PAGE_FIXED_BYTES: usize = FRAME_BYTES + 11;
pub(super) const PAGE_ENTRY_BYTES: usize = 16;
pub(super) const PULL_FIXED_BYTES: usize = FRAME_BYTES + 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MalformedDatagram;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GossipMessage<'a> {
    Ping { nonce: u32, view: u32 },
    Ack { nonce: u32, view: u32 },
    PingRequest { nonce: u32, target: GossipId },
    Nack { nonce: u32 },
    Gossip,
    Join { nonce: u128 },
    Challenge { answers: Option<u128>, challenge: u128 },
    Echo { challenge: u128 },
    Hashes(EncodedNumbers<'a, 4>),
    Page { buckets: u64, entries: EncodedNumbers<'a, 16> },
    Pull(EncodedNumbers<'a, 8>),
    Records,
}

/// A list of `N`-byte values, still in their wire encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EncodedNumbers<'a, const N: usize>(&'a [u8]);

impl<'a, const N: usize> EncodedNumbers<'a, N> {
    fn pieces(self) -> impl Iterator<Item = &'a [u8; N]> {
        self.0.chunks_exact(N).map(|piece| piece.try_into().expect("pieces of N bytes"))
    }
}

impl<'a> EncodedNumbers<'a, 4> {
    pub(super) fn hashes(self) -> impl Iterator<Item = u32> + 'a {
        self.pieces().map(|piece| u32::from_le_bytes(*piece))
    }
}

impl<'a> EncodedNumbers<'a, 8> {
    pub(super) fn ids(self) -> impl Iterator<Item = GossipId> + 'a {
        self.pieces().map(|piece| GossipId(u64::from_le_bytes(*piece)))
    }
}

impl<'a> EncodedNumbers<'a, 16> {
    pub(super) fn entries(self) -> impl Iterator<Item = (GossipId, Incarnation)> + 'a {
        self.pieces().map(|piece| {
            let both = u128::from_le_bytes(*piece);
            (GossipId(both as u64), Incarnation::unpack((both >> 64) as u64))
        })
    }
}

/// A membership update in a datagram: the sender's claim about one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberUpdate<'a> {
    Record(MemberRecord<'a>),
    Suspect { id: GossipId, incarnation: Incarnation, accuser: GossipId },
    Dead { id: GossipId, incarnation: Incarnation, accuser: GossipId },
    Left { id: GossipId, incarnation: Incarnation },
}

/// A gossip update with the full state of one member. Any node may send such an update about any member.
///
/// `status` is the sending node's view of the member: alive, suspect or left. All other fields originate from the
/// member itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemberRecord<'a> {
    pub name: &'a str,
    pub incarnation: Incarnation,
    pub boot: u64,
    pub addr: SocketAddr,
    pub metadata: &'a [u8],
    pub status: Status,
}

/// A cursor over a datagram's body, which holds one message and then membership updates. Iterating yields the updates.
#[derive(Clone, Copy, Debug)]
pub(super) struct DatagramReader<'a>(&'a [u8]);

impl<'a> DatagramReader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], MalformedDatagram> {
        let (front, rest) = self.0.split_at_checked(len).ok_or(MalformedDatagram)?;
        self.0 = rest;
        Ok(front)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], MalformedDatagram> {
        Ok(self.take(N)?.try_into().expect("as many bytes as were taken"))
    }

    fn u8(&mut self) -> Result<u8, MalformedDatagram> {
        Ok(self.array::<1>()?[0])
    }

    fn u16(&mut self) -> Result<usize, MalformedDatagram> {
        self.array().map(|bytes| usize::from(u16::from_le_bytes(bytes)))
    }

    fn u32(&mut self) -> Result<u32, MalformedDatagram> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, MalformedDatagram> {
        self.array().map(u64::from_le_bytes)
    }

    fn u128(&mut self) -> Result<u128, MalformedDatagram> {
        self.array().map(u128::from_le_bytes)
    }

    fn id(&mut self) -> Result<GossipId, MalformedDatagram> {
        self.u64().map(GossipId)
    }

    fn incarnation(&mut self) -> Result<Incarnation, MalformedDatagram> {
        self.u64().map(Incarnation::unpack)
    }

    fn addr(&mut self) -> Result<SocketAddr, MalformedDatagram> {
        let ip: IpAddr = match self.u8()? {
            4 => Ipv4Addr::from(self.array::<4>()?).into(),
            6 => Ipv6Addr::from(self.array::<16>()?).into(),
            _ => return Err(MalformedDatagram),
        };
        let port = u16::from_le_bytes(self.array()?);
        if ip.is_unspecified() || port == 0 { Err(MalformedDatagram) } else { Ok((ip, port).into()) }
    }

    fn record(&mut self, status: Status) -> Result<MemberRecord<'a>, MalformedDatagram> {
        let len = usize::from(self.u8()?);
        if len == 0 || len > NAME_BYTES_MAX {
            return Err(MalformedDatagram);
        }
        let name = std::str::from_utf8(self.take(len)?).map_err(|_| MalformedDatagram)?;
        let (incarnation, boot, addr) = (self.incarnation()?, self.u64()?, self.addr()?);
        let len = self.u16()?;
        if len > METADATA_BYTES_MAX {
            return Err(MalformedDatagram);
        }
        Ok(MemberRecord { name, incarnation, boot, addr, metadata: self.take(len)?, status })
    }

    fn message(&mut self) -> Result<GossipMessage<'a>, MalformedDatagram> {
        Ok(match self.u8()? {
            1 => GossipMessage::Ping { nonce: self.u32()?, view: self.u32()? },
            2 => GossipMessage::Ack { nonce: self.u32()?, view: self.u32()? },
            3 => GossipMessage::PingRequest { nonce: self.u32()?, target: self.id()? },
            4 => GossipMessage::Nack { nonce: self.u32()? },
            5 => GossipMessage::Gossip,
            6 => GossipMessage::Join { nonce: self.u128()? },
            7 => GossipMessage::Challenge { answers: None, challenge: self.u128()? },
            8 => GossipMessage::Challenge { answers: Some(self.u128()?), challenge: self.u128()? },
            9 => GossipMessage::Echo { challenge: self.u128()? },
            10 => GossipMessage::Hashes(EncodedNumbers(self.take(BUCKETS * 4)?)),
            11 => {
                let (buckets, entries) = (self.u64()?, self.u16()?);
                GossipMessage::Page {
                    buckets,
                    entries: EncodedNumbers(self.take(entries * PAGE_ENTRY_BYTES)?),
                }
            }
            12 => {
                let ids = self.u16()?;
                GossipMessage::Pull(EncodedNumbers(self.take(ids * 8)?))
            }
            13 => GossipMessage::Records,
            _ => return Err(MalformedDatagram),
        })
    }
}

/// Reads the message at the beginning of a body. Returns it with an iterator over the membership updates that follow.
pub(super) fn read(body: &[u8]) -> Result<(GossipMessage<'_>, DatagramReader<'_>), MalformedDatagram> {
    let mut reader = DatagramReader(body);
    let message = reader.message()?;
    Ok((message, reader))
}

impl<'a> Iterator for DatagramReader<'a> {
    type Item = Result<MemberUpdate<'a>, MalformedDatagram>;

    fn next(&mut self) -> Option<Self::Item> {
        while let [0, rest @ ..] = self.0 {
            self.0 = rest;
        }
        if self.0.is_empty() {
            return None;
        }
        let member_update = self.member_update();
        if member_update.is_err() {
            self.0 = &[];
        }
        Some(member_update)
    }
}

impl<'a> DatagramReader<'a> {
    fn member_update(&mut self) -> Result<MemberUpdate<'a>, MalformedDatagram> {
        Ok(match self.u8()? {
            1 => MemberUpdate::Record(self.record(Status::Alive)?),
            2 => MemberUpdate::Record(self.record(Status::Suspect)?),
            3 => MemberUpdate::Record(self.record(Status::Left)?),
            4 => MemberUpdate::Suspect {
                id: self.id()?,
                incarnation: self.incarnation()?,
                accuser: self.id()?,
            },
            5 => MemberUpdate::Dead { id: self.id()?, incarnation: self.incarnation()?, accuser: self.id()? },
            6 => MemberUpdate::Left { id: self.id()?, incarnation: self.incarnation()? },
            _ => return Err(MalformedDatagram),
        })
    }
}

impl GossipMessage<'_> {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        match *self {
            GossipMessage::Ping { nonce, view } => {
                out.push(1);
                out.extend_from_slice(&nonce.to_le_bytes());
                out.extend_from_slice(&view.to_le_bytes());
            }
            GossipMessage::Ack { nonce, view } => {
                out.push(2);
                out.extend_from_slice(&nonce.to_le_bytes());
                out.extend_from_slice(&view.to_le_bytes());
            }
            GossipMessage::PingRequest { nonce, target } => {
                out.push(3);
                out.extend_from_slice(&nonce.to_le_bytes());
                out.extend_from_slice(&target.0.to_le_bytes());
            }
            GossipMessage::Nack { nonce } => {
                out.push(4);
                out.extend_from_slice(&nonce.to_le_bytes());
            }
            GossipMessage::Gossip => out.push(5),
            GossipMessage::Join { nonce } => {
                out.push(6);
                out.extend_from_slice(&nonce.to_le_bytes());
            }
            GossipMessage::Challenge { answers, challenge } => {
                out.push(if answers.is_some() { 8 } else { 7 });
                if let Some(nonce) = answers {
                    out.extend_from_slice(&nonce.to_le_bytes());
                }
                out.extend_from_slice(&challenge.to_le_bytes());
            }
            GossipMessage::Echo { challenge } => {
                out.push(9);
                out.extend_from_slice(&challenge.to_le_bytes());
            }
            GossipMessage::Hashes(EncodedNumbers(bytes)) => {
                out.push(10);
                out.extend_from_slice(bytes);
            }
            GossipMessage::Page { buckets, entries: EncodedNumbers(bytes) } => {
                out.push(11);
                out.extend_from_slice(&buckets.to_le_bytes());
                put_count(out, bytes.len() / PAGE_ENTRY_BYTES);
                out.extend_from_slice(bytes);
            }
            GossipMessage::Pull(EncodedNumbers(bytes)) => {
                out.push(12);
                put_count(out, bytes.len() / 8);
                out.extend_from_slice(bytes);
            }
            GossipMessage::Records => out.push(13),
        }
    }
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    let count = u16::try_from(count).expect("what fits a datagram is counted in 16 bits");
    out.extend_from_slice(&count.to_le_bytes());
}

/// Encodes `hashes` for [`GossipMessage::Hashes`], overwriting the contents of `out`.
pub(super) fn hashes_bytes(hashes: impl Iterator<Item = u32>, out: &mut Vec<u8>) {
    out.clear();
    hashes.for_each(|hash| out.extend_from_slice(&hash.to_le_bytes()));
}

pub(super) fn put_entry(out: &mut Vec<u8>, id: GossipId, incarnation: Incarnation) {
    out.extend_from_slice(&id.0.to_le_bytes());
    out.extend_from_slice(&incarnation.packed().to_le_bytes());
}

/// Wraps already encoded `N`-byte values, for use as a list field in a [`GossipMessage`].
pub(super) fn list<const N: usize>(bytes: &[u8]) -> EncodedNumbers<'_, N> {
    assert!(bytes.len().is_multiple_of(N), "a list has whole pieces");
    EncodedNumbers(bytes)
}
