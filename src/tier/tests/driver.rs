//! Drives a simulated cluster: clients, faults and restores.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use highwater_metadata::apply::Outcome;
use highwater_metadata::command::{Command, CreateTopic};
use highwater_metadata::topic_config::TopicDefaults;
use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId, PartitionIndex, TopicId};
use highwater_shards::mail::tier::TierJob;
use highwater_shards::mail::{EpochEnd, ReadOut};

use super::bucket::DELAY_MS;
use super::cluster::{Cluster, NODES, Sim};
use super::world::FaultyWorld;
use crate::{Consent, Fault, REQUEST_TIME_MAX, Restore, Safeguards, Settings, Tier};

pub const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(200);

pub struct Driver {
    pub sim: Rc<Sim>,
    pub tiers: BTreeMap<NodeId, Rc<Tier<FaultyWorld>>>,
    pub settings: Settings,
    pub answers: Rc<Cell<u64>>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.sim.executor.kill(None);
    }
}

impl Driver {
    pub fn new(seed: u64) -> Self {
        Self::with(seed, SECOND, 1024)
    }

    pub fn with(seed: u64, interval: Duration, object_bytes: u64) -> Self {
        let defaults = TopicDefaults::default();
        let settings = Settings {
            node: NodeId(0),
            interval,
            object_bytes,
            uploads_max: 3,
            cache_bytes: 256 << 10,
            defaults,
        };
        let mut driver =
            Self { sim: Sim::new(seed), tiers: BTreeMap::new(), settings, answers: Rc::default() };
        driver.found("first");
        driver
    }

    pub fn found(&mut self, id: &str) {
        NODES.into_iter().for_each(|node| self.sim.executor.kill(Some(node)));
        self.sim.cluster().found(id);
        NODES.into_iter().for_each(|node| self.start(node));
    }

    pub fn start(&mut self, node: NodeId) {
        let safeguards = Safeguards {
            is_drill: false,
            delete_delay: Duration::from_millis(DELAY_MS as u64),
            scrub_bytes_per_second: 64 << 20,
        };
        let settings = Settings { node, ..self.settings.clone() };
        let tier = Tier::with_safeguards(FaultyWorld(Rc::clone(&self.sim), node), settings, safeguards);
        self.sim.cluster().nodes.get_mut(&node).unwrap().is_down = false;
        self.sim.executor.spawn(Some(node), Rc::clone(&tier).run());
        self.tiers.insert(node, tier);
    }

    pub fn kill(&mut self, node: NodeId) {
        self.sim.executor.kill(Some(node));
        self.sim.cluster().nodes.get_mut(&node).unwrap().is_down = true;
    }

    pub fn cut_off(&mut self, node: NodeId, is_cut_off: bool) {
        self.sim.cluster().nodes.get_mut(&node).unwrap().is_cut_off = is_cut_off;
    }

    /// Creates a tiered topic, and returns its first partition, which node 1 leads.
    pub fn create(&mut self, name: &str, partitions: usize, settings: &[(&str, &str)]) -> PartitionId {
        let mut config = BTreeMap::from([("remote.storage.enable", "true"), ("retention.ms", "-1")]);
        config.extend(settings.iter().copied());
        let config = config.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        let replicas =
            (0..partitions).map(|at| (0..3).map(|more| NODES[(at + more) % 3]).collect()).collect();
        let mut cluster = self.sim.cluster();
        let id = TopicId(cluster.below(u64::MAX).into());
        let outcome = cluster.apply(Command::CreateTopics(vec![CreateTopic {
            id,
            name: name.into(),
            replicas,
            config,
            automatic: false,
        }]));
        assert!(matches!(&outcome, Outcome::Created(all) if all[0].is_ok()), "{outcome:?}");
        PartitionId { topic: id, index: PartitionIndex(0) }
    }

