//! The messages with which replicas compare and repair their logs.
//!
//! A follower sends them only to a node whose registration says that it knows them. A leader sends them only for a
//! subscription that came with a [`ReplicaLogInfo`]. Those from 36 on need feature level 7. Each begins with the subscription's
//! handle, which `Stalled` and `BelowFloor` do not use. An epoch of -1 is none.
//!
//! ```text
//! LogInfo         32   joined i32, last_epoch i32, log_start u64, log_end u64, high_watermark u64, cleaned u64, flags u8
//! LeaderOffsets   33   epoch_start u64, removable u64, removed u64
//! RangeRequest    34   from u64, to u64, cleaned u64, anchor i32
//! RangeResponse   35   from u64, log_start u64, resumes u64, len u32, batches (len bytes)
//! Tail            36   from u64, last_epoch i32
//! Diverges        37   epoch i32, end u64
//! Stalled         38
//! Succeed         39
//! StartAnew       40
//! EpochsRequest   48
//! EpochsResponse  49   joined i32, high_watermark u64, end u64, count u32, then for each: epoch i32, start u64
//! BelowFloor      50   is_below u8
//! ```
//!
//! Those from 48 on need feature level 10, and `BelowFloor` needs level 15.
//!
//! Releases up to 0.1.7 ignore the flag of a rebuilt log. For them it is also suspect and beyond repair, so that they pass it
//! no lead, and it may have given up any offset. The last byte of that offset has its true flags.

use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::decode::FrameCursor;
use super::{Encoder, Handle, Message, StreamError};
use crate::ids::{LeaderEpoch, Offset};
use crate::mail::EpochEnd;
use crate::trust::{Doubt, Privilege, ReplicaTrust};

/// An offset that no log reaches, and whose last byte is free.
const ANY_OFFSET: u64 = 1 << 62;
/// The flags of a log that is suspect and beyond repair, has given records up, and is rebuilt.
const REBUILT_FLAGS: u8 = 2 | 16 | 64 | 128;

/// A follower's description of its log. It precedes the subscription, and is sent again when it changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ReplicaLogInfo {
    /// The newest leader epoch whose start the log has reached.
    pub joined: Option<LeaderEpoch>,
    /// The leader epoch of the last record.
    pub last_epoch: Option<LeaderEpoch>,
    pub log_start: Offset,
    pub log_end: Offset,
    pub high_watermark: Offset,
    /// The end of the durably compacted part, or 0 while the log is damaged.
    pub cleaned: Offset,
    /// Another replica hears of any suspicion as [`Doubt::Damaged`].
    pub trust: ReplicaTrust,
    /// Set if all that it may have lost lay below this offset. Releases before feature level 10 cannot read it.
    pub relinquished_end: Option<Offset>,
    /// Whether its producers and transactions are incomplete.
    pub lacks_producer_state: bool,
    pub has_holes: bool,
    /// Whether it was elected, and could not get the records without which it cannot lead.
    pub is_beyond_repair: bool,
    /// Whether it may hold records whose tombstones it can no longer get. Releases before feature level 10 ignore this.
    pub is_stale: bool,
}

impl ReplicaLogInfo {
    /// Whether the replica knows of nothing that it lacks.
    pub fn is_whole(&self) -> bool {
        !(self.has_holes || self.lacks_producer_state || self.is_stale) && self.trust.may(Privilege::Vouch)
    }
}

/// What a leader tells a follower before it accepts the subscription, and again when it changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaderOffsets {
    pub epoch_start: Offset,
    /// All replicas have compacted this far, so tombstones and markers below it may go.
    pub removable: Offset,
    /// The leader's log may lack tombstones and markers below this offset.
    pub removed: Offset,
}

/// A request for the batches of `from..to`, in either direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RangeRequest {
    pub from: Offset,
    pub to: Offset,
    /// The sender may not know which transactions below this offset were aborted.
    pub cleaned: Offset,
    /// The leader epoch of the sender's record at `to`. Logs that agree there agree before it.
    pub anchor: Option<LeaderEpoch>,
}

/// The answer to a [`RangeRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RangeResponse {
    pub from: Offset,
    pub log_start: Offset,
    /// Without batches, the next offset that the sender may have. That is `from` if it cannot tell yet.
    pub resumes: Offset,
    /// Batches from the one that holds `from`, without gaps. Empty if the sender lacks that one.
    pub batches: Bytes,
}

/// The answer to [`RepairMessage::EpochsRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct EpochsResponse {
    pub joined: Option<LeaderEpoch>,
    pub high_watermark: Offset,
    /// The offset up to which the last epoch is known to last.
    pub end: Offset,
    /// Each epoch with its first offset. Both ascend, and the offsets stay below `end`.
    pub starts: Vec<(LeaderEpoch, Offset)>,
}

