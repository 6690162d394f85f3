//! A cache of segment file contents, with a memory budget. It also tracks pending disk reads, but does no I/O itself.
//!
//! A *window* is the part of a segment file that one disk read returns. It begins at a frame boundary. When memory is
//! needed, fully consumed windows are evicted first, then the least recently used ones.
//!
//! A prefetched window is protected from eviction, so that sequential readers do not evict each other's unread data. If
//! protected windows fill the budget, further prefetches are skipped. Any window expires when nobody uses it: the page
//! cache keeps its bytes for those who come later.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::super::disk::SegmentName;
use super::ReadJobId;
use super::content::WindowContent;
use crate::ids::{Map, PartitionId};
use crate::time::Instant;

/// Minimum size in bytes at which a cache entry is counted against the memory limit. Without a minimum, tiny reads at
/// the end of a log could create a huge number of entries.
const CHARGE_MIN: usize = 4096;
/// One log may use `1 / LOG_SHARE` of the cache's memory, or enough for two full-size disk reads if that is more.
const LOG_SHARE: usize = 2;
/// Fully consumed windows may use `1 / CONSUMED_SHARE` of the cache's memory. They serve a reader close behind another.
const CONSUMED_SHARE: usize = 8;
/// A window expires when it was not used for a whole period of this length.
const PERIOD: Duration = Duration::from_millis(500);

/// The key of a cache entry: the segment, and the byte position in its file at which the entry's data begins.
pub(super) type WindowKey = (SegmentName, u64);

#[derive(Debug)]
enum WindowEntry {
    Loading(LoadingWindow),
    Cached(CachedWindow),
}

impl WindowEntry {
    fn len(&self) -> u64 {
        match self {
            Self::Cached(cached) => cached.content.len() as u64,
            Self::Loading(loading) => u64::from(loading.len),
        }
    }
}

#[derive(Debug)]
pub(super) struct LoadingWindow {
    pub serial: u64,
    pub len: u32,
    /// Whether this is a prefetch. A prefetch counts against the memory budget even before its read completes.
    pub is_ahead: bool,
    pub is_issued: bool,
    pub waiters: Vec<ReadJobId>,
}

#[derive(Debug)]
struct CachedWindow {
    content: WindowContent,
    age: WindowEvictionRank,
    /// Whether these cached bytes were prefetched and no reader has used them yet.
    is_unread: bool,
}

/// The eviction order of cache entries, as `(is still needed, time of last use)`. The time is a count of cache
/// accesses.
///
/// The lowest value is evicted first. Fully consumed entries therefore go first, and then the least recently used.
type WindowEvictionRank = (bool, u64);

/// The result of [`WindowCache::find`].
#[derive(Debug)]
pub(super) enum WindowLookup {
    /// A cached buffer holds the requested bytes. The fields are the buffer's file position and its contents.
    Cached(u64, WindowContent),
    /// The caller should wait for a pending disk read, which begins at this segment and file position. That read may
    /// turn out too short for the request.
    Loading(WindowKey),
    Nothing,
}

#[derive(Debug)]
pub(super) struct WindowCache {
    all: BTreeMap<WindowKey, WindowEntry>,
    by_age: BTreeMap<WindowEvictionRank, WindowKey>,
    /// Number of cache bytes that each partition uses, including its pending prefetches.
    per_log: Map<PartitionId, usize>,
    uses: u64,
    /// When the current period ends, and the value of `uses` at its start.
    period: (Instant, u64),
    bytes: usize,
    /// The part of `bytes` that fully consumed windows use.
    consumed_bytes: usize,
    bytes_max: usize,
    log_bytes_max: usize,
    pub ahead_hits: u64,
}

fn charge(len: usize) -> usize {
    len.max(CHARGE_MIN)
}

impl WindowCache {
    pub fn new(bytes_max: usize, window_bytes: usize) -> Self {
        // Even with a small budget a log gets two windows if possible: the one that is being used, and the next.
        let log_bytes_max = (bytes_max / LOG_SHARE).max(2 * charge(window_bytes)).min(bytes_max);
        Self {
            all: BTreeMap::new(),
            by_age: BTreeMap::new(),
            per_log: Map::default(),
            uses: 0,
            period: (Instant::ZERO, 0),
            bytes: 0,
            consumed_bytes: 0,
            bytes_max,
            log_bytes_max,
            ahead_hits: 0,
        }
    }

    /// Looks up a byte range of a segment in the cache and among the pending disk reads. The range starts at `position`
    /// and has length `need`.
    pub fn find(&mut self, (name, position): WindowKey, need: usize) -> WindowLookup {
        let Some((&place, window)) = self.all.range_mut((name, 0)..=(name, position)).next_back() else {
            return WindowLookup::Nothing;
        };
        let need_end = position + need as u64;
        match window {
            WindowEntry::Cached(cached) if place.1 + cached.content.len() as u64 >= need_end => {
                self.ahead_hits += u64::from(std::mem::take(&mut cached.is_unread));
                let content = cached.content.clone();
                self.touch(place, true);
                WindowLookup::Cached(place.1, content)
            }
            // A window that begins at the requested position is waited for even if it is too short, since the next
            // one will have the same key.
            WindowEntry::Loading(loading)
                if place.1 == position || place.1 + u64::from(loading.len) >= need_end =>
            {
                WindowLookup::Loading(place)
            }
            _ => WindowLookup::Nothing,
        }
    }

