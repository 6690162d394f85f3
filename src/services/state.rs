//! The replicated state of one partition, and how each entry changes it. Nothing here depends on the node or its role.

use std::collections::BTreeMap;
use std::hash::Hasher as _;
use std::io::{self, Read, Write};

use bytes::Bytes;
use highwater_metadata::collect::Collect as _;
use highwater_shards::batch::{BatchHeader, Record};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::effects::StepEffects;
use crate::message::{Message as _, REPLY_BYTES_MAX, check_format, format};
use crate::pushes::{Address, AddressChange};
use crate::service::{ErasedService, ServiceProgram, StepContext, guarded};
use crate::sessions::CallerSessions;
use crate::wire::{
    CallerSessionId, NoAnswerReason, RequestItems, ServiceDetails, ServiceEntry, ServiceEntryHeader,
    ServiceResponse, SnapshotReport, is_marked, put, put_item, records,
};

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::ServiceState as State;

const SNAPSHOT_FORMAT: u8 = 1;
const EXTENDED_FORMAT: u8 = 2;
const OWNERS_FORMAT: u8 = 3;
/// A typed group ends early once its answers have this size. The client sends the rest again.
const PART_BYTES: usize = 512 << 10;
const GAUGES_MAX: usize = 32;
const STATUS_CHARS_MAX: usize = 200;

/// A service's state, with all that the engine replicates beside it.
pub struct ServiceState {
    pub(crate) machine: Box<dyn ErasedService>,
    pub(crate) own: ServiceMeta,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ServiceMeta {
    /// The offset of the next entry.
    pub next: u64,
    /// Covers every answer, timer, message and record that the service has made.
    pub digest: u64,
    pub effects: StepEffects,
    pub sessions: CallerSessions,
    /// The number of the next shipment from each other partition.
    inboxes: BTreeMap<u32, u64>,
    pub bytes_since_mark: u64,
    /// The number of marks since the last snapshot was stored.
    pub marks: u32,
    /// The first report on the newest mark, and the newest snapshot that is stored.
    pub reported: Option<SnapshotReport>,
    pub snapshot: Option<SnapshotReport>,
}

/// Why a replica cannot go on. Its state may be half changed.
#[derive(Clone, Debug)]
pub(crate) struct ServiceHalt {
    /// The offset of the record, if skipping it would help.
    pub poison: Option<u64>,
    pub why: String,
}

/// What the replica has to do about an entry.
pub(crate) enum EntryOutcome {
    Nothing,
    Respond(Bytes),
    /// Two replicas have saved different bytes at this mark.
    DigestMismatch(u64),
}

/// The answers of a group that is not typed share one limit, as they do on replicas of older releases.
fn put_answer(response: &mut Vec<u8>, answer: Result<&[u8], NoAnswerReason>, is_typed: bool) {
    let used = if is_typed { 0 } else { response.len() };
    let fits = |answer: &&[u8]| used + answer.len() <= REPLY_BYTES_MAX;
    let answer = answer.and_then(|answer| Some(answer).filter(fits).ok_or(NoAnswerReason::TooLarge));
    put_item(response, answer);
}

impl ServiceState {
    pub(crate) fn new(program: &ServiceProgram) -> Result<Self, String> {
        guarded(|| Self { machine: (program.make)(), own: ServiceMeta::default() })
    }

