//! Finds the spans of a history, and what stands in for one that is lost.
//!
//! A *patch* is an object that holds records or a page of a lost object anew. Its name begins with that object's
//! number, so the metadata need not know of it. The original is always tried first: putting it back ends any loss.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, Shared, try_join_all};
use highwater_metadata::envelope::Schema;
use highwater_metadata::tiers::{Folder, Garbage, History, Span};
use highwater_shards::ids::{Offset, PartitionIndex};
use highwater_shards::sort;
use serde::de::DeserializeOwned;

use crate::chain::{chain, gap, is_gap};
use crate::format::{self, PAGE, is_possible, object_name, patch_folder};
use crate::objects::unless_lost;
use crate::{Fault, Tier, World};

/// How long the patches of a span are remembered, and a page that was rebuilt.
const PATCHES_TTL: Duration = Duration::from_secs(1);
const REBUILT_PAGE_TTL: Duration = Duration::from_secs(600);
/// So many footers are read at once to rebuild a page.
const FOOTERS_MAX: usize = 16;

/// A span of one partition's history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionSpan {
    pub folder: Folder,
    pub index: PartitionIndex,
    pub span: Span,
}

pub(crate) type PartitionSpanKey = (Folder, PartitionIndex, Offset, u8);

impl PartitionSpan {
    pub fn key(&self) -> PartitionSpanKey {
        (self.folder, self.index, self.span.base, self.span.level)
    }

    pub fn original(&self) -> SpanSource {
        SpanSource { name: object_name(self.folder, self.span.extent.object).into(), span: self.span }
    }
}

/// An object, and the span in it that holds all or some of a [`PartitionSpan`].
#[derive(Clone)]
pub(crate) struct SpanSource {
    pub name: Rc<str>,
    pub span: Span,
}

type SpanLookup<T> = Shared<LocalBoxFuture<'static, Result<Vec<T>, Fault>>>;

/// The lookups that are under way or recent. They outlast the reads that wait for them.
#[derive(Default)]
pub(crate) struct SpanLookups {
    patches: BTreeMap<PartitionSpanKey, SpanLookup<SpanSource>>,
    pages: BTreeMap<PartitionSpanKey, SpanLookup<Span>>,
}

/// Goes through the spans of a history in order, each page before its content.
pub(crate) struct SpanWalk {
    folder: Folder,
    index: PartitionIndex,
    ahead: Vec<Span>,
    /// The last span that was left out.
    pub skipped: Option<Span>,
}

impl SpanWalk {
    pub fn new(folder: Folder, index: PartitionIndex, history: &History) -> Self {
        Self { folder, index, ahead: history.spans.iter().rev().copied().collect(), skipped: None }
    }

    /// A page must be `wanted` if any of its spans is.
    pub async fn next<W: World>(
        &mut self,
        tier: &Rc<Tier<W>>,
        wanted: impl Fn(&Span) -> bool,
    ) -> Result<Option<PartitionSpan>, Fault> {
        while let Some(span) = self.ahead.pop() {
            if wanted(&span) {
                let place = PartitionSpan { folder: self.folder, index: self.index, span };
                if span.level > 0 {
                    self.ahead.extend(tier.page(place).await?.into_iter().rev());
                }
                return Ok(Some(place));
            }
            self.skipped = Some(span);
        }
        Ok(None)
    }
}

impl<W: World> Tier<W> {
    /// Returns the index or the page of a span.
    pub(crate) async fn decoded<T: DeserializeOwned>(
        self: &Rc<Self>,
        schema: Schema,
        SpanSource { name, span }: &SpanSource,
    ) -> Result<T, Fault> {
        let bytes = self.load(name, &[span.extent]).await?;
        self.cache.borrow_mut().finish(name, span.extent, self.world.now());
        // The span may be that of a patch, and lie where the original has other bytes.
        if format::checksum(&bytes) != span.extent.crc {
            return Err(Fault::Damaged(name.to_string()));
        }
        format::open(schema, name, &bytes)
    }

    /// Runs `read` on the original, and if that is lost, on the patches that hold the offset `at`.
    pub(crate) async fn on_any_source<T>(
        self: &Rc<Self>,
        place: PartitionSpan,
        at: Offset,
        read: impl AsyncFn(&SpanSource) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let loss = match read(&place.original()).await {
            Err(fault) if fault.is_loss() => fault,
            result => return result,
        };
        let tier = Rc::clone(self);
        let find = async move { tier.patches(place).await };
        for patch in self.look_up(|all| &mut all.patches, place, PATCHES_TTL, find).await? {
            if (patch.span.base..patch.span.end).contains(&at)
                && let Some(found) = unless_lost(read(&patch).await)?
            {
                return Ok(found);
            }
        }
        self.suspect(place);
        Err(loss)
    }

