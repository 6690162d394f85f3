//! Shards that are kept for chosen topics or partitions. This module is pure.

use std::fmt;
use std::str::FromStr;

use highwater_shards::ids::{PartitionIndex, ShardId};

/// Keeps shards for one topic or partition: it runs on no others, and only what is reserved for them runs there.
///
/// As text it is `TOPIC=SHARDS` or `TOPIC:PARTITION=SHARDS`, where the shards are a number or a range such as `2-3`.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Reservation {
    /// The name of the topic, which need not exist yet.
    pub topic: String,
    /// One partition of the topic, or `None` for all that have no reservation of their own.
    pub partition: Option<u32>,
    /// The numbers of the shards, counted from 0.
    pub shards: std::ops::RangeInclusive<u16>,
}

impl Reservation {
    /// Keeps `shards` for all partitions of `topic`.
    pub fn new(topic: impl Into<String>, shards: std::ops::RangeInclusive<u16>) -> Self {
        Self { topic: topic.into(), partition: None, shards }
    }

    /// Narrows the reservation to one partition.
    #[must_use]
    pub fn partition(self, index: u32) -> Self {
        Self { partition: Some(index), ..self }
    }
}

impl fmt::Display for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, last) = (self.shards.start(), self.shards.end());
        f.write_str(&self.topic)?;
        self.partition.map_or(Ok(()), |index| write!(f, ":{index}"))?;
        if first == last { write!(f, "={first}") } else { write!(f, "={first}-{last}") }
    }
}

impl FromStr for Reservation {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (what, shards) = text.split_once('=')?;
            let (first, last) = shards.split_once('-').unwrap_or((shards, shards));
            let shards = first.trim().parse().ok()?..=last.trim().parse().ok()?;
            let (topic, partition) = match what.split_once(':') {
                Some((topic, index)) => (topic.trim(), Some(index.trim().parse().ok()?)),
                None => (what.trim(), None),
            };
            let is_name =
                !topic.is_empty() && topic.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
            (is_name && !shards.is_empty()).then(|| Self { topic: topic.to_owned(), partition, shards })
        };
        parse().ok_or("a reservation looks like `orders=2-3` or `quotes:0=4`")
    }
}

/// All reservations of a node.
#[derive(Clone, Debug, Default)]
pub struct Reservations(Vec<Reservation>);

impl Reservations {
    /// # Errors
    /// Says why the reservations do not fit a node with this many shards.
    pub fn new(all: Vec<Reservation>, shards: u16) -> Result<Self, String> {
        if let Some(beyond) = all.iter().find(|one| one.shards.is_empty() || *one.shards.end() >= shards) {
            return Err(format!(
                "`cores.reserved` has `{beyond}`, but this node's shards are 0 to {}",
                shards - 1
            ));
        }
        let is_same = |(at, one): &(usize, &Reservation)| {
            all[..*at].iter().any(|other| (&other.topic, other.partition) == (&one.topic, one.partition))
        };
        if let Some((_, twice)) = all.iter().enumerate().find(is_same) {
            return Err(format!("`cores.reserved` has `{twice}` and another entry for the same; keep one"));
        }
        let all = Self(all);
        if !all.is_empty() && (0..shards).all(|shard| all.is_reserved(ShardId(shard))) {
            return Err(format!(
                "`cores.reserved` takes all {shards} shards; leave one for the other topics"
            ));
        }
        Ok(all)
    }

    /// Whether no shard is reserved.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn is_reserved(&self, shard: ShardId) -> bool {
        self.0.iter().any(|one| one.shards.contains(&shard.0))
    }

    /// Whether the partition may run on `shard`.
    pub fn allows(&self, topic: &str, index: PartitionIndex, shard: ShardId) -> bool {
        let matches =
            |one: &&Reservation| one.topic == topic && one.partition.is_none_or(|own| own == index.0);
        match self.0.iter().filter(matches).max_by_key(|one| one.partition) {
            Some(own) => own.shards.contains(&shard.0),
            None => !self.is_reserved(shard),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(texts: &[&str], shards: u16) -> Result<Reservations, String> {
        Reservations::new(texts.iter().map(|text| text.parse().unwrap()).collect(), shards)
    }

    #[test]
    fn a_reserved_shard_takes_only_its_own_and_they_go_nowhere_else() {
        let all = of(&["orders=2-3", "orders:7=4"], 5).unwrap();
        let shards = |topic, index| -> Vec<u16> {
            (0..5).filter(|&shard| all.allows(topic, PartitionIndex(index), ShardId(shard))).collect()
        };
        assert_eq!(shards("orders", 0), [2, 3]);
        assert_eq!(shards("orders", 7), [4]);
        assert_eq!(shards("logs", 7), [0, 1]);
    }

    #[test]
    fn reservations_that_cannot_work_are_refused() {
        assert!(of(&["a=2"], 2).unwrap_err().contains("shards are 0 to 1"));
        assert!(of(&["a=0", "b=1"], 2).unwrap_err().contains("leave one"));
        assert!(of(&["a=1", "a=2"], 4).unwrap_err().contains("keep one"));
        for text in ["", "a", "a=", "=1", "a=2-1", "a:x=1", "a=-1", "a b=1", "a=70000"] {
            assert!(text.parse::<Reservation>().is_err(), "{text}");
        }
        for text in ["a.b-c=1", "a:3=1-2"] {
            assert_eq!(text.parse::<Reservation>().unwrap().to_string(), text);
        }
    }
}
