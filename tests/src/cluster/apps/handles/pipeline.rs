//! Members of groups. Those of one group bill each order in a transaction, and each must be billed exactly once.
//!
//! A bill's label has the offset of its order, and the number of its transaction. It goes to the order's partition.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::{Shared, join, join_all, join3};
use highwater::api::{Group, GroupEvent, Record, Records, Start, Transaction};
use highwater::metadata::command::Edit;
use highwater::{ErrorKind, Outcome, Pending, Result};

use super::program::{PASSING, Program};
use super::programs::Programs;
use super::{ONCE, OWNERSHIP, logs};
use crate::checkers::batches::Visibility;
use crate::cluster::apps::env::{MS, TaskEnv};
use crate::cluster::apps::queues::change;
use crate::cluster::controls::set;

pub const ORDERS: &str = "orders";
pub const BILLS: &str = "bills";
const BILLERS: &str = "billers";
/// This group commits without transactions.
const READERS: &str = "readers";
const PARTITIONS: usize = 3;

pub struct Pipeline {
    env: Rc<TaskEnv>,
    programs: Rc<Programs>,
    transactions: RefCell<Vec<Visibility>>,
    /// How far the readers have read each partition, and the highest commit that they were acknowledged.
    read: RefCell<[u64; PARTITIONS]>,
    committed: RefCell<[u64; PARTITIONS]>,
    is_billed: Cell<bool>,
}

/// A member, with the partitions that it was told to have, and the next offset of each once it has read there.
struct Member {
    program: Rc<Program>,
    group: Group,
    owned: BTreeMap<u32, Option<u64>>,
    /// What its last event has revoked. It has these partitions until it reads on, and can lose them meanwhile.
    revoked: Vec<u32>,
}

impl Member {
    async fn join(program: &Rc<Program>, group: &str) -> Option<Self> {
        program.find(ORDERS).await?;
        let env = &program.env;
        let builder =
            program.handles.group(group, ORDERS).from(env.pick(&[Start::Earliest, Start::TimestampMs(0)]));
        let builder = if env.chance(200) { builder.records_max(env.pick(&[2, 7])) } else { builder };
        let is_impatient = env.strikes(300);
        let joined =
            if is_impatient { builder.max_poll_interval(MS * env.pick(&[500, 2000])) } else { builder }
                .join();
        let group = joined.inspect_err(|error| program.expect("a join", error, &[])).ok()?;
        Some(Self { program: Rc::clone(program), group, owned: BTreeMap::new(), revoked: Vec::new() })
    }

    /// Returns the next event if it comes soon, and checks it against the earlier ones.
    async fn glance(&mut self) -> Result<Option<GroupEvent>> {
        let Self { program, group, owned, revoked } = self;
        let event = program
            .glance(group.next())
            .await
            .transpose()
            .inspect_err(|error| program.expect("a member", error, &[]))?;
        event.iter().for_each(|event| program.env.tell(|| format!("a member of {program} gets {event:?}")));
        // Even a read that ends without an event releases them. A loss from before it is reported at once.
        let unreleased = std::mem::take(revoked);
        let is_sound = match &event {
            Some(GroupEvent::Assigned(new)) => {
                new.iter().all(|partition| owned.insert(*partition, None).is_none())
            }
            Some(GroupEvent::Lost(old)) => old
                .iter()
                .all(|partition| owned.remove(partition).is_some() || unreleased.contains(partition)),
            Some(GroupEvent::Revoked(old)) => {
                revoked.clone_from(old);
                old.iter().all(|partition| owned.remove(partition).is_some())
            }
            Some(GroupEvent::Records(records)) => {
                // After a failed commit it reads again.
                let due = owned.insert(records.partition(), Some(records.next_offset()));
                due.is_some_and(|due| {
                    due.is_none() || due >= records.iter().next().map(|record| record.offset())
                })
            }
            _ => true,
        };
        program
            .env
            .check(is_sound, OWNERSHIP, || format!("a member of {program} gets {event:?} out of turn"));
        Ok(event)
    }

    async fn leave(self) {
        if self.program.env.chance(500) {
            // It may have been thrown out.
            let _ = self.program.wait("its leave", self.group.leave()).await;
        }
    }
}

