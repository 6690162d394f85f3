//! The settings that a single group can have.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::command::{ConfigChange, ConfigOp};
use crate::image::{FeatureLevel, Image};
use crate::request::{Refusal, Why};
use crate::security::acl::Operation;
use crate::security::authorizer::Subject;
use crate::topic_config::{ConfigKind, shorten};

/// The header that names the time at which a record is delivered, in decimal ms since 1970.
pub const DELIVER_AT_HEADER: &str = "highwater-deliver-at";
/// The setting that names the topic for dead letters.
pub const DEAD_LETTERS: &str = "errors.deadletterqueue.topic.name";
/// The setting that puts a record's content into its dead letter.
pub const COPIES_RECORD: &str = "errors.deadletterqueue.copy.record.enable";
/// Holds the [`Subject`] that has asked for dead letters, if ACLs applied to it. Clients neither see nor set this.
pub const DEAD_LETTERS_PRINCIPAL: &str = "highwater.dead.letters.owner";
const DEAD_LETTERS_PREFIX: &str = "dlq.";
const HOUR_MS: u64 = 60 * 60 * 1000;

/// The settings that were set for a group.
pub type GroupConfig = BTreeMap<String, String>;

#[derive(Debug)]
enum GroupSettingValues {
    Number(RangeInclusive<u64>),
    Flag,
    OneOf([&'static str; 2]),
    Reset,
    Topic,
}

/// One row of [`SETTINGS`].
#[derive(Debug)]
pub struct Setting {
    /// Kafka's name, or one of our own that begins with `highwater.`.
    pub name: &'static str,
    /// For the consumer protocol, the node's configuration replaces it.
    pub default: &'static str,
    allowed: GroupSettingValues,
    /// What it means.
    pub doc: &'static str,
}

const fn row(
    name: &'static str,
    default: &'static str,
    allowed: GroupSettingValues,
    doc: &'static str,
) -> Setting {
    Setting { name, default, allowed, doc }
}

use GroupSettingValues::{Flag, Number};

/// All settings, by name.
#[rustfmt::skip]
pub const SETTINGS: [Setting; 17] = [
    row("consumer.heartbeat.interval.ms", "5000", Number(100..=HOUR_MS), "How often a member of a consumer group reports."),
    row("consumer.session.timeout.ms", "45000", Number(1000..=HOUR_MS), "How long a member of a consumer group may be silent."),
    row(COPIES_RECORD, "false", Flag, "Whether a dead letter has the record's key, value and headers."),
    row(DEAD_LETTERS, "", GroupSettingValues::Topic, "The topic that is told of records which were rejected or delivered too often."),
    row("highwater.share.deliver.at.enable", "false", Flag, "Whether a record waits for the time in its header highwater-deliver-at."),
    row("highwater.share.fair.enable", "true", Flag, "Whether locks and waiting records are divided among the workers."),
    row("highwater.share.order", "none", GroupSettingValues::OneOf(["none", "key"]), "With key, a record waits until the earlier ones of its key are finished."),
    row("highwater.share.retry.backoff.max.ms", "900000", Number(0..=24 * HOUR_MS), "The longest wait before a record is delivered again."),
    row("highwater.share.retry.backoff.ms", "0", Number(0..=24 * HOUR_MS), "The wait before a second delivery. It doubles with each further one."),
    row("share.auto.offset.reset", "latest", GroupSettingValues::Reset, "Where the group begins in a topic that is new to it."),
    row("share.delivery.count.limit", "5", Number(1..=1000), "How often a record is delivered at most."),
    row("share.heartbeat.interval.ms", "5000", Number(100..=HOUR_MS), "How often a member of a share group reports."),
    row("share.isolation.level", "read_uncommitted", GroupSettingValues::OneOf(["read_committed", "read_uncommitted"]), "Whether records of transactions wait for their commit."),
    row("share.partition.max.record.locks", "2000", Number(1..=30_000), "How many records of a partition can be with workers at once."),
    row("share.record.lock.duration.ms", "30000", Number(1000..=12 * HOUR_MS), "How long a worker has for a record."),
    row("share.renew.acknowledge.enable", "true", Flag, "Whether a worker can renew a lock."),
    row("share.session.timeout.ms", "45000", Number(1000..=HOUR_MS), "How long a member of a share group may be silent."),
];

/// Where a group begins without state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reset {
    /// At the start of the log.
    Earliest,
    /// At its end.
    Latest,
    /// So many ms before now.
    Before(i64),
}

impl Reset {
    fn parse(value: &str) -> Option<Self> {
        match value {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            _ => duration_ms(&value.strip_prefix("by_duration:")?.to_ascii_uppercase()).map(Self::Before),
        }
    }
}

/// Reads a duration of ISO 8601 as Java does, such as `P1DT2H30M0.5S`.
fn duration_ms(text: &str) -> Option<i64> {
    let text = text.strip_prefix('P').filter(|rest| !rest.is_empty() && !rest.ends_with('T'))?;
    let (days, time) = text.split_once('T').unwrap_or((text, ""));
    let mut sum = 0.0;
    for (mut rest, units) in [(days, &[('D', 864e5)][..]), (time, &[('H', 36e5), ('M', 6e4), ('S', 1e3)])] {
        for (unit, ms) in units {
            if let Some((number, after)) = rest.split_once(*unit) {
                let is_plain = number.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
                (sum, rest) = (sum + number.parse::<f64>().ok().filter(|_| is_plain)? * ms, after);
            }
        }
        rest.is_empty().then_some(())?;
    }
    Some(sum as i64)
}

impl Setting {
    /// Returns the type that DescribeConfigs reports.
    pub fn kind(&self) -> ConfigKind {
        match self.allowed {
            Number(_) => ConfigKind::Int,
            Flag => ConfigKind::Boolean,
            _ => ConfigKind::String,
        }
    }

