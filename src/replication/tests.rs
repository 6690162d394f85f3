//! Three managers on a network that loses and delays calls, in stopped time.

use std::io;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

use super::*;
use highwater_net::{CallError, Class};

#[derive(Clone, Default)]
struct Memory(Rc<RefCell<(u64, Vec<Entry>)>>);

impl Log for Memory {
    fn start(&self) -> u64 {
        self.0.borrow().0
    }

    fn end(&self) -> u64 {
        self.start() + self.0.borrow().1.len() as u64
    }

    async fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        sleep(Duration::from_millis(1)).await;
        self.0.borrow_mut().1.extend_from_slice(entries);
        Ok(())
    }

    async fn read(&mut self, from: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        Ok(self.0.borrow().1[(from - self.start()) as usize..]
            .iter()
            .take(bytes_max.clamp(1, 3))
            .cloned()
            .collect())
    }

    async fn truncate(&mut self, end: u64) -> io::Result<()> {
        let len = (end - self.start()) as usize;
        self.0.borrow_mut().1.truncate(len);
        Ok(())
    }

    async fn start_at(&mut self, offset: u64) -> io::Result<()> {
        self.0.replace((offset, Vec::new()));
        Ok(())
    }
}

struct World {
    random: Xoshiro256PlusPlus,
    cut_off: Option<NodeId>,
    managers: Vec<Manager<Memory, Wire>>,
    committed: Assignment,
    acknowledged: BTreeMap<u64, Bytes>,
}

#[derive(Clone)]
struct Wire(NodeId, Rc<RefCell<World>>);

impl Wire {
    fn below(&self, bound: u64) -> u64 {
        self.1.borrow_mut().random.next_u64() % bound
    }

    async fn travel(&self, to: NodeId) -> Result<(), CallError> {
        sleep(Duration::from_millis(self.below(20))).await;
        let is_cut = self.1.borrow().cut_off.is_some_and(|node| node == to || node == self.0);
        if is_cut { Err(CallError::TimedOut) } else { Ok(()) }
    }

    /// Commits the assignment if it follows the last, and lets each manager hear of it in its own time.
    fn commit(&self, next: Assignment) {
        if next.version != self.1.borrow().committed.version + 1 {
            return;
        }
        self.1.borrow_mut().committed = next.clone();
        let managers = self.1.borrow().managers.clone();
        for manager in managers {
            let (next, delay) = (next.clone(), Duration::from_millis(self.below(200)));
            spawn_local(async move {
                sleep(delay).await;
                manager.assign(0, next).await.unwrap();
            });
        }
    }
}

impl Network for Wire {
    async fn call(
        &self,
        to: NodeId,
        _: Class,
        kind: u16,
        body: Bytes,
        _: Duration,
    ) -> Result<Bytes, CallError> {
        self.travel(to).await?;
        let (call, answer) = Incoming::new(self.0, kind, body);
        self.1.borrow().managers[to.0 as usize].serve(call);
        let answer = answer.await.unwrap().map_err(CallError::Refused);
        self.travel(to).await.and(answer)
    }
}

async fn run(seed: u64) {
    let (nodes, logs) = (Vec::from_iter((0..3).map(NodeId)), [(); 3].map(|()| Memory::default()));
    let (committed, random) = (Assignment::new(nodes.clone(), 2), Xoshiro256PlusPlus::seed_from_u64(seed));
    let world = World {
        random,
        cut_off: None,
        managers: Vec::new(),
        committed: committed.clone(),
        acknowledged: BTreeMap::new(),
    };
    let wire = Wire(nodes[0], Rc::new(RefCell::new(world)));
    let managers = Vec::from_iter(
        nodes.iter().map(|node| Manager::new(*node, Wire(*node, Rc::clone(&wire.1)), Duration::from_secs(1))),
    );
    wire.1.borrow_mut().managers = managers.clone();
    for (manager, log) in managers.iter().zip(&logs) {
        manager.open(0, log.clone(), committed.clone()).unwrap();
        let (manager, wire) = (manager.clone(), wire.clone());
        spawn_local(async move {
            loop {
                manager.proposals().await.into_iter().for_each(|(_, next)| wire.commit(next));
            }
        });
    }
    for number in 0..1500 {
        let (node, manager, world) =
            (nodes[wire.below(3) as usize], managers[wire.below(3) as usize].clone(), Rc::clone(&wire.1));
        spawn_local(async move {
            let payload = Bytes::from(number.to_string());
            if let Ok(offset) = manager.append(0, vec![payload.clone()]).await {
                assert_eq!(world.borrow_mut().acknowledged.insert(offset, payload), None, "seed {seed}");
            }
        });
        let next = wire.1.borrow().committed.without(node);
        match wire.below(100) {
            0 => wire.1.borrow_mut().cut_off = Some(node),
            1..=3 => wire.1.borrow_mut().cut_off = None,
            4 | 5 => next.into_iter().for_each(|next| wire.commit(next)),
            6 if seed % 2 == 1 => {
                let (manager, log) = (&managers[node.0 as usize], &logs[node.0 as usize]);
                let partition = manager.partition(0).unwrap();
                let _idle = partition.log.lock().await;
                let count = manager.progress(0).unwrap().high_watermark.saturating_sub(log.start() + 1);
                log.0.borrow_mut().1.drain(..count as usize);
                log.0.borrow_mut().0 += count;
            }
            _ => {}
        }
        sleep(Duration::from_millis(10)).await;
    }
    wire.1.borrow_mut().cut_off = None;
    sleep(Duration::from_secs(30)).await;

    let acknowledged = std::mem::take(&mut wire.1.borrow_mut().acknowledged);
    assert!(acknowledged.len() > 20, "seed {seed}");
    for (manager, log) in managers.iter().zip(&logs) {
        let progress = manager.progress(0).unwrap();
        assert_eq!(
            (progress.assignment.isr.len(), progress.high_watermark),
            (3, logs[0].end()),
            "seed {seed}"
        );
        for (offset, payload) in acknowledged.range(log.start()..) {
            assert_eq!(manager.read(0, *offset, 0).await.unwrap()[0].payload, payload, "seed {seed}");
        }
        let common = (log.end() - log.start().max(logs[0].start())) as usize;
        assert!(
            log.0.borrow().1.iter().rev().take(common).eq(logs[0].0.borrow().1.iter().rev().take(common)),
            "seed {seed}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn logs_end_equal_with_all_that_was_acknowledged() {
    for seed in 0..20 {
        LocalSet::new().run_until(run(seed)).await;
    }
}
