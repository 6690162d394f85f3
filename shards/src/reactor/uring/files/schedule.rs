//! The disk scheduler: keeps the queue of a device in the process, where its order can still be chosen.
//!
//! While no shard on the device has *urgent* (small, durable) appends, every operation starts at once. Otherwise all
//! shards together have one *window* of reads and one of writes in flight. The window is what the disk does within a
//! target time. It shrinks and grows with the measured times, unless it is configured.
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

use crate::log::disk::{DISK_WINDOW_BYTES, SECTOR};
use crate::time::Instant;

const WINDOW_BYTES_MIN: usize = 128 * 1024;
const WINDOW_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The target time is this multiple of a small durable write's, so that a window keeps a distant disk mostly busy.
const TARGET_FACTOR: u32 = 3;
const TARGET_MIN: Duration = Duration::from_millis(1);
/// How often a waiting shard looks again although nobody has woken it.
const RETRY: Duration = Duration::from_millis(5);
/// A shard that has not looked for this long is busy or paused, and is passed over.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(20);
/// A shard tells the others how long it is urgent only in steps of this size, because they all read that figure.
const URGENCY_STEP: Duration = Duration::from_millis(100);

/// Who waits for an operation, from the most urgent to the least. Small reads and writes come before them all.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IoClass {
    /// A read for a consumer.
    ConsumerRead,
    /// A large write to the journal.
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
const DEADLINE_FACTORS: [u32; 6] = [0, 0, 2, 3, 3, 16];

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
    window_bytes: AtomicUsize,
    target: AtomicU64,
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
            window_bytes: DISK_WINDOW_BYTES.into(),
            target: nanos(TARGET_MIN).into(),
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
    direction: IoDirection,
    /// When the step began, if its duration shows whether the window has the right size.
    sample_start: Option<Instant>,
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
    is_window_fixed: bool,
    /// About the time of the fastest recent small durable write.
    fastest_write: Duration,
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
            is_window_fixed: false,
            fastest_write: TARGET_MIN / TARGET_FACTOR,
            to_wake: Vec::new(),
        }
    }

    pub fn window_bytes(&self) -> usize {
        self.device.window_bytes.load(Relaxed)
    }

    pub fn fix_window(&mut self, bytes: usize) {
        self.is_window_fixed = true;
        self.device.window_bytes.store(bytes.next_multiple_of(SECTOR).max(SECTOR), Relaxed);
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

    pub fn is_another_urgent(&self, now: Instant) -> bool {
        self.others().any(|(_, other)| now.as_nanos() < other.urgent_until.load(Relaxed))
    }

    fn others(&self) -> impl Iterator<Item = (usize, &DeviceShard)> {
        self.device.shards.iter().enumerate().filter(|(shard, _)| *shard != self.shard)
    }

    /// Whether the device is scheduled and has no large write in flight.
    pub fn can_sample_latency(&self, now: Instant) -> bool {
        self.is_any_urgent(now) && self.device.in_flight[IoDirection::Writes as usize].load(Relaxed) == 0
    }

    /// Learns how near the disk is from a small durable write that began while the device was clear. One that waited
    /// for a window would raise the target, and with it the window, without end.
    pub fn on_small_write(&mut self, took: Duration) {
        self.fastest_write =
            took.min(self.fastest_write + self.fastest_write / 64 + Duration::from_micros(1));
        let target = nanos((self.fastest_write * TARGET_FACTOR).max(TARGET_MIN));
        if target.abs_diff(self.device.target.load(Relaxed)) > target / 32 {
            self.device.target.store(target, Relaxed);
        }
    }

    fn deadline(&self, now: Instant, class: usize) -> Instant {
        now + Duration::from_nanos(self.device.target.load(Relaxed)) * DEADLINE_FACTORS[class]
    }

    /// Queues the next step of the operation in `slot`.
    pub fn push(&mut self, now: Instant, slot: u32, demand: IoDemand) {
        let class = demand.class as usize;
        let deadline = self.deadline(now, class);
        let queue = &mut self.queues[demand.direction as usize][class];
        if queue.steps.is_empty() {
            queue.deadline = deadline;
        }
        queue.steps.push_back((slot, demand));
        self.queued += 1;
    }

    /// Counts a step that cannot wait, so that others do.
    pub fn take(&mut self, direction: IoDirection, bytes: usize) -> IoGrant {
        self.device.in_flight[direction as usize].fetch_add(bytes, Relaxed);
        IoGrant { bytes, direction, sample_start: None }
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
            if self
                .next_of_others(now, direction)
                .is_some_and(|other| other < (deadline.as_nanos(), self.shard))
            {
                return None;
            }
            let window = self.window_bytes();
            let bytes = if demand.is_divisible { demand.bytes.min(window) } else { demand.bytes };
            let add = |taken| (taken == 0 || taken + bytes <= window).then_some(taken + bytes);
            let before =
                self.device.in_flight[direction as usize].fetch_update(Relaxed, Relaxed, add).ok()?;
            let is_write = demand.is_divisible && demand.class != IoClass::Freeing;
            let is_window_sample = is_write && before + bytes >= window / 2 && !self.is_window_fixed;
            grant = Some(IoGrant { bytes, direction, sample_start: is_window_sample.then_some(now) });
        }
        let next = self.deadline(now, class);
        let queue = &mut self.queues[direction as usize][class];
        queue.steps.pop_front();
        queue.deadline = next;
        self.queued -= 1;
        self.publish_deadline(direction);
        if self.device.in_flight[direction as usize].load(Relaxed) < self.window_bytes() {
            self.wake_next(now, direction);
        }
        Some((slot, grant))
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

    fn wake_next(&mut self, now: Instant, direction: IoDirection) {
        let next = self.next_of_others(now, direction);
        self.to_wake.extend(next.map(|(_, shard)| shard));
    }

    pub fn release(&mut self, now: Instant, grant: &IoGrant) {
        self.device.in_flight[grant.direction as usize].fetch_sub(grant.bytes, Relaxed);
        if let Some(began) = grant.sample_start {
            let (window, is_slow) =
                (self.window_bytes(), nanos(now - began) > self.device.target.load(Relaxed));
            let next = if is_slow { window - window / 16 } else { window + window / 16 };
            let next = next.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX) / SECTOR * SECTOR;
            self.device.window_bytes.store(next, Relaxed);
        }
        self.wake_next(now, grant.direction);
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

    const MIB: usize = 1 << 20;
    const START: Instant = Instant::from_nanos(1_000_000_000);

    fn shards(count: usize) -> Vec<DiskScheduler> {
        let device = Arc::new(SharedDevice::new(count));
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
            shards[*at].release(now, grant);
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

    #[test]
    fn the_window_settles_at_what_the_disk_does_in_the_target_time() {
        // A fast disk, one that is fast but far away, and a slow one.
        for (latency_us, bytes_per_us, expected) in
            [(50, 3000, 2_850_000), (1000, 1000, 2_000_000), (100, 200, 180_000)]
        {
            let mut shards = shards(1);
            (0..200).for_each(|_| shards[0].on_small_write(Duration::from_micros(latency_us)));
            run(&mut shards, &[IoClass::Maintenance], |bytes| {
                Duration::from_micros(latency_us + bytes as u64 / bytes_per_us)
            });
            let window = shards[0].window_bytes();
            assert!(window.abs_diff(expected) < expected / 8, "{window} for {expected}");
        }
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
        let grant = first.take(IoDirection::Writes, MIB);
        second.push(START, 7, write(IoClass::Bulk));
        assert!(second.pop(START).is_none());
        second.push(START, 8, IoDemand { direction: IoDirection::Reads, ..write(IoClass::ConsumerRead) });
        assert_eq!(second.pop(START).unwrap().0, 8, "reads do not wait for writes");
        first.release(START, &grant);
        assert_eq!(first.to_wake, [1]);
        first.push(START, 9, write(IoClass::Maintenance));
        assert!(first.pop(START).is_none());
        assert_eq!(first.pop(START + UNRESPONSIVE_AFTER).unwrap().0, 9);
    }
}
