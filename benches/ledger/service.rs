//! The ledger that the benchmarks load and the torture checks.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use highwater::service::rkyv::{self, Archive, Archived, Deserialize, Serialize};
use highwater::service::{Service, Step};

pub const NAME: &str = "ledger";
/// The topic that gets a record for each step of a deposit or a transfer.
pub const JOURNAL: &str = "journal";
pub const ACCOUNTS: u32 = 1024;

#[derive(Archive, Serialize)]
#[rkyv(crate = rkyv)]
pub enum AccountCommand {
    /// Moves money within the partition, as the ledger of `benches/aeron` does.
    Book {
        from: u32,
        to: u32,
        amount: i64,
        padding: Vec<u8>,
    },
    Deposit {
        id: u64,
        account: u32,
        amount: i64,
    },
    /// Takes the money, and sends it to its partition when a timer fires.
    Transfer {
        id: u64,
        from: u32,
        to: u32,
        amount: i64,
        delay_ms: i64,
    },
    Arrive {
        id: u64,
        account: u32,
        amount: i64,
    },
    /// Makes the state this many MiB larger.
    Ballast(u32),
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Default, serde::Serialize, serde::Deserialize)]
#[rkyv(crate = rkyv)]
pub struct Account {
    pub balance: i64,
    pub deposits: u64,
}

#[derive(serde::Serialize, serde::Deserialize)]
pub struct AccountLedger {
    accounts: Vec<Account>,
    held: BTreeMap<u64, (u32, i64)>,
    ballast_mib: u32,
    #[serde(skip)]
    ballast: Vec<Vec<u8>>,
}

impl AccountLedger {
    pub fn new() -> Self {
        Self {
            accounts: vec![Account::default(); ACCOUNTS as usize],
            held: BTreeMap::new(),
            ballast_mib: 0,
            ballast: Vec::new(),
        }
    }

    fn add(&mut self, account: Archived<u32>, amount: i64) -> &mut Account {
        let account = &mut self.accounts[(account % ACCOUNTS) as usize];
        account.balance += amount;
        account
    }
}

fn note(step: &mut Step<'_, AccountLedger>, what: &str, id: u64) {
    step.emit(JOURNAL, id.to_string(), what);
}

impl Service for AccountLedger {
    type Command = AccountCommand;
    type Query = u32;
    type Answer = Account;

    fn apply(&mut self, step: &mut Step<'_, Self>, command: &ArchivedAccountCommand) -> Account {
        match *command {
            ArchivedAccountCommand::Book { from, to, amount, .. } => {
                self.add(to, amount.into());
                *self.add(from, -amount)
            }
            ArchivedAccountCommand::Deposit { id, account, amount } => {
                note(step, "deposit", id.into());
                let account = self.add(account, amount.into());
                account.deposits += 1;
                *account
            }
            ArchivedAccountCommand::Transfer { id, from, to, amount, delay_ms } => {
                note(step, "transfer", id.into());
                step.schedule(id.into(), step.time_ms() + delay_ms);
                self.held.insert(id.into(), (to.into(), amount.into()));
                *self.add(from, -amount)
            }
            ArchivedAccountCommand::Arrive { id, account, amount } => {
                note(step, "arrival", id.into());
                *self.add(account, amount.into())
            }
            ArchivedAccountCommand::Ballast(mib) => {
                self.ballast.extend((0..mib.into()).map(|_: u32| vec![7; 1 << 20]));
                self.ballast_mib += mib.to_native();
                Account::default()
            }
        }
    }

    fn timer(&mut self, step: &mut Step<'_, Self>, id: u64) {
        note(step, "timer", id);
        let (account, amount) = self.held.remove(&id).expect("a timer fires once");
        step.send(u64::from(account), &AccountCommand::Arrive { id, account, amount });
    }

    fn query(&self, account: &Archived<u32>) -> Account {
        self.accounts[(*account % ACCOUNTS) as usize]
    }

    fn save(&self, _: u32, out: &mut dyn Write) -> io::Result<()> {
        let text = serde_json::to_vec(self)?;
        out.write_all(&(text.len() as u64).to_le_bytes())?;
        std::iter::once(&text).chain(&self.ballast).try_for_each(|bytes| out.write_all(bytes))
    }

    fn load(_: u32, saved: &mut dyn Read) -> io::Result<Self> {
        let mut len = [0; 8];
        saved.read_exact(&mut len)?;
        let mut ledger: Self = serde_json::from_reader((&mut *saved).take(u64::from_le_bytes(len)))?;
        ledger.ballast = vec![vec![0; 1 << 20]; ledger.ballast_mib as usize];
        ledger.ballast.iter_mut().try_for_each(|bytes| saved.read_exact(bytes)).map(|()| ledger)
    }
}
