//! Types and parsers for command-line arguments that several commands share.

/// A topic, or one partition of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicOrPartition {
    /// The name of the topic.
    pub topic: String,
    /// The partition's number, or `None` for all partitions of the topic.
    pub partition: Option<i32>,
}

impl std::fmt::Display for TopicOrPartition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.topic)?;
        self.partition.map_or(Ok(()), |partition| write!(f, ":{partition}"))
    }
}

/// The first offset that is kept when records are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeleteBefore {
    /// All committed records are deleted, up to the high watermark.
    Latest,
    /// An offset, which is not negative.
    Offset(i64),
}

/// A position in a partition's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetSpec {
    /// The log start offset.
    Earliest,
    /// The high watermark.
    Latest,
    /// An absolute offset, which is not negative.
    Offset(i64),
    /// The first record with this timestamp or a later one, in ms since the epoch.
    Time(i64),
}

pub(super) fn position(text: &str) -> Result<OffsetSpec, String> {
    let number = |text: &str| text.parse().ok().filter(|number: &i64| *number >= 0);
    let position = match text.strip_prefix('@') {
        Some(time) => number(time).map(OffsetSpec::Time),
        None if text == "earliest" => Some(OffsetSpec::Earliest),
        None if text == "latest" => Some(OffsetSpec::Latest),
        None => number(text)
            .map(OffsetSpec::Offset)
            .or_else(|| age(text).or_else(|| date(text)).map(OffsetSpec::Time)),
    };
    position.ok_or_else(|| {
        "expected `earliest`, `latest`, an offset, an age (15min), a time (2026-03-01T12:00:00Z), or @MS"
            .into()
    })
}

/// Parses an age such as `15min`, and returns the current time minus that age, in ms since 1970.
fn age(text: &str) -> Option<i64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let seconds = match unit {
        "s" => 1,
        "m" | "min" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => return None,
    };
    let age_ms = i64::from(number.parse::<u32>().ok()?) * seconds * 1000;
    Some((highwater_shards::reactor::clock::wall_ms() - age_ms).max(0))
}

/// Parses an RFC 3339 timestamp. Returns ms since 1970.
fn date(text: &str) -> Option<i64> {
    if let Some(text) = text.strip_suffix('Z') {
        return utc(text);
    }
    let (local, zone) = text.split_at(text.rfind(['+', '-'])?);
    let (hours, minutes) = zone[1..].split_once(':')?;
    let ahead_ms =
        (i64::from(hours.parse::<u8>().ok()?) * 60 + i64::from(minutes.parse::<u8>().ok()?)) * 60_000;
    Some((utc(local)? - if zone.starts_with('+') { ahead_ms } else { -ahead_ms }).max(0))
}

/// Parses an RFC 3339 timestamp that has no time zone, assuming UTC.
fn utc(text: &str) -> Option<i64> {
    let (minutes, seconds) = text.rsplit_once(':')?;
    let seconds = seconds.parse::<f64>().ok().filter(|seconds| (0.0..61.0).contains(seconds))?;
    let fields: Vec<usize> =
        minutes.split(['-', 'T', ':']).map(|field| field.parse().ok()).collect::<Option<_>>()?;
    let [year @ 1970..=9999, month @ 1..=12, day @ 1..=31, hour @ 0..24, minute @ 0..60] = fields[..] else {
        return None;
    };
    let leap = |year: usize| usize::from(year.is_multiple_of(if year.is_multiple_of(100) { 400 } else { 4 }));
    let months = [31, 28 + leap(year), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let before: usize =
        (1970..year).map(|year| 365 + leap(year)).chain(months.into_iter().take(month - 1)).sum();
    let minutes = (day <= months[month - 1]).then(|| ((before + day - 1) * 24 + hour) * 60 + minute)?;
    Some(minutes as i64 * 60_000 + (seconds * 1000.0).round() as i64)
}

pub(super) fn key_and_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => Ok((key.trim().into(), value.into())),
        _ => Err("expected KEY=VALUE, such as cores.shards=[1,2]".into()),
    }
}

pub(super) fn host_port(text: &str) -> Result<String, String> {
    match highwater_config::HostPort::parse(text) {
        Some(at) => Ok(at.to_string()),
        None => Err("expected HOST:PORT, such as n1.example:9093".into()),
    }
}

pub(super) fn target(text: &str) -> Result<TopicOrPartition, String> {
    let (topic, partition) = match text.split_once(':') {
        Some((topic, partition)) => (topic, partition.parse::<i32>().map(Some)),
        None => (text, Ok(None)),
    };
    match partition {
        Ok(partition @ (None | Some(0..))) if !topic.is_empty() => {
            Ok(TopicOrPartition { topic: topic.into(), partition })
        }
        _ => Err("expected a topic, or a topic and the number of a partition, such as orders:3".into()),
    }
}

pub(super) fn before(text: &str) -> Result<DeleteBefore, String> {
    if text == "latest" {
        return Ok(DeleteBefore::Latest);
    }
    let offset = text.parse().ok().filter(|offset: &i64| *offset >= 0);
    offset.map(DeleteBefore::Offset).ok_or_else(|| "expected an offset from 0 on, or `latest`".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_in_their_zones() {
        for time in ["2024-03-01T12:00:01.5Z", "2024-03-01T17:30:01.5+05:30", "2024-03-01T04:00:01.5-08:00"] {
            assert_eq!(position(time), Ok(OffsetSpec::Time(1_709_294_401_500)));
        }
        assert_eq!(position("4000000000d"), Ok(OffsetSpec::Time(0)));
        for bad in ["2023-02-29T00:00:00Z", "2024-13-01T00:00:00Z", "2024-03-01T12:00:00", "5y", "h", "-1"] {
            assert!(position(bad).is_err(), "{bad}");
        }
    }
}