/// A member's transactions.
struct Biller {
    transaction: Transaction,
    /// The records that it has read and not billed.
    held: Vec<Records>,
    commits: VecDeque<(usize, Shared<Pending<()>>)>,
    /// How many more failures it ignores before it makes new handles.
    patience: u64,
}

impl Pipeline {
    pub fn new(env: &Rc<TaskEnv>, programs: &Rc<Programs>) -> Rc<Self> {
        let (transactions, read, committed, is_billed) = Default::default();
        Rc::new(Self {
            env: Rc::clone(env),
            programs: Rc::clone(programs),
            transactions,
            read,
            committed,
            is_billed,
        })
    }

    pub async fn create(&self) {
        let env = &self.env;
        env.create(ORDERS, PARTITIONS as u64, &[]).await;
        env.create(BILLS, PARTITIONS as u64, &[("max.message.bytes", env.pick(&["200", "100000"]))]).await;
        let settings =
            || vec![set("consumer.heartbeat.interval.ms", "200"), set("consumer.session.timeout.ms", "1500")];
        env.commit([BILLERS, READERS].map(|group| change(group, Edit::Configure(settings()))).into()).await;
    }

    pub async fn run(self: &Rc<Self>) {
        let env = &self.env;
        self.is_billed.set(false);
        let biller = |slot| {
            self.programs
                .keep_running(|| !self.is_billed.get(), move |program| Rc::clone(self).bill(program, slot))
        };
        let reader =
            |_| self.programs.keep_running(|| env.is_loading(), |program| Rc::clone(self).read(program));
        let order = async {
            while env.is_loading() {
                let (partition, labels) =
                    (env.pick(&env.partitions(ORDERS)), vec![[0; 2]; env.pick(&[1, 1, 4])]);
                join(env.within(env.pace(20), logs::write(env, partition, &labels)), env.sleep(env.pace(60)))
                    .await;
            }
            let mut since = env.now();
            while let Some(unbilled) = self.audit().await {
                env.check_progress(&mut since, || unbilled);
                env.rest(200..400).await;
            }
            self.is_billed.set(true);
        };
        join3(
            order,
            join_all((0..2 + env.below(2)).map(biller)),
            join_all((0..env.pick(&[0, 0, 2])).map(reader)),
        )
        .await;
        self.audit().await;
    }

    async fn bill(self: Rc<Self>, program: Rc<Program>, slot: u64) {
        let env = &self.env;
        if program.find(BILLS).await.is_none() {
            return;
        }
        let transaction = match program
            .wait("a transactional id", program.handles.transaction(&format!("biller-{slot}")))
            .await
        {
            Ok(transaction) => transaction,
            // Its predecessor may have asked for the id, too.
            Err(error) => {
                return program.expect(
                    "a transaction",
                    &error,
                    &[&PASSING[..], &[ErrorKind::Evicted, ErrorKind::Invalid]].concat(),
                );
            }
        };
        let Some(mut member) = Member::join(&program, BILLERS).await else { return };
        let mut biller =
            Biller { transaction, held: Vec::new(), commits: VecDeque::new(), patience: env.pick(&[0, 10]) };
        let (is_careless, haste) = (env.chance(600), env.pick(&[50, 200, 1000]));
        while !self.is_billed.get() && !program.has_stopped() && !env.strikes(40) {
            let Ok(event) = member.glance().await else { break };
            let must_finish =
                matches!(event, Some(GroupEvent::Revoked(_))) && !(is_careless && env.is_loading());
            if let Some(GroupEvent::Records(records)) = event {
                biller.held.push(records);
            }
            if !self.reap(&program, &mut biller, usize::MAX).await {
                break;
            }
            let is_due = must_finish || !env.is_loading() || env.chance(haste);
            if is_due && self.commit(&member, &mut biller).is_err() {
                break;
            }
            if !self.reap(&program, &mut biller, if must_finish || !is_careless { 0 } else { 5 }).await {
                break;
            }
        }
        if !env.strikes(300) {
            while !self.reap(&program, &mut biller, 0).await {}
        }
        member.leave().await;
    }

