//! Tests of topic settings.

use std::sync::Arc;

use highwater_shards::ids::TopicId;
use imbl::Vector;

use super::*;

fn topic(config: &[(&str, &str)]) -> Topic {
    let config = config.iter().map(|&(k, v)| (k.to_owned(), v.to_owned())).collect();
    Topic { id: TopicId(1), name: "t".into(), partitions: Vector::new(), config: Arc::new(config) }
}

fn set(name: &str, op: ConfigOp) -> ConfigChange {
    ConfigChange { key: name.into(), op }
}

fn built_in(name: &'static str) -> String {
    inherited(name, &Image::default(), &TopicDefaults::default())
}

#[test]
fn tables_are_sorted_and_defaults_are_allowed() {
    assert!(SETTINGS.windows(2).all(|pair| pair[0].name < pair[1].name));
    assert!(UNSUPPORTED.windows(2).all(|pair| pair[0] < pair[1]));
    for setting in SETTINGS {
        assert_eq!(setting.check(setting.default), Ok(()), "{}", setting.name);
        assert!(UNSUPPORTED.binary_search(&setting.name).is_err(), "{}", setting.name);
    }
    let from_table = partition_config(&topic(&[]), &Image::default(), &TopicDefaults::default());
    assert_eq!(from_table, PartitionConfig::default());
}

#[test]
fn the_nearest_source_of_a_value_wins() {
    let mut defaults = TopicDefaults::default();
    let mut image = Image::default();
    let plain = topic(&[]);
    let own = topic(&[(TOMBSTONE_MS, "5")]);
    let seen = |topic: &Topic, image: &Image, defaults: &TopicDefaults| {
        let all = describe(topic, image, defaults);
        let entry = all.into_iter().find(|e| e.name == TOMBSTONE_MS).expect("in the table");
        assert_eq!(entry.value, partition_config(topic, image, defaults).log.tombstone_ms.to_string());
        (entry.value, entry.source)
    };
    assert_eq!(seen(&plain, &image, &defaults), ("86400000".into(), ConfigSource::Default));
    defaults.set(TOMBSTONE_MS, "2").unwrap();
    assert_eq!(seen(&plain, &image, &defaults), ("2".into(), ConfigSource::File));
    image.cluster_config = Arc::new(BTreeMap::from([(TOMBSTONE_MS.into(), "3".into())]));
    assert_eq!(seen(&plain, &image, &defaults), ("3".into(), ConfigSource::Cluster));
    assert_eq!(seen(&own, &image, &defaults), ("5".into(), ConfigSource::Topic));
    assert_eq!(describe_cluster(&image, &defaults).len(), SETTINGS.len());
}

#[test]
fn a_nodes_own_file_decides_nothing_about_which_replicas_count() {
    let (mut defaults, mut image) = (TopicDefaults::default(), Image::default());
    let values = [(DURABILITY, "replicated"), (ISR_MIN, "2"), (UNCLEAN, "true")];
    for (name, value) in values {
        defaults.set(name, value).unwrap();
    }
    let plain = topic(&[]);
    let acts = partition_config(&plain, &image, &defaults);
    assert_eq!((acts.isr_min, acts.durability), (1, Durability::Fsync));
    let by_log = settings(&plain.config, &image);
    assert_eq!((by_log.isr_min, by_log.durability, by_log.unclean), (1, Durability::Fsync, false));
    assert_eq!(not_cluster_wide_yet(&image, &defaults).collect::<Vec<_>>(), values);
    let set = values.into_iter().skip(1).map(|(name, value)| (name.to_owned(), value.to_owned()));
    image.cluster_config = Arc::new(set.collect());
    assert_eq!(not_cluster_wide_yet(&image, &defaults).collect::<Vec<_>>(), values[..1]);
    assert_eq!(partition_config(&plain, &image, &defaults).isr_min, 2);
    assert!(settings(&plain.config, &image).unclean);
}

