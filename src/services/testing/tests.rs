//! The rules of services, each checked under the faults of the simulation. A build with `SERVICE_SEEDS=FIRST..END` in its
//! environment runs those seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use rkyv::{Archive, Archived, Serialize};

use super::*;
use crate::keys::partition;
use crate::pushes::{Address, PushChannels};
use crate::service::{LookupFn, Pushing, Step};

#[derive(Archive, Serialize)]
enum Command {
    /// Pays into an account, and answers with the number of its deposits.
    Deposit {
        id: u64,
        account: u64,
        cents: u64,
    },
    /// Takes half of the balance, and pays it to `to` by a message from a timer.
    Transfer {
        id: u64,
        from: u64,
        to: u64,
        delay_ms: i64,
    },
    Arrive {
        id: u64,
        account: u64,
        cents: u64,
        source: u32,
        number: u64,
    },
    Fault(u8),
}

const PANIC: u8 = 0;
const ANSWER_BY_CHANCE: u8 = 1;
const STORE_BY_CHANCE: u8 = 2;
const FORGET: u8 = 3;
const BLOAT: u8 = 4;

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Ledger {
    /// The balance and the number of deposits.
    accounts: BTreeMap<u64, (u64, u64)>,
    /// The receiver, the amount and the time of each transfer that waits for its timer.
    held: BTreeMap<u64, (u64, u64, i64)>,
    sent: u64,
    last_from: BTreeMap<u32, u64>,
    steps: BTreeSet<(u8, u64)>,
    time_ms: i64,
    ballast: Vec<u8>,
    #[serde(skip)]
    unsaved: u64,
}

impl Ledger {
    fn note(&mut self, step: &mut Step<'_, Self>, kind: u8, id: u64) {
        assert!(self.steps.insert((kind, id)), "step {kind} of {id} has come twice");
        assert!(std::mem::replace(&mut self.time_ms, step.time_ms()) <= step.time_ms(), "time has gone back");
        step.emit("journal", (id % 7).to_be_bytes(), format!("{kind} {id}"));
    }
}

impl Service for Ledger {
    type Command = Command;
    type Query = u64;
    type Answer = u64;
    const SNAPSHOT_BYTES: u64 = 8 << 10;

    fn apply(&mut self, step: &mut Step<'_, Self>, command: &Archived<Command>) -> u64 {
        static CHANCE: AtomicU64 = AtomicU64::new(0);
        match *command {
            ArchivedCommand::Deposit { id, account, cents } => {
                self.note(step, 0, id.into());
                let (balance, deposits) = self.accounts.entry(account.into()).or_default();
                (*balance, *deposits) = (*balance + cents, *deposits + 1);
                return *deposits;
            }
            ArchivedCommand::Transfer { id, from, to, delay_ms } => {
                self.note(step, 1, id.into());
                let (balance, _) = self.accounts.entry(from.into()).or_default();
                let (cents, at_ms) = (*balance / 2, step.time_ms() + delay_ms);
                *balance -= cents;
                self.held.insert(id.into(), (to.into(), cents, at_ms));
                step.schedule(id.into(), at_ms);
            }
            ArchivedCommand::Arrive { id, account, cents, source, number } => {
                self.note(step, 3, id.into());
                assert!(
                    self.last_from.insert(source.into(), number.into()) < Some(number.into()),
                    "messages overtook"
                );
                self.accounts.entry(account.into()).or_default().0 += cents.to_native();
            }
            ArchivedCommand::Fault(PANIC) => panic!("a bad command"),
            ArchivedCommand::Fault(ANSWER_BY_CHANCE) => return CHANCE.fetch_add(1, Ordering::Relaxed),
            ArchivedCommand::Fault(STORE_BY_CHANCE) => self.sent = CHANCE.fetch_add(1, Ordering::Relaxed),
            ArchivedCommand::Fault(FORGET) => {
                self.unsaved += 1;
                return self.unsaved;
            }
            ArchivedCommand::Fault(_) => self.ballast.resize(300 << 10, 7),
        }
        0
    }

    fn timer(&mut self, step: &mut Step<'_, Self>, id: u64) {
        self.note(step, 2, id);
        let (account, cents, at_ms) = self.held.remove(&id).unwrap();
        assert!(at_ms <= step.time_ms(), "a timer has fired early");
        self.sent += 1;
        step.send(
            account,
            &Command::Arrive { id, account, cents, source: step.partition(), number: self.sent },
        );
    }

