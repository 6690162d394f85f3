//! Mirrors: what a node copies from another cluster, with equal offsets, and how the copies become ordinary topics.
//!
//! The tasks here run on one thread, and reach everything outside through a [`World`], which the simulator replaces.
//! They keep nothing that a crash must not lose: that is in the metadata ([`highwater_metadata::mirrors`]).
//!
//! | who | does | file |
//! |---|---|---|
//! | a partition's leader | compares the two histories, fetches, and appends | `history.rs`, `fetcher.rs`, `follower.rs` |
//! | a partition's leader | compares the records if the source has compacted some first | `doubt.rs`, `markers.rs`, `audit.rs` |
//! | the controller | follows the source's topics, settings and groups | `topics.rs`, `groups.rs`, `shares.rs` |
//! | the node that an operator asks | creates, verifies and promotes | `commands.rs`, `verify.rs`, `switch.rs` |

#![expect(async_fn_in_trait, reason = "all tasks stay on one thread")]
#![allow(missing_docs)]

mod audit;
mod batches;
mod codes;
mod commands;
mod compare;
mod destination;
mod doubt;
mod fetcher;
mod follower;
mod groups;
mod history;
pub mod leftovers;
mod markers;
mod members;
mod mirror;
mod offsets;
mod reader;
mod recopy;
mod shares;
mod source;
pub mod status;
mod switch;
#[cfg(test)]
mod tests;
mod throttle;
mod topics;
mod verify;

use std::cell::{Cell, RefCell};
use std::ops::RangeInclusive;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, LocalBoxFuture, select};
use futures_util::lock::Mutex;
use highwater_kafka::api::Call;
use highwater_metadata::image::Image;
use highwater_metadata::mirrors::MirrorChange;
use highwater_metadata::request::{MirrorRequest, Reply, Request};
use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::time::Instant;

pub use self::commands::{Order, Progress};
use self::mirror::Mirror;
use self::status::NodeReport;
use self::verify::Verifications;

/// How often the tasks look for new work.
const TICK: Duration = Duration::from_millis(50);
/// How often a task looks again for room.
const ROOM_POLL: Duration = Duration::from_millis(4);
/// The control core's queue of requests is shared with clients.
const REQUESTS_MAX: usize = 512;
const LOG: &str = "highwater::mirror";

/// Why [`World::call`] has no answer.
#[derive(Debug)]
#[non_exhaustive]
pub enum CallError {
    /// The answer is larger than any batch that a node can replicate.
    Oversized,
    Failed(String),
}

impl From<CallError> for String {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Oversized => "an answer is too large to be read".into(),
            CallError::Failed(why) => why,
        }
    }
}

pub type Called<T> = Result<T, CallError>;

/// The error is only shown to an operator, and never holds a secret.
pub type Result<T, E = String> = std::result::Result<T, E>;

/// Why a follower's attempt ends.
#[derive(Debug)]
enum Trouble {
    Passing(String),
    /// The copy cannot stay equal, so the topic fails.
    Lasting(String),
}

impl From<String> for Trouble {
    fn from(why: String) -> Self {
        Self::Passing(why)
    }
}

impl From<Trouble> for String {
    fn from((Trouble::Passing(why) | Trouble::Lasting(why)): Trouble) -> Self {
        why
    }
}

/// Whom a Kafka request is for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Peer {
    /// A broker of a mirror's source. Without an address it is one of those in the source's file.
    Source { mirror: Arc<str>, address: Option<Arc<str>> },
    /// A node of this cluster.
    Node(NodeId),
}