#[test]
fn no_batch_may_be_larger_than_the_node_has_room_for() {
    let defaults = TopicDefaults { batch_bytes_limit: 1000, ..TopicDefaults::default() };
    assert!(defaults.check(BATCH_BYTES, "1000").is_ok());
    assert!(defaults.check(BATCH_BYTES, "1001").unwrap_err().to_string().contains("1000 bytes"));
    let set_elsewhere = topic(&[(BATCH_BYTES, "5000")]);
    assert_eq!(partition_config(&set_elsewhere, &Image::default(), &defaults).batch_bytes_max, 1000);
}

#[test]
fn a_lower_batch_limit_of_the_cluster_does_not_bind_the_group_coordinator() {
    let (mut image, defaults) = (Image::default(), TopicDefaults::default());
    image.cluster_config = Arc::new([(BATCH_BYTES.to_owned(), "1000".to_owned())].into_iter().collect());
    let limit = |topic: &Topic| partition_config(topic, &image, &defaults).batch_bytes_max;
    assert_eq!(limit(&topic(&[])), 1000);
    assert_eq!(limit(&Topic { name: "__consumer_offsets".into(), ..topic(&[]) }), defaults.batch_bytes_limit);
}

#[test]
fn values_outside_the_rule_are_refused_with_words() {
    for (name, value, words) in [
        (ISR_MIN, "0", "whole number from 1"),
        (ISR_MIN, "two", "whole number"),
        (BATCH_BYTES, "-1", "whole number from 0"),
        (BATCH_BYTES, "99999999999999999999", "whole number"),
        (CLEANUP_POLICY, "compacted", "list of compact, delete"),
        (CLEANUP_POLICY, "delete,keep", "list of compact, delete"),
        (CLEANUP_POLICY, "", "not empty"),
        (DIRTY_RATIO, "1.01", "from 0 to 1"),
        (DIRTY_RATIO, "-0.1", "from 0 to 1"),
        (DIRTY_RATIO, "NaN", "from 0 to 1"),
        (DIRTY_RATIO, "half", "from 0 to 1"),
        (SEGMENT_BYTES, "1023", "from 1024 to"),
        (SEGMENT_BYTES, "2147483648", "from 1024 to"),
        (SEGMENT_MS, "0", "at least 1"),
        (RETENTION_MS, "-2", "at least -1"),
        (RETENTION_BYTES, "-2", "at least -1"),
        (TOMBSTONE_MS, "-1", "at least 0"),
        (COMPACTION_LAG_MS, "-1", "at least 0"),
        (TIMESTAMP_AHEAD_MS, "-1", "at least 0"),
        (LEADER_THROTTLED, "0:1,2", "partition:broker"),
        ("remote.storage.enable", "maybe", "one of false, true"),
        (UNCLEAN, "maybe", "one of false, true"),
        (DURABILITY, "maybe", "one of fsync, replicated"),
        ("message.format.version", "2.8", "not supported here"),
        ("retention.m", "1", "unknown topic setting"),
    ] {
        let message = check(name, value).unwrap_err().to_string();
        assert!(message.contains(words) && message.contains(name), "{name}={value}: {message}");
    }
    let long = check(DURABILITY, &"x".repeat(10_000)).unwrap_err().to_string();
    assert!(long.len() < 300, "a message does not repeat all of a hostile value");
}

#[test]
fn partitions_act_on_every_setting_of_the_log() {
    let log = |settings: &[(&str, &str)]| {
        for (name, value) in settings {
            assert_eq!(check(name, value), Ok(()), "{name}={value}");
        }
        partition_config(&topic(settings), &Image::default(), &TopicDefaults::default()).log
    };
    let all = log(&[
        (CLEANUP_POLICY, " compact , delete"),
        (TOMBSTONE_MS, "0"),
        (DIRTY_RATIO, "0.0375"),
        (COMPACTION_LAG_MS, "9000"),
        (COMPACTION_LAG_MS_MAX, "10000"),
        (RETENTION_BYTES, "0"),
        (RETENTION_MS, "9223372036854775807"),
        (SEGMENT_BYTES, "1024"),
        (SEGMENT_MS, "1"),
    ]);
    let want = LogConfig {
        segment_bytes: 1024,
        segment_ms: 1,
        delete: true,
        compact: true,
        retention_ms: Some(i64::MAX),
        retention_bytes: Some(0),
        compaction_lag_ms: 9000,
        compaction_lag_ms_max: Some(10_000),
        tombstone_ms: 0,
        dirty_permille: 38,
    };
    assert_eq!(all, want);
    let unbounded = log(&[(RETENTION_MS, "-1"), (RETENTION_BYTES, "-1"), (CLEANUP_POLICY, "compact")]);
    let want = LogConfig { retention_ms: None, delete: false, compact: true, ..LogConfig::default() };
    assert_eq!(unbounded, want);
    for (ratio, permille) in [("0", 0), ("1", 1000), ("1e-1", 100), (".5", 500)] {
        assert_eq!(log(&[(DIRTY_RATIO, ratio)]).dirty_permille, permille);
    }
}

