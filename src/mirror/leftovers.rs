//! What a move would leave behind at the source, and the words for it.

use std::str::FromStr;
use std::sync::Arc;

use highwater_metadata::image::{Image, Topic};
use highwater_metadata::topic_config::shorten;
use serde::{Deserialize, Serialize};

use crate::offsets::indexes;

/// So many of each kind are named in one sentence.
const NAMED_MAX: usize = 10;

/// A kind of [`Leftover`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Concern {
    Skipped,
    Gaps,
    Groups,
    ShareGroups,
}

impl Concern {
    pub const ALL: [Self; 4] = [Self::Skipped, Self::Gaps, Self::Groups, Self::ShareGroups];

    /// As `--accept` takes it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Skipped => "skipped",
            Self::Gaps => "gaps",
            Self::Groups => "groups",
            Self::ShareGroups => "share-groups",
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Self::Skipped => "If nothing here needs such a topic, delete it here, and it is copied",
            Self::Gaps => "Consumers that had moved may have missed those records",
            Self::Groups => "Stop such a group at the source. If it has only rehearsed here, delete it here",
            Self::ShareGroups => {
                "Let such a group finish at the source, or it gets records here that it has acknowledged there"
            }
        }
    }
}

impl FromStr for Concern {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let expected = || format!("expected one of {}", Self::ALL.map(Self::name).join(", "));
        Self::ALL.into_iter().find(|concern| concern.name() == word).ok_or_else(expected)
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Leftover {
    pub concern: Concern,
    /// That of the topic or the group.
    pub name: String,
    /// A sentence, which has the name too.
    pub words: String,
}

impl Leftover {
    pub(crate) fn of_group(concern: Concern, group: &str, what: &str) -> Self {
        let kind = if concern == Concern::ShareGroups { "share group" } else { "group" };
        Self { concern, name: group.into(), words: format!("{kind} {:?} {what}", shorten(group)) }
    }

    pub(crate) fn skipped(topic: &Arc<str>) -> Self {
        let words = format!("topic '{topic}' is skipped, because this cluster has one of that name");
        Self { concern: Concern::Skipped, name: topic.to_string(), words }
    }

    /// Returns the first gap of a copy.
    pub(crate) fn gap(topic: &Topic, image: &Image) -> Option<Self> {
        let noted = indexes(topic.partitions.len())
            .map(|index| (index, image.mirrors.partition(topic.partition_id(index))));
        let mut gaps = noted.filter(|(_, noted)| noted.audit.read(false).has_gap);
        let ((index, _), name) = (gaps.next()?, &topic.name);
        let mut words =
            format!("{name}/{index} has a gap: the source deleted records before they were copied");
        words.extend(
            Some(gaps.count())
                .filter(|more| *more > 0)
                .map(|more| format!(", as in {}", count(more, "other partition"))),
        );
        Some(Self { concern: Concern::Gaps, name: name.to_string(), words })
    }
}

pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Names the first few of each kind.
pub fn sentences(all: &[Leftover]) -> Vec<String> {
    let mut sentences = Vec::new();
    for concern in Concern::ALL {
        let mut own = all.iter().filter(|leftover| leftover.concern == concern);
        sentences.extend(own.by_ref().take(NAMED_MAX).map(|leftover| leftover.words.clone()));
        sentences.extend(
            Some(own.count()).filter(|more| *more > 0).map(|more| format!("and {more} more of this kind")),
        );
    }
    sentences
}

/// Fails for those that the operator has not accepted.
pub(crate) fn check(all: &[Leftover], accepted: &[Concern]) -> crate::Result<()> {
    let open = Vec::from_iter(all.iter().filter(|leftover| !accepted.contains(&leftover.concern)).cloned());
    let concerns = Vec::from_iter(
        Concern::ALL.into_iter().filter(|concern| open.iter().any(|of| of.concern == *concern)),
    );
    if concerns.is_empty() {
        return Ok(());
    }
    let list = |words: fn(Concern) -> &'static str, between| {
        Vec::from_iter(concerns.iter().copied().map(words)).join(between)
    };
    Err(format!(
        "{}. {}. `--accept {}` promotes all the same",
        sentences(&open).join("; "),
        list(Concern::advice, ". "),
        list(Concern::name, ",")
    ))
}
