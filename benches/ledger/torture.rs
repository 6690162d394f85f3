//! Clients that deposit, transfer and read while a test makes faults, and the checks of what they have seen.
//!
//! A line on standard input is answered once every client has had new answers. At the end of the input, all is checked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use highwater::{Remote, Start};

use crate::linearizable::{ObservedCall, check_linearizable};
use crate::service::{AccountCommand, AccountLedger, JOURNAL, NAME};

const CLIENTS: u64 = 4;
/// Few accounts, so that the clients meet, and enough to reach every partition.
const ACCOUNTS: u64 = 12;
const PATIENCE: Duration = Duration::from_secs(600);

#[derive(Default)]
struct TortureHistory {
    history: Vec<ObservedCall>,
    paid: i64,
    steps: BTreeSet<(u64, &'static str)>,
}

fn client(servers: &str, number: u64, answers: &AtomicU64, goes_on: &AtomicBool) -> Result<TortureHistory> {
    let (ledger, mut seen) = (
        Remote::connect(servers)?.service::<AccountLedger>(NAME)?.with_timeout(PATIENCE)?,
        TortureHistory::default(),
    );
    let mut ids = (number..).step_by(CLIENTS as usize);
    while goes_on.load(Relaxed) {
        let began = Instant::now();
        let begin = |id: u64| {
            let dice = id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            let (key, to, amount) =
                (dice % ACCOUNTS, (dice / 16 % ACCOUNTS) as u32, (dice / 256 % 1000) as i64);
            let account = key as u32;
            match dice / 256_000 % 3 {
                0 => {
                    seen.paid += amount;
                    seen.steps.insert((id, "deposit"));
                    (
                        Some((account, false)),
                        ledger.call(key, &AccountCommand::Deposit { id, account, amount }),
                    )
                }
                1 => {
                    seen.steps.extend(["transfer", "timer", "arrival"].map(|what| (id, what)));
                    (
                        None,
                        ledger.call(
                            key,
                            &AccountCommand::Transfer { id, from: account, to, amount, delay_ms: amount },
                        ),
                    )
                }
                _ => (Some((account, true)), ledger.query(key, &account)),
            }
        };
        for (kind, answer) in ids.by_ref().take(1 + number as usize).map(begin).collect::<Vec<_>>() {
            let (deposits, ended) = (answer.wait()?.deposits, Instant::now());
            seen.history.extend(kind.map(|(account, is_query)| ObservedCall {
                account,
                deposits,
                is_query,
                began,
                ended,
            }));
        }
        answers.fetch_add(1, Relaxed);
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(seen)
}

pub fn run(servers: &str) -> Result<()> {
    let (answers, goes_on) = ([(); CLIENTS as usize].map(|()| AtomicU64::new(0)), &AtomicBool::new(true));
    let mut all = TortureHistory::default();
    std::thread::scope(|scope| {
        let start = |(number, answers)| scope.spawn(move || client(servers, number, answers, goes_on));
        let clients: Vec<_> = (0..).zip(&answers).map(start).collect();
        for _ in std::io::stdin().lines() {
            for (answers, client) in answers.iter().zip(&clients) {
                let wanted = answers.load(Relaxed) + 10;
                while answers.load(Relaxed) < wanted && !client.is_finished() {
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
            if clients.iter().any(|client| client.is_finished()) {
                break;
            }
            println!("answered");
        }
        goes_on.store(false, Relaxed);
        clients.into_iter().try_for_each(|client| {
            let mut seen = client.join().ok().context("a client has panicked")??;
            all.history.append(&mut seen.history);
            all.steps.append(&mut seen.steps);
            all.paid += seen.paid;
            anyhow::Ok(())
        })
    })?;
    check_linearizable(&mut all.history)?;

    let (remote, steps, mut ends) = (Remote::connect(servers)?, all.steps.len(), BTreeMap::new());
    let mut journal = remote.consumer(JOURNAL).from(Start::Earliest).open()?;
    while !all.steps.is_empty() || ends.values().any(|(next, end)| next < end) {
        let records = journal
            .next()
            .wait_for(PATIENCE)
            .with_context(|| format!("never emitted: {:?}", all.steps.first()))??;
        for record in &records {
            let id = str::from_utf8(record.key().unwrap_or_default())?.parse()?;
            let what = ["deposit", "transfer", "timer", "arrival"]
                .into_iter()
                .find(|what| record.value() == Some(what.as_bytes()));
            ensure!(
                what.is_some_and(|what| all.steps.remove(&(id, what))),
                "{what:?} of {id} was emitted twice"
            );
        }
        ends.insert(records.partition(), (records.next_offset(), records.high_watermark()));
    }
    let ledger = remote.service::<AccountLedger>(NAME)?;
    let held =
        (0..ACCOUNTS).map(|key| Ok(ledger.query(key, &(key as u32)).wait()?.balance)).sum::<Result<i64>>()?;
    ensure!(held == all.paid, "{} was paid in, and the accounts hold {held}", all.paid);
    println!(
        "{} deposits and queries are linearizable, {steps} steps came once, and the money is all there",
        all.history.len()
    );
    Ok(())
}
