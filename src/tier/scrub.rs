//! Checks the bucket against the metadata, on command and in the background, and has what is lost repaired.
//!
//! The controller compares listings with the histories, and slowly downloads everything. Each node also looks after the
//! spans that it has failed to read.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join3;
use highwater_metadata::image::Image;
use highwater_metadata::tiers::Span;
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::sort;
use serde::{Deserialize, Serialize};

use crate::monitor::TierActivity;
use crate::objects::{is_listed, unless_lost};
use crate::spans::{PartitionSpan, SpanWalk};
use crate::{Fault, Tier, World};

/// The intervals between two listings, between two rounds of downloads, and between two looks at a known hole.
const LISTING_INTERVALS: u32 = 60;
const ROUND_INTERVALS: u32 = 7 * 24 * 60;
const HOLE_INTERVALS: u32 = 10;
/// A span counts for at least this in the pace, because each request costs money.
const SPAN_BYTES_MIN: u64 = 4 << 20;
/// A call of [`Tier::verify`] begins no span after this time.
const STEP_TIME: Duration = Duration::from_secs(1);
const SUSPECTS_MAX: usize = 1024;

/// What [`Tier::verify`] is to check. The default is everything.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Scope {
    pub topic: Option<String>,
    pub partition: Option<u32>,
    /// Only the object that holds this offset.
    pub offset: Option<u64>,
    /// Whether to give up what no replica has.
    pub accept_loss: bool,
    /// The [`Findings::next`] of the call before.
    pub from: Option<(String, u32, u64)>,
}

/// The offsets `first..=last` of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Hole {
    pub topic: String,
    pub partition: u32,
    pub first: u64,
    pub last: u64,
    pub cause: String,
}

impl Hole {
    pub(crate) fn new(topic: &str, place: PartitionSpan, offsets: &Range<Offset>, cause: &str) -> Self {
        let (first, last) = (offsets.start.0, offsets.end.0 - 1);
        Self { topic: topic.into(), partition: place.index.0, first, last, cause: cause.into() }
    }

    pub fn remedy(&self) -> String {
        format!(
            "put the object back from a copy or an older version; if there is none, `highwater bucket accept-loss {}:{} \
             --offset {}` lets consumers pass",
            self.topic, self.partition, self.first
        )
    }
}

impl std::fmt::Display for Hole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}/{}, offsets {} to {}: {}",
            self.topic, self.partition, self.first, self.last, self.cause
        )
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Findings {
    pub bytes: u64,
    pub repaired: Vec<Hole>,
    pub given_up: Vec<Hole>,
    pub holes: Vec<Hole>,
    /// Damage that costs no records, in words.
    pub notes: Vec<String>,
    /// The topic, partition and offset at which to go on, unless all is checked.
    pub next: Option<(String, u32, u64)>,
}

impl Findings {
    pub fn append(&mut self, more: Self) {
        (self.bytes, self.next) = (self.bytes + more.bytes, more.next);
        self.repaired.extend(more.repaired);
        self.given_up.extend(more.given_up);
        self.holes.extend(more.holes);
        self.notes.extend(more.notes);
    }
}

/// Returns the partition of a span and the start of its history, unless the span is deleted.
fn holder(image: &Image, place: PartitionSpan) -> Option<(PartitionId, Offset)> {
    let (&topic, tiered_topic) =
        image.tiers.shelves.iter().find(|(_, tiered_topic)| tiered_topic.folder == place.folder)?;
    let start = tiered_topic.histories.get(&place.index)?.start;
    (start < place.span.end).then_some((PartitionId { topic, index: place.index }, start))
}