    fn query(&self, account: &Archived<u64>) -> u64 {
        self.accounts.get(&account.to_native()).map_or(0, |(_, deposits)| *deposits)
    }

    fn save(&self, _: u32, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&postcard::to_stdvec(self).unwrap())
    }

    fn load(_: u32, saved: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        saved.read_to_end(&mut bytes)?;
        postcard::from_bytes(&bytes).map_err(io::Error::other)
    }
}

const PARTITIONS: u32 = 3;
const ACCOUNTS: u64 = 6;

fn ledger(seed: u64) -> Simulation<Ledger> {
    let mut run = Simulation::new(seed, PARTITIONS, Ledger::default);
    run.create_topic("journal", 2);
    run
}

/// Returns how many snapshots were loaded.
fn run_ledger(seed: u64) -> u64 {
    let mut run = ledger(seed);
    let (mut deposits, mut queries, mut steps, mut paid) =
        (BTreeMap::<u64, Vec<CallId>>::new(), Vec::new(), Vec::new(), 0);
    if seed.is_multiple_of(8) {
        run.call(0, &Command::Fault(BLOAT));
    }
    for id in 0..600 {
        let (account, to, cents) = (run.random(ACCOUNTS), run.random(ACCOUNTS), run.random(1000));
        match run.random(3) {
            0 => {
                deposits
                    .entry(account)
                    .or_default()
                    .push(run.call(account, &Command::Deposit { id, account, cents }));
                paid += cents;
                steps.push(format!("0 {id}"));
            }
            1 => {
                run.call(account, &Command::Transfer { id, from: account, to, delay_ms: cents as i64 });
                steps.extend([1, 2, 3].map(|kind| format!("{kind} {id}")));
            }
            _ => {
                // A linearizable read sees all that was answered before it began.
                let answered =
                    deposits.get(&account).into_iter().flatten().filter_map(|call| run.answer(*call)?.ok());
                let least = answered.max().unwrap_or(0);
                queries.push((run.query(account, &account), least));
            }
        }
        if id == 300 {
            run.create_topic("journal", 3);
        }
        let pause = run.random(40);
        run.run_for(Duration::from_millis(pause.saturating_sub(10)));
    }
    let loads = run.world.loads;
    (0..2).for_each(|_| run.settle().unwrap_or_else(|why| panic!("seed {seed}: {why}")));

    for calls in deposits.values() {
        let answers = calls.iter().map(|call| run.answer(*call).unwrap().unwrap());
        assert!(answers.eq(1..=calls.len() as u64), "seed {seed}: a call has not had one effect, in order");
    }
    for (query, least) in queries {
        assert!(run.answer(query).unwrap().unwrap() >= least, "seed {seed}: a stale answer");
    }
    let balances =
        (0..PARTITIONS).flat_map(|index| run.state(index).accounts.values().map(|(balance, _)| balance));
    assert_eq!(balances.sum::<u64>(), paid, "seed {seed}: money is not conserved");
    let mut emitted: Vec<_> =
        run.emitted("journal").into_iter().map(|(_, value)| String::from_utf8(value).unwrap()).collect();
    emitted.sort();
    steps.sort();
    assert!(emitted == steps, "seed {seed}: {} records for {} steps", emitted.len(), steps.len());
    assert!(run.world.logs.iter().all(|log| log.start > 0), "seed {seed}: a log was never trimmed");
    loads
}

#[test]
fn every_call_timer_message_and_record_has_one_effect() {
    let seeds = option_env!("SERVICE_SEEDS").unwrap_or("0..40");
    let (first, end) = seeds.split_once("..").unwrap();
    let loads: u64 = (first.parse().unwrap()..end.parse().unwrap()).map(run_ledger).sum();
    assert!(loads > 0, "no replica has loaded a snapshot under faults");
}

#[test]
fn a_seed_repeats_its_run() {
    assert_eq!(run_ledger(1), run_ledger(1));
}

#[test]
fn a_service_that_is_not_deterministic_is_reported() {
    for (fault, words) in [
        (ANSWER_BY_CHANCE, "different answers or output at offset"),
        (STORE_BY_CHANCE, "saved different states"),
    ] {
        let mut run = ledger(1);
        run.settle().unwrap();
        run.call(partition(1), &Command::Fault(fault));
        let problem = run.settle().unwrap_err();
        assert!(
            problem.starts_with("service simulated:1 is not deterministic") && problem.contains(words),
            "{problem}"
        );
    }
}

