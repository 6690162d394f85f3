//! A cache of segment file contents, with a memory budget. It also tracks pending disk reads, but does no I/O itself.
//!
//! A *window* is the part of a segment file that one disk read returns. It begins at a frame boundary. When memory is
//! needed, fully consumed windows are evicted first, then the least recently used ones.
//!
//! A prefetched window is protected from eviction for a while. Otherwise sequential readers would evict each other's
//! windows before using them. As a result, if the budget cannot hold one window per reader, some readers get no
//! prefetch.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::super::disk::SegmentName;
use super::JobId;
use crate::ids::PartitionId;

/// Minimum number of bytes charged to the cache budget for one window. Windows at the end of a log can be very small,
/// and without this minimum the cache could hold a huge number of them.
const CHARGE_MIN: usize = 4096;
/// One log may use 1 / `LOG_SHARE` of the cache budget, or two windows if that is more.
const LOG_SHARE: usize = 8;
/// An unused prefetched window is protected from eviction for this many cache accesses.
const UNREAD_KEPT_USES: u64 = 1024;

/// The file and the position at which a window begins.
pub(super) type Place = (SegmentName, u64);

#[derive(Debug)]
enum Window {
    Coming(Coming),
    Here(Here),
}

impl Window {
    fn len(&self) -> u64 {
        match self {
            Self::Here(here) => here.bytes.len() as u64,
            Self::Coming(coming) => u64::from(coming.len),
        }
    }
}

#[derive(Debug)]
pub(super) struct Coming {
    pub serial: u64,
    pub len: u32,
    /// Whether this is a prefetch. A prefetch counts against the memory budget even before its read completes.
    pub is_ahead: bool,
    pub is_issued: bool,
    pub waiters: Vec<JobId>,
}

#[derive(Debug)]
struct Here {
    bytes: Bytes,
    age: Age,
    /// Whether the window was prefetched and not used yet.
    is_unread: bool,
}

/// A window's eviction key. The flag says whether a reader still needs the window. The number is the value of the
/// cache's access counter when the window was last used. The lowest key is evicted first, so consumed windows go before
/// needed ones, and older before newer.
type Age = (bool, u64);

/// The result of [`Windows::find`].
#[derive(Debug)]
pub(super) enum Found {
    /// A cached window holds the requested bytes. The fields are the window's file position and its contents.
    Here(u64, Bytes),
    /// A disk read is pending that covers the requested bytes, or at least begins at the requested position. The field
    /// identifies the window that is being read.
    Coming(Place),
    Nothing,
}

#[derive(Debug)]
pub(super) struct Windows {
    all: BTreeMap<Place, Window>,
    by_age: BTreeMap<Age, Place>,
    /// How many bytes of the memory budget each log's windows use.
    per_log: BTreeMap<PartitionId, usize>,
    uses: u64,
    bytes: usize,
    bytes_max: usize,
    log_bytes_max: usize,
    pub ahead_hits: u64,
}

fn charge(len: usize) -> usize {
    len.max(CHARGE_MIN)
}

impl Windows {
    pub fn new(bytes_max: usize, window_bytes: usize) -> Self {
        // Even with a small budget a log gets two windows if possible: the one that is being used, and the next.
        let log_bytes_max = (bytes_max / LOG_SHARE).max(2 * charge(window_bytes)).min(bytes_max);
        Self {
            all: BTreeMap::new(),
            by_age: BTreeMap::new(),
            per_log: BTreeMap::new(),
            uses: 0,
            bytes: 0,
            bytes_max,
            log_bytes_max,
            ahead_hits: 0,
        }
    }

    /// Looks for a cached or pending window that covers `need` bytes from `position` in the segment `name`.
    pub fn find(&mut self, (name, position): Place, need: usize) -> Found {
        let Some((&place, window)) = self.all.range_mut((name, 0)..=(name, position)).next_back() else {
            return Found::Nothing;
        };
        let need_end = position + need as u64;
        match window {
            Window::Here(here) if place.1 + here.bytes.len() as u64 >= need_end => {
                self.ahead_hits += u64::from(std::mem::take(&mut here.is_unread));
                let bytes = here.bytes.clone();
                self.touch(place, true);
                Found::Here(place.1, bytes)
            }
            // A window that begins at the requested position is waited for even if it is too short, since the next
            // one will have the same key.
            Window::Coming(coming) if place.1 == position || place.1 + u64::from(coming.len) >= need_end => {
                Found::Coming(place)
            }
            _ => Found::Nothing,
        }
    }

