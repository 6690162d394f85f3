//! Protocols on the cores of a node inside of the test process. `clients/mqtt_broker/mqtt.py` has a whole broker on them.

mod connections;
mod consumers;
mod handles;
mod limits;
mod reentry;
mod replays;
mod subscriptions;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use highwater::{Config, Engine, Protocol, Result, Session, Topic};

use crate::node::{Home, PATIENCE};

/// A protocol that is one function.
#[derive(Clone)]
pub struct Script<F>(pub F);

impl<F: AsyncFn(Session) -> Result<()> + 'static> Protocol for Script<F> {
    async fn serve(&self, session: Session) -> Result<()> {
        self.0(session).await
    }
}

/// A node with one shard, and the topic "t" with two partitions.
pub struct Served {
    pub engine: Engine,
    home: Home,
}

impl Served {
    pub fn start(name: &str, yaml: &str, protocol: impl Protocol + Clone + Send + Sync) -> Self {
        let home = Home::new(name);
        let own = format!(
            "profile: dev\nstorage: {{data_dir: {:?}}}\nadmin: {{addr: \"{}\"}}\ncores: {{shard_count: 1, pin: false}}\n{yaml}",
            home.data, home.admin
        );
        let mut config = Config::from_yaml(&own).unwrap();
        config.cluster.client_addr = home.client;
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let engine = Engine::start(config.protocol(any_port, move || protocol.clone())).unwrap();
        engine.create_topic(Topic::new("t").partitions(2)).wait().unwrap();
        Self { engine, home }
    }

    pub fn connect(&self) -> TcpStream {
        let client = TcpStream::connect(self.engine.addresses().protocols[0]).unwrap();
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        client
    }

    /// Returns the sum of the protocol's metrics that have this text.
    pub fn metric(&self, text: &str) -> u64 {
        let all = self.engine.metrics().wait().unwrap();
        let lines = all.lines().filter(|line| line.starts_with("highwater_protocol_") && line.contains(text));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }
}

pub fn send(mut client: &TcpStream, text: &str) {
    client.write_all(&[&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()).unwrap();
}

/// Returns `None` at the end of the stream.
pub fn receive(mut client: &TcpStream) -> Option<String> {
    let mut len = [0; 4];
    if client.read(&mut len[..1]).unwrap() == 0 {
        return None;
    }
    client.read_exact(&mut len[1..]).unwrap();
    let mut frame = vec![0; u32::from_be_bytes(len) as usize];
    client.read_exact(&mut frame).unwrap();
    Some(String::from_utf8(frame).unwrap())
}
