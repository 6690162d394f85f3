//! Values of arguments that several commands take, and their parsers.

/// A topic, or one partition of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The name of the topic.
    pub topic: String,
    /// The partition's number, or `None` for all partitions of the topic.
    pub partition: Option<i32>,
}

/// The first offset that is kept when records are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Before {
    /// The high watermark, so that all committed records are deleted.
    Latest,
    /// An offset, which is not negative.
    Offset(i64),
}

/// A position in a partition's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Position {
    /// The log start offset.
    Earliest,
    /// The high watermark.
    Latest,
    /// An absolute offset, which is not negative.
    Offset(i64),
    /// The first record with this timestamp or a later one, in ms since the epoch.
    Time(i64),
}

pub(super) fn position(text: &str) -> Result<Position, String> {
    let number = |text: &str| text.parse().ok().filter(|number: &i64| *number >= 0);
    let position = match text.strip_prefix('@') {
        Some(time) => number(time).map(Position::Time),
        None if text == "earliest" => Some(Position::Earliest),
        None if text == "latest" => Some(Position::Latest),
        None => number(text).map(Position::Offset),
    };
    position.ok_or_else(|| {
        "expected `earliest`, `latest`, an offset from 0 on, or @ and a time in ms since 1970".into()
    })
}

pub(super) fn key_and_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => Ok((key.trim().into(), value.into())),
        _ => Err("expected KEY=VALUE, such as cores.shards=[1,2]".into()),
    }
}

pub(super) fn host_port(text: &str) -> Result<String, String> {
    match crate::config::HostPort::parse(text) {
        Some(at) => Ok(at.to_string()),
        None => Err("expected HOST:PORT, such as n1.example:9093".into()),
    }
}

pub(super) fn target(text: &str) -> Result<Target, String> {
    let (topic, partition) = match text.split_once(':') {
        Some((topic, partition)) => (topic, partition.parse::<i32>().map(Some)),
        None => (text, Ok(None)),
    };
    match partition {
        Ok(partition @ (None | Some(0..))) if !topic.is_empty() => {
            Ok(Target { topic: topic.into(), partition })
        }
        _ => Err("expected a topic, or a topic and the number of a partition, such as orders:3".into()),
    }
}

pub(super) fn before(text: &str) -> Result<Before, String> {
    if text == "latest" {
        return Ok(Before::Latest);
    }
    let offset = text.parse().ok().filter(|offset: &i64| *offset >= 0);
    offset.map(Before::Offset).ok_or_else(|| "expected an offset from 0 on, or `latest`".into())
}