    /// Looks for a cached window or a pending read with the frame at `position`. Returns the last position in it at which
    /// a frame is known to begin, and its end. Returns `None` if a prefetch should begin at `position`.
    pub fn reach(&self, (name, position): WindowKey) -> Option<(u64, u64)> {
        let (&(_, start), window) = self.all.range((name, 0)..=(name, position)).next_back()?;
        let (boundary, end) = match window {
            WindowEntry::Cached(cached) => (start + cached.content.checked() as u64, start + window.len()),
            WindowEntry::Loading(_) => (start, start + window.len()),
        };
        // The frame at the end of the checked part is cut off, unless the check stopped early among tiny frames.
        let is_cut = position == boundary && position > start;
        (position < end && !is_cut).then_some((boundary, end))
    }

    /// Registers a pending disk read, replacing any cache entry that begins at the same position. The caller has
    /// already found that such an entry lacks the bytes that `job` needs.
    ///
    /// - `place`: the segment and file position at which the read begins.
    /// - `serial`: the read's unique number.
    /// - `job`: the request that waits for the read.
    pub fn expect(&mut self, place: WindowKey, serial: u64, len: u32, job: ReadJobId) {
        self.remove(place);
        let loading = LoadingWindow { serial, len, is_ahead: false, is_issued: false, waiters: vec![job] };
        self.all.insert(place, WindowEntry::Loading(loading));
    }

    /// Registers a prefetch before it is issued, and reserves cache memory for it. Returns `false` if there is no room.
    pub fn reserve_prefetch(&mut self, place: WindowKey, serial: u64, len: u32) -> bool {
        assert!(!self.all.contains_key(&place), "a window is fetched ahead only when it is not there");
        if !self.make_room(place.0.partition, len as usize) {
            return false;
        }
        self.count(place.0.partition, len as usize);
        let loading = LoadingWindow { serial, len, is_ahead: true, is_issued: false, waiters: Vec::new() };
        self.all.insert(place, WindowEntry::Loading(loading));
        true
    }

    /// Looks up a disk read by its start position and serial number. Returns `None` if the read is no longer pending.
    pub fn loading(&mut self, place: WindowKey, serial: u64) -> Option<&mut LoadingWindow> {
        match self.all.get_mut(&place)? {
            WindowEntry::Loading(loading) if loading.serial == serial => Some(loading),
            _ => None,
        }
    }

    /// Makes `job` wait for the pending disk read that begins at `place`.
    ///
    /// Returns the read's serial number and byte length if the read is still queued. The caller can then promote a
    /// queued prefetch to a higher priority.
    pub fn wait(&mut self, place: WindowKey, job: ReadJobId) -> Option<(u64, u32)> {
        let Some(WindowEntry::Loading(loading)) = self.all.get_mut(&place) else {
            unreachable!("a job waits for what is on its way")
        };
        self.ahead_hits += u64::from(loading.is_ahead && loading.waiters.is_empty());
        loading.waiters.push(job);
        (!loading.is_issued).then_some((loading.serial, loading.len))
    }

    /// Completes a disk read, caches the data if there is room, and returns the requests that waited for the read. Pass
    /// `None` for a failed or short read.
    pub fn complete_read(&mut self, place: WindowKey, content: Option<&WindowContent>) -> Vec<ReadJobId> {
        let Some(WindowEntry::Loading(loading)) = self.all.remove(&place) else {
            unreachable!("only what is on its way arrives")
        };
        if loading.is_ahead {
            self.uncount(place.0.partition, loading.len as usize);
        }
        let Some(content) = content else { return loading.waiters };
        if self.make_room(place.0.partition, content.memory()) {
            self.count(place.0.partition, content.memory());
            self.uses += 1;
            let age = (true, self.uses);
            self.by_age.insert(age, place);
            let is_unread = loading.is_ahead && loading.waiters.is_empty();
            self.all.insert(
                place,
                WindowEntry::Cached(CachedWindow { content: content.clone(), age, is_unread }),
            );
        }
        loading.waiters
    }

    /// Marks a cache entry as fully consumed, so that the entry is among the first to be evicted. `place` is the
    /// segment and file position at which the entry begins.
    pub fn mark_consumed(&mut self, place: WindowKey) {
        self.touch(place, false);
        while self.consumed_bytes > self.bytes_max / CONSUMED_SHARE
            && let Some((_, &oldest)) = self.by_age.first_key_value()
        {
            self.remove(oldest);
        }
    }