    /// Lets time pass while each partition gets records in so many percent of the ticks.
    pub fn run(&mut self, time: Duration, load: u64) {
        for _ in 0..time.as_millis() / TICK.as_millis() {
            let mut cluster = self.sim.cluster();
            if !cluster.goes_wrong(50) {
                cluster.run_controller();
            }
            for node in NODES {
                if !(cluster.nodes[&node].is_down
                    || cluster.nodes[&node].is_cut_off
                    || cluster.goes_wrong(30))
                {
                    cluster.show_image(node);
                }
            }
            let partitions = Cluster::partitions(&cluster.image);
            for &partition in &partitions {
                if cluster.below(100) < load {
                    cluster.produce(partition);
                }
                cluster.replicate(partition);
            }
            cluster.check_logs();
            let chosen = partitions.get(cluster.below(partitions.len() as u64) as usize).copied();
            drop(cluster);
            chosen
                .filter(|_| self.sim.cluster().has_faults)
                .into_iter()
                .for_each(|partition| self.ask_anything(partition));
            self.sim.executor.run(TICK);
        }
    }

    fn below(&self, bound: u64) -> u64 {
        self.sim.cluster().below(bound)
    }

    fn ask_anything(&mut self, partition: PartitionId) {
        let node = NODES[self.below(3) as usize];
        let Some(tiered) =
            self.sim.cluster().nodes[&node].view.tiered(partition).filter(|of| of.start < of.end)
        else {
            return;
        };
        let at = tiered.start.plus(self.below(tiered.end.0 - tiered.start.0));
        let job = match self.below(100) {
            0..20 => TierJob::Search {
                at_ms: self.sim.wall_ms() - self.below(60_000) as i64,
                below: tiered.end,
                local: Ok(None),
            },
            20..30 => TierJob::EpochEnd {
                local: EpochEnd { epoch: LeaderEpoch(self.below(12) as u32), end: tiered.end },
            },
            _ => read(at, self.below(2000) as usize),
        };
        self.ask(node, partition, job);
    }

    pub fn ask(&mut self, node: NodeId, partition: PartitionId, job: TierJob) {
        let (sim, tier, answers) =
            (Rc::clone(&self.sim), Rc::clone(&self.tiers[&node]), Rc::clone(&self.answers));
        let mut cluster = self.sim.cluster();
        if let TierJob::Delete { before } = job {
            let key = cluster.key(partition).unwrap();
            let deleted = cluster.deleted.entry(key).or_default();
            *deleted = before.max(*deleted);
        }
        let start = cluster.nodes[&node].view.tiered(partition).unwrap().start;
        self.sim.executor.spawn(Some(node), async move {
            let answer = tier.answer(partition, job.clone()).await;
            answers
                .set(answers.get() + u64::from(sim.cluster().check_answer(partition, start, &job, &answer)));
        });
    }

    pub fn heal(&mut self) {
        let mut cluster = self.sim.cluster();
        (cluster.has_faults, cluster.is_bucket_away, cluster.refuses) = (false, false, None);
        let down = Vec::from_iter(NODES.into_iter().filter(|node| cluster.nodes[node].is_down));
        drop(cluster);
        NODES.into_iter().for_each(|node| self.cut_off(node, false));
        down.into_iter().for_each(|node| self.start(node));
    }

    /// Ends all faults, and checks that everything gets uploaded, can be read, and that the rest gets deleted.
    pub fn finish(&mut self) {
        self.heal();
        for _ in 0..4 {
            self.run(20 * SECOND, 0);
            self.sim.executor.run(REQUEST_TIME_MAX);
        }
        self.run(5 * SECOND, 0);
        self.sim.cluster().check_tidy();
        self.read_all();
        let cluster = self.sim.cluster();
        for partition in Cluster::partitions(&cluster.image) {
            let end =
                cluster.truth[&cluster.key(partition).unwrap()].last().map_or(Offset::ZERO, |last| last.end);
            assert!(cluster.image.tiered(partition).unwrap().end >= end, "uploads have stopped");
        }
        assert_eq!(Vec::from_iter(self.tiers.values().filter_map(|tier| tier.status().problem)), [""; 0]);
    }