    /// Bills what is held, and queues the commit.
    fn commit(&self, member: &Member, biller: &mut Biller) -> Result<()> {
        if biller.held.is_empty() {
            return Ok(());
        }
        let number = self.transactions.borrow().len();
        self.transactions.borrow_mut().push(Visibility::Aborted);
        self.env.tell(|| format!("{} bills {:?} in transaction {number}", member.program, biller.held));
        for records in biller.held.drain(..) {
            for order in &records {
                let bill = logs::value([order.offset(), number as u64], 0);
                let published =
                    biller.transaction.publish(BILLS, Record::new(&bill).partition(order.partition()));
                published.inspect_err(|error| member.program.expect("a bill", error, &[]))?;
            }
            biller.transaction.consumed(&member.group, &records)?;
        }
        self.transactions.borrow_mut()[number] = Visibility::Unknown;
        let commit = biller.transaction.commit().shared();
        // A later commit waits for room, and a clone would keep its drop from cancelling it.
        if biller.commits.len() < 2 {
            member.program.watch("a transaction", commit.clone());
        }
        biller.commits.push_back((number, commit));
        Ok(())
    }

    /// Takes the outcomes that are there, and waits until at most `open_max` are not. Returns `false` at one failure too many.
    async fn reap(&self, program: &Program, biller: &mut Biller, open_max: usize) -> bool {
        while let Some((number, mut commit)) = biller.commits.pop_front() {
            let outcome = match (&mut commit).now_or_never() {
                Some(outcome) => outcome,
                None if biller.commits.len() >= open_max => program.wait("a commit", commit).await,
                None => {
                    biller.commits.push_front((number, commit));
                    break;
                }
            };
            self.env.tell(|| format!("transaction {number}: {outcome:?}"));
            let Err(error) = outcome else {
                self.transactions.borrow_mut()[number] = Visibility::Visible;
                self.env.counts().handle_transactions += 1;
                continue;
            };
            if error.outcome() == Outcome::NotWritten {
                self.transactions.borrow_mut()[number] = Visibility::Aborted;
            }
            self.env.counts().handle_transactions_failed += 1;
            if biller.patience == 0 {
                return false;
            }
            biller.patience -= 1;
        }
        true
    }

    /// Checks the bills so far. Says what is left to bill.
    async fn audit(&self) -> Option<String> {
        let (env, mut unbilled) = (&self.env, None);
        for (orders, bills) in env.partitions(ORDERS).into_iter().zip(env.partitions(BILLS)) {
            let (index, bills) = (orders.index, logs::committed(env, bills).await);
            for (due, &[order, transaction]) in (0..).zip(&bills) {
                env.check(order == due, OWNERSHIP, || {
                    format!("transaction {transaction} bills order {order} of partition {index}, where {due} is due")
                });
                let is_aborted = self.transactions.borrow()[transaction as usize] == Visibility::Aborted;
                env.check(!is_aborted, ONCE, || {
                    format!("transaction {transaction} was said to be not written, and is committed")
                });
            }
            let orders = logs::committed(env, orders).await.len();
            if bills.len() < orders {
                unbilled =
                    Some(format!("{} of {orders} orders of partition {index} are billed", bills.len()));
            }
        }
        unbilled
    }

    /// Reads at least once: a member begins behind the acknowledged commits, and skips nothing that nobody has read.
    async fn read(self: Rc<Self>, program: Rc<Program>) {
        let (env, floors) = (&self.env, *self.committed.borrow());
        let Some(mut member) = Member::join(&program, READERS).await else { return };
        let mut waits = Vec::new();
        while program.is_loading() && !env.chance(15) {
            let records = match member.glance().await {
                Ok(Some(GroupEvent::Records(records))) => records,
                Ok(_) => continue,
                Err(_) => break,
            };
            let (index, next) = (records.partition() as usize, records.next_offset());
            let (first, reached) =
                (records.iter().next().map_or(next, |record| record.offset()), self.read.borrow()[index]);
            env.check((floors[index]..=reached).contains(&first), ONCE, || {
                format!(
                    "{program} gets {records:?}; {} are committed, and {reached} were read",
                    floors[index]
                )
            });
            self.read.borrow_mut()[index] = reached.max(next);
            let (pipeline, own, commit) =
                (Rc::clone(&self), Rc::clone(&program), member.group.commit(&records).shared());
            program.watch("a group's commit", commit.clone());
            waits.push(program.run(async move {
                if own.wait("a group's commit", commit).await.is_ok() {
                    let committed = &mut pipeline.committed.borrow_mut()[index];
                    *committed = next.max(*committed);
                }
            }));
        }
        member.leave().await;
        join_all(waits).await;
    }
}