    pub(crate) async fn patches(&self, place: PartitionSpan) -> Result<Vec<SpanSource>, Fault> {
        let mut all = Vec::new();
        for listed in self
            .world
            .list_dated(&patch_folder(place.folder, place.span.extent.object, place.index), None)
            .await?
        {
            let footer = unless_lost(self.footer(&listed.name, listed.bytes).await)?.unwrap_or_default();
            let parts = footer.parts.iter().filter(|part| part.span.level == place.span.level);
            all.extend(parts.map(|part| SpanSource { name: listed.name.as_str().into(), span: part.span }));
        }
        // Records come before the filler that has given them up.
        sort::by_key(&mut all, |patch| patch.span.newest_ms == i64::MIN);
        Ok(all)
    }

    pub(crate) fn forget_patches(&self, place: PartitionSpan) {
        self.lookups.borrow_mut().patches.remove(&place.key());
    }

    /// Returns the content of a page. One that is lost is rebuilt from the objects that it stood for.
    pub(crate) async fn page(self: &Rc<Self>, place: PartitionSpan) -> Result<Vec<Span>, Fault> {
        let read = async |source: &SpanSource| {
            let spans: Vec<Span> = self.decoded(PAGE, source).await?;
            // A walk through the pages ends because their levels fall.
            let is_sound = spans.iter().all(|span| span.level < place.span.level && is_possible(span));
            if is_sound { Ok(spans) } else { Err(Fault::Damaged(source.name.to_string())) }
        };
        if let Some(spans) = unless_lost(self.on_any_source(place, place.span.base, read).await)? {
            return Ok(spans);
        }
        let tier = Rc::clone(self);
        self.look_up(|all| &mut all.pages, place, REBUILT_PAGE_TTL, async move { tier.rebuild(place).await })
            .await
    }

    async fn rebuild(
        &self,
        PartitionSpan { folder, index, span: page }: PartitionSpan,
    ) -> Result<Vec<Span>, Fault> {
        let (inventory, tiers) = (self.inventory(folder).await?, self.world.image().tiers.clone());
        let earlier = Vec::from_iter(inventory.range(..page.extent.object).rev().filter(|(object, _)| {
            !tiers.intents.contains_key(*object)
                && !tiers.garbage.contains_key(&Garbage::Object(folder, **object))
        }));
        let is_within = |span: &Span| {
            span.level < page.level
                && page.base < span.end
                && span.end <= page.end
                && span.epochs.1 <= page.epochs.1
        };
        let (mut candidates, mut batches) = (Vec::new(), earlier.chunks(FOOTERS_MAX));
        loop {
            let mut spans = chain(index, page.base, page.epochs.0, candidates.clone());
            let end = spans.last().map_or(page.base, |last| last.end);
            spans.extend((end < page.end).then(|| gap(index, end..page.end, page.epochs.1, &page)));
            let Some(objects) = batches.next().filter(|_| spans.iter().any(is_gap)) else { return Ok(spans) };
            let footers = try_join_all(objects.iter().map(|(object, entry)| self.contents(**object, entry)));
            let parts = footers.await?.into_iter().flat_map(|footer| footer.parts);
            candidates
                .extend(parts.filter(|part| part.index == index).map(|part| part.span).filter(is_within));
        }
    }

    /// Runs `find` once for all who ask within the `time` after its success.
    fn look_up<T: Clone + 'static>(
        self: &Rc<Self>,
        kind: fn(&mut SpanLookups) -> &mut BTreeMap<PartitionSpanKey, SpanLookup<T>>,
        place: PartitionSpan,
        time: Duration,
        find: impl Future<Output = Result<Vec<T>, Fault>> + 'static,
    ) -> SpanLookup<T> {
        let begin = || {
            let lookup = find.boxed_local().shared();
            let (tier, own) = (Rc::clone(self), lookup.clone());
            self.world.spawn(Box::pin(async move {
                tier.world.sleep(if own.await.is_ok() { time } else { PATCHES_TTL }).await;
                kind(&mut tier.lookups.borrow_mut()).remove(&place.key());
            }));
            lookup
        };
        kind(&mut self.lookups.borrow_mut()).entry(place.key()).or_insert_with(begin).clone()
    }
}