    /// Applies the entry at `turn.entry`, except for its records at the offsets in `skipped`.
    pub(crate) fn apply(
        &mut self,
        program: &ServiceProgram,
        turn: &mut StepContext,
        (head, header, batch): (&ServiceEntryHeader, &BatchHeader, &[u8]),
        skipped: &[u64],
    ) -> Result<EntryOutcome, ServiceHalt> {
        let ServiceMeta { effects, next, digest, bytes_since_mark, .. } = &mut self.own;
        *next = turn.entry + header.offsets();
        *bytes_since_mark += batch.len() as u64;
        effects.time_ms = effects.time_ms.max(header.base_timestamp_ms);
        match head.entry {
            _ if effects.version == 0 => effects.version = head.version,
            ServiceEntry::Version(version) => effects.version = effects.version.max(version),
            _ => {}
        }
        if effects.version > program.version {
            return Err(ServiceHalt { poison: None, why: too_new(effects.version, program) });
        }
        if let (
            ServiceEntry::Calls(_) | ServiceEntry::TypedCalls(_) | ServiceEntry::Messages(..),
            Some(size),
        ) = (&head.entry, head.command_size)
        {
            if size != program.sizes.command {
                return Err(ServiceHalt { poison: None, why: resized(size, program) });
            }
            if matches!(head.entry, ServiceEntry::TypedCalls(_)) {
                effects.extend().command_size = Some((effects.version, size));
            }
        }
        turn.offset = turn.entry;
        turn.digest = SipHasher13::new_with_keys(*digest, 0);
        let outcome = guarded(|| self.run(turn, &head.entry, records(header, batch), skipped));
        let outcome = outcome.flatten().map_err(|why| ServiceHalt { poison: Some(turn.offset), why })?;
        self.own.digest = turn.digest.finish();
        self.own.sessions.evict(self.own.effects.time_ms);
        Ok(outcome)
    }

    fn run<'a>(
        &mut self,
        turn: &mut StepContext,
        entry: &ServiceEntry,
        records: impl Iterator<Item = Record<'a>>,
        skipped: &[u64],
    ) -> Result<EntryOutcome, String> {
        let own = &mut self.own;
        match entry {
            ServiceEntry::Barrier | ServiceEntry::Version(_) => {}
            ServiceEntry::Open(nonce) => {
                let id = CallerSessionId { offset: turn.entry, nonce: *nonce };
                own.sessions.open(id, own.effects.time_ms);
                return Ok(EntryOutcome::Respond(ServiceResponse::Opened(id).encode()));
            }
            ServiceEntry::Calls(calls) | ServiceEntry::TypedCalls(calls) => {
                if let Some(refusal) = own.sessions.refusal(calls) {
                    return Ok(EntryOutcome::Respond(refusal));
                }
                let response =
                    self.run_commands(turn, records, skipped, matches!(entry, ServiceEntry::TypedCalls(_)))?;
                self.own.sessions.on_applied(calls, turn.entry, self.own.effects.time_ms, response.clone());
                return Ok(EntryOutcome::Respond(response));
            }
            ServiceEntry::Messages(source, number) => {
                let next = own.inboxes.entry(*source).or_default();
                if number >= next {
                    *next = number + 1;
                    self.run_commands(turn, records, skipped, false)?;
                }
                return Ok(EntryOutcome::Respond(ServiceResponse::Done.encode()));
            }
            ServiceEntry::Timers => {
                for record in records {
                    turn.offset = turn.entry + u64::from(record.offset_delta);
                    let id = record.value.and_then(|id| id.try_into().ok()).map(u64::from_le_bytes);
                    let fired = id.filter(|id| own.effects.timers.fire(*id, own.effects.time_ms));
                    if let Some(id) = fired.filter(|_| !skipped.contains(&turn.offset)) {
                        self.machine.timer(&mut own.effects, turn, id);
                    }
                }
            }
            ServiceEntry::Shipped { to, number, partitions } => {
                if let Some(outbox) = own.effects.outbox(to) {
                    outbox.on_shipped(turn.entry, *number, turn.index, *partitions);
                }
            }
            ServiceEntry::Route { to, number, old, producer, partitions } => {
                if let Some(outbox) = own.effects.outbox(to) {
                    outbox.on_route(*number, *old, *producer, *partitions);
                }
            }
            ServiceEntry::Channels { confirmed, silent } => {
                let channels = &mut own.effects.extend().channels;
                confirmed.iter().for_each(|(id, next)| channels.confirm(*id, *next));
                silent.iter().for_each(|id| channels.cut_off(turn.index, *id));
            }
            ServiceEntry::Closed => {
                for record in records {
                    turn.offset = turn.entry + u64::from(record.offset_delta);
                    let address =
                        record.value.and_then(|bytes| bytes.try_into().ok()).map(Address::from_bytes);
                    let dead = address.filter(|address| own.effects.extend().channels.dead.remove(address));
                    if let Some(address) = dead.filter(|_| !skipped.contains(&turn.offset)) {
                        self.machine.closed(&mut own.effects, turn, address);
                    }
                }
            }
            ServiceEntry::Refused(shipment) => own.effects.on_refused(turn.entry, turn.index, shipment),
            ServiceEntry::Release { is_retry } => {
                own.effects.release_refused(turn.entry, *is_retry, self.machine.emit_bytes_max())
            }
            ServiceEntry::Mark(_) => (own.bytes_since_mark, own.marks) = (0, own.marks + 1),
            ServiceEntry::Saved(saved) => return Ok(own.on_saved(*saved)),
        }
        Ok(EntryOutcome::Nothing)
    }