    /// Returns the valid values, in words.
    pub fn values(&self) -> String {
        match &self.allowed {
            Number(range) => format!("a number from {} to {}", range.start(), range.end()),
            Flag => "true or false".into(),
            GroupSettingValues::OneOf(words) => words.join(" or "),
            GroupSettingValues::Reset => "earliest, latest, or a time such as by_duration:PT1H".into(),
            GroupSettingValues::Topic => {
                format!("the name of a topic that begins with '{DEAD_LETTERS_PREFIX}'")
            }
        }
    }

    fn check(&self, value: &str) -> Result<(), String> {
        let is_valid = match &self.allowed {
            Number(range) => value.parse().is_ok_and(|number| range.contains(&number)),
            Flag => value.parse::<bool>().is_ok(),
            GroupSettingValues::OneOf(words) => words.contains(&value),
            GroupSettingValues::Reset => Reset::parse(value).is_some(),
            GroupSettingValues::Topic => {
                value.is_empty()
                    || value.starts_with(DEAD_LETTERS_PREFIX) && crate::topic_name::check(value).is_ok()
            }
        };
        is_valid
            .then_some(())
            .ok_or_else(|| format!("'{}' is {}, not '{}'", self.name, self.values(), shorten(value)))
    }
}

fn setting(name: &str) -> Result<&'static Setting, String> {
    let unknown = || format!("a group has no setting '{}'", shorten(name));
    SETTINGS.iter().find(|setting| setting.name == name).ok_or_else(unknown)
}

/// Has `authorize` check that `subject` could itself write the dead letters that `changes` ask for, and adds the subject
/// to them. Leaders check its rights again, because ACLs change and the group may get more topics.
///
/// # Errors
/// The outer one is that of `authorize` for a topic. The inner one refuses `changes` that name a subject themselves.
#[doc(hidden)]
pub fn authorize_letters<E>(
    image: &Image,
    subject: Option<&Subject>,
    group: &str,
    changes: &mut Vec<ConfigChange>,
    authorize: impl Fn(Operation, &str) -> Result<(), E>,
) -> Result<Result<(), Refusal>, E> {
    let op_of = |key: &str| changes.iter().rfind(|change| change.key == key).map(|change| &change.op);
    if op_of(DEAD_LETTERS_PRINCIPAL).is_some() {
        return Ok(Err(Refusal::new(
            Why::InvalidConfig,
            format!("a group has no setting '{DEAD_LETTERS_PRINCIPAL}'"),
        )));
    }
    let target = match (op_of(DEAD_LETTERS), op_of(COPIES_RECORD)) {
        (Some(ConfigOp::Set(name)), _) => Some(name),
        (None, Some(ConfigOp::Set(flag))) if flag == "true" => image.config_of_group(group).get(DEAD_LETTERS),
        _ => None,
    };
    let Some((target, subject)) = target.filter(|name| !name.is_empty()).zip(subject) else {
        return Ok(Ok(()));
    };

    authorize(Operation::Write, target)?;
    let consumed = image.share_groups.get(group).into_iter().flat_map(|topics| topics.keys());
    for topic in consumed.filter_map(|id| image.topic_by_id(*id)) {
        authorize(Operation::Read, &topic.name)?;
    }
    if image.supported_level() >= FeatureLevel::QUEUE_PAGES {
        changes.push(ConfigChange {
            key: DEAD_LETTERS_PRINCIPAL.into(),
            op: ConfigOp::Set(subject.to_setting()),
        });
    }
    Ok(Ok(()))
}

/// Returns the settings after `changes`.
pub(crate) fn change(old: &GroupConfig, changes: &[ConfigChange]) -> Result<GroupConfig, Refusal> {
    let (mut new, invalid) = (old.clone(), |words| Refusal::new(Why::InvalidConfig, words));
    for ConfigChange { key, op } in changes {
        if key == DEAD_LETTERS {
            new.remove(DEAD_LETTERS_PRINCIPAL);
        }
        match op {
            ConfigOp::Delete => new.remove(key),
            ConfigOp::Set(value)
                if key == DEAD_LETTERS_PRINCIPAL && Subject::from_setting(value).is_some() =>
            {
                new.insert(key.clone(), value.clone())
            }
            ConfigOp::Set(value) => {
                setting(key).and_then(|setting| setting.check(value)).map_err(invalid)?;
                new.insert(key.clone(), value.clone())
            }
            _ => return Err(invalid(format!("'{}' is not a list", shorten(key)))),
        };
    }
    for kind in ["consumer", "share"] {
        let [beat, session] = times_of(&new, kind);
        if beat.zip(session).is_some_and(|(beat, session)| beat >= session) {
            let words = format!("'{kind}.heartbeat.interval.ms' must be below '{kind}.session.timeout.ms'");
            return Err(invalid(words));
        }
    }
    Ok(new)
}

