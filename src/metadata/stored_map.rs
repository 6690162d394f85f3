//! Reads and writes maps with serde. This module is pure.

use std::fmt;
use std::marker::PhantomData;

use imbl::OrdMap;
use litemap::LiteMap;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Reads the entries of a map. `OrdMap` itself would reserve memory for as many as the input claims to have.
struct EntriesVisitor<K, V>(PhantomData<(K, V)>);

impl<'a, K: Deserialize<'a>, V: Deserialize<'a>> Visitor<'a> for EntriesVisitor<K, V> {
    type Value = Vec<(K, V)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut input: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = input.next_entry()? {
            entries.push(entry);
        }
        Ok(entries)
    }
}

pub(crate) fn read_map<'a, D, K, V>(input: D) -> Result<OrdMap<K, V>, D::Error>
where
    D: Deserializer<'a>,
    K: Deserialize<'a> + Ord + Clone,
    V: Deserialize<'a> + Clone,
{
    Ok(input.deserialize_map(EntriesVisitor::<K, V>(PhantomData))?.into_iter().collect())
}

pub(crate) fn read_small_map<'a, D, K, V>(input: D) -> Result<LiteMap<K, V>, D::Error>
where
    D: Deserializer<'a>,
    K: Deserialize<'a> + Ord,
    V: Deserialize<'a>,
{
    let mut map = LiteMap::new();
    for (key, value) in input.deserialize_map(EntriesVisitor(PhantomData))? {
        map.insert(key, value);
    }
    Ok(map)
}

pub(crate) fn write_small_map<S, K, V>(map: &LiteMap<K, V>, output: S) -> Result<S::Ok, S::Error>
where
    S: Serializer,
    K: Serialize,
    V: Serialize,
{
    output.collect_map(map.iter())
}