    pub fn read_all(&mut self) {
        let image = self.sim.cluster().image.clone();
        for partition in Cluster::partitions(&image) {
            let (tiered, before) = (image.tiered(partition).unwrap(), self.answers.get());
            let offsets = (tiered.start.0..tiered.end.0).step_by(5);
            for at in offsets.clone() {
                self.ask(NODES[0], partition, read(Offset(at), 2000));
                self.sim.executor.run(SECOND / 10);
            }
            self.sim.executor.run(SECOND);
            assert_eq!(self.answers.get() - before, offsets.count() as u64, "the history cannot be read");
        }
    }

    pub fn block_on<T: 'static>(
        &mut self,
        task: impl AsyncFnOnce(Rc<Tier<FaultyWorld>>) -> T + 'static,
    ) -> T {
        let (result, tier) = (Rc::new(Cell::new(None)), Rc::clone(&self.tiers[&NODES[0]]));
        let own = Rc::clone(&result);
        self.sim.executor.spawn(None, async move { own.set(Some(task(tier).await)) });
        loop {
            self.sim.executor.run(TICK);
            if let Some(result) = result.take() {
                return result;
            }
        }
    }

    /// Loses all nodes, and restores a new cluster. Its histories must reach as far as the old ones.
    pub fn restore(&mut self) -> Rc<Restore> {
        NODES.into_iter().for_each(|node| self.kill(node));
        let old = self.sim.cluster().image.clone();
        self.sim.executor.run(REQUEST_TIME_MAX);
        self.heal();
        self.found("second");
        self.run(3 * SECOND, 0);
        let plan = self.restore_with(Consent { accept_loss: true, ..Consent::default() }).unwrap();
        for topic in plan.image.topics() {
            for index in (0..topic.partitions.len() as u32).map(PartitionIndex) {
                let (was, cluster) = (old.tiered(topic.partition_id(index)).unwrap(), self.sim.cluster());
                let own = cluster.image.topic(&topic.name).unwrap().partition_id(index);
                drop(cluster);
                let is = self.history(own);
                assert!(is.end() >= was.end || was.start == was.end, "a restore loses uploads");
                // Of uploads that ran side by side, a later one may have arrived alone.
                let mut gaps = is.spans.iter().filter(|span| crate::chain::is_gap(span));
                assert!(gaps.all(|gap| gap.base >= was.end || gap.end <= was.start), "a restore has a gap");
            }
        }
        plan
    }

    /// Restores the bucket into this cluster.
    pub fn restore_with(&mut self, consent: Consent) -> Result<Rc<Restore>, Fault> {
        let mut plan = self.block_on(async |tier| tier.plan_restore().await)?;
        plan.confirm(consent)?;
        let plan = Rc::new(plan);
        let (first, last) = (Rc::clone(&plan), Rc::clone(&plan));
        self.block_on(async move |tier| tier.await_topics(&first).await)?;
        let mut cluster = self.sim.cluster();
        (cluster.bucket.inherited, cluster.has_gaps) =
            (cluster.bucket.names("").into_iter().collect(), plan.has_losses);
        drop(cluster);
        for topic in plan.image.topics() {
            let settings =
                Vec::from_iter(topic.config.iter().map(|(name, value)| (name.as_str(), value.as_str())));
            let id = self.create(&topic.name, topic.partitions.len(), &settings).topic;
            for index in (0..topic.partitions.len() as u32).map(PartitionIndex) {
                let start = self.history(PartitionId { topic: id, index }).start;
                self.sim.cluster().deleted.insert((topic.name.clone(), index), start);
            }
        }
        self.run(SECOND, 0);
        self.block_on(async move |tier| tier.take_over(&last).await).map(|()| plan)
    }
}

pub fn read(from: Offset, bytes_max: usize) -> TierJob {
    let ends = ReadOut { high_watermark: Offset(u64::MAX), ..ReadOut::default() };
    TierJob::Read { from, bytes_max, first_whole: true, is_committed: true, ends }
}
