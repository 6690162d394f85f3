//! The next entry of the metadata log while it is being built. This module is pure.
//!
//! Commands are first applied to a draft: a copy of this node's metadata. Each request therefore sees
//! the changes of earlier requests in the same entry.
//!
//! The draft only predicts each command's outcome, because another node's entry may commit first. After the commit, the
//! real outcomes are compared with the predictions. If they differ, results that relied on the predictions are
//! discarded.

use highwater_metadata::apply::Outcome;
use highwater_metadata::command::{Command, Entry};
use highwater_metadata::delta::Delta;
use highwater_metadata::image::Image;

use crate::limits::{ENTRY_BYTES_MAX, ENTRY_PARTITIONS_MAX};
use crate::plan::PlannedCommand;

/// A command that the node itself initiates, such as its registration, as opposed to one for a client's request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum InternalCommand {
    Register,
    Listeners,
    Declare,
    Unfence,
    TakeControl,
    /// Sets cluster-wide defaults from this node's config file, for the settings that must be the same on all nodes.
    Defaults,
    ReserveIds,
    AlterIsr,
    HandOver,
    Groups,
    PreferredLeaders,
    ReassignRemovedReplicas,
    Stop,
    FenceSelf,
    Fence,
    RaiseLevel,
    EnableBalancer,
}

/// What this node expects of an entry.
#[derive(Debug, Default)]
pub(super) struct Prediction {
    /// The outcome of each command in the entry. These can be wrong only if an entry from another node is committed
    /// first.
    pub outcomes: Vec<Outcome>,
    /// The node's own commands, each with its index in the entry.
    pub own: Vec<(InternalCommand, usize)>,
}

/// The log entry being built, and a copy of the metadata with the entry applied.
pub(super) struct DraftEntry {
    image: Image,
    entry: Entry,
    prediction: Prediction,
    bytes: usize,
    partitions: usize,
}

impl DraftEntry {
    pub fn new(image: Image) -> Self {
        Self { image, entry: Entry::default(), prediction: Prediction::default(), bytes: 0, partitions: 0 }
    }

    pub fn image(&self) -> &Image {
        &self.image
    }

    pub fn is_empty(&self) -> bool {
        self.entry.commands.is_empty()
    }

    /// Returns how many more bytes fit into the entry.
    pub fn room(&self) -> usize {
        ENTRY_BYTES_MAX.saturating_sub(self.bytes)
    }

    /// Whether the command in `step` fits into the metadata log entry being built. The first command always fits: large
    /// requests are already split into commands that are small enough.
    pub fn has_room(&self, step: &PlannedCommand) -> bool {
        self.is_empty()
            || (self.bytes + step.encoded_bytes <= ENTRY_BYTES_MAX
                && self.partitions + step.partitions <= ENTRY_PARTITIONS_MAX)
    }

    pub fn add_own(&mut self, own: InternalCommand, command: Command) {
        let at = self.add(command);
        self.prediction.own.push((own, at));
    }

    /// Applies a request's command to the copy. If it changes anything, [`Self::add_step`] must follow.
    pub fn try_step(&mut self, step: &PlannedCommand) -> (Delta, Outcome) {
        self.image.try_out(&step.command)
    }

    /// Adds a command that was tried with this `outcome`. Returns its index in the entry, and the results that it decides.
    pub fn add_step(&mut self, step: PlannedCommand, outcome: Outcome) -> (usize, Vec<usize>) {
        assert!(self.has_room(&step), "a command that does not fit waits for the next entry");
        self.bytes += step.encoded_bytes;
        self.partitions += step.partitions;
        let at = self.push(step.command, outcome);
        if let Some(attached) = step.attached {
            self.add(attached);
        }
        (at, step.slots)
    }

    fn add(&mut self, command: Command) -> usize {
        let (_, outcome) = self.image.try_out(&command);
        self.bytes += command.weight();
        self.push(command, outcome)
    }

    fn push(&mut self, command: Command, outcome: Outcome) -> usize {
        self.entry.commands.push(command);
        self.prediction.outcomes.push(outcome);
        self.entry.commands.len() - 1
    }

    pub fn finish(self) -> (Entry, Prediction) {
        (self.entry, self.prediction)
    }
}

/// The real outcomes of a committed entry's commands. Each goes to the one job that has added the command.
pub(super) struct Outcomes {
    all: Vec<Option<Outcome>>,
    are_as_predicted: bool,
}

impl Outcomes {
    pub fn new(all: Vec<Outcome>, prediction: &Prediction) -> Self {
        Self { are_as_predicted: all == prediction.outcomes, all: all.into_iter().map(Some).collect() }
    }

    pub fn are_as_predicted(&self) -> bool {
        self.are_as_predicted
    }

    pub fn take(&mut self, at: usize) -> Outcome {
        self.all[at].take().expect("each command has one outcome")
    }
}