#[test]
fn state_that_a_snapshot_lacks_is_reported() {
    let mut run = ledger(2);
    let outcomes = (0..4).map(|_| {
        run.call(0, &Command::Fault(FORGET));
        run.settle()
    });
    assert!(outcomes.collect::<Result<(), _>>().unwrap_err().contains("not deterministic"));
}

#[test]
fn state_that_a_snapshot_lacks_is_reported_if_only_queries_show_it() {
    struct Unsaved(u64);

    impl Service for Unsaved {
        type Command = u64;
        type Query = ();
        type Answer = u64;

        fn apply(&mut self, _: &mut Step<'_, Self>, add: &Archived<u64>) -> u64 {
            self.0 += add.to_native();
            0
        }
        fn query(&self, (): &()) -> u64 {
            self.0
        }
        fn save(&self, _: u32, _: &mut dyn Write) -> io::Result<()> {
            Ok(())
        }
        fn load(_: u32, _: &mut dyn Read) -> io::Result<Self> {
            Ok(Self(0))
        }
    }

    let mut run = Simulation::new(1, 1, || Unsaved(0));
    run.call(0, &1);
    run.query(0, &());
    assert!(run.settle().unwrap_err().contains("different states"));
}

#[test]
fn a_panic_stops_one_partition_until_its_command_is_skipped() {
    let mut run = ledger(3);
    run.settle().unwrap();
    run.world.injects_faults = false;
    let deposit = |run: &mut Simulation<Ledger>, index, id| {
        let call = run.call(partition(index), &Command::Deposit { id, account: 0, cents: 1 });
        run.run_for(Duration::from_secs(2));
        run.answer(call).unwrap()
    };
    assert_eq!(deposit(&mut run, 0, 0), Ok(1));
    let bad = run.call(partition(0), &Command::Fault(PANIC));
    assert_eq!(deposit(&mut run, 1, 1), Ok(1));
    let words = run.answer(bad).unwrap().unwrap_err();
    let offset = run.world.nodes[0].replicas[0].replica.status().poison.unwrap();
    assert!(
        words.contains("a bad command") && words.contains(&format!("skip simulated:0 --offset {offset}`")),
        "{words}"
    );
    assert_eq!(deposit(&mut run, 0, 2), Err(words));

    run.world.skipped.push((0, offset));
    run.world.tell_all(0);
    run.run_for(Duration::from_secs(1));
    assert_eq!(deposit(&mut run, 0, 3), Ok(2));
    run.settle().unwrap();
}

#[test]
fn a_gap_among_trimmed_entries_is_crossed_with_a_snapshot() {
    let mut run = ledger(7);
    run.world.injects_faults = false;
    run.call(partition(0), &Command::Deposit { id: 0, account: 0, cents: 1 });
    run.run_for(Duration::from_secs(5));
    let first = run.world.logs[0].batches[&0].clone();
    run.settle().unwrap();

    // The log forgets its start, and has only some of what was trimmed.
    let log = &mut run.world.logs[0];
    assert!(log.start > 1);
    log.start = 0;
    log.batches.insert(0, first);
    // A new leader would trim it again.
    run.world.crash((run.world.leaders[0] + 1) % NODES);
    run.settle().unwrap();
    assert_eq!(run.state(0).accounts[&0], (1, 1));
}

#[test]
fn output_waits_for_its_topic() {
    for seed in 0..6 {
        let mut run = Simulation::new(seed, 1, Ledger::default);
        run.run_for(Duration::from_secs(5));
        run.call(0, &Command::Deposit { id: 0, account: 0, cents: 1 });
        assert!(run.settle().unwrap_err().contains("cannot emit to \"journal\""));
        run.create_topic("journal", 1);
        run.settle().unwrap();
        assert_eq!(run.emitted("journal").len(), 1);
    }
}

#[test]
fn malformed_requests_change_and_stop_nothing() {
    let mut run = ledger(5);
    run.call(partition(0), &Command::Deposit { id: 0, account: 0, cents: 1 });
    run.settle().unwrap();
    run.world.injects_faults = false;
    let (group, position) = run.queues[0].caller.push(&[0xee; 56], || (run.world.now, 0));
    run.calls.push((*group, position));
    let sound = run.call(partition(0), &Command::Deposit { id: 1, account: 0, cents: 1 });
    for _ in 0..2000 {
        let mut frame = ServiceRequest::Queries { is_stale: false }.encode(&[2, 0, 0, 0, 1, 2]).to_vec();
        let at = run.random(frame.len() as u64) as usize;
        frame[at] = run.random(256) as u8;
        frame.truncate(at + 1 + run.random(8) as usize);
        run.world.request(run.world.leaders[0], 0, frame.into(), ReturnAddress::Nobody);
    }
    run.settle().unwrap();
    assert!(run.answer(CallId(1)).unwrap().unwrap_err().contains("cannot read"));
    assert_eq!(run.answer(sound), Some(Ok(2)));
}

