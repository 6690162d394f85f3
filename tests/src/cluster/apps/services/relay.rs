//! A service in which each call sets a timer and each timer sends a message. All three emit a record, and so does a
//! closed address.
//!
//! It asserts what a service may rely on. A failed assertion stops the partition, which its clients report.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::time::Duration;

use highwater::service::{Address, Archived, Emit, Pushing, Service, Step, partition};

pub const OUTPUT: &str = "steps";
/// The keys of the records that each call leads to. Their value is the call's id.
pub const STEPS: [&str; 3] = ["call", "timer", "message"];
/// The topic's `max.message.bytes`. One in so many calls emits a record that is larger.
pub const BATCH_BYTES_MAX: usize = 400;
pub const REFUSED_EVERY: u64 = 16;

/// Returns what a client's call of this number pushes. Equal neighbours may share their message.
pub fn pushes_of(call: u64) -> [u64; 3] {
    [0, call, 0]
}

#[derive(rkyv::Archive, rkyv::Serialize)]
pub enum RelayCommand {
    /// Answers with the number of the client's calls so far.
    Call {
        client: u64,
        id: u64,
        delay_ms: i64,
        address: Option<Address>,
    },
    Message {
        id: u64,
        source: u32,
        number: u64,
    },
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct RelayService<const VERSION: u32> {
    calls: BTreeMap<u64, u64>,
    timers: BTreeMap<u64, i64>,
    sent: u64,
    last_from: BTreeMap<u32, u64>,
    time_ms: i64,
}

impl<const VERSION: u32> RelayService<VERSION> {
    fn note(&mut self, step: &mut Step<'_, Self>, kind: &str, id: u64) {
        assert!(std::mem::replace(&mut self.time_ms, step.time_ms()) <= step.time_ms(), "time has gone back");
        step.emit(OUTPUT, kind, id.to_be_bytes());
    }
}

impl<const VERSION: u32> Pushing for RelayService<VERSION> {
    type Push = u64;
}

impl<const VERSION: u32> Service for RelayService<VERSION> {
    type Command = RelayCommand;
    /// Asks for the number of a client's calls.
    type Query = u64;
    type Answer = u64;

    const SNAPSHOT_BYTES: u64 = 4 << 10;
    const VERSION: u32 = VERSION;
    const ADDRESS_TIMEOUT: Duration = Duration::from_secs(3);

    fn apply(&mut self, step: &mut Step<'_, Self>, command: &Archived<RelayCommand>) -> u64 {
        match *command {
            ArchivedRelayCommand::Call { client, id, delay_ms, ref address } => {
                self.note(step, STEPS[0], id.into());
                let at_ms = step.time_ms() + delay_ms;
                self.timers.insert(id.into(), at_ms);
                step.schedule(id.into(), at_ms);
                if id % REFUSED_EVERY == 0 {
                    step.emit(OUTPUT, STEPS[0], [0; BATCH_BYTES_MAX]);
                }
                let calls = *self.calls.entry(client.into()).and_modify(|calls| *calls += 1).or_insert(1);
                for to in address.iter() {
                    pushes_of(calls).iter().for_each(|push| _ = step.push(*to, push));
                }
                calls
            }
            ArchivedRelayCommand::Message { id, source, number } => {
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
        let message = RelayCommand::Message { id, source: step.partition(), number: self.sent };
        step.send(partition(id as u32 % step.partitions()), &message);
    }

    fn closed(&mut self, step: &mut Step<'_, Self>, address: Address) {
        assert!(!step.is_open(address), "a closed address is open");
        step.emit_record(OUTPUT, Emit::new(&[0; 8]).key(&format!("{address:?}")).header("closed", ""));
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
