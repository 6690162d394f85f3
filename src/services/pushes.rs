//! The addresses of one partition, and the pushes that their receivers have not confirmed yet.
//!
//! All addresses of one handle share a *channel*. Its pushes are numbered and are part of the replicated state, so its
//! one poll goes on at any leader. Addresses are opened and closed among the handle's calls, once and in their order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::{CallerOrigin, ChannelPush, FULL_BYTES, put};

const CHANNELS_MAX: usize = 4096;
const ADDRESSES_MAX: usize = 1 << 20;
/// Beyond this, the channel that holds most is cut off.
const UNCONFIRMED_BYTES_MAX: usize = 64 << 20;
const PUSH_OVERHEAD_BYTES: usize = 64;
const SLOT_BYTES: usize = size_of::<u64>();

/// Names a receiver of pushes at one partition. Commands and states can hold it, and it is its own archived form.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    rkyv::Portable,
    rkyv::bytecheck::CheckBytes,
)]
#[rkyv(as = Self)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(transparent)]
#[non_exhaustive]
pub struct Address([u8; 20]);

impl Address {
    /// `channel` is random, and its slots count from 0.
    #[doc(hidden)]
    pub fn new(partition: u32, channel: u64, slot: u64) -> Self {
        let mut bytes = [0; 20];
        bytes[..4].copy_from_slice(&partition.to_be_bytes());
        bytes[4..12].copy_from_slice(&channel.to_be_bytes());
        bytes[12..].copy_from_slice(&slot.to_be_bytes());
        Self(bytes)
    }

    /// Returns the index of the only partition that can push to it.
    pub fn partition(self) -> u32 {
        u32::from_be_bytes(self.part(0))
    }

    /// Returns it as bytes, for a format of your own.
    pub fn to_bytes(self) -> [u8; 20] {
        self.0
    }

    /// Reverses [`Self::to_bytes`].
    pub fn from_bytes(bytes: [u8; 20]) -> Self {
        Self(bytes)
    }

    pub(crate) fn channel(self) -> u64 {
        u64::from_be_bytes(self.part(4))
    }

    fn slot(self) -> u64 {
        u64::from_be_bytes(self.part(12))
    }

    fn part<const N: usize>(self, start: usize) -> [u8; N] {
        std::array::from_fn(|at| self.0[start + at])
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:016x}/{}", self.partition(), self.channel(), self.slot())
    }
}

/// A marked item among a handle's calls. Its answer is its offset, as a `u64`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum AddressChange {
    /// Slot 0 also opens the channel.
    Open(Address),
    /// The last address also closes the channel.
    Close(Address),
    /// Like [`Self::Open`], for a channel that ends when its node restarts. This needs `FeatureLevel::ADDRESS_OWNERS`.
    OpenFrom(Address, CallerOrigin),
}

impl AddressChange {
    /// Returns the item.
    pub fn encode(self) -> Vec<u8> {
        put(Vec::new(), &self)
    }

    pub(crate) fn decode(item: &[u8], partition: u32) -> Option<Self> {
        let change = postcard::from_bytes(item).ok()?;
        let (Self::Open(address) | Self::Close(address) | Self::OpenFrom(address, _)) = change;
        (address.partition() == partition).then_some(change)
    }
}

