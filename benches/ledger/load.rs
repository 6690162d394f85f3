//! Keeps a number of calls in flight from one thread, checks each answer, and prints one line of JSON.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use highwater::service::{ServiceHandle, partition};
use highwater::{Producer, Record};
use serde_json::json;

use crate::service::{ACCOUNTS, AccountCommand, AccountLedger};

/// The size of an `AccountCommand::Book` without its padding.
const HEAD_BYTES: usize = size_of::<highwater::service::Archived<AccountCommand>>();

#[derive(clap::Args)]
#[group(skip)]
pub struct LedgerLoad {
    /// Calls in flight
    #[arg(long, default_value_t = 1)]
    window: usize,
    /// Bytes of a command
    #[arg(long, default_value_t = 288)]
    size: usize,
    #[arg(long, default_value_t = 1.0)]
    warm_up: f64,
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Microseconds to rest after each answer
    #[arg(long, default_value_t = 0)]
    rest_us: u64,
    /// Publish records of that size to this topic instead
    #[arg(long)]
    pub topic: Option<String>,
}

impl LedgerLoad {
    pub fn call(&self, ledger: &ServiceHandle<AccountLedger>) -> Result<()> {
        let balances =
            (0..ACCOUNTS).map(|account| ledger.query(partition(0), &account)).collect::<Vec<_>>().into_iter();
        let mut balances = balances.map(|account| Ok(account.wait()?.balance)).collect::<Result<Vec<_>>>()?;
        let mut command = AccountCommand::Book {
            from: 0,
            to: 0,
            amount: 0,
            padding: vec![0; self.size.saturating_sub(HEAD_BYTES)],
        };
        let begin = |number: u64| {
            let AccountCommand::Book { from, to, amount, .. } = &mut command else {
                unreachable!("it stays a booking")
            };
            (*from, *to, *amount) =
                (number as u32 % ACCOUNTS, (number * 31 + 7) as u32 % ACCOUNTS, number as i64 % 97 + 1);
            balances[*to as usize] += *amount;
            balances[*from as usize] -= *amount;
            (balances[*from as usize], ledger.call(partition(0), &command))
        };
        self.run(begin, |(balance, answer)| {
            ensure!(answer.wait()?.balance == balance, "a balance is wrong");
            Ok(())
        })
    }

    pub fn produce(&self, producer: &Producer) -> Result<()> {
        let value = vec![0; self.size];
        self.run(
            |_| producer.publish(Record::new(&value).partition(0)),
            |placed| Ok(placed.wait().map(drop)?),
        )
    }

    fn run<T>(&self, mut begin: impl FnMut(u64) -> T, mut end: impl FnMut(T) -> Result<()>) -> Result<()> {
        let (mut latencies, mut flying) = (Histogram::<u64>::new(3)?, VecDeque::new());
        let from = Instant::now() + Duration::from_secs_f64(self.warm_up);
        let (until, mut now, mut count) = (from + Duration::from_secs_f64(self.seconds), Instant::now(), 0);
        for number in 0.. {
            flying.push_back((now, begin(number)));
            let Some((began, oldest)) = (flying.len() >= self.window).then(|| flying.pop_front()).flatten()
            else {
                continue;
            };
            end(oldest)?;
            now = Instant::now();
            if now >= from {
                latencies.record((now - began).as_nanos() as u64)?;
                count += 1;
            }
            if now >= until {
                break;
            }
            if self.rest_us > 0 {
                std::thread::sleep(Duration::from_micros(self.rest_us));
                now = Instant::now();
            }
        }
        flying.into_iter().try_for_each(|(_, call)| end(call))?;
        let [p50_us, p99_us, max_us] =
            [0.5, 0.99, 1.0].map(|share| latencies.value_at_quantile(share) as f64 / 1e3);
        let per_second = f64::from(count) / (now - from).as_secs_f64();
        println!(
            "{}",
            json!({ "per_second": per_second, "p50_us": p50_us, "p99_us": p99_us, "max_us": max_us })
        );
        Ok(())
    }
}