#[test]
fn lists_are_appended_to_and_subtracted_from() {
    let none = BTreeMap::new();
    let policy = |old: &BTreeMap<_, _>, op| change(old, &[set(CLEANUP_POLICY, op)], built_in);
    let same = policy(&none, ConfigOp::Append("delete".into())).unwrap();
    assert_eq!(same[CLEANUP_POLICY], "delete");
    let both = policy(&none, ConfigOp::Append("compact".into())).unwrap();
    assert_eq!(both[CLEANUP_POLICY], "delete,compact");
    let one = policy(&both, ConfigOp::Subtract("delete".into())).unwrap();
    assert_eq!(one[CLEANUP_POLICY], "compact");
    let emptied = policy(&none, ConfigOp::Subtract("delete".into()));
    assert!(matches!(emptied, Err(InvalidSetting::Value { .. })));
    let number = change(&none, &[set(ISR_MIN, ConfigOp::Append("2".into()))], built_in);
    assert_eq!(number, Err(InvalidSetting::NotAList { name: ISR_MIN }));
}

#[test]
fn changes_are_made_together_or_not_at_all() {
    let old = BTreeMap::from([(ISR_MIN.to_owned(), "2".to_owned())]);
    let both = [set(ISR_MIN, ConfigOp::Delete), set("retention.ms", ConfigOp::Set("5".into()))];
    let new = change(&old, &both, built_in).unwrap();
    assert_eq!(new, BTreeMap::from([("retention.ms".to_owned(), "5".to_owned())]));
    let twice = [set(ISR_MIN, ConfigOp::Delete), set(ISR_MIN, ConfigOp::Set("1".into()))];
    assert!(matches!(change(&old, &twice, built_in), Err(InvalidSetting::Twice { .. })));
    let one_bad = [set("retention.ms", ConfigOp::Set("5".into())), set(ISR_MIN, ConfigOp::Set("0".into()))];
    assert!(change(&old, &one_bad, built_in).is_err());
}

#[test]
fn kafkas_flush_settings_select_the_durability() {
    let replicated = (DURABILITY, "replicated");
    let cases: [(&[_], &[_], _); 7] = [
        (&[], &[(FLUSH_MS, "1000")], true),
        (&[(FLUSH_MESSAGES, "1000")], &[], true),
        (&[replicated], &[], false),
        (&[replicated], &[(FLUSH_MESSAGES, "1")], true),
        (&[replicated], &[(FLUSH_MS, "0")], true),
        (&[replicated, (FLUSH_MESSAGES, "1")], &[], true),
        (&[(FLUSH_MESSAGES, "1")], &[replicated], false),
    ];
    for (cluster, own, is_fsync) in cases {
        let (mut image, defaults) = (Image::default(), TopicDefaults::default());
        image.cluster_config = topic(cluster).config;
        let acts = partition_config(&topic(own), &image, &defaults).durability == Durability::Fsync;
        let entries = describe(&topic(own), &image, &defaults);
        let shows = |name, value| entries.iter().any(|entry| entry.name == name && entry.value == value);
        assert_eq!(
            [acts, shows(DURABILITY, "fsync"), shows(FLUSH_MESSAGES, "1")],
            [is_fsync; 3],
            "{cluster:?} {own:?}"
        );
    }
}
