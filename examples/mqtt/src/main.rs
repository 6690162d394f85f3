//! A clustered, durable MQTT 3.1.1 broker. `docs/broker.md` walks through it.
//!
//! It has the commands and the configuration of `highwater`. `MQTT_LISTEN` (default 127.0.0.1:1883) and
//! `MQTT_TLS_LISTEN` name its addresses, or `none`. `MQTT_DURABILITY` is `fsync` or `replicated`.

mod commands;
mod connect;
mod connection;
mod deliveries;
mod packets;
mod records;
mod requests;
mod retained;
mod sessions;
mod topics;

use std::net::SocketAddr;
use std::process::ExitCode;

use highwater::{Error, Result, Topic, Wiping};

use crate::connect::Mqtt;
use crate::sessions::Sessions;

/// The topic of all messages. A record's key is its MQTT topic, and its value the payload.
const MESSAGES: &str = "mqtt";
/// The service of sessions and retained messages.
const SESSIONS: &str = "mqtt-sessions";
const PARTITIONS: u32 = 6;
/// A message is one command of the service, and that may have 8 MiB.
const PACKET_BYTES_MAX: usize = 7 << 20;

#[global_allocator]
static ALLOCATOR: Wiping<mimalloc::MiMalloc> = Wiping(mimalloc::MiMalloc);

fn main() -> ExitCode {
    highwater::run(|node| {
        let durability = variable("MQTT_DURABILITY", "fsync");
        if !["fsync", "replicated"].contains(&&*durability) {
            return Err(Error::other(format!(
                "MQTT_DURABILITY is {durability:?}: give `fsync` or `replicated`"
            )));
        }
        let durable = |name| {
            let topic = Topic::new(name).partitions(PARTITIONS).setting("max.message.bytes", "15728640");
            topic.setting("highwater.durability", &durability)
        };
        let messages = durable(MESSAGES).setting("highwater.commit", "quorum");
        let mut node = node.topic(messages).service(durable(SESSIONS), Sessions::default);
        if let Some(address) = address("MQTT_LISTEN", "127.0.0.1:1883")? {
            node = node.protocol(address, Mqtt::<false>::new);
        }
        if let Some(address) = address("MQTT_TLS_LISTEN", "none")? {
            node = node.protocol(address, Mqtt::<true>::new);
        }
        Ok(node)
    })
}

fn variable(name: &str, default: &str) -> String {
    std::env::var_os(name).map_or(default.into(), |value| value.to_string_lossy().into())
}

fn address(name: &str, default: &str) -> Result<Option<SocketAddr>> {
    let text = variable(name, default);
    let refusal = |_| Error::other(format!("{name} is {text:?}: give IP:PORT or `none`"));
    (text != "none").then(|| text.parse().map_err(refusal)).transpose()
}
