//! Drives the [`NodeBalancer`], and answers the controller's questions about this node's load.
//!
//! This code runs in tasks on the control core. Plans are made on another thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use highwater_base::blocking::spawn_blocking;
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use highwater_shards::log::storage::space::DiskSpace;
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::Gate;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::CHECK_INTERVAL;
use crate::control::balancing::{BalancerConfig, BalancerStatus, DiskFill, LoadReport, NodeBalancer};
use crate::data_dir::space;
use crate::metadata::collect::Collect as _;
use crate::metadata::image::{FeatureLevel, Image};
use crate::metadata::request::{Reply, Request};
use crate::net::body::{Schema, open, seal};
use crate::net::peers::Peers;
use crate::net::{Class, Incoming, Network as _};
use crate::{Command, ask};

pub(super) const CALL_BALANCER: u16 = 0x0360;
/// The envelope of what the admin port says of the balancer.
#[doc(hidden)]
pub const BALANCER_SCHEMA: Schema =
    Schema { name: "message of the balancer", kind: CALL_BALANCER, schema: 1 };

/// New variants go to the end.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum BalancerQuery {
    /// Asks any node for its [`LoadReport`].
    Report,
    /// Asks the controller for its [`BalancerStatus`].
    Status,
    /// Has the controller measure all nodes now, and asks for its `Loads`.
    Loads,
}

impl BalancerQuery {
    fn time_max(self) -> Duration {
        Duration::from_secs(match self {
            Self::Status => 1,
            Self::Report => 3,
            Self::Loads => 10,
        })
    }
}

pub struct BalancerSetup {
    pub config: Cell<BalancerConfig>,
    pub rack_aware: bool,
    pub gates: Vec<Gate>,
    /// The folder of the partitions.
    pub folder: PathBuf,
    pub space: DiskSpace,
    pub images: watch::Receiver<Arc<Image>>,
    pub commands: mpsc::WeakSender<Command>,
}

pub(crate) struct BalancerDriver {
    me: NodeId,
    peers: Peers,
    pub setup: BalancerSetup,
    /// It is kept apart from the balancer, so that it can be shown while that waits or plans.
    status: RefCell<Option<BalancerStatus>>,
    wants_loads: RefCell<Vec<oneshot::Sender<Bytes>>>,
}

impl BalancerDriver {
    pub(super) fn start(me: NodeId, peers: Peers, setup: BalancerSetup) -> Rc<Self> {
        let driver =
            Rc::new(Self { me, peers, setup, status: RefCell::default(), wants_loads: RefCell::default() });
        spawn_local(Rc::clone(&driver).run());
        driver
    }

    pub(super) fn on_call(self: Rc<Self>, call: Incoming) {
        spawn_local(async move {
            match open(BALANCER_SCHEMA, &call.body) {
                Err(error) => call.refuse(&error.to_string()),
                Ok(query) => match self.ask(self.me, query).await {
                    Some(answer) => call.answer(answer),
                    None => call.refuse("this node is busy, or is not the controller"),
                },
            }
        });
    }

