//! A message as a record of `MESSAGES`: the key is its MQTT topic, the value its payload, and headers have the rest.

use bytes::Bytes;
use highwater::Record;
use highwater::api::SharedRecord;
use highwater::service::{Emit, Service, Step};

use crate::commands::{Message, Origin};
use crate::{MESSAGES, topics};

/// Passes on the headers of a message. Version 1 of the service knows no origin.
fn with_headers<T>(
    message: &Message,
    origin: Option<&Origin>,
    then: impl FnOnce(&[(&str, &[u8])]) -> T,
) -> T {
    let qos = [b'0' + message.qos.min(2)];
    let Some(Origin { received_us, bridge }) = origin else { return then(&[("qos", &qos)]) };
    let time = received_us.to_be_bytes();
    let mut headers = vec![("qos", &qos[..]), ("us", &time)];
    headers.extend(message.retain.then_some(("retain", &[][..])));
    headers.extend(bridge.as_ref().map(|client| ("bridge", client.as_bytes())));
    then(&headers)
}

/// All messages of a client go to one partition, so they keep their order across topics.
pub fn emit(step: &mut Step<'_, impl Service>, message: &Message, origin: Option<&Origin>) {
    let record = Emit::new(&message.payload).key(&message.topic).partition(step.partition());
    with_headers(message, origin, |headers| {
        step.emit_record(
            MESSAGES,
            headers.iter().fold(record, |record, (name, value)| record.header(name, value)),
        )
    })
}

/// Passes on the record that [`emit`] would write.
pub fn with_record<T>(message: &Message, origin: &Origin, then: impl FnOnce(Record<'_>) -> T) -> T {
    with_headers(message, Some(origin), |headers| {
        let record = Record::new(&message.payload).key(&message.topic);
        then(headers.iter().fold(record, |record, (name, value)| record.header(name, *value)))
    })
}

/// A message as all subscribers of a core share it.
pub struct Outgoing {
    pub topic: String,
    pub acl_name: String,
    pub payload: Bytes,
    pub qos: u8,
    pub retain: bool,
    pub origin: Origin,
}

impl Outgoing {
    /// Kafka clients can publish too. Their records have QoS 1, and an empty topic if the key is none.
    pub fn of_record(record: &SharedRecord) -> Self {
        let topic = record.key().and_then(|key| str::from_utf8(key).ok()).filter(|key| topics::is_name(key));
        let mut this =
            Self::new(topic.unwrap_or_default().into(), record.value().cloned().unwrap_or_default(), 1);
        this.origin.received_us = record.timestamp_ms().saturating_mul(1000);
        for (name, value) in record.headers() {
            match (name, value.unwrap_or_default()) {
                (b"qos", &[digit @ b'0'..=b'2']) => this.qos = digit - b'0',
                (b"us", time) => {
                    this.origin.received_us =
                        time.try_into().map_or(this.origin.received_us, i64::from_be_bytes)
                }
                (b"retain", _) => this.retain = true,
                (b"bridge", client) => this.origin.bridge = Some(String::from_utf8_lossy(client).into()),
                _ => {}
            }
        }
        this
    }

    pub fn new(topic: String, payload: Bytes, qos: u8) -> Self {
        Self {
            acl_name: topics::acl_name(&topic),
            topic,
            payload,
            qos,
            retain: false,
            origin: Origin::default(),
        }
    }
}
