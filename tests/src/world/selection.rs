//! Records the random faults of a run, and repeats a selection of them in another run of the same seed.
//!
//! Without one fault, all later random numbers would differ. So each fault is recorded with the state of the random
//! streams that shape it, and a repetition puts that state back. A fault that the first run did not have never happens.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use highwater_shards::marks::RareBranch;

use super::triggers::FaultTrigger;
use super::{SimNodeBuilder, SimWorld};
use crate::rng::Rng;

/// What may bring a fault about. Each `usize` is the index of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum FaultSource {
    Timer,
    Relief,
    Provocation,
    Mark(usize, RareBranch),
    DamageWhileDown(usize),
    StopAtStart(usize),
}

/// Names a chance for a fault, in a way that earlier faults seldom change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct FaultChance {
    /// How often the timer of the faults had fired.
    round: u32,
    source: FaultSource,
    /// Counts the chances of this source within the round.
    nth: u32,
}

#[derive(Clone, Debug)]
struct RecordedFault {
    number: usize,
    streams: Vec<Rng>,
    targets: BTreeMap<RareBranch, FaultTrigger>,
}

/// The random faults of a run, which are numbered from 0 in the order of time.
#[derive(Clone, Debug, Default)]
pub struct RecordedFaults(Rc<BTreeMap<FaultChance, RecordedFault>>);

impl RecordedFaults {
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

/// Some of a run's recorded faults.
#[derive(Clone, Debug, Default)]
pub struct FaultChoice {
    /// The numbers of the faults.
    pub kept: Vec<usize>,
    /// Seeds the small delays of the shards' turns. The recorded run has 0.
    pub timing: u64,
}

#[derive(Debug, Default)]
pub(super) struct FaultSelection {
    recorded: RecordedFaults,
    /// The numbers of the faults to repeat, or `None` while faults are recorded.
    kept: Option<BTreeSet<usize>>,
    round: u32,
    chances: BTreeMap<FaultSource, u32>,
}

impl FaultSelection {
    pub fn begin_round(&mut self) {
        self.round += 1;
        self.chances.clear();
    }

    fn next_chance(&mut self, source: FaultSource) -> FaultChance {
        let nth = self.chances.entry(source).or_default();
        *nth += 1;
        FaultChance { round: self.round, source, nth: *nth }
    }
}

impl<B: SimNodeBuilder> SimWorld<B> {
    /// Makes the run record its faults. Its course stays the same.
    pub fn record_faults(&mut self) {
        self.selection = Some(FaultSelection::default());
    }

    pub fn recorded_faults(&self) -> RecordedFaults {
        self.selection.as_ref().expect("the run has recorded its faults").recorded.clone()
    }

    /// Leaves the run no other random faults than the chosen ones of `recorded`.
    pub fn select_faults(&mut self, recorded: RecordedFaults, choice: &FaultChoice) {
        self.rngs.wake = Rng::new(self.config.seed, "wake", choice.timing);
        let kept = Some(choice.kept.iter().copied().collect());
        self.selection = Some(FaultSelection { recorded, kept, ..FaultSelection::default() });
        self.trace.keep_notes();
    }

    /// Returns the number of the shards' inputs and outputs so far.
    pub fn events(&self) -> u64 {
        self.trace.events()
    }

    /// Returns the faults, starts and ends of nodes that a run with selected faults has had, one in each line.
    pub fn notes(&self) -> &[String] {
        self.trace.notes()
    }

    /// Returns whether a fault happens now. `is_drawn` is what the seed says. Draw the fault itself after this call.
    pub(super) fn strikes(&mut self, source: FaultSource, is_drawn: bool) -> bool {
        let Some(mut selection) = self.selection.take() else { return is_drawn };
        let chance = selection.next_chance(source);
        let strikes = match &selection.kept {
            Some(kept) => selection.recorded.0.get(&chance).is_some_and(|fault| {
                self.fault_streams().zip(&fault.streams).for_each(|(stream, then)| stream.clone_from(then));
                self.triggers.targets.clone_from(&fault.targets);
                kept.contains(&fault.number)
            }),
            None if is_drawn => {
                let fault = RecordedFault {
                    number: selection.recorded.count(),
                    streams: self.fault_streams().map(|stream| stream.clone()).collect(),
                    targets: self.triggers.targets.clone(),
                };
                Rc::make_mut(&mut selection.recorded.0).insert(chance, fault);
                true
            }
            None => false,
        };
        self.selection = Some(selection);
        strikes
    }

    fn fault_streams(&mut self) -> impl Iterator<Item = &mut Rng> {
        let rngs = &mut self.rngs;
        let disks = self.nodes.iter_mut().flat_map(|node| &mut node.hosts).map(|host| &mut host.disk.rng);
        [&mut rngs.fault, &mut rngs.crash, &mut rngs.provoke, &mut rngs.plane].into_iter().chain(disks)
    }
}
