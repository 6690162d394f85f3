//! The processes of a run: on each node a program and the hosts' links, and one `Remote`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use highwater::metadata::image::Image;
use highwater_shards::ids::ConnId;
use highwater_shards::mail::{Answer, Token};

use super::Handles;
use super::MEMORY;
use super::network::Network;
use super::process::{NodeEvent, Process, Resources};
use super::program::{Program, STOP_MAX};
use crate::cluster::apps::env::TaskEnv;
use crate::net::ProcessState;

pub struct Programs {
    env: Rc<TaskEnv>,
    pub network: Rc<Network>,
    pub have_quotas: Cell<bool>,
    /// The programs that run, by node.
    running: RefCell<BTreeMap<Option<usize>, Rc<Program>>>,
    /// The hosts' links have a process apart, so that they do not count as the program's.
    of_hosts: RefCell<BTreeMap<usize, Rc<Process>>>,
    stopped: RefCell<Vec<Rc<Process>>>,
}

impl Programs {
    pub fn new(env: &Rc<TaskEnv>) -> Rc<Self> {
        let (have_quotas, running, of_hosts, stopped) = Default::default();
        Rc::new(Self {
            env: Rc::clone(env),
            network: Network::new(env),
            have_quotas,
            running,
            of_hosts,
            stopped,
        })
    }

    /// Starts the program of a node, or without one the `Remote`.
    pub fn start(&self, on: Option<(usize, ProcessState)>) {
        let (process, handles) = Process::start(&self.env, &self.network, on);
        let (is_stopping, accepted) = Default::default();
        let program = Program { env: Rc::clone(&self.env), process, handles, is_stopping, accepted };
        self.running.borrow_mut().insert(program.process.node, Rc::new(program));
    }

    pub fn is_running(&self, program: &Rc<Program>) -> bool {
        self.running.borrow().get(&program.process.node).is_some_and(|running| Rc::ptr_eq(running, program))
    }

    /// Ends a program and starts another in its place, unless it has gone down with its node.
    pub fn restart(&self, program: &Rc<Program>) {
        if !self.is_running(program) {
            return;
        }
        self.stop_engine(&program.process);
        let Some(node) = program.process.node else { return self.start(None) };
        let state = *self.env.net.borrow().node(node);
        self.start(Some((node, state)));
        self.running.borrow()[&Some(node)].process.post(NodeEvent::Image(self.env.image_of(node)));
    }

    /// Returns what opens the links of a node's hosts.
    pub fn start_hosts(&self, node: usize, state: ProcessState) -> Handles {
        let (process, handles) = Process::start(&self.env, &self.network, Some((node, state)));
        self.of_hosts.borrow_mut().insert(node, process);
        handles
    }

    fn post(&self, node: usize, event: impl Fn() -> NodeEvent) {
        self.running.borrow().get(&Some(node)).iter().for_each(|program| program.process.post(event()));
        self.of_hosts.borrow().get(&node).iter().for_each(|process| process.post(event()));
    }

    pub fn on_applied(&self, node: usize, image: &Arc<Image>) {
        self.post(node, || NodeEvent::Image(Arc::clone(image)));
    }

    pub fn on_answer(&self, node: usize, (conn, token): (ConnId, Token), answer: &Answer) {
        self.post(node, || NodeEvent::Answer(conn, token, answer.clone()));
    }

    pub fn on_down(&self, node: usize) {
        self.network.on_down(node);
        self.of_hosts.borrow_mut().remove(&node).iter().for_each(|process| process.kill());
        let Some(program) = self.running.borrow_mut().remove(&Some(node)) else { return };
        if !self.env.chance(400) {
            return program.process.kill();
        }
        self.env.counts().programs_stopped += 1;
        self.stop_engine(&program.process);
    }

    /// Stops the engine of a process, which dies a little later.
    fn stop_engine(&self, process: &Rc<Process>) {
        let (env, process) = (Rc::clone(&self.env), Rc::clone(process));
        process.stop();
        self.stopped.borrow_mut().push(Rc::clone(&process));
        self.env.spawn(None, async move {
            env.sleep(5 * STOP_MAX).await;
            process.kill();
        });
    }

    /// Ends all processes, whose handles refer to them.
    pub fn clear(&self) {
        let programs = self.running.take().into_values().map(|program| Rc::clone(&program.process));
        programs
            .chain(self.of_hosts.take().into_values())
            .chain(self.stopped.take())
            .for_each(|process| process.kill());
        self.network.clear();
    }

    /// Returns the programs whose engines have started.
    pub fn all(&self) -> Vec<Rc<Program>> {
        let has_started = |program: &&Rc<Program>| {
            program.process.node.is_none() || !program.handles.image().nodes.is_empty()
        };
        self.running.borrow().values().filter(has_started).cloned().collect()
    }

    pub fn remote(&self) -> Rc<Program> {
        Rc::clone(&self.running.borrow()[&None])
    }

    /// Runs a client in one program after another, for as long as `is_needed` holds.
    pub async fn keep_running<F: Future<Output = ()> + 'static>(
        &self,
        is_needed: impl Fn() -> bool,
        client: impl Fn(Rc<Program>) -> F,
    ) {
        while is_needed() {
            let program = if self.env.chance(200) { self.remote() } else { self.env.pick(&self.all()) };
            program.run(client(Rc::clone(&program))).await;
            self.env.rest(1..100).await;
        }
    }

    /// Checks that dropped handles leave nothing behind. A `Remote` keeps what refreshes its metadata.
    pub async fn check_released(&self) {
        let until = self.env.now() + 40 * STOP_MAX;
        for program in self.all() {
            let is_released = || {
                let Resources { timers, tasks, connections, visitors } = program.process.resources();
                let most = if program.process.node.is_some() { 0 } else { 2 + self.env.config.nodes };
                timers.max(tasks).max(connections) <= most && visitors == 0
            };
            while !is_released() && self.env.now() < until {
                self.env.rest(50..100).await;
            }
            let what =
                || format!("{program} has dropped its handles, and holds {:?}", program.process.resources());
            self.env.check(is_released(), MEMORY, what);
        }
    }
}
