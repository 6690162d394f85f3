//! The words of a script: its settings, the prepared state in which it begins, and its verbs.

use std::fmt;

use super::cluster::NODES;

/// A fault that lasts until the same verb ends it, also across a restart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Fault {
    /// The frames to the node are held.
    Deaf,
    /// The node's disk completes no flush.
    SlowDisk,
    /// Writes to the node's journal find no space.
    FullJournal,
    /// The node hears of no change of the metadata, and its proposals are held.
    LateMetadata,
}

/// What a node finds on its disk when it starts.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Damage {
    Checkpoint,
    /// Each segment that was cut or removed is back as it was.
    OlderSegments,
    CheckpointAndOlderSegments,
    CheckpointAndFirstSegment,
    /// All files are those of the backup.
    OlderDisk,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Setting {
    Commit,
    Durability,
    MinIsr,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verb {
    /// The leader appends a batch.
    Write,
    /// The leader deletes its first batch.
    Delete,
    /// The short timers expire.
    Wait,
    /// The wait of an election ends too, and lagging followers leave the ISR.
    LongWait,
    CrashAll,
    StartAll,
    Crash(usize),
    Start(usize),
    /// An operator gives the lead to a member of the ISR.
    Elect(usize),
    Toggle(usize, Fault),
    /// A deaf node gets the frames that are held now.
    Trickle(usize),
    /// The node starts with damage, after a crash if it runs.
    Damage(usize, Damage),
    /// A bit flips in the node's last batch, and the scrubber finds it.
    FlipLast(usize),
    Change(Setting),
    /// Only prepared states use this and the verbs below it. A bit flips in the node's second batch.
    FlipSecond(usize),
    BackUp(usize),
    /// Each running node writes to another partition until its journal has none of the batches.
    Age,
}

impl Verb {
    /// Returns the verbs that the search tries.
    pub fn searched() -> Vec<Self> {
        use {Damage as D, Fault as F};
        let mut all =
            vec![Self::Write, Self::Delete, Self::Wait, Self::LongWait, Self::CrashAll, Self::StartAll];
        all.extend([Setting::Commit, Setting::Durability, Setting::MinIsr].map(Self::Change));
        for node in NODES {
            all.extend(
                [Self::Crash, Self::Start, Self::Elect, Self::Trickle, Self::FlipLast].map(|verb| verb(node)),
            );
            all.extend(
                [F::Deaf, F::SlowDisk, F::FullJournal, F::LateMetadata].map(|it| Self::Toggle(node, it)),
            );
            let damages = [
                D::Checkpoint,
                D::OlderSegments,
                D::CheckpointAndOlderSegments,
                D::CheckpointAndFirstSegment,
                D::OlderDisk,
            ];
            all.extend(damages.map(|it| Self::Damage(node, it)));
        }
        all
    }

    pub fn parse_all(words: &str) -> Result<Vec<Self>, String> {
        let mut all = Self::searched();
        all.extend(NODES.into_iter().flat_map(|node| [Self::FlipSecond(node), Self::BackUp(node)]));
        all.push(Self::Age);
        let parse = |word| {
            all.iter().copied().find(|verb| verb.to_string() == word).ok_or(format!("{word} is no verb"))
        };
        words.split_whitespace().map(parse).collect()
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, node) = match *self {
            Self::Crash(node) => ("Crash".into(), node),
            Self::Start(node) => ("Start".into(), node),
            Self::Elect(node) => ("Elect".into(), node),
            Self::Trickle(node) => ("Trickle".into(), node),
            Self::FlipLast(node) => ("FlipLast".into(), node),
            Self::FlipSecond(node) => ("FlipSecond".into(), node),
            Self::BackUp(node) => ("BackUp".into(), node),
            Self::Toggle(node, fault) => (format!("{fault:?}"), node),
            Self::Damage(node, damage) => (format!("{damage:?}"), node),
            Self::Change(setting) => return write!(f, "Change{setting:?}"),
            other => return write!(f, "{other:?}"),
        };
        write!(f, "{name}:{}", node + 1)
    }
}