    /// Drops `reply` if the controller does not answer.
    pub fn ask_controller<T: DeserializeOwned + Send + 'static>(
        self: Rc<Self>,
        query: BalancerQuery,
        reply: oneshot::Sender<T>,
    ) {
        spawn_local(async move {
            let answer = self.ask(self.image().controller?, query).await?;
            spawn_blocking(move || reply.send(open(BALANCER_SCHEMA, &answer).ok()?).ok()).await.ok()
        });
    }

    fn image(&self) -> Arc<Image> {
        Arc::clone(&self.setup.images.borrow())
    }

    /// Runs until the node stops.
    async fn run(self: Rc<Self>) -> Option<()> {
        let mut balancer = NodeBalancer::new(self.me, self.setup.config.get(), self.setup.rack_aware);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            balancer.configure(self.setup.config.get());
            let askers = self.wants_loads.take();
            if balancer.poll_survey(clock::now(), &self.image()) || !askers.is_empty() {
                balancer = self.survey(balancer, askers).await?;
            }
            let changes = balancer.poll_changes(clock::now(), &self.image());
            if !changes.is_empty() {
                let (commands, request) = (self.setup.commands.upgrade()?, Request::Balance(changes));
                if let Reply::Reassign(results) =
                    ask(&commands, |reply| Command::Request { request, reply }).await?
                {
                    balancer.handle_results(&results);
                }
            }
            let image = self.image();
            self.status.replace((image.controller == Some(self.me)).then(|| balancer.status(&image)));
        }
    }

    async fn survey(
        &self,
        mut balancer: NodeBalancer,
        askers: Vec<oneshot::Sender<Bytes>>,
    ) -> Option<NodeBalancer> {
        let (now, image) = (clock::now(), self.image());
        let ask = |&node| async move { Some((node, self.ask(node, BalancerQuery::Report).await?)) };
        let answers = join_all(image.nodes.keys().map(ask)).await;
        let image = self.image();
        let plan = move || {
            let decode = |(node, bytes): (NodeId, Bytes)| Some((node, open(BALANCER_SCHEMA, &bytes).ok()?));
            let reports: BTreeMap<_, _> = answers.into_iter().flatten().filter_map(decode).collect_tree();
            balancer.handle_reports(now, &image, &reports);
            for asker in askers {
                // The requester may be gone.
                let _ = asker.send(seal(BALANCER_SCHEMA, balancer.loads()).into());
            }
            balancer
        };
        spawn_blocking(plan).await.ok()
    }

    async fn ask(&self, node: NodeId, query: BalancerQuery) -> Option<Bytes> {
        if node == self.me {
            return timeout(query.time_max(), self.answer(query)).await.ok()?;
        }
        self.image()
            .nodes
            .get(&node)
            .filter(|info| !info.fenced && info.feature_level >= FeatureLevel::BALANCE)?;
        let body = seal(BALANCER_SCHEMA, &query).into();
        self.peers.call(node, Class::Bulk, CALL_BALANCER, body, query.time_max()).await.ok()
    }

    async fn answer(&self, query: BalancerQuery) -> Option<Bytes> {
        match query {
            BalancerQuery::Report => self.report().await,
            BalancerQuery::Status => Some(seal(BALANCER_SCHEMA, self.status.borrow().as_ref()?).into()),
            BalancerQuery::Loads => {
                self.image().controller.filter(|controller| *controller == self.me)?;
                let (reply, loads) = oneshot::channel();
                self.wants_loads.borrow_mut().push(reply);
                loads.await.ok()
            }
        }
    }

    async fn report(&self) -> Option<Bytes> {
        let observe = |gate: &Gate| {
            let (reply, observed) = oneshot::channel();
            gate.observe(move |observation| drop(reply.send(observation)));
            observed
        };
        let (shards, folder) =
            (join_all(self.setup.gates.iter().map(observe)).await, self.setup.folder.clone());
        let (shared, percent_max) = (self.setup.space.clone(), self.setup.config.get().disk_percent_max);
        let encode = move || {
            let mut report = LoadReport::default();
            report.disk = space(&folder).map(|(bytes, free_bytes)| {
                let (dead_bytes, floor_bytes) = (shared.dead_bytes(), shared.floor_bytes());
                let is_below_floor = shared.is_below_floor(free_bytes);
                let fill = DiskFill { bytes, free_bytes, dead_bytes, floor_bytes, is_below_floor };
                shared.set_free_goal(fill.free_goal(percent_max, shared.has_free_goal()));
                fill.for_replicas(percent_max)
            });
            for shard in shards {
                let shard = shard.ok()?;
                let led = shard.replicas.iter().filter(|replica| replica.is_leader);
                report.led.extend(
                    led.map(|replica| (replica.partition, replica.size_bytes, replica.bytes_written)),
                );
                report.damaged.extend(shard.repair.replicas.iter().map(|replica| replica.partition));
            }
            Some(seal(BALANCER_SCHEMA, &report).into())
        };
        spawn_blocking(encode).await.ok()?
    }
}