impl<W: World> Tier<W> {
    /// Checks and repairs a part of `scope`.
    pub async fn verify(self: &Rc<Self>, scope: &Scope) -> Result<Findings, Fault> {
        let (image, mut findings) = (self.world.image(), Findings::default());
        let mut topics = Vec::from_iter(image.topics().filter(|topic| {
            image.tiers.shelves.contains_key(&topic.id)
                && scope.topic.as_ref().is_none_or(|name| **name == *topic.name)
                && scope.partition.is_none_or(|index| (index as usize) < topic.partitions.len())
        }));
        sort::by(&mut topics, |a, b| a.name.cmp(&b.name));
        if let (Some(name), []) = (&scope.topic, &topics[..]) {
            return Err(Fault::Other(format!(
                "topic '{name}' does not exist, is not tiered, or has no such partition"
            )));
        }
        if scope.from.is_none() {
            match self.own_claim().await {
                Err(fault) if scope.accept_loss => return Err(fault),
                Err(fault) => findings.notes.push(format!("nothing is repaired: {fault}")),
                Ok(_) if scope.topic.is_none() => findings.notes = self.damaged_generations().await?,
                Ok(_) => {}
            }
        }
        let (until, from) = (self.world.now() + STEP_TIME, scope.from.clone().unwrap_or_default());
        for topic in topics {
            let tiered_topic = &image.tiers.shelves[&topic.id];
            for (&index, history) in &tiered_topic.histories {
                let mut walk = SpanWalk::new(tiered_topic.folder, index, history);
                let wanted = |span: &Span| {
                    (&*topic.name, index.0, span.end.0) > (&*from.0, from.1, from.2)
                        && span.end > history.start
                        && scope.partition.is_none_or(|only| only == index.0)
                        && scope.offset.is_none_or(|at| (span.base.0..span.end.0).contains(&at))
                };
                while let Some(place) = walk.next(self, wanted).await? {
                    findings.append(self.check(place, scope.accept_loss).await?);
                    if place.span.level == 0 && self.world.now() >= until {
                        findings.next = Some((topic.name.to_string(), index.0, place.span.end.0));
                        return Ok(findings);
                    }
                }
            }
        }
        Ok(findings)
    }

    /// Checks and repairs one span, and remembers the holes that are left.
    async fn check(self: &Rc<Self>, place: PartitionSpan, accept_loss: bool) -> Result<Findings, Fault> {
        let findings = self.repair_span(place, accept_loss).await?;
        findings.repaired.iter().for_each(|hole| tracing::warn!("bucket: uploaded again {hole}"));
        findings.given_up.iter().for_each(|hole| tracing::warn!("bucket: gave up {hole}"));
        let mut monitor = self.monitor.borrow_mut();
        monitor.status.scrubbed_bytes += findings.bytes;
        monitor.status.repairs += findings.repaired.len() as u64;
        monitor.suspects.remove(&place.key());
        if !findings.holes.is_empty() && monitor.suspects.len() < SUSPECTS_MAX {
            monitor.suspects.insert(place.key(), (place, findings.holes.clone()));
        }
        let first = monitor.holes().next().map(|hole| format!("{hole}: {}", hole.remedy()));
        drop(monitor);
        self.note(TierActivity::Holes, first.map_or(Ok(()), Err));
        Ok(findings)
    }

    async fn repair_span(
        self: &Rc<Self>,
        place: PartitionSpan,
        accept_loss: bool,
    ) -> Result<Findings, Fault> {
        let (mut findings, is_page) = (Findings::default(), place.span.level > 0);
        let Some((_, start)) = holder(&self.world.image(), place) else { return Ok(findings) };
        let (mut holes, cause) = self.holes(place, start).await?;
        findings.bytes = if is_page { 0 } else { place.span.bytes };
        // Without its footer an object can be read, but not restored by itself.
        let is_readable = holes.is_empty();
        if is_readable && !is_page && !self.has_footer(place).await? {
            holes = self
                .unpatched(place, Vec::from_iter(Some(place.span.base.max(start)..place.span.end)))
                .await?;
        }
        // Retention may have deleted the object meanwhile.
        let image = self.world.image();
        let Some((partition, _)) = holder(&image, place) else { return Ok(findings) };
        let Some((topic, state)) = image.topic_by_id(partition.topic).zip(image.partition(partition)) else {
            return Ok(findings);
        };
        let (named, is_owner) =
            (|offsets| Hole::new(&topic.name, place, &offsets, &cause), self.is_owner.get());
        for mut hole in holes {
            if is_page {
                let is_stored = is_owner && self.patch_page(place).await?;
                let end = if is_stored { " and uploaded again" } else { "" };
                findings.notes.push(format!("{}; its list of other objects was rebuilt{end}", named(hole)));
                continue;
            }
            let (end, mut doubt) = (hole.end, None);
            for &node in &state.replicas {
                if is_owner && !hole.is_empty() {
                    match self.patch_from(node, partition, place, hole.clone()).await {
                        Ok(base) => hole.end = base,
                        Err(fault) => doubt = Some(format!("node {node} may have them, but {fault}")),
                    }
                }
            }
            findings.repaired.extend((hole.end < end).then(|| named(hole.end..end)));
            match doubt {
                _ if hole.is_empty() => {}
                _ if is_readable => {
                    findings.notes.push(format!("{}, but its records can be read", named(hole)))
                }
                Some(doubt) => {
                    findings.holes.push(Hole { cause: format!("{cause}; {doubt}"), ..named(hole) })
                }
                None if accept_loss && is_owner => {
                    self.give_up(place, hole.clone()).await?;
                    findings.given_up.push(named(hole));
                }
                None => findings.holes.push(named(hole)),
            }
        }
        Ok(findings)
    }