/// The settings of the partition's topic.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Settings {
    pub by_quorum: bool,
    pub is_replicated: bool,
    pub has_min_of_one: bool,
}

impl Settings {
    pub fn all() -> impl Iterator<Item = Self> {
        (0..8).map(|bits| Self {
            by_quorum: bits & 1 != 0,
            is_replicated: bits & 2 != 0,
            has_min_of_one: bits & 4 != 0,
        })
    }

    pub fn changed(mut self, setting: Setting) -> Self {
        *match setting {
            Setting::Commit => &mut self.by_quorum,
            Setting::Durability => &mut self.is_replicated,
            Setting::MinIsr => &mut self.has_min_of_one,
        } ^= true;
        self
    }

    pub fn keys_and_values(self) -> [(&'static str, &'static str); 3] {
        [
            ("highwater.commit", if self.by_quorum { "quorum" } else { "isr" }),
            ("highwater.durability", if self.is_replicated { "replicated" } else { "fsync" }),
            ("min.insync.replicas", if self.has_min_of_one { "1" } else { "2" }),
        ]
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.keys_and_values().map(|(_, value)| value).join(","))
    }
}

/// A state in which scripts begin. It is itself a script, which begins with an empty partition that node 1 leads.
#[derive(Clone, Copy, Debug)]
pub struct Prepared {
    pub name: &'static str,
    pub script: &'static str,
    /// How many batches fill a segment.
    pub segment_batches: u32,
}

const fn prepared(name: &'static str, script: &'static str) -> Prepared {
    Prepared { name, script, segment_batches: 2 }
}

/// The comments hold for the default settings. The same verbs lead to other states under other settings.
pub const PREPARED: [Prepared; 9] = [
    // All replicas have the same records, and are in sync.
    prepared("whole", "Write Write BackUp:1 Write Age"),
    // All have the last record, but node 1 has heard no acknowledgement, and node 3 hears nothing more.
    prepared("inherited", "Write Deaf:1 Write Deaf:3"),
    // Node 2 leads, and has another record than the one that node 1 has left on node 3.
    prepared("forked", "Write Deaf:2 Write Deaf:3 Crash:1 Deaf:2 Write"),
    // Node 1 has truncated whole segments, and node 3 has been down since before.
    prepared(
        "truncated",
        "Write Crash:3 Deaf:2 Write Write Write Crash:1 Deaf:2 Write Write Write Write Start:1 Write Age",
    ),
    // Node 2 leads alone. It has truncated records of a later epoch than the committed ones in their place.
    prepared(
        "overtaken",
        "Write Write Deaf:2 Write Write Deaf:3 Crash:1 Deaf:2 Write Write Crash:2 Deaf:3 Start:1 Start:2 \
                 Crash:1 Crash:3 Write Age",
    ),
    // Nodes 2 and 3 are down, and have not heard that their record is committed. Node 1 has gone on in a later epoch.
    prepared(
        "unaware",
        "Deaf:1 Write Deaf:2 Deaf:3 Deaf:1 CrashAll Deaf:2 Deaf:3 Start:1 LongWait Write Write Write Age",
    ),
    // Only node 3 runs. It has not heard that its records are committed, and has missed a whole epoch.
    prepared(
        "behind",
        "Deaf:1 Write Write Deaf:3 Deaf:1 Crash:1 Start:1 Write Write Age CrashAll Deaf:3 Start:3",
    ),
    // All nodes are down, and the backup of node 1 has a record that is deleted since.
    prepared("deleted", "Write Write Write BackUp:1 Delete CrashAll"),
    // Node 1 has two holes in one segment: in a record that node 2 lacks, and in its last one. Node 3 catches up slowly.
    Prepared {
        segment_batches: 4,
        ..prepared(
            "holes",
            "Write Crash:2 Write Crash:3 Write Write Age FlipSecond:1 FlipLast:1 SlowDisk:3 Start:3",
        )
    },
];
