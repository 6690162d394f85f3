/// A sample application that keeps one balance per partition of the topic "transfers". Each record's value is a number,
/// which is added to the balance.
#[derive(Default)]
struct Ledger {
    balances: BTreeMap<u32, i64>,
    /// Number of records that were applied, by partition.
    applied: BTreeMap<u32, i64>,
    appends: usize,
    tolerates_gaps: bool,
    booking: BTreeMap<AppendId, Caller<i64>>,
    summing: BTreeMap<ReadId, Caller<i64>>,
    sleeping: Option<Caller<i64>>,
}

#[allow(dead_code, reason = "the tests on a mocked shard make only some of the calls")]
enum Call {
    Book(i64),
    Balance,
    Applied,
    Sleep,
    /// `Sum(partition, offset)` adds up the partition's record values, starting at the offset.
    Sum(u32, u64),
    /// Starts reads until one is refused, and counts the accepted reads.
    Flood,
}

impl Resident for Ledger {
    type Call = Call;
    type Answer = i64;

    fn call(&mut self, core: &mut Core<'_>, partition: &Partition, call: Call, caller: Caller<i64>) {
        match call {
            Call::Book(amount) => {
                self.booking.insert(core.append(partition, &[Record::new(&amount.to_le_bytes())]), caller);
            }
            Call::Balance => caller.answer(Ok(self.balances[&partition.index()])),
            Call::Applied => caller.answer(Ok(self.applied.get(&partition.index()).copied().unwrap_or(0))),
            Call::Sum(index, from) => {
                let other = core.partition("transfers", index).unwrap();
                self.summing.insert(core.read(&other, from).unwrap(), caller);
            }
            Call::Flood => {
                caller.answer(Ok((0..1000).map_while(|_| core.read(partition, 0).ok()).count() as i64))
            }
            Call::Sleep => {
                self.sleeping = Some(caller);
                core.set_timer(1, Duration::ZERO);
                core.set_timer(2, Duration::from_millis(5));
                core.set_timer(3, Duration::MAX);
                core.cancel_timer(1);
            }
        }
    }

    fn timer(&mut self, _: &mut Core<'_>, id: u32) {
        self.sleeping.take().unwrap().answer(Ok(id.into()));
    }

    fn appended(&mut self, _: &mut Core<'_>, append: AppendId, offset: Result<u64>) {
        self.appends += 1;
        if let Some(caller) = self.booking.remove(&append) {
            caller.answer(offset.map(u64::cast_signed));
        }
    }

    fn fetched(&mut self, _: &mut Core<'_>, read: ReadId, records: Result<Records>) {
        if let Some(caller) = self.summing.remove(&read) {
            caller.answer(records.map(|all| all.iter().map(|record| number(record.value().unwrap())).sum()));
        }
    }

    fn follows(&self, topic: &str) -> bool {
        topic == "transfers"
    }

    fn tolerates_gaps(&self, _: &str) -> bool {
        self.tolerates_gaps
    }

    fn begins(&mut self, _: &mut Core<'_>, partition: &Partition, saved: Option<Bytes>) {
        assert_eq!(self.balances.insert(partition.index(), saved.as_deref().map_or(0, number)), None);
    }

    fn committed(&mut self, _: &mut Core<'_>, partition: &Partition, records: &Records) {
        for record in records {
            *self.balances.get_mut(&partition.index()).unwrap() += number(record.value().unwrap());
            *self.applied.entry(partition.index()).or_default() += 1;
        }
    }

    fn save(&mut self, partition: &Partition) -> Option<Bytes> {
        Some(self.balances[&partition.index()].to_le_bytes().to_vec().into())
    }

    fn ends(&mut self, _: &mut Core<'_>, partition: &Partition) {
        self.balances.remove(&partition.index()).unwrap();
    }
}

fn number(bytes: &[u8]) -> i64 {
    i64::from_le_bytes(bytes.try_into().unwrap())
}
