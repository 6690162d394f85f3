//! Tests the timestamps of records. Records expire by the wall clock, no matter how long the host has been up. Records
//! with timestamps far in the future are refused.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kafka_protocol::messages::IncrementalAlterConfigsRequest;
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::protocol::StrBytes;

use crate::node::{Home, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, EARLIEST, LATEST, NONE, config};

const INVALID_TIMESTAMP: i16 = 32;
const AHEAD_MAX: &str = "message.timestamp.after.max.ms";
const HOUR_MS: i64 = 60 * 60 * 1000;

fn now_ms() -> i64 {
    i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

/// Returns how long this host has been up.
fn uptime() -> Duration {
    let text = std::fs::read_to_string("/proc/uptime").unwrap();
    Duration::from_secs_f64(text.split(' ').next().unwrap().parse().unwrap())
}

#[test]
fn records_outlive_a_retention_that_is_shorter_than_the_uptime() {
    let retention = uptime() / 2;
    let retention_ms = i64::try_from(retention.as_millis()).unwrap();
    let home = Home::new("uptime").small_journal();
    let node = home.start();
    let mut conn = Conn::open(node.client).unwrap();
    let configs = [("retention.ms", &*retention_ms.to_string())];
    conn.create_topic("new", 1, &configs);
    conn.create_topic("expired", 1, &configs);
    let began = Instant::now();
    for (topic, timestamp) in [("new", now_ms()), ("expired", now_ms() - 2 * retention_ms)] {
        for _ in 0..10 {
            let records = batch(timestamp, Producer::NOBODY, &[(None, Some(b"value"))]);
            assert_eq!(conn.produce(topic, 0, &records).unwrap().0, NONE);
        }
    }
    wait_for("the old records to expire", || {
        (conn.list_offset("expired", 0, EARLIEST).unwrap() == (NONE, 10)).then_some(())
    });
    let start = conn.list_offset("new", 0, EARLIEST).unwrap();
    // On a host that has just started, the new records may have expired by now too.
    assert!(
        start == (NONE, 0) || began.elapsed() >= retention,
        "it starts at {start:?} after {:?}",
        began.elapsed()
    );
    assert_eq!(conn.list_offset("new", 0, LATEST).unwrap(), (NONE, 10));
}

fn set(topic: &str, value: i64) -> IncrementalAlterConfigsRequest {
    let config = AlterableConfig::default()
        .with_name(StrBytes::from_static_str(AHEAD_MAX))
        .with_value(Some(StrBytes::from_string(value.to_string())));
    let resource = AlterConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(StrBytes::from_string(topic.to_owned()))
        .with_configs(vec![config]);
    IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}

#[test]
fn records_from_the_future_are_refused_as_far_as_the_topic_says() {
    let home = Home::new("clocks").small_journal().two_shards();
    let node = home.start();
    let mut conn = Conn::open(node.client).unwrap();
    conn.create_topic("usual", 1, &[]);
    conn.create_topic("generous", 1, &[(AHEAD_MAX, "9223372036854775807")]);
    let produce = |conn: &mut Conn, topic: &str, timestamp_ms| {
        let batch = batch(timestamp_ms, Producer::NOBODY, &[(None, Some(b"value"))]);
        conn.produce(topic, 0, &batch).unwrap().0
    };
    let microseconds = now_ms() * 1000;
    assert_eq!(config(&mut conn, "usual", AHEAD_MAX).as_deref(), Some("3600000"));
    assert_eq!(produce(&mut conn, "usual", now_ms()), NONE);
    assert_eq!(produce(&mut conn, "usual", now_ms() + HOUR_MS / 2), NONE);
    assert_eq!(produce(&mut conn, "usual", now_ms() + 2 * HOUR_MS), INVALID_TIMESTAMP);
    assert_eq!(produce(&mut conn, "usual", microseconds), INVALID_TIMESTAMP);
    assert_eq!(produce(&mut conn, "generous", microseconds), NONE);
    let answer = conn.call(0, &set("usual", 3 * HOUR_MS)).unwrap();
    assert_eq!(answer.responses[0].error_code, NONE, "{:?}", answer.responses[0].error_message);
    assert_eq!(produce(&mut conn, "usual", now_ms() + 2 * HOUR_MS), NONE);
    assert!(node.stop().success());
    // The settings survive a restart.
    let node = home.start();
    let mut conn = Conn::open(node.client).unwrap();
    assert_eq!(config(&mut conn, "usual", AHEAD_MAX).as_deref(), Some("10800000"));
    assert_eq!(produce(&mut conn, "usual", now_ms() + 2 * HOUR_MS), NONE);
    assert_eq!(produce(&mut conn, "generous", microseconds), NONE);
}