    /// Whether a cached or pending window contains `position`, so that no prefetch is needed. The check ignores the
    /// reader's current window (`through`), unless that window starts exactly at `position`.
    pub fn has(&self, (name, position): Place, through: Option<Place>) -> bool {
        let before = self.all.range((name, 0)..=(name, position)).next_back();
        before.is_some_and(|(place, window)| {
            let reaches_there = Some(*place) != through && place.1 + window.len() > position;
            place.1 == position || reaches_there
        })
    }

    /// Registers a pending disk read at `place`, with `job` as its first waiter. Replaces any existing window at
    /// `place`, because the caller has found that this window lacks bytes that `job` needs.
    pub fn expect(&mut self, place: Place, serial: u64, len: u32, job: JobId) {
        self.remove(place);
        let coming = Coming { serial, len, is_ahead: false, is_issued: false, waiters: vec![job] };
        self.all.insert(place, Window::Coming(coming));
    }

    /// Registers a pending prefetch. Returns `false` if the budget has no room for it.
    pub fn expect_ahead(&mut self, place: Place, serial: u64, len: u32) -> bool {
        assert!(!self.all.contains_key(&place), "a window is fetched ahead only when it is not there");
        if !self.make_room(place.0.partition, len as usize) {
            return false;
        }
        self.count(place.0.partition, len as usize);
        let coming = Coming { serial, len, is_ahead: true, is_issued: false, waiters: Vec::new() };
        self.all.insert(place, Window::Coming(coming));
        true
    }

    /// Returns the pending read at `place`, if its serial number is `serial`.
    pub fn coming(&mut self, place: Place, serial: u64) -> Option<&mut Coming> {
        match self.all.get_mut(&place)? {
            Window::Coming(coming) if coming.serial == serial => Some(coming),
            _ => None,
        }
    }

    /// Makes `job` wait for a window whose disk read is queued or in flight. If the read is still queued, returns its
    /// serial number and length.
    pub fn wait(&mut self, place: Place, job: JobId) -> Option<(u64, u32)> {
        let Some(Window::Coming(coming)) = self.all.get_mut(&place) else {
            unreachable!("a job waits for what is on its way")
        };
        self.ahead_hits += u64::from(coming.is_ahead && coming.waiters.is_empty());
        coming.waiters.push(job);
        (!coming.is_issued).then_some((coming.serial, coming.len))
    }

    /// Completes a window read and returns the jobs that waited for it. `bytes` is `None` if the read failed or was
    /// short. Otherwise the bytes are cached if the budget has room.
    pub fn arrive(&mut self, place: Place, bytes: Option<&Bytes>) -> Vec<JobId> {
        let Some(Window::Coming(coming)) = self.all.remove(&place) else {
            unreachable!("only what is on its way arrives")
        };
        if coming.is_ahead {
            self.uncount(place.0.partition, coming.len as usize);
        }
        let Some(bytes) = bytes else { return coming.waiters };
        if self.make_room(place.0.partition, bytes.len()) {
            self.count(place.0.partition, bytes.len());
            self.uses += 1;
            let age = (true, self.uses);
            self.by_age.insert(age, place);
            let is_unread = coming.is_ahead && coming.waiters.is_empty();
            self.all.insert(place, Window::Here(Here { bytes: bytes.clone(), age, is_unread }));
        }
        coming.waiters
    }

    /// Marks the window at `place` as consumed, so that it is among the first to be evicted.
    pub fn spend(&mut self, place: Place) {
        self.touch(place, false);
    }

    /// Drops all cached and pending windows of the segment `name` that extend past the file position `bytes`.
    pub fn forget(&mut self, name: SegmentName, bytes: u64) {
        let places = self.all.range((name, 0)..=(name, u64::MAX));
        let places = places.filter(|(place, window)| place.1 + window.len() > bytes);
        let places: Vec<Place> = places.map(|(place, _)| *place).collect();
        for place in places {
            self.remove(place);
        }
    }