impl ChannelPush {
    fn bytes(&self) -> usize {
        PUSH_OVERHEAD_BYTES + self.message.len() + SLOT_BYTES * self.slots.len()
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PushChannel {
    slots: BTreeSet<u64>,
    /// The number of the first of `pushes`.
    pub first: u64,
    pushes: VecDeque<ChannelPush>,
    /// The offset of the entry that has made the last push. After that entry, the push may have left.
    pushed_at: u64,
    pub bytes: usize,
}

impl PushChannel {
    /// Returns as many pushes as one response takes, or `None` if they are confirmed already.
    pub fn read(&self, next: u64) -> Option<Vec<ChannelPush>> {
        let skipped = next.checked_sub(self.first)?.min(self.pushes.len() as u64) as usize;
        let (mut read, mut bytes) = (Vec::new(), 0);
        for push in self.pushes.range(skipped..) {
            read.push(push.clone());
            bytes += push.bytes();
            if bytes >= 4 * FULL_BYTES {
                break;
            }
        }
        Some(read)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PushChannels {
    pub by_id: BTreeMap<u64, PushChannel>,
    /// The addresses of channels that were cut off, until the service has heard of them.
    pub dead: BTreeSet<Address>,
    pub addresses: usize,
    bytes: usize,
    /// The channels that nodes have opened. The third format of snapshots adds them.
    #[serde(skip)]
    pub owners: BTreeMap<u64, CallerOrigin>,
    /// The channels whose polls may have a response now.
    #[serde(skip)]
    pub changed: BTreeSet<u64>,
}

impl PushChannels {
    pub fn is_consistent(&self) -> bool {
        let channels = || self.by_id.values();
        channels().all(|of| of.bytes == of.pushes.iter().map(ChannelPush::bytes).sum::<usize>())
            && self.bytes == channels().map(|of| of.bytes).sum::<usize>()
            && self.addresses == channels().map(|of| of.slots.len()).sum::<usize>()
            && self.owners.keys().all(|id| self.by_id.contains_key(id))
    }

    pub fn is_open(&self, address: Address) -> bool {
        self.by_id.get(&address.channel()).is_some_and(|channel| channel.slots.contains(&address.slot()))
    }

    pub fn open(&mut self, address: Address) {
        if self.addresses + self.dead.len() >= ADDRESSES_MAX {
            return self.cut_off(address.partition(), address.channel());
        }
        if address.slot() == 0 && self.by_id.len() < CHANNELS_MAX {
            self.by_id.entry(address.channel()).or_default();
        }
        if let Some(channel) = self.by_id.get_mut(&address.channel()) {
            self.addresses += usize::from(channel.slots.insert(address.slot()));
        }
    }

    pub fn open_from(&mut self, address: Address, owner: CallerOrigin) {
        self.open(address);
        if self.is_open(address) {
            self.owners.entry(address.channel()).or_insert(owner);
        }
    }

    /// Whether the service may still take an address of an earlier incarnation of this node for open.
    pub fn has_predecessor(&self, of: CallerOrigin) -> bool {
        let is_earlier = |owner: &CallerOrigin| owner.node == of.node && owner.incarnation < of.incarnation;
        !self.dead.is_empty() || self.owners.values().any(is_earlier)
    }

    /// Returns whether the address was open.
    pub fn close(&mut self, address: Address) -> bool {
        let Some(channel) = self.by_id.get_mut(&address.channel()) else { return false };
        let was_open = channel.slots.remove(&address.slot());
        self.addresses -= usize::from(was_open);
        if channel.slots.is_empty() {
            self.cut_off(address.partition(), address.channel());
        }
        was_open
    }

    pub fn cut_off(&mut self, partition: u32, id: u64) {
        let Some(channel) = self.by_id.remove(&id) else { return };
        self.owners.remove(&id);
        self.bytes -= channel.bytes;
        self.addresses -= channel.slots.len();
        self.dead.extend(channel.slots.into_iter().map(|slot| Address::new(partition, id, slot)));
        self.changed.insert(id);
    }

    /// Adds a push for an open address. `entry` is the offset of the entry that is being applied. Returns
    /// `false` if the push shares the message of its predecessor.
    pub fn push(&mut self, entry: u64, to: Address, message: &[u8]) -> bool {
        let channel = self.by_id.get_mut(&to.channel()).expect("the address is open");
        let may_have_left = std::mem::replace(&mut channel.pushed_at, entry) != entry;
        let mut added = SLOT_BYTES;
        match channel.pushes.back_mut() {
            Some(last) if !may_have_left && last.message == message => last.slots.push(to.slot()),
            _ => {
                let push = ChannelPush { slots: vec![to.slot()], message: Bytes::copy_from_slice(message) };
                added = push.bytes();
                channel.pushes.push_back(push);
                self.changed.insert(to.channel());
            }
        }
        channel.bytes += added;
        self.bytes += added;
        if self.bytes > UNCONFIRMED_BYTES_MAX
            && let Some((&fullest, _)) = self.by_id.iter().max_by_key(|(_, channel)| channel.bytes)
        {
            self.cut_off(to.partition(), fullest);
        }
        added > SLOT_BYTES
    }

    pub fn confirm(&mut self, id: u64, next: u64) {
        let Some(channel) = self.by_id.get_mut(&id) else { return };
        while channel.first < next
            && let Some(push) = channel.pushes.pop_front()
        {
            channel.first += 1;
            channel.bytes -= push.bytes();
            self.bytes -= push.bytes();
        }
    }
}