#[test]
fn an_evicted_client_goes_on_only_if_its_calls_cannot_have_been_applied() {
    let mut run = ledger(6);
    let deposit = |run: &mut Simulation<Ledger>, id| {
        run.call(partition(0), &Command::Deposit { id, account: 0, cents: 1 })
    };
    let crowd = |run: &mut Simulation<Ledger>| {
        run.world.injects_faults = false;
        for nonce in 0..5000 {
            run.world.order(0, ServiceRequest::Open(1000 + nonce), &[]);
            run.world.run(run.world.now + Duration::from_micros(100));
        }
    };
    deposit(&mut run, 0);
    run.settle().unwrap();
    crowd(&mut run);
    let fresh = deposit(&mut run, 1);
    run.run_for(Duration::from_secs(1));
    assert_eq!(run.answer(fresh), Some(Ok(2)));

    let doubtful = deposit(&mut run, 2);
    run.world.run(run.world.now + Duration::from_secs(1));
    run.world.responses.clear();
    crowd(&mut run);
    run.settle().unwrap();
    assert!(run.answer(doubtful).unwrap().unwrap_err().contains("has ended this client's session"));
    assert_eq!(run.state(0).accounts[&0], (3, 3));
}

/// Counts its calls, pushes the count, and answers with it and so many bytes.
#[derive(Default)]
struct Bulky(u64);

impl Pushing for Bulky {
    type Push = u64;
}

impl Lookup for Bulky {
    type Request = ();
    type Response = u64;

    fn look_up(&self, (): &()) -> u64 {
        self.0
    }
}

impl Service for Bulky {
    type Command = (Address, u32);
    type Query = u32;
    type Answer = (u64, String);
    const LOOKUP: Option<LookupFn<Self>> = Some(LookupFn::new());

    fn apply(&mut self, step: &mut Step<'_, Self>, command: &Archived<(Address, u32)>) -> (u64, String) {
        self.0 += 1;
        step.push(command.0, &self.0);
        self.query(&command.1)
    }
    fn closed(&mut self, _: &mut Step<'_, Self>, _: Address) {
        self.0 += 1000;
    }
    fn query(&self, bytes: &Archived<u32>) -> (u64, String) {
        (self.0, "x".repeat(bytes.to_native() as usize))
    }
    fn save(&self, _: u32, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }
    fn load(_: u32, saved: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = [0; 8];
        saved.read_exact(&mut bytes).map(|()| Self(u64::from_le_bytes(bytes)))
    }
}

#[test]
fn calls_that_are_answered_in_parts_have_one_effect_and_push_in_order() {
    for seed in 0..12 {
        let mut run = Simulation::new(seed, 1, Bulky::default);
        let (address, mut calls) = (run.open_address(0), Vec::new());
        for _ in 0..200 {
            let bytes = if run.random(8) == 0 { 512 << 10 } else { 0 };
            calls.push(run.call(0, &(address, bytes)));
            let pause = run.random(1000).saturating_sub(800);
            run.run_for(Duration::from_millis(pause));
        }
        run.settle().unwrap();
        assert!(calls.iter().map(|call| run.answer(*call).unwrap().unwrap().0).eq(1..=200), "seed {seed}");
        assert!(run.pushed(address).into_iter().eq(1..=200), "seed {seed}");
        run.close_address(address);
        run.settle().unwrap();
        let count = run.look_up(0, &());
        run.settle().unwrap();
        assert_eq!(run.response(count), Some(Ok(1200)), "seed {seed}");
    }
}

#[test]
fn the_channel_that_confirms_nothing_is_cut_off_and_no_other() {
    let mut channels = PushChannels::default();
    let [slow, quick] = [1, 2].map(|channel| Address::new(0, channel, 0));
    [slow, quick].into_iter().for_each(|address| channels.open(address));
    let message = vec![0; 1 << 20];
    (0..63).for_each(|entry| _ = channels.push(entry, slow, &message));
    assert!(channels.is_open(slow));
    channels.push(63, quick, &message);
    assert_eq!(Vec::from_iter(&channels.dead), [&slow]);
    assert!(channels.is_open(quick) && channels.is_consistent());
}