    async fn has_footer(&self, place: PartitionSpan) -> Result<bool, Fault> {
        let name = place.original().name;
        let Some(bytes) = unless_lost(self.world.size(&name).await)? else { return Ok(false) };
        Ok(unless_lost(self.footer(&name, bytes).await)?.is_some())
    }

    /// Has a span checked soon.
    pub(crate) fn suspect(&self, place: PartitionSpan) {
        let suspects = &mut self.monitor.borrow_mut().suspects;
        if suspects.len() >= SUSPECTS_MAX && !suspects.contains_key(&place.key()) {
            suspects.pop_first();
        }
        suspects.entry(place.key()).or_insert((place, Vec::new()));
        assert!(suspects.len() <= SUSPECTS_MAX, "a new suspect displaces another");
    }

    pub(crate) async fn scrub(self: &Rc<Self>) {
        let rounds = async |is_deep: bool| {
            let mut rest = LISTING_INTERVALS;
            if is_deep && self.safeguards.scrub_bytes_per_second == 0 {
                return;
            }
            loop {
                self.world.sleep(self.settings.interval * rest).await;
                let result = self.scrub_once(is_deep).await;
                rest = if is_deep && result == Ok(true) { ROUND_INTERVALS } else { LISTING_INTERVALS };
                self.note(
                    TierActivity::Scrub,
                    result.map(drop).map_err(|fault| format!("the scrub has failed: {fault}")),
                );
            }
        };
        join3(rounds(false), rounds(true), self.watch_suspects()).await;
    }

    /// Returns `false` if it is not this node's turn.
    async fn scrub_once(self: &Rc<Self>, is_deep: bool) -> Result<bool, Fault> {
        let shelves = self.world.image().tiers.shelves.clone();
        let mut all = Vec::from_iter(shelves.values().flat_map(|tiered_topic| {
            tiered_topic.histories.iter().map(|(index, of)| (tiered_topic.folder, *index, of))
        }));
        // A round may take longer than a controller lasts, so each begins somewhere else.
        let first = self.world.random() as usize % all.len().max(1);
        all.rotate_left(first);
        let (mut listed, mut result) = (None, Ok(!all.is_empty()));
        for (folder, index, history) in all {
            let mut walk = SpanWalk::new(folder, index, history);
            loop {
                if !(self.is_controller() && self.is_owner.get()) {
                    return Ok(false);
                }
                if !is_deep && listed.as_ref().is_none_or(|(of, _)| *of != folder) {
                    listed = Some((folder, self.inventory(folder).await?));
                }
                let is_kept = |span: &_| {
                    holder(&self.world.image(), PartitionSpan { folder, index, span: *span }).is_some()
                };
                let Some(place) = walk.next(self, is_kept).await? else { break };
                if listed.as_ref().is_some_and(|(_, inventory)| is_listed(inventory, &place.span)) {
                    continue;
                }
                // One object that cannot be checked must not hide those behind it.
                let checked = self.check(place, false).await;
                if is_deep {
                    let bytes = checked.as_ref().map_or(0, |findings| findings.bytes).max(SPAN_BYTES_MIN);
                    self.world
                        .sleep(Duration::from_millis(bytes * 1000 / self.safeguards.scrub_bytes_per_second))
                        .await;
                }
                result = checked.and(result);
            }
        }
        result
    }

    async fn watch_suspects(self: &Rc<Self>) {
        let mut due = self.world.now();
        loop {
            self.world.sleep(self.retry_time()).await;
            let is_due = self.world.now() >= due;
            if is_due {
                due = self.world.now() + self.settings.interval * HOLE_INTERVALS;
            }
            let suspects = self.monitor.borrow().suspects.clone();
            for (place, _) in suspects.into_values().filter(|(_, holes)| is_due || holes.is_empty()) {
                // After a fault the span stays a suspect.
                _ = self.check(place, false).await;
            }
        }
    }
}
