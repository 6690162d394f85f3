//! The disk scheduler: keeps the queue of a device in the process, where its order can still be chosen.
//!
//! While no shard on the device has *urgent* (small, durable) appends, every operation starts at once. Otherwise all
//! shards together have one *window* of reads and one of writes in flight. The window is what the disk does within a
//! target time. `window.rs` learns it, unless it is configured.
//!
//! The first operation of each class has a deadline, which is the later the less urgent the class is. The earliest one
//! on the device goes next, so no class starves. Shards share only atomic counters. A race between them lets one
//! operation too many start or delays one until `RETRY`, so relaxed ordering is enough.
//!
//! This module does no I/O and reads no clock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use super::window::{DiskWindow, TARGET_MIN};
use crate::time::Instant;

/// A read or write of at most this many bytes never waits. A flush or a removal counts as this many.
pub(super) const SMALL_BYTES: usize = 64 * 1024;
/// The size of a *probe*: a slice that runs alone, to measure the disk's idle latency.
const PROBE_BYTES: usize = 16 * 1024;
/// How often a waiting shard looks again although nobody has woken it.
const RETRY: Duration = Duration::from_millis(5);
/// A shard that has not looked for this long is busy or paused, and is passed over.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(20);
/// A shard tells the others how long it is urgent only in steps of this size, because they all read that figure.
const URGENCY_STEP: Duration = Duration::from_millis(100);

/// Who waits for an operation, from the most urgent to the least. Small reads and writes come before them all.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IoClass {
    /// A large write to the journal of an urgent shard. It waits only for a probe, because small appends are behind it,
    /// and the shard lets only a window of bulk into its journal.
    Urgent,
    /// A read for a consumer.
    ConsumerRead,
    /// A large write to another journal.
    Bulk,
    /// A read for a replica that is behind or damaged.
    CatchUp,
    /// Moves to segments, checkpoints and removals. Producers are slowed down if these fall far behind.
    Maintenance,
    /// Freeing the blocks of removed files, which has to keep up with the writes.
    Freeing,
    /// Zeros for new journal files, compaction, scrubbing and the rewriting of damaged segments.
    Background,
}

/// The deadline of each class, in target times.
const DEADLINE_FACTORS: [u32; 7] = [0, 0, 0, 2, 3, 3, 16];

/// Reads have a window of their own, since most come from the page cache and no flush has to cover them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IoDirection {
    Reads,
    Writes,
}

/// What the shards on one device share. Times are in nanoseconds.
#[derive(Debug)]
pub(crate) struct SharedDevice {
    urgent_until: AtomicU64,
    window: DiskWindow,
    in_flight: [AtomicUsize; 2],
    shards: Box<[DeviceShard]>,
}

#[derive(Debug)]
#[repr(align(64))]
struct DeviceShard {
    urgent_until: AtomicU64,
    /// The earliest deadline in each direction, or `u64::MAX`, and when the shard last looked at its queues.
    deadlines: [AtomicU64; 2],
    last_polled: AtomicU64,
}