fn times_of(config: &GroupConfig, kind: &str) -> [Option<Duration>; 2] {
    let time = |name| config.get(&format!("{kind}.{name}.ms"))?.parse().ok().map(Duration::from_millis);
    ["heartbeat.interval", "session.timeout"].map(time)
}

/// The settings that concern the records of a share group. [`SETTINGS`] describes them.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "see above")]
pub struct ShareSettings {
    pub reset: Reset,
    pub is_committed_only: bool,
    pub lock: Duration,
    pub may_renew: bool,
    pub locks_max: usize,
    pub deliveries_max: u16,
    pub is_fair: bool,
    pub is_ordered: bool,
    pub is_timed: bool,
    pub backoff_ms: u64,
    pub backoff_ms_max: u64,
    pub dead_letters: Option<String>,
    pub copies_record: bool,
}

impl ShareSettings {
    /// Reads settings that were checked.
    pub fn of(config: &GroupConfig) -> Self {
        let value = |name: &str| match config.get(name) {
            Some(value) => value,
            None => setting(name).expect("these names are in the table").default,
        };
        let number = |name| value(name).parse::<u64>().unwrap_or(1);
        Self {
            reset: Reset::parse(value("share.auto.offset.reset")).unwrap_or(Reset::Earliest),
            is_committed_only: value("share.isolation.level") == "read_committed",
            lock: Duration::from_millis(number("share.record.lock.duration.ms")),
            may_renew: value("share.renew.acknowledge.enable") == "true",
            locks_max: number("share.partition.max.record.locks") as usize,
            deliveries_max: number("share.delivery.count.limit") as u16,
            is_fair: value("highwater.share.fair.enable") == "true",
            is_ordered: value("highwater.share.order") == "key",
            is_timed: value("highwater.share.deliver.at.enable") == "true",
            backoff_ms: number("highwater.share.retry.backoff.ms"),
            backoff_ms_max: number("highwater.share.retry.backoff.max.ms"),
            dead_letters: Some(value(DEAD_LETTERS)).filter(|name| !name.is_empty()).map(str::to_owned),
            copies_record: value(COPIES_RECORD) == "true",
        }
    }
}

impl Image {
    /// Returns the settings that were set for a group.
    #[doc(hidden)]
    pub fn config_of_group(&self, group: &str) -> &GroupConfig {
        static NONE: GroupConfig = BTreeMap::new();
        self.group_configs.get(group).map_or(&NONE, |config| config)
    }

    /// Returns the heartbeat interval and the session timeout of a group whose `kind` is `consumer` or `share`.
    /// `session` is the default. Without a setting, a member reports nine times in a session, and at least every 5 s.
    #[doc(hidden)]
    pub fn times_of_group(&self, group: &str, kind: &str, session: Duration) -> (Duration, Duration) {
        let [beat, own] = self.group_configs.get(group).map_or([None; 2], |config| times_of(config, kind));
        let session = own.unwrap_or(session);
        (beat.filter(|beat| *beat < session).unwrap_or(Duration::from_secs(5).min(session / 9)), session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(pairs: &[(&str, &str)]) -> Result<GroupConfig, Refusal> {
        let one = |(key, value): &(&str, &str)| ConfigChange {
            key: (*key).into(),
            op: ConfigOp::Set((*value).into()),
        };
        change(&GroupConfig::new(), &Vec::from_iter(pairs.iter().map(one)))
    }

    #[test]
    fn every_default_is_valid_and_other_values_are_refused_with_words() {
        assert!(SETTINGS.is_sorted_by_key(|setting| setting.name));
        let defaults = set(&SETTINGS.map(|setting| (setting.name, setting.default))).unwrap();
        assert_eq!(ShareSettings::of(&defaults), ShareSettings::of(&GroupConfig::new()));
        for setting in &SETTINGS {
            assert!(set(&[(setting.name, "-1")]).unwrap_err().message.contains(setting.name));
        }
        assert!(
            set(&[("share.heartbeat.interval.ms", "2000"), ("share.session.timeout.ms", "2000")]).is_err()
        );
        assert!(set(&[("retention.ms", "1")]).is_err());
    }

    #[test]
    fn durations_are_read_as_java_writes_them() {
        for (text, ms) in [("PT1H", 3_600_000), ("P2D", 172_800_000), ("P1DT1M0.5S", 86_460_500), ("pt0s", 0)]
        {
            assert_eq!(Reset::parse(&format!("by_duration:{text}")), Some(Reset::Before(ms)));
        }
        for text in ["", "P", "PT", "P1H", "PT-1S", "PT1S1M", "PTinfS", "1H"] {
            assert_eq!(Reset::parse(&format!("by_duration:{text}")), None, "{text}");
        }
    }
}
