//! The complete search: every script of faults up to a depth, on three real nodes with one partition.
//!
//! The shards, their storage, the control planes and the metadata's rules are the product's. A running shard cannot be copied, so
//! each script runs from the last moment at which all nodes were down.

mod cluster;
mod disk;
mod laws;
pub mod script;
mod verbs;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::cluster::SmallCluster;
use self::script::{PREPARED, Prepared, Settings, Verb};
use crate::checkers::{Violation, broken};

/// A prepared state under some settings.
#[derive(Clone, Copy, Debug)]
pub struct SmallWorld {
    pub prepared: Prepared,
    pub settings: Settings,
}

/// What the search of one world has covered.
#[derive(Debug, Default)]
pub struct Coverage {
    /// The scripts that ran.
    pub scripts: u64,
    /// The scripts that ended in a new state, whose recovery was checked.
    pub states: u64,
    /// The scripts whose faults exceed what their settings survive. They are not extended.
    pub beyond_budget: u64,
    /// For each kind of failure, how many scripts have it, and the shortest of them. They are not extended.
    pub failures: BTreeMap<String, (u64, Vec<Verb>, Violation)>,
}

/// The state of a world before a script: a cluster that is down, or none, and the verbs that follow.
struct Origin {
    world: SmallWorld,
    down: Option<SmallCluster>,
    verbs: Vec<Verb>,
}

/// What a script has led to.
enum Outcome {
    BeyondBudget,
    Seen,
    /// The state is new, and these verbs can follow.
    New(Vec<Verb>),
}

impl Origin {
    fn of(world: SmallWorld) -> Self {
        let verbs = Verb::parse_all(world.prepared.script).expect("a prepared state has valid verbs");
        let mut origin = Self { world, down: None, verbs: verbs.clone() };
        // A failure here shows again in the empty script.
        let _ = guarded(|| {
            let mut cluster = SmallCluster::founded(world, false)?;
            for (at, &verb) in verbs.iter().enumerate() {
                cluster.apply(verb)?;
                if let Some(down) = cluster.copy() {
                    (origin.down, origin.verbs) = (Some(down), verbs[at + 1..].to_vec());
                }
            }
            Ok(())
        });
        origin
    }

    fn run(&self, script: &[Verb], seen: &mut BTreeSet<u64>) -> Result<Outcome, Violation> {
        let down = self.down.as_ref().and_then(SmallCluster::copy);
        let mut cluster = down.map_or_else(|| SmallCluster::founded(self.world, false), Ok)?;
        self.verbs.iter().chain(script).try_for_each(|&verb| cluster.apply(verb))?;
        if cluster.laws.is_beyond_budget {
            return Ok(Outcome::BeyondBudget);
        }
        if !seen.insert(cluster.fingerprint()) {
            return Ok(Outcome::Seen);
        }
        let next = Verb::searched().into_iter().filter(|&verb| cluster.allows(verb)).collect();
        match cluster.finish() {
            _ if cluster.laws.is_beyond_budget => Ok(Outcome::BeyondBudget),
            result => result.map(|()| Outcome::New(next)),
        }
    }
}

/// Turns a failed assertion of the product into a violation.
fn guarded<T>(run: impl FnOnce() -> Result<T, Violation>) -> Result<T, Violation> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text =
            panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(broken("assertion", text.unwrap_or_default()))
    })
}

impl SmallWorld {
    pub fn all() -> Vec<Self> {
        PREPARED
            .into_iter()
            .flat_map(|prepared| Settings::all().map(move |settings| Self { prepared, settings }))
            .collect()
    }

    /// Runs every script of at most `depth` verbs, the shortest first.
    pub fn search(self, depth: usize) -> Coverage {
        let (origin, mut seen, mut coverage) = (Origin::of(self), BTreeSet::new(), Coverage::default());
        let mut scripts = vec![Vec::new()];
        while !scripts.is_empty() {
            for script in std::mem::take(&mut scripts) {
                coverage.scripts += 1;
                match guarded(|| origin.run(&script, &mut seen)) {
                    Ok(Outcome::BeyondBudget) => coverage.beyond_budget += 1,
                    Ok(Outcome::Seen) => {}
                    Ok(Outcome::New(next)) => {
                        coverage.states += 1;
                        let next = next.into_iter().filter(|_| script.len() < depth);
                        scripts.extend(next.map(|verb| [&script[..], &[verb]].concat()));
                    }
                    Err(violation) => {
                        let kind = violation.what.split(':').next().unwrap_or_default();
                        let kind = format!("{}: {}", violation.checker, kind.replace(char::is_numeric, ""));
                        coverage.failures.entry(kind).or_insert((0, script, violation)).0 += 1;
                    }
                }
            }
        }
        coverage
    }

    /// Runs one script, and prints the state after each verb. Returns whether its faults are within the budget.
    pub fn run(self, script: &[Verb]) -> Result<bool, Violation> {
        let mut cluster = SmallCluster::founded(self, true)?;
        let prepared = Verb::parse_all(self.prepared.script).expect("a prepared state has valid verbs");
        prepared.iter().try_for_each(|&verb| cluster.apply(verb))?;
        println!("The state is prepared, and the script begins.");
        script.iter().try_for_each(|&verb| cluster.apply(verb))?;
        match cluster.finish() {
            _ if cluster.laws.is_beyond_budget => Ok(false),
            result => result.map(|()| true),
        }
    }
}

impl fmt::Display for SmallWorld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.prepared.name, self.settings)
    }
}