    /// Drops the windows of one log. The range `within` covers the names of all segments of that log.
    pub fn forget_log(&mut self, within: Range<SegmentName>) {
        let range = (within.start, 0)..(within.end, 0);
        let places: Vec<Place> = self.all.range(range).map(|(place, _)| *place).collect();
        for place in places {
            self.remove(place);
        }
    }

    /// Returns the memory that all windows take up, in bytes, as charged to the budget.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn touch(&mut self, place: Place, is_wanted: bool) {
        let Some(Window::Here(here)) = self.all.get_mut(&place) else { return };
        self.by_age.remove(&here.age);
        self.uses += 1;
        here.age = (is_wanted, self.uses);
        self.by_age.insert(here.age, place);
    }

    fn remove(&mut self, place: Place) {
        match self.all.remove(&place) {
            Some(Window::Here(here)) => {
                self.by_age.remove(&here.age);
                self.uncount(place.0.partition, here.bytes.len());
            }
            Some(Window::Coming(coming)) if coming.is_ahead => {
                self.uncount(place.0.partition, coming.len as usize);
            }
            Some(Window::Coming(_)) | None => {}
        }
    }

    /// Evicts windows until `len` more bytes fit into both the total budget and the budget share of `partition`.
    /// Returns `false` if that is not possible, for example because a recently prefetched, unread window would have to
    /// go.
    fn make_room(&mut self, partition: PartitionId, len: usize) -> bool {
        let len = charge(len);
        if len > self.log_bytes_max {
            return false;
        }
        while self.per_log.get(&partition).copied().unwrap_or(0) + len > self.log_bytes_max {
            let log = super::names_of(partition);
            let log = self.all.range((log.start, 0)..(log.end, 0));
            let oldest = log
                .filter_map(|(place, window)| match window {
                    Window::Here(here) => Some((here.age, *place)),
                    Window::Coming(_) => None,
                })
                .min();
            if !self.give_up(oldest) {
                return false;
            }
        }
        while self.bytes + len > self.bytes_max {
            let oldest = self.by_age.first_key_value().map(|(age, place)| (*age, *place));
            if !self.give_up(oldest) {
                return false;
            }
        }
        true
    }

    /// Tries to evict `window`. Returns `false` if `window` is `None`, or if it was prefetched recently and is still
    /// unread.
    fn give_up(&mut self, window: Option<(Age, Place)>) -> bool {
        let Some((age, place)) = window else { return false };
        let Some(Window::Here(here)) = self.all.get(&place) else {
            unreachable!("only windows that are here have an age")
        };
        if here.is_unread && self.uses - age.1 < UNREAD_KEPT_USES {
            return false;
        }
        self.remove(place);
        true
    }

    fn count(&mut self, partition: PartitionId, len: usize) {
        self.bytes += charge(len);
        *self.per_log.entry(partition).or_default() += charge(len);
    }

    fn uncount(&mut self, partition: PartitionId, len: usize) {
        self.bytes -= charge(len);
        let log = self.per_log.get_mut(&partition).expect("a log of which windows count is there");
        *log -= charge(len);
        if *log == 0 {
            self.per_log.remove(&partition);
        }
    }

    /// Asserts that the bytes charged to the budgets match the sizes of the windows, and that no budget is exceeded.
    /// Returns the number of windows.
    #[cfg(test)]
    pub fn check(&self) -> usize {
        let mut per_log: BTreeMap<PartitionId, usize> = BTreeMap::new();
        for (place, window) in &self.all {
            let len = match window {
                Window::Here(here) => {
                    assert_eq!(self.by_age.get(&here.age), Some(place));
                    here.bytes.len()
                }
                Window::Coming(coming) if coming.is_ahead => coming.len as usize,
                Window::Coming(_) => continue,
            };
            *per_log.entry(place.0.partition).or_default() += charge(len);
        }
        assert_eq!(per_log, self.per_log);
        assert_eq!(self.bytes, per_log.values().sum::<usize>());
        assert!(self.bytes <= self.bytes_max, "{} of {}", self.bytes, self.bytes_max);
        assert!(per_log.values().all(|&bytes| bytes <= self.log_bytes_max));
        self.all.len()
    }
}