    /// Drops the windows that were not used during the last period, if that has ended.
    pub fn expire(&mut self, now: Instant) {
        let (ends_at, uses) = self.period;
        if now < ends_at {
            return;
        }
        self.period = (now + PERIOD, self.uses);
        let unused = self.by_age.iter().filter(|(age, _)| age.1 <= uses);
        for place in unused.map(|(_, place)| *place).collect::<Vec<_>>() {
            self.remove(place);
        }
    }

    /// Returns how many bytes each log may have ahead of its reader, so that all logs in the cache have room. The
    /// other half is for windows that are partly consumed, or that reach beyond this share.
    pub fn fair_bytes(&self) -> usize {
        self.bytes_max / 2 / self.per_log.len().max(1)
    }

    /// Drops a segment's cached windows, and leaves its pending reads.
    pub fn drop_cached(&mut self, name: SegmentName) {
        let arrived = self.by_age.values().filter(|place| place.0 == name);
        for place in arrived.copied().collect::<Vec<_>>() {
            self.remove(place);
        }
    }

    /// Drops every cache entry and pending read that reaches past a segment's new length, `bytes`. Entries are dropped
    /// whole.
    pub fn forget(&mut self, name: SegmentName, bytes: u64) {
        let places = self.all.range((name, 0)..=(name, u64::MAX));
        let places = places.filter(|(place, window)| place.1 + window.len() > bytes);
        let places: Vec<WindowKey> = places.map(|(place, _)| *place).collect();
        for place in places {
            self.remove(place);
        }
    }

    /// Drops all cache entries and pending reads of one log. The argument is the key range of the log's segments.
    pub fn forget_log(&mut self, within: Range<SegmentName>) {
        let range = (within.start, 0)..(within.end, 0);
        let places: Vec<WindowKey> = self.all.range(range).map(|(place, _)| *place).collect();
        for place in places {
            self.remove(place);
        }
    }

    /// Returns the number of bytes that count against the cache's memory limit, including pending prefetches.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn touch(&mut self, place: WindowKey, is_wanted: bool) {
        let Some(WindowEntry::Cached(cached)) = self.all.get_mut(&place) else { return };
        self.by_age.remove(&cached.age);
        self.uses += 1;
        let charge = charge(cached.content.memory());
        self.consumed_bytes =
            self.consumed_bytes + usize::from(!is_wanted) * charge - usize::from(!cached.age.0) * charge;
        cached.age = (is_wanted, self.uses);
        self.by_age.insert(cached.age, place);
    }

    fn remove(&mut self, place: WindowKey) {
        match self.all.remove(&place) {
            Some(WindowEntry::Cached(cached)) => {
                self.by_age.remove(&cached.age);
                self.consumed_bytes -= usize::from(!cached.age.0) * charge(cached.content.memory());
                self.uncount(place.0.partition, cached.content.memory());
            }
            Some(WindowEntry::Loading(loading)) if loading.is_ahead => {
                self.uncount(place.0.partition, loading.len as usize);
            }
            Some(WindowEntry::Loading(_)) | None => {}
        }
    }

    /// Evicts cache entries until `len` more bytes fit under both the total limit and the partition's limit.
    ///
    /// Returns `false` if not enough can be evicted.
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
                    WindowEntry::Cached(cached) => Some((cached.age, *place)),
                    WindowEntry::Loading(_) => None,
                })
                .min();
            if !self.try_evict(oldest) {
                return false;
            }
        }
        while self.bytes + len > self.bytes_max {
            let oldest = self.by_age.first_key_value().map(|(age, place)| (*age, *place));
            if !self.try_evict(oldest) {
                return false;
            }
        }
        true
    }

    /// Tries to evict the given cache entry, and returns whether that succeeded. Fails if the argument is `None`, or if
    /// the entry is a prefetch that is still unread.
    fn try_evict(&mut self, window: Option<(WindowEvictionRank, WindowKey)>) -> bool {
        let Some((_, place)) = window else { return false };
        let Some(WindowEntry::Cached(cached)) = self.all.get(&place) else {
            unreachable!("only windows that are here have an age")
        };
        if cached.is_unread {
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
        let mut per_log: Map<PartitionId, usize> = Map::default();
        let mut consumed_bytes = 0;
        for (place, window) in &self.all {
            let len = match window {
                WindowEntry::Cached(cached) => {
                    assert_eq!(self.by_age.get(&cached.age), Some(place));
                    consumed_bytes += usize::from(!cached.age.0) * charge(cached.content.memory());
                    cached.content.memory()
                }
                WindowEntry::Loading(loading) if loading.is_ahead => loading.len as usize,
                WindowEntry::Loading(_) => continue,
            };
            *per_log.entry(place.0.partition).or_default() += charge(len);
        }
        assert_eq!((&per_log, consumed_bytes), (&self.per_log, self.consumed_bytes));
        assert_eq!(self.bytes, per_log.values().sum::<usize>());
        assert!(self.bytes <= self.bytes_max, "{} of {}", self.bytes, self.bytes_max);
        assert!(per_log.values().all(|&bytes| bytes <= self.log_bytes_max));
        self.all.len()
    }
}