impl EpochsResponse {
    /// Returns each epoch with its offsets.
    pub fn spans(&self) -> impl Iterator<Item = (LeaderEpoch, Range<Offset>)> {
        let ends = self.starts.iter().skip(1).map(|&(_, start)| start).chain([self.end]);
        self.starts.iter().zip(ends).map(|(&(epoch, start), end)| (epoch, start..end))
    }

    fn read(f: &mut FrameCursor<'_>) -> Result<Self, StreamError> {
        let mut all =
            Self { joined: epoch(f)?, high_watermark: f.offset()?, end: f.offset()?, starts: Vec::new() };
        for _ in 0..f.u32()? {
            let (epoch, start) = (epoch(f)?, f.offset()?);
            let follows = |epoch: &LeaderEpoch| {
                start < all.end && all.starts.last().is_none_or(|last| last.0 < *epoch && last.1 < start)
            };
            let epoch = epoch.filter(follows).ok_or(StreamError::Impossible("leader epochs out of order"))?;
            all.starts.push((epoch, start));
        }
        Ok(all)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RepairMessage {
    LogInfo(ReplicaLogInfo),
    LeaderOffsets(LeaderOffsets),
    RangeRequest(RangeRequest),
    RangeResponse(RangeResponse),
    /// An elected replica asks for what follows its last record. The answer is a [`RangeResponse`], or `Diverges`.
    Tail {
        from: Offset,
        last_epoch: Option<LeaderEpoch>,
    },
    /// The newest epoch of the sender that is no newer than that of a `Tail`, and where it ends.
    Diverges(EpochEnd),
    /// The sender's disk stands still. It repeats this for as long as that lasts.
    Stalled,
    /// Whether the follower's disk is below its floor. It repeats this for as long as that lasts.
    BelowFloor(bool),
    /// A leader whose disk stands still asks the follower to take the lead.
    OfferLeadership,
    /// A leader before feature level 10 lets a follower with holes empty its log. Followers recopy instead.
    ResetLog,
    /// A replica whose leader epochs were read from its segments asks for those of the other.
    EpochsRequest,
    EpochsResponse(EpochsResponse),
}

/// A message `M` of replication, or one of repair.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum WithRepair<M> {
    Plain(M),
    Repair(Handle, RepairMessage),
}

impl Encoder {
    pub(crate) fn repair(&mut self, handle: Handle, message: RepairMessage) {
        let wire = |epoch: Option<LeaderEpoch>| epoch.map_or(-1, LeaderEpoch::wire);
        let kind = match message {
            RepairMessage::LogInfo(_) => 32,
            RepairMessage::LeaderOffsets(_) => 33,
            RepairMessage::RangeRequest(_) => 34,
            RepairMessage::RangeResponse(_) => 35,
            RepairMessage::Tail { .. } => 36,
            RepairMessage::Diverges(_) => 37,
            RepairMessage::Stalled => 38,
            RepairMessage::OfferLeadership => 39,
            RepairMessage::ResetLog => 40,
            RepairMessage::EpochsRequest => 48,
            RepairMessage::EpochsResponse(_) => 49,
            RepairMessage::BelowFloor(_) => 50,
        };
        self.put(kind, |out| {
            out.put_u32(handle.0);
            match &message {
                RepairMessage::LogInfo(s) => {
                    out.put_i32(wire(s.joined));
                    out.put_i32(wire(s.last_epoch));
                    [s.log_start, s.log_end, s.high_watermark, s.cleaned]
                        .iter()
                        .for_each(|o| out.put_u64(o.0));
                    let flags = [
                        s.trust.may(Privilege::Prove),
                        s.trust.is_suspect(),
                        s.lacks_producer_state,
                        s.has_holes,
                        s.is_beyond_repair,
                        s.is_stale,
                        s.relinquished_end.is_some(),
                    ];
                    let flags: u8 = (0..).zip(flags).map(|(bit, is_set)| u8::from(is_set) << bit).sum();
                    if s.trust.is_rebuilt() {
                        out.put_u8(flags | REBUILT_FLAGS);
                        out.put_u64(ANY_OFFSET | u64::from(flags));
                    } else {
                        out.put_u8(flags);
                        s.relinquished_end.into_iter().for_each(|end| out.put_u64(end.0));
                    }
                }
                RepairMessage::LeaderOffsets(t) => {
                    [t.epoch_start, t.removable, t.removed].iter().for_each(|o| out.put_u64(o.0))
                }
                RepairMessage::RangeRequest(w) => {
                    [w.from, w.to, w.cleaned].iter().for_each(|o| out.put_u64(o.0));
                    out.put_i32(wire(w.anchor));
                }
                RepairMessage::RangeResponse(s) => {
                    [s.from, s.log_start, s.resumes].iter().for_each(|o| out.put_u64(o.0));
                    out.put_u32(u32::try_from(s.batches.len()).expect("a read is smaller than a frame"));
                }
                RepairMessage::Tail { from, last_epoch } => {
                    out.put_u64(from.0);
                    out.put_i32(wire(*last_epoch));
                }
                RepairMessage::EpochsRequest => {}
                RepairMessage::BelowFloor(is_below) => out.put_u8(u8::from(*is_below)),
                RepairMessage::EpochsResponse(e) => {
                    out.put_i32(wire(e.joined));
                    [e.high_watermark, e.end].iter().for_each(|o| out.put_u64(o.0));
                    out.put_u32(u32::try_from(e.starts.len()).expect("only the newest are told"));
                    for (epoch, start) in &e.starts {
                        out.put_i32(epoch.wire());
                        out.put_u64(start.0);
                    }
                }
                RepairMessage::Diverges(EpochEnd { epoch, end }) => {
                    out.put_i32(epoch.wire());
                    out.put_u64(end.0);
                }
                RepairMessage::Stalled | RepairMessage::OfferLeadership | RepairMessage::ResetLog => {}
            }
        });
        if let RepairMessage::RangeResponse(RangeResponse { batches, .. }) = message
            && !batches.is_empty()
        {
            self.put_part(batches);
        }
    }
}

fn epoch(fields: &mut FrameCursor<'_>) -> Result<Option<LeaderEpoch>, StreamError> {
    fields.take().map(i32::from_be_bytes).map(LeaderEpoch::from_wire)
}

impl<M: Message> Message for WithRepair<M> {
    fn read(kind: u8, f: &mut FrameCursor<'_>) -> Result<Self, StreamError> {
        if !(32..=40).contains(&kind) && !(48..=50).contains(&kind) {
            return M::read(kind, f).map(Self::Plain);
        }
        let handle = f.handle()?;
        let message = match kind {
            32 => {
                let (joined, last_epoch) = (epoch(f)?, epoch(f)?);
                let (log_start, log_end, high_watermark, cleaned) =
                    (f.offset()?, f.offset()?, f.offset()?, f.offset()?);
                let mut flags = f.u8()?;
                let mut relinquished_end = if flags & 64 == 0 { None } else { Some(f.offset()?) };
                let rebuilt = relinquished_end.take_if(|_| flags & REBUILT_FLAGS == REBUILT_FLAGS);
                flags = rebuilt.map_or(flags, |end| end.0 as u8);
                let [is_proven, is_suspect, lacks_producer_state, has_holes, is_beyond_repair, is_stale] =
                    [1, 2, 4, 8, 16, 32].map(|bit| flags & bit != 0);
                let doubt = if is_suspect { Doubt::Damaged } else { Doubt::Restarted };
                let trust = match rebuilt {
                    Some(_) => ReplicaTrust::Rebuilt(doubt),
                    None if is_proven && !is_suspect => ReplicaTrust::Proven,
                    None => ReplicaTrust::Unproven(doubt),
                };
                if log_start > log_end || high_watermark > log_end {
                    return Err(StreamError::Impossible("a log start or high watermark above the log end"));
                }
                RepairMessage::LogInfo(ReplicaLogInfo {
                    joined,
                    last_epoch,
                    log_start,
                    log_end,
                    high_watermark,
                    cleaned,
                    trust,
                    relinquished_end,
                    lacks_producer_state,
                    has_holes,
                    is_beyond_repair,
                    is_stale,
                })
            }
            33 => RepairMessage::LeaderOffsets(LeaderOffsets {
                epoch_start: f.offset()?,
                removable: f.offset()?,
                removed: f.offset()?,
            }),
            34 => RepairMessage::RangeRequest(RangeRequest {
                from: f.offset()?,
                to: f.offset()?,
                cleaned: f.offset()?,
                anchor: epoch(f)?,
            }),
            35 => {
                let (from, log_start, resumes) = (f.offset()?, f.offset()?, f.offset()?);
                RepairMessage::RangeResponse(RangeResponse { from, log_start, resumes, batches: f.bytes()? })
            }
            36 => RepairMessage::Tail { from: f.offset()?, last_epoch: epoch(f)? },
            37 => {
                let epoch = epoch(f)?.ok_or(StreamError::Impossible("a negative leader epoch"))?;
                RepairMessage::Diverges(EpochEnd { epoch, end: f.offset()? })
            }
            48 => RepairMessage::EpochsRequest,
            49 => RepairMessage::EpochsResponse(EpochsResponse::read(f)?),
            50 => RepairMessage::BelowFloor(f.u8()? != 0),
            38 => RepairMessage::Stalled,
            39 => RepairMessage::OfferLeadership,
            _ => RepairMessage::ResetLog,
        };
        Ok(Self::Repair(handle, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::PREFIX;
    use crate::stream::{FromLeader, Messages};

    fn all() -> Vec<RepairMessage> {
        let (a, b, c) = (Offset(1), Offset(2), Offset(3));
        let log_info = ReplicaLogInfo {
            joined: Some(LeaderEpoch(7)),
            log_end: c,
            lacks_producer_state: true,
            ..ReplicaLogInfo::default()
        };
        vec![
            RepairMessage::LogInfo(log_info),
            RepairMessage::LeaderOffsets(LeaderOffsets { epoch_start: c, removable: a, removed: b }),
            RepairMessage::RangeResponse(RangeResponse {
                from: b,
                log_start: a,
                resumes: c,
                batches: Bytes::from_static(b"batches"),
            }),
            RepairMessage::RangeRequest(RangeRequest { from: a, to: c, cleaned: b, anchor: None }),
        ]
    }

    fn of_level_7() -> Vec<RepairMessage> {
        let (epoch, end) = (LeaderEpoch(7), Offset(3));
        let tail = RepairMessage::Tail { from: end, last_epoch: Some(epoch) };
        vec![
            tail,
            RepairMessage::Diverges(EpochEnd { epoch, end }),
            RepairMessage::Stalled,
            RepairMessage::BelowFloor(true),
            RepairMessage::OfferLeadership,
            RepairMessage::ResetLog,
        ]
    }

    fn of_epochs(starts: [(u32, u64); 2]) -> Vec<RepairMessage> {
        let starts = starts.map(|(epoch, start)| (LeaderEpoch(epoch), Offset(start))).into();
        vec![
            RepairMessage::EpochsResponse(EpochsResponse {
                end: Offset(9),
                starts,
                ..EpochsResponse::default()
            }),
            RepairMessage::EpochsRequest,
        ]
    }

    #[test]
    fn epochs_survive_their_bytes_only_if_they_are_in_order() {
        let read =
            |starts| Result::from_iter(Messages::<WithRepair<FromLeader>>::new(&frame(of_epochs(starts))));
        let good = [(1, 0), (4, 8)];
        assert_eq!(
            read(good),
            Ok(Vec::from_iter(of_epochs(good).into_iter().map(|m| WithRepair::Repair(Handle(9), m))))
        );
        for bad in [[(4, 0), (4, 8)], [(1, 8), (4, 8)], [(1, 0), (4, 9)]] {
            assert_eq!(read(bad), Err(StreamError::Impossible("leader epochs out of order")));
        }
    }

    fn frame(messages: Vec<RepairMessage>) -> Bytes {
        let mut encoder = Encoder::default();
        messages.into_iter().for_each(|message| encoder.repair(Handle(9), message));
        Bytes::from(encoder.take().unwrap().concat()).slice(PREFIX..)
    }

    fn of_level_10() -> Vec<RepairMessage> {
        vec![RepairMessage::LogInfo(ReplicaLogInfo {
            relinquished_end: Some(Offset(7)),
            ..ReplicaLogInfo::default()
        })]
    }

    #[test]
    fn a_rebuilt_log_is_suspect_and_beyond_repair_for_releases_that_ignore_its_flag() {
        for (doubt, is_beyond_repair) in [(Doubt::Restarted, true), (Doubt::Damaged, false)] {
            let log = ReplicaLogInfo {
                trust: ReplicaTrust::Rebuilt(doubt),
                is_beyond_repair,
                ..ReplicaLogInfo::default()
            };
            let frame = frame(vec![RepairMessage::LogInfo(log)]);
            let read = Messages::<WithRepair<FromLeader>>::new(&frame).next();
            assert_eq!(read, Some(Ok(WithRepair::Repair(Handle(9), RepairMessage::LogInfo(log)))));
            assert_eq!(frame[1 + 4 + 2 * 4 + 4 * 8] & 63, 2 | 16);
        }
    }

    #[test]
    fn messages_survive_their_bytes() {
        for all in [all(), of_level_7(), of_level_10()] {
            let frame = frame(all.clone());
            let read: Vec<_> = Messages::<WithRepair<FromLeader>>::new(&frame).map(Result::unwrap).collect();
            assert_eq!(read, all.into_iter().map(|m| WithRepair::Repair(Handle(9), m)).collect::<Vec<_>>());
        }
        assert_eq!(crc_fast::crc32_iscsi(&frame(all())), 1_933_225_541, "released nodes read these bytes");
    }

    #[test]
    fn a_message_that_is_cut_short_is_an_error() {
        for message in all().into_iter().chain(of_level_7()).chain(of_level_10()) {
            let whole = frame(vec![message]);
            for len in 1..whole.len() {
                let part = whole.slice(..len);
                assert_eq!(
                    Messages::<WithRepair<FromLeader>>::new(&part).next(),
                    Some(Err(StreamError::CutShort))
                );
            }
        }
    }
}