impl SharedDevice {
    /// `shards` is the number of all shards of the node, also those on other devices.
    pub fn new(shards: usize) -> Self {
        let member = |_| DeviceShard {
            urgent_until: 0.into(),
            deadlines: [u64::MAX.into(), u64::MAX.into()],
            last_polled: 0.into(),
        };
        Self {
            urgent_until: 0.into(),
            window: DiskWindow::new(),
            in_flight: Default::default(),
            shards: (0..shards).map(member).collect(),
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// What the next step of an operation asks of the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct IoDemand {
    pub direction: IoDirection,
    pub class: IoClass,
    pub bytes: usize,
    /// Whether the step can be cut down to a window.
    pub is_divisible: bool,
}

/// A part of the window. It must be given back with [`DiskScheduler::release`].
#[derive(Debug)]
pub(super) struct IoGrant {
    pub bytes: usize,
    /// Whether the step is cut down to `bytes`, and flushed under this grant.
    pub is_slice: bool,
    direction: IoDirection,
    began: Instant,
    sample: Option<IoSample>,
}

/// What the duration of a write and its flush shows.
#[derive(Clone, Copy, Debug)]
enum IoSample {
    IdleLatency,
    /// Whether the window has the right size. `load_bytes` were in flight, the write's own included.
    Window {
        load_bytes: usize,
    },
}

#[derive(Debug, Default)]
struct IoClassQueue {
    steps: VecDeque<(u32, IoDemand)>,
    /// The deadline of the first step.
    deadline: Instant,
}

/// One shard's queues.
#[derive(Debug)]
pub(super) struct DiskScheduler {
    device: Arc<SharedDevice>,
    shard: usize,
    queues: [[IoClassQueue; DEADLINE_FACTORS.len()]; 2],
    queued: usize,
    urgent_until: Instant,
    /// The urgent writes that wait for the journal's own flush: when the first began, and their bytes.
    unflushed: Option<(Instant, usize)>,
    /// The shards that are next in a direction in which there may be room now. The driver wakes them.
    pub to_wake: Vec<usize>,
}

impl DiskScheduler {
    pub fn new(device: Arc<SharedDevice>, shard: usize) -> Self {
        Self {
            device,
            shard,
            queues: Default::default(),
            queued: 0,
            urgent_until: Instant::ZERO,
            unflushed: None,
            to_wake: Vec::new(),
        }
    }

    pub fn window_bytes(&self) -> usize {
        self.device.window.bytes()
    }

    pub fn are_flushes_slow(&self) -> bool {
        self.device.window.are_flushes_slow()
    }

    pub fn fix_window(&mut self, bytes: usize) {
        self.device.window.fix(bytes);
    }

    pub fn set_urgent_until(&mut self, until: Instant) {
        if until > self.urgent_until + URGENCY_STEP {
            self.urgent_until = until;
            self.device.shards[self.shard].urgent_until.store(until.as_nanos(), Relaxed);
            self.device.urgent_until.fetch_max(until.as_nanos(), Relaxed);
        }
    }

    pub fn is_any_urgent(&self, now: Instant) -> bool {
        now.as_nanos() < self.device.urgent_until.load(Relaxed)
    }

    pub fn is_urgent(&self, now: Instant) -> bool {
        now < self.urgent_until
    }

    fn is_another_urgent(&self, now: Instant) -> bool {
        self.others().any(|(_, other)| now.as_nanos() < other.urgent_until.load(Relaxed))
    }

    fn others(&self) -> impl Iterator<Item = (usize, &DeviceShard)> {
        self.device.shards.iter().enumerate().filter(|(shard, _)| *shard != self.shard)
    }

    fn deadline(&self, now: Instant, demand: IoDemand) -> Instant {
        if demand.class == IoClass::Urgent {
            return Instant::ZERO;
        }
        // A checkpoint has many small steps in a row. On a slow disk it would fall behind if each waited for windows.
        let unit = if demand.bytes <= SMALL_BYTES { TARGET_MIN } else { self.device.window.target() };
        now + unit * DEADLINE_FACTORS[demand.class as usize]
    }

    /// Queues the next step of the operation in `slot`.
    pub fn push(&mut self, now: Instant, slot: u32, demand: IoDemand) {
        let class = demand.class as usize;
        let deadline = self.deadline(now, demand);
        let queue = &mut self.queues[demand.direction as usize][class];
        if queue.steps.is_empty() {
            queue.deadline = deadline;
        }
        queue.steps.push_back((slot, demand));
        self.queued += 1;
    }

    /// Returns an operation that may go on now. It has no grant if no shard on the device is urgent any more.
    pub fn pop(&mut self, now: Instant) -> Option<(u32, Option<IoGrant>)> {
        if self.queued == 0 {
            return None;
        }
        self.device.shards[self.shard].last_polled.store(now.as_nanos(), Relaxed);
        self.pop_from(now, IoDirection::Reads).or_else(|| self.pop_from(now, IoDirection::Writes))
    }

    fn pop_from(&mut self, now: Instant, direction: IoDirection) -> Option<(u32, Option<IoGrant>)> {
        let (deadline, class) = self.publish_deadline(direction)?;
        let (slot, demand) = self.queues[direction as usize][class].steps[0];
        let mut grant = None;
        if self.is_any_urgent(now) {
            let is_another_first = self
                .next_of_others(now, direction)
                .is_some_and(|other| other < (deadline.as_nanos(), self.shard));
            if is_another_first && demand.class != IoClass::Urgent {
                return None;
            }
            grant = Some(self.try_grant(now, demand)?);
        }
        self.queues[direction as usize][class].steps.pop_front();
        if let Some(&(_, next)) = self.queues[direction as usize][class].steps.front() {
            self.queues[direction as usize][class].deadline = self.deadline(now, next);
        }
        self.queued -= 1;
        self.publish_deadline(direction);
        let has_room = self.device.in_flight[direction as usize].load(Relaxed) < self.window_bytes();
        // An urgent write, whose deadline is zero, needs no room.
        let next = self.next_of_others(now, direction).filter(|&(deadline, _)| has_room || deadline == 0);
        self.to_wake.extend(next.map(|(_, shard)| shard));
        Some((slot, grant))
    }

    fn try_grant(&self, now: Instant, demand: IoDemand) -> Option<IoGrant> {
        let IoDemand { direction, class, bytes, is_divisible } = demand;
        let (window, is_urgent) = (self.window_bytes(), class == IoClass::Urgent);
        let is_write = is_divisible && class != IoClass::Freeing;
        let is_probe = is_write && self.device.window.wants_probe(now);
        // A shard's own small appends cannot pass between the slices of its write.
        let is_slice = is_probe || (is_divisible && (!is_urgent || self.is_another_urgent(now)));
        let bytes = if is_slice { bytes.min(if is_probe { PROBE_BYTES } else { window }) } else { bytes };
        let fits = |taken: usize| taken == 0 || (!is_probe && (is_urgent || taken + bytes <= window));
        let add = |taken: usize| fits(taken).then_some(taken + bytes);
        let before = self.device.in_flight[direction as usize].fetch_update(Relaxed, Relaxed, add).ok()?;
        let sample =
            if is_probe { IoSample::IdleLatency } else { IoSample::Window { load_bytes: before + bytes } };
        Some(IoGrant { bytes, is_slice, direction, began: now, sample: is_write.then_some(sample) })
    }

    /// Publishes the earliest deadline in `direction`, and returns it with its class.
    fn publish_deadline(&self, direction: IoDirection) -> Option<(Instant, usize)> {
        let waiting =
            self.queues[direction as usize].iter().zip(0..).filter(|(queue, _)| !queue.steps.is_empty());
        let first = waiting.map(|(queue, class)| (queue.deadline, class)).min();
        let deadline = first.map_or(u64::MAX, |(deadline, _)| deadline.as_nanos());
        self.device.shards[self.shard].deadlines[direction as usize].store(deadline, Relaxed);
        first
    }

    /// Returns the earliest deadline of the other shards, and whose it is.
    fn next_of_others(&self, now: Instant, direction: IoDirection) -> Option<(u64, usize)> {
        let present = self.others().filter(|(_, other)| {
            now.as_nanos() < other.last_polled.load(Relaxed) + nanos(UNRESPONSIVE_AFTER)
        });
        let deadlines =
            present.map(|(shard, other)| (other.deadlines[direction as usize].load(Relaxed), shard));
        deadlines.filter(|(deadline, _)| *deadline != u64::MAX).min()
    }

    /// Ends a step. `is_flushed` says whether it has ended with a flush.
    pub fn release(&mut self, now: Instant, grant: &IoGrant, is_flushed: bool) {
        let (window, took) = (&self.device.window, now - grant.began);
        match grant.sample {
            Some(IoSample::IdleLatency) if is_flushed => window.on_probe(now, took),
            Some(IoSample::Window { load_bytes }) if is_flushed => {
                window.on_flushed(grant.bytes, load_bytes, took)
            }
            Some(_) if !grant.is_slice => self.unflushed.get_or_insert((grant.began, 0)).1 += grant.bytes,
            _ => {}
        }
        self.device.in_flight[grant.direction as usize].fetch_sub(grant.bytes, Relaxed);
        let next = self.next_of_others(now, grant.direction);
        self.to_wake.extend(next.map(|(_, shard)| shard));
    }

    /// Notes the end of a flush of the journal that belongs to no single write.
    pub fn on_journal_flushed(&mut self, now: Instant) {
        if let Some((began, bytes)) = self.unflushed.take() {
            self.device.window.on_flushed(bytes, bytes, now - began);
        }
    }

    /// Returns when to call [`Self::pop`] again at the latest.
    pub fn due(&self, now: Instant) -> Option<Instant> {
        (self.queued > 0).then(|| now + RETRY)
    }

    /// Empties the queues, and returns their operations.
    pub fn drain(&mut self) -> Vec<u32> {
        let queues = self.queues.iter_mut().flatten();
        let slots = queues.flat_map(|queue| queue.steps.drain(..)).map(|(slot, _)| slot).collect();
        self.queued = 0;
        self.publish_deadline(IoDirection::Reads);
        self.publish_deadline(IoDirection::Writes);
        slots
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::disk::DISK_WINDOW_BYTES;

    const MIB: usize = 1 << 20;
    const START: Instant = Instant::from_nanos(1_000_000_000);

    /// Returns shards whose next probe is due a second after `START`.
    fn shards(count: usize) -> Vec<DiskScheduler> {
        let device = Arc::new(SharedDevice::new(count));
        device.window.on_probe(START, Duration::ZERO);
        (0..count).map(|shard| DiskScheduler::new(Arc::clone(&device), shard)).collect()
    }

    fn write(class: IoClass) -> IoDemand {
        IoDemand { direction: IoDirection::Writes, class, bytes: 64 * MIB, is_divisible: true }
    }

    /// Runs one endless write on each shard, on a disk that takes `took` for a step. Returns the steps of each shard.
    fn run(shards: &mut [DiskScheduler], classes: &[IoClass], took: impl Fn(usize) -> Duration) -> Vec<u32> {
        let (mut now, mut steps) = (START, vec![0; shards.len()]);
        shards[0].set_urgent_until(now + Duration::from_secs(3600));
        for (shard, class) in shards.iter_mut().zip(classes) {
            shard.push(now, 0, write(*class));
        }
        for _ in 0..1000 {
            let granted = shards.iter_mut().zip(0..).filter_map(|(shard, at)| Some((at, shard.pop(now)?.1?)));
            let granted: Vec<(usize, IoGrant)> = granted.collect();
            assert!(granted.len() <= 1, "one window is in flight");
            let Some((at, grant)) = granted.first() else { continue };
            now = now + took(grant.bytes);
            shards[*at].release(now, grant, true);
            shards[*at].push(now, 0, write(classes[*at]));
            steps[*at] += 1;
        }
        steps
    }

    #[test]
    fn without_small_durable_appends_nothing_waits() {
        let mut shard = shards(1).remove(0);
        shard.set_urgent_until(START + Duration::from_secs(1));
        (0..3).for_each(|slot| shard.push(START, slot, write(IoClass::Background)));
        assert_eq!(shard.pop(START).unwrap().1.unwrap().bytes, DISK_WINDOW_BYTES);
        assert!(shard.pop(START).is_none() && shard.due(START).is_some());
        let later = START + Duration::from_secs(1);
        assert!(matches!([shard.pop(later), shard.pop(later)], [Some((1, None)), Some((2, None))]));
        assert_eq!(shard.due(later), None);
    }

    #[test]
    fn classes_share_the_disk_across_shards_and_none_starves() {
        let classes = [IoClass::Background, IoClass::Maintenance, IoClass::Bulk, IoClass::Bulk];
        let steps = run(&mut shards(4), &classes, |_| Duration::from_millis(1));
        assert!(steps[0] > 30 && steps[1] > 2 * steps[0] && steps[2] > steps[1], "{steps:?}");
        assert!(steps[2].abs_diff(steps[3]) < steps[2] / 4, "{steps:?}");
    }

    /// A disk that transfers one write at a time, while the latencies of its writes overlap.
    #[derive(Clone, Copy)]
    struct Disk {
        latency_us: u64,
        bytes_per_us: u64,
        /// The time for which the disk saves up unused bandwidth, as a token bucket does.
        burst_us: u64,
        /// The least time between two flushed writes, by a cap on their number.
        write_us: u64,
    }

    const FAST: Disk = Disk { latency_us: 100, bytes_per_us: 1000, burst_us: 0, write_us: 0 };
    const CAPPED: Disk = Disk { latency_us: 100, bytes_per_us: 125, burst_us: 50_000, write_us: 1000 };

    /// Shards that always have a large write.
    struct Load {
        shards: Vec<DiskScheduler>,
        class: IoClass,
        now: Instant,
    }

    impl Load {
        fn new(count: usize, class: IoClass) -> Self {
            let mut shards = shards(count);
            for shard in &mut shards {
                shard.set_urgent_until(START + Duration::from_secs(3600));
                shard.push(START, 0, write(class));
            }
            Self { shards, class, now: START }
        }

        /// Returns the percentage of the disk's bandwidth that was used, and the window at the end.
        fn run(&mut self, disk: Disk, ms: u64) -> (u64, usize) {
            let (began, mut in_flight) = (self.now, VecDeque::new());
            let (mut free_us, mut bytes) = (began.as_nanos() / 1000, 0);
            loop {
                let now_us = self.now.as_nanos() / 1000;
                for at in (0..2 * self.shards.len()).filter(|_| self.now - began < Duration::from_millis(ms))
                {
                    let at = at % self.shards.len();
                    let Some((_, Some(grant))) = self.shards[at].pop(self.now) else { continue };
                    let cost_us = (grant.bytes as u64 / disk.bytes_per_us).max(disk.write_us);
                    free_us = free_us.max(now_us - disk.burst_us) + cost_us;
                    in_flight.push_back((free_us.max(now_us) + disk.latency_us, at, grant));
                }
                let Some((end_us, at, grant)) = in_flight.pop_front() else { break };
                (self.now, bytes) = (Instant::from_nanos(end_us * 1000), bytes + grant.bytes as u64);
                self.shards[at].release(self.now, &grant, true);
                self.shards[at].push(self.now, 0, write(self.class));
            }
            let possible = disk.bytes_per_us * (self.now - began).as_micros() as u64;
            (100 * bytes / possible, self.shards[0].window_bytes())
        }

        #[track_caller]
        fn settles_at(&mut self, disk: Disk, expected: usize) {
            let (_, window) = self.run(disk, 4000);
            assert!(window.abs_diff(expected) < expected / 8, "{window} for {expected}");
            assert_eq!(self.shards[0].are_flushes_slow(), disk.latency_us > 1000);
        }
    }

    #[test]
    fn the_window_settles_at_what_the_disk_does_in_the_target_time() {
        for (latency_us, bytes_per_us, expected) in
            [(50, 3000, 2_850_000), (100, 200, 180_000), (500, 1000, 500_000)]
        {
            Load::new(1, IoClass::Maintenance)
                .settles_at(Disk { latency_us, bytes_per_us, ..FAST }, expected);
        }
    }

    #[test]
    fn a_high_idle_latency_is_not_taken_for_a_crowded_disk() {
        for (latency_us, expected) in [(2000, 2_050_000), (10_000, 14_000_000)] {
            for count in [1, 16] {
                Load::new(count, IoClass::Bulk)
                    .settles_at(Disk { latency_us, bytes_per_us: 500, ..FAST }, expected);
            }
        }
    }

    #[test]
    fn bulk_gets_what_a_token_bucket_gives_and_the_window_stays_bounded() {
        for latency_us in [100, 900, 2000, 10_000] {
            for (count, class) in [(1, IoClass::Bulk), (16, IoClass::Bulk), (3, IoClass::Urgent)] {
                let (mut load, disk) = (Load::new(count, class), Disk { latency_us, ..CAPPED });
                load.run(disk, 3000);
                let (percent, window) = load.run(disk, 5000);
                let window_us = window as u64 / disk.bytes_per_us;
                assert!(
                    percent >= 90 && window_us < 6 * latency_us.max(1000),
                    "{latency_us} us, {count}: {percent} %, {window}"
                );
            }
        }
    }

    #[test]
    fn the_window_follows_a_disk_that_is_crowded_or_changes() {
        let mut load = Load::new(4, IoClass::Bulk);
        load.settles_at(FAST, 900_000);
        // Another program takes nine tenths of the bandwidth.
        load.settles_at(Disk { bytes_per_us: 100, ..FAST }, 128 << 10);
        load.settles_at(Disk { latency_us: 5000, ..FAST }, 13_000_000);
        load.settles_at(FAST, 900_000);
    }

    #[test]
    fn a_stall_during_a_probe_leaves_the_target() {
        let mut load = Load::new(1, IoClass::Bulk);
        load.run(FAST, 1000);
        assert!(load.shards[0].device.window.wants_probe(load.now));
        load.run(Disk { latency_us: 500_000, ..FAST }, 1);
        assert_eq!(load.shards[0].device.window.target(), TARGET_MIN);
    }

    #[test]
    fn an_urgent_write_waits_only_for_a_probe() {
        let (mut shard, later) = (shards(1).remove(0), START + Duration::from_secs(1));
        shard.set_urgent_until(later + Duration::from_secs(1));
        (0..4).for_each(|slot| shard.push(START, slot, write(IoClass::Urgent)));
        for grant in [(); 2].map(|()| shard.pop(START).unwrap().1.unwrap()) {
            assert!(!grant.is_slice && shard.pop(later).is_none());
            shard.release(later, &grant, true);
        }
        let probe = shard.pop(later).unwrap().1.unwrap();
        assert!(probe.is_slice && probe.bytes == PROBE_BYTES && shard.pop(later).is_none());
        shard.release(later, &probe, true);
        assert_eq!(shard.pop(later).unwrap().1.unwrap().bytes, 64 * MIB);
    }

    #[test]
    fn an_urgent_write_is_timed_until_the_journal_is_flushed() {
        for (flush_us, grows) in [(100, true), (5000, false)] {
            let mut shard = shards(1).remove(0);
            shard.set_urgent_until(START + Duration::from_secs(1));
            shard.push(START, 0, IoDemand { bytes: DISK_WINDOW_BYTES, ..write(IoClass::Urgent) });
            let grant = shard.pop(START).unwrap().1.unwrap();
            shard.release(START, &grant, false);
            assert_eq!(shard.window_bytes(), DISK_WINDOW_BYTES);
            shard.on_journal_flushed(START + Duration::from_micros(flush_us));
            assert_eq!(shard.window_bytes() > DISK_WINDOW_BYTES, grows);
        }
    }

    #[test]
    fn a_configured_window_stays() {
        let mut shards = shards(1);
        shards[0].fix_window(MIB);
        run(&mut shards, &[IoClass::Maintenance], |_| Duration::from_millis(50));
        assert_eq!(shards[0].window_bytes(), MIB);
    }

    #[test]
    fn the_next_shard_is_woken_and_passed_over_if_it_does_not_come() {
        let [mut first, mut second] = shards(2).try_into().unwrap();
        first.set_urgent_until(START + Duration::from_secs(1));
        assert!(second.is_another_urgent(START) && !first.is_another_urgent(START));
        first.push(START, 6, write(IoClass::Urgent));
        let grant = first.pop(START).unwrap().1.unwrap();
        second.push(START, 7, write(IoClass::Bulk));
        assert!(second.pop(START).is_none());
        second.push(START, 8, IoDemand { direction: IoDirection::Reads, ..write(IoClass::ConsumerRead) });
        assert_eq!(second.pop(START).unwrap().0, 8, "reads do not wait for writes");
        first.release(START, &grant, true);
        assert_eq!(first.to_wake, [1]);
        first.push(START, 9, write(IoClass::Maintenance));
        assert!(first.pop(START).is_none());
        assert_eq!(first.pop(START + UNRESPONSIVE_AFTER).unwrap().0, 9);
    }
}
