//! What an operator asks of a mirror. Any node carries it out.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::mirrors::{MirrorChange, MirrorSpec};
use highwater_metadata::topic_config::shorten;
use highwater_metadata::wildcards::is_chosen;
use highwater_shards::time::Instant;
use serde::{Deserialize, Serialize};

use crate::leftovers::{Concern, Leftover, count, sentences};
use crate::mirror::Mirror;
use crate::source::Source;
use crate::switch::{SILENT, Switch};
use crate::{LOG, Node, NodeMirrors, Result, TICK, World, topics};

const NAME_BYTES_MAX: usize = 64;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Also changes a mirror that exists.
    Create(MirrorSpec),
    /// Waits until the copies have the records and the groups' offsets that the source has now.
    Sync {
        mirror: String,
        topics: Vec<String>,
    },
    Promote {
        mirror: String,
        topics: Vec<String>,
        accepts_loss: bool,
        /// What may be left behind.
        #[serde(default)]
        accepted: Vec<Concern>,
    },
    /// Compares copies with their source. The same `run` asks how far that has come.
    Verify {
        mirror: String,
        topics: Vec<String>,
        run: u64,
    },
    /// Makes failed copies again.
    Recopy {
        mirror: String,
        topics: Vec<String>,
        accepts_loss: bool,
    },
    Delete {
        mirror: String,
    },
}

/// How far an order has come, in words.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    Done(String),
    /// The time is up. The same order may be given again.
    Waiting(String),
    /// A verification goes on. It counts offsets.
    Comparing {
        done: u64,
        total: u64,
    },
}

impl<W: World> NodeMirrors<W> {
    /// An error is one that waiting does not mend.
    pub async fn carry_out(&self, order: Order, timeout: Duration) -> Result<Progress> {
        let (node, deadline) = (&*self.node, self.world().now() + timeout);
        let progress = match order {
            Order::Create(spec) => create(node, spec, deadline).await?,
            Order::Sync { mirror, topics } => self.switch(&mirror, topics, deadline).await?.sync().await?,
            Order::Promote { mirror, topics, accepts_loss, accepted } => {
                self.switch(&mirror, topics, deadline).await?.promote(accepts_loss, &accepted).await?
            }
            Order::Verify { mirror, topics, run } => {
                let topics = self.switch(&mirror, topics, deadline).await?.topic_ids()?;
                self.verifications.poll(&self.running(&mirror)?, run, topics, timeout).await?
            }
            Order::Recopy { mirror, topics, accepts_loss } => {
                let switch = self.switch(&mirror, topics, deadline).await?;
                node.before(deadline, switch.recopy(accepts_loss)).await.ok_or(
                    "--timeout is over before all copies have begun again; `highwater mirror status` shows which have",
                )??
            }
            Order::Delete { mirror } => {
                find(node, &mirror).await?;
                node.propose(MirrorChange::Delete(mirror.clone())).await?;
                Progress::Done(format!("mirror {mirror} is deleted, and its topics stay"))
            }
        };
        if let Progress::Done(done) = &progress {
            tracing::info!(target: LOG, "{}", done.escape_debug());
        }
        Ok(progress)
    }

    fn running(&self, name: &str) -> Result<Rc<Mirror<W>>> {
        self.tick();
        self.running
            .borrow()
            .iter()
            .find(|of| *of.source.name == *name)
            .cloned()
            .ok_or_else(|| crate::status::unknown(name))
    }

    async fn switch(&self, mirror: &str, patterns: Vec<String>, deadline: Instant) -> Result<Switch<'_, W>> {
        if patterns.is_empty() {
            return Err("name some topics, or '*' for all".into());
        }
        let spec = find(&self.node, mirror).await?;
        // It knows the brokers, but no late answer to the periodic job replaces one of its own.
        let source = Source::clone(&self.running(mirror)?.source);
        Ok(Switch { node: &self.node, spec, patterns, source, deadline, groups_done: Default::default() })
    }
}

async fn find<W: World>(node: &Node<W>, name: &str) -> Result<Arc<MirrorSpec>> {
    // Another node may just have created it.
    if node.world.image().mirrors.spec(name).is_none() {
        node.world.sleep(10 * TICK).await;
    }
    node.world.image().mirrors.spec(name).cloned().ok_or_else(|| crate::status::unknown(name))
}

async fn create<W: World>(node: &Node<W>, mut spec: MirrorSpec, deadline: Instant) -> Result<Progress> {
    let name = spec.name.clone();
    // It names a file.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
        return Err(format!("a mirror's name has 1 to {NAME_BYTES_MAX} letters, digits, '-' and '_'"));
    }
    if let Some(odd) = spec.topics.iter().find(|pattern| {
        *pattern == ".*" || !pattern.bytes().all(|byte| is_plain(byte) || b".*".contains(&byte))
    }) {
        return Err(format!(
            "{:?} is not read as a regular expression: `*` alone stands for any text, and commas part the names",
            shorten(odd)
        ));
    }
    if spec.topics.is_empty() || spec.bytes_per_second.is_some_and(|rate| rate < 1024) {
        return Err("a mirror needs topics, and a throttle at least 1 KiB a second".into());
    }
    let layout =
        node.before(deadline, Source::new(&name, None).refresh(&node.world)).await.ok_or(SILENT)??;
    if *layout.cluster_id == *node.world.image().cluster_id {
        return Err(format!("{name}.yaml leads to this cluster itself"));
    }
    spec.cluster_id.clone_from(&layout.cluster_id);
    let verb = if node.world.image().mirrors.spec(&name).is_some() { "changed" } else { "created" };
    node.propose(MirrorChange::Define(spec.clone())).await?;
    let aligned = node.before(deadline, topics::align(node, &spec, &layout, &|_| true)).await;
    let image = node.world.image();
    let mut words = vec![format!(
        "mirror {name} is {verb}, with {}",
        count(image.mirrors.copies_of(&name).count(), "topic")
    )];
    let is_idle = |pattern: &&String| {
        !layout.topics.keys().any(|topic| is_chosen(std::slice::from_ref(pattern), topic))
    };
    words.extend(
        spec.topics
            .iter()
            .filter(is_idle)
            .map(|pattern| format!("no topic that its user may read matches {pattern} yet")),
    );
    words.extend(aligned.and_then(Result::err));
    words.extend(sentences(&Vec::from_iter(
        topics::skipped(&spec, &layout, &image).iter().map(Leftover::skipped),
    )));
    Ok(Progress::Done(words.join("; ")))
}