    fn run_commands<'a>(
        &mut self,
        turn: &mut StepContext,
        records: impl Iterator<Item = Record<'a>>,
        skipped: &[u64],
        is_typed: bool,
    ) -> Result<Bytes, String> {
        let mut response = ServiceResponse::begin(24 * (self.own.next - turn.entry) as usize);
        for record in records {
            if is_typed && response.len() >= PART_BYTES {
                ServiceResponse::make_part(&mut response);
                break;
            }
            turn.offset = turn.entry + u64::from(record.offset_delta);
            let answer = match record.value {
                None => Err(NoAnswerReason::Unreadable),
                Some(change) if is_marked(&record) => {
                    self.change_address(turn, change, skipped);
                    turn.offset.encode(&mut turn.encoded);
                    Ok(&turn.encoded[..])
                }
                Some(_) if skipped.contains(&turn.offset) => Err(NoAnswerReason::Skipped),
                Some(command) if self.machine.apply(&mut self.own.effects, turn, command) => {
                    Ok(&turn.encoded[..])
                }
                Some(_) => return Err("this program cannot read the command".into()),
            };
            put_answer(&mut response, answer, is_typed);
        }
        turn.digest.write(&response);
        Ok(response.into())
    }

    fn change_address(&mut self, turn: &mut StepContext, change: &[u8], skipped: &[u64]) {
        let effects = &mut self.own.effects;
        match AddressChange::decode(change, turn.index) {
            Some(AddressChange::Open(address)) => effects.extend().channels.open(address),
            Some(AddressChange::OpenFrom(address, owner)) => {
                effects.extend().channels.open_from(address, owner)
            }
            Some(AddressChange::Close(address)) => {
                let was_open = effects.extend().channels.close(address);
                if was_open && !skipped.contains(&turn.offset) {
                    self.machine.closed(effects, turn, address);
                }
            }
            None => {}
        }
    }

    pub(crate) fn details(&self, wall_ms: i64) -> ServiceDetails {
        let effects = &self.own.effects;
        let (gauges, line) = guarded(|| self.machine.describe()).unwrap_or_else(|why| (Vec::new(), why));
        ServiceDetails {
            addresses: effects.channels().map_or(0, |of| of.addresses as u64),
            refused_records: effects.extension.as_ref().map_or(0, |of| of.refused.count),
            time_ahead_ms: effects.time_ms.saturating_sub(wall_ms).max(0) as u64,
            gauges: gauges
                .into_iter()
                .take(GAUGES_MAX)
                .map(|(name, value)| (name.into(), value))
                .collect_tree(),
            status_line: line.chars().take(STATUS_CHARS_MAX).collect(),
        }
    }

    pub(crate) fn query(&self, turn: &mut StepContext, queries: &[u8], is_typed: bool) -> Bytes {
        let mut response = ServiceResponse::begin(2 * queries.len());
        for (query, is_lookup) in RequestItems(queries) {
            if is_typed && response.len() >= PART_BYTES {
                ServiceResponse::make_part(&mut response);
                break;
            }
            let ask = if is_lookup { ErasedService::look_up } else { ErasedService::query };
            let answer = match guarded(|| ask(&*self.machine, turn, query)) {
                Ok(true) => Ok(&turn.encoded[..]),
                Ok(false) => Err(NoAnswerReason::Unreadable),
                Err(_) => Err(NoAnswerReason::Panicked),
            };
            put_answer(&mut response, answer, is_typed);
        }
        response.into()
    }

    /// Writes the snapshot: its format, rkyv's, the length and bytes of the engine's part, and the service's part.
    pub(crate) fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        let own = put(Vec::new(), &self.own);
        let (version, own) = match &self.own.effects.extension {
            Some(extension) if extension.channels.owners.is_empty() => (EXTENDED_FORMAT, put(own, extension)),
            Some(extension) => (OWNERS_FORMAT, put(own, &(extension, &extension.channels.owners))),
            None => (SNAPSHOT_FORMAT, own),
        };
        out.write_all(&[version, format()])?;
        out.write_all(&(own.len() as u64).to_le_bytes())?;
        out.write_all(&own)?;
        guarded(|| self.machine.save(self.own.effects.version, out)).map_err(io::Error::other)?
    }

    pub(crate) fn load(program: &ServiceProgram, saved: &mut dyn Read) -> io::Result<Self> {
        let (mut formats, mut len, mut own) = ([0; 2], [0; 8], Vec::new());
        saved.read_exact(&mut formats)?;
        if !matches!(formats[0], SNAPSHOT_FORMAT..=OWNERS_FORMAT) {
            return Err(io::Error::other("a newer release of Highwater has written it; upgrade this node"));
        }
        check_format("the snapshot", formats[1]).map_err(io::Error::other)?;
        saved.read_exact(&mut len)?;
        (&mut *saved).take(u64::from_le_bytes(len)).read_to_end(&mut own)?;
        let (mut own, rest) = postcard::take_from_bytes::<ServiceMeta>(&own).map_err(io::Error::other)?;
        if formats[0] >= EXTENDED_FORMAT {
            let (extension, rest) = postcard::take_from_bytes(rest).map_err(io::Error::other)?;
            own.effects.extension = Some(extension);
            if formats[0] == OWNERS_FORMAT {
                own.effects.extend().channels.owners =
                    postcard::from_bytes(rest).map_err(io::Error::other)?;
            }
        }
        if !(own.sessions.is_consistent() && own.effects.is_consistent()) {
            return Err(io::Error::other("it is damaged"));
        }
        if own.effects.version > program.version {
            return Err(io::Error::other(too_new(own.effects.version, program)));
        }
        if let Some((version, size)) = own.effects.extension.as_ref().and_then(|of| of.command_size)
            && size != program.sizes.command
            && (version == program.version || own.effects.unshipped_bytes().0 > 0)
        {
            return Err(io::Error::other(resized(size, program)));
        }
        let machine = guarded(|| (program.load)(own.effects.version, saved)).map_err(io::Error::other)??;
        Ok(Self { machine, own })
    }
}

impl ServiceMeta {
    fn on_saved(&mut self, saved: SnapshotReport) -> EntryOutcome {
        // Trimming for a snapshot must leave every one that is taken later, in both topics.
        if saved.first.is_some()
            && self.snapshot.is_none_or(|old| old.mark < saved.mark && old.first < saved.first)
        {
            (self.snapshot, self.marks) = (Some(saved), 0);
        }
        match self.reported {
            Some(other) if other.mark == saved.mark && other.digest != saved.digest => {
                return EntryOutcome::DigestMismatch(saved.mark);
            }
            Some(other) if other.mark >= saved.mark => {}
            _ => self.reported = Some(saved),
        }
        EntryOutcome::Nothing
    }
}

fn resized(size: u32, program: &ServiceProgram) -> String {
    format!(
        "the layout of its `Command` has changed from {size} bytes to {}, so this program would misread commands. Keep \
         the size by boxing what is new; or take a snapshot with the old program while nobody calls, and raise `VERSION`",
        program.sizes.command
    )
}

fn too_new(version: u32, program: &ServiceProgram) -> String {
    format!(
        "the partition has version {version}, and this node's program only {}; upgrade it",
        program.version
    )
}
