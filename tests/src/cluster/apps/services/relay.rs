//! A service in which each call sets a timer and each timer sends a message. All three emit a record.
//!
//! It asserts what a service may rely on. A failed assertion stops the partition, which its clients report.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use highwater::service::{Archived, Service, Step, partition};

pub const OUTPUT: &str = "steps";
/// The keys of the records that each call leads to. Their value is the call's id.
pub const STEPS: [&str; 3] = ["call", "timer", "message"];

#[derive(rkyv::Archive, rkyv::Serialize)]
pub enum Command {
    /// Answers with the number of the client's calls so far.
    Call {
        client: u64,
        id: u64,
        delay_ms: i64,
    },
    Message {
        id: u64,
        source: u32,
        number: u64,
    },
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Relay {
    calls: BTreeMap<u64, u64>,
    timers: BTreeMap<u64, i64>,
    sent: u64,
    last_from: BTreeMap<u32, u64>,
    time_ms: i64,
}

impl Relay {
    fn note(&mut self, step: &mut Step<'_, Self>, kind: &str, id: u64) {
        assert!(std::mem::replace(&mut self.time_ms, step.time_ms()) <= step.time_ms(), "time has gone back");
        step.emit(OUTPUT, kind, id.to_be_bytes());
    }
}

impl Service for Relay {
    type Command = Command;
    /// Asks for the number of a client's calls.
    type Query = u64;
    type Answer = u64;

    const SNAPSHOT_BYTES: u64 = 4 << 10;

    fn apply(&mut self, step: &mut Step<'_, Self>, command: &Archived<Command>) -> u64 {
        match *command {
            ArchivedCommand::Call { client, id, delay_ms } => {
                self.note(step, STEPS[0], id.into());
                let at_ms = step.time_ms() + delay_ms;
                self.timers.insert(id.into(), at_ms);
                step.schedule(id.into(), at_ms);
                *self.calls.entry(client.into()).and_modify(|calls| *calls += 1).or_insert(1)
            }
            ArchivedCommand::Message { id, source, number } => {
                self.note(step, STEPS[2], id.into());
                let last = self.last_from.insert(source.into(), number.into());
                assert!(last < Some(number.into()), "a message has come twice, or out of order");
                0
            }
        }
    }

    fn timer(&mut self, step: &mut Step<'_, Self>, id: u64) {
        self.note(step, STEPS[1], id);
        let at_ms = self.timers.remove(&id).expect("a timer fires once");
        assert!(at_ms <= step.time_ms(), "a timer has fired early");
        self.sent += 1;
        let message = Command::Message { id, source: step.partition(), number: self.sent };
        step.send(partition(id as u32 % step.partitions()), &message);
    }

    fn query(&self, client: &Archived<u64>) -> u64 {
        self.calls.get(&client.to_native()).copied().unwrap_or(0)
    }

    fn save(&self, _: u32, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&postcard::to_stdvec(self).map_err(io::Error::other)?)
    }

    fn load(_: u32, saved: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        saved.read_to_end(&mut bytes)?;
        postcard::from_bytes(&bytes).map_err(io::Error::other)
    }
}