/// The sources, the rest of the cluster, and time.
pub trait World: 'static {
    /// By the clock of the shards.
    fn now(&self) -> Instant;
    fn wall_ms(&self) -> i64;
    /// Tasks begin in the order of these calls.
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
    async fn sleep(&self, time: Duration);

    /// Sends a request in the highest of `versions` that the peer has. No call waits behind another, or for ever.
    async fn call<C>(&self, peer: &Peer, versions: RangeInclusive<i16>, request: C) -> Called<C::Response>
    where
        C: Call<Response: Send> + Send + 'static;

    fn image(&self) -> Arc<Image>;
    /// Asks the control core. After a success, [`Self::image`] shows the change.
    async fn request(&self, request: Request) -> Option<Reply>;
    /// Runs an operation on this node's replica.
    async fn run(&self, partition: PartitionId, op: Op) -> Answer;
}

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub node: NodeId,
    /// Half is for the answers of fetches, and half for batches that are not committed yet. A comparison takes a quarter more
    /// for keys.
    pub memory_bytes: usize,
    /// The largest batch that this node takes from a producer.
    pub batch_bytes_max: u32,
    /// How often a source's topics, settings and groups are read.
    pub interval: Duration,
}

/// What the mirrors of a node share.
struct Node<W> {
    world: W,
    settings: Settings,
    fetchers: Cell<usize>,
    uncommitted_bytes: Cell<usize>,
    /// Each request to the control core holds a clone.
    requests: Rc<()>,
    /// A read of a whole batch holds one of these, which bounds their memory.
    reads: [Mutex<()>; 4],
}

impl<W: World> Node<W> {
    async fn ask(&self, request: MirrorRequest) -> Result<()> {
        while Rc::strong_count(&self.requests) > REQUESTS_MAX {
            self.world.sleep(TICK).await;
        }
        let _counted = Rc::clone(&self.requests);
        match self.world.request(Request::Mirror(Box::new(request))).await {
            Some(Reply::Store(outcome)) => outcome.map_err(|refusal| refusal.message),
            _ => Err(format!("the control core of node {} does not answer", self.settings.node)),
        }
    }

    async fn propose(&self, change: MirrorChange) -> Result<()> {
        self.ask(MirrorRequest::Change(change)).await
    }

    async fn before<T>(&self, deadline: Instant, task: impl Future<Output = T>) -> Option<T> {
        match select(pin!(self.world.sleep(deadline.since(self.world.now()))), pin!(task)).await {
            Either::Left(_) => None,
            Either::Right((outcome, _)) => Some(outcome),
        }
    }
}

/// One node's part in all mirrors of the cluster.
pub struct NodeMirrors<W> {
    node: Rc<Node<W>>,
    running: RefCell<Vec<Rc<Mirror<W>>>>,
    verifications: Verifications,
}

impl<W: World> NodeMirrors<W> {
    pub fn new(world: W, settings: Settings) -> Rc<Self> {
        let (fetchers, uncommitted_bytes, requests, reads, running, verifications) = Default::default();
        Rc::new(Self {
            node: Rc::new(Node { world, settings, fetchers, uncommitted_bytes, requests, reads }),
            running,
            verifications,
        })
    }

    pub fn world(&self) -> &W {
        &self.node.world
    }

    /// Does all that nobody asks for. It never ends.
    pub async fn run(self: Rc<Self>) {
        loop {
            self.tick();
            let is_idle = self.running.borrow().is_empty();
            self.world().sleep(if is_idle { 5 * TICK } else { TICK }).await;
        }
    }

    fn tick(&self) {
        let (image, mut running) = (self.world().image(), self.running.borrow_mut());
        running.retain(|mirror| mirror.tick(&image));
        for spec in &image.mirrors.specs {
            if running.iter().all(|mirror| *mirror.source.name != spec.name) {
                running.push(Mirror::start(&self.node, spec));
            }
        }
    }

    /// Panics if the state of a partition's follower contradicts itself.
    pub fn check_invariants(&self) {
        for mirror in self.running.borrow().iter() {
            mirror.followers.borrow().values().for_each(|follower| follower.check_invariants());
        }
    }

    /// [`status::of`] joins the reports of all nodes.
    pub fn report(&self) -> Vec<NodeReport> {
        self.tick();
        self.running.borrow().iter().map(|mirror| mirror.report()).collect()
    }
}
