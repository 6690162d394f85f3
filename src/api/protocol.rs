//! A network protocol of the program, as one async function for each connection, on the node's cores.
//!
//! Each connection's futures are polled by its shard, when a frame arrives or something wakes them. Nothing is polled by
//! a timer, and a call to a partition of the same core stays on that thread.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use highwater_host::HostMail;
use highwater_services::wire::{Request as ServiceRequest, Response};
use highwater_shards::front::{Certified, CloseReason, Cx, Front};
use highwater_shards::ids::PartitionIndex;
use highwater_shards::mail::{Answer, Op, ReplyTo, Token};
use tokio::sync::oneshot;

use super::host::Hosts;
use super::resident::Waiting;
use super::roads::run_once;
use super::service::{Key, Service, ServiceHandle};
use super::site::Site;
use super::{Calls, ConsumerBuilder, ProducerBuilder, Resident};
use crate::handle::{Error, ErrorKind, Result};
use crate::kafka::security::{Operation, Resource, SecurityConfig};
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::metadata::security::authorizer::Subject;
use crate::metadata::security::login::{LoginCheck, Verdict};

/// A connection is not read from while it has so many tasks.
const TASKS_MAX: usize = 1024;
/// What a subscription reads ahead.
const AHEAD_BYTES: usize = 256 << 10;
const ANONYMOUS: &str = "ANONYMOUS";

/// A protocol that the node's cores serve; see [`Config::protocol`](crate::Config::protocol). Each core has one instance.
///
/// Nothing in it may block, since that would stall the core's partitions. A panic ends the node.
pub trait Protocol: 'static {
    /// Whether frames have no length in front. [`Session::frame`] then yields bytes as they come.
    const IS_RAW: bool = false;
    /// Whether clients must use TLS, with the certificate of the node's Kafka listeners.
    const HAS_TLS: bool = false;

    /// Serves one connection. It is closed when this returns, and the future is dropped when the client has gone.
    fn serve(&self, session: Session) -> impl Future<Output = Result<()>>;
}

type Task = Pin<Box<dyn Future<Output = bool>>>;

/// What the sessions of one protocol on one core share.
pub(super) struct Surroundings {
    pub hosts: Arc<Hosts>,
    pub security: SecurityConfig,
    pub resident: Option<Waiting>,
    /// The protocol's position among those of the node.
    pub index: usize,
}

struct OnCore {
    around: Arc<Surroundings>,
    is_raw: bool,
    /// One handle for each service, so that the calls of all sessions travel together.
    services: RefCell<BTreeMap<String, Box<dyn Any>>>,
}

/// One client's connection. Clones refer to the same one.
#[derive(Clone)]
#[non_exhaustive]
pub struct Session(Rc<Shared>);

struct Shared {
    core: Rc<OnCore>,
    site: Arc<Site>,
    peer: SocketAddr,
    users: RefCell<Vec<String>>,
    frames: RefCell<VecDeque<Bytes>>,
    reader: Cell<Option<Waker>>,
    unsent: RefCell<Vec<u8>>,
    spawned: RefCell<Vec<Task>>,
    logins: RefCell<Vec<(LoginCheck, oneshot::Sender<Verdict>)>>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the session of {}", self.0.peer)
    }
}

impl Session {
    /// Returns the client's address.
    pub fn peer(&self) -> SocketAddr {
        self.0.peer
    }

    /// Returns the next frame, without the four bytes of its length. One task at a time may wait for it.
    pub async fn frame(&self) -> Bytes {
        std::future::poll_fn(|cx| {
            let frame = self.0.frames.borrow_mut().pop_front();
            frame.map(Poll::Ready).unwrap_or_else(|| {
                self.0.reader.set(Some(cx.waker().clone()));
                Poll::Pending
            })
        })
        .await
    }

    /// Sends a frame, as an answer or unasked, from one of this session's tasks. A client that leaves twice
    /// `kafka.unsent_bytes_max` unread is disconnected.
    pub fn send(&self, frame: &[u8]) {
        let mut unsent = self.0.unsent.borrow_mut();
        if !self.0.core.is_raw {
            unsent.extend_from_slice(&(frame.len() as u32).to_be_bytes());
        }
        unsent.extend_from_slice(frame);
    }

    /// Runs a task beside the session's other ones. The connection is closed if it fails.
    pub fn spawn(&self, task: impl Future<Output = Result<()>> + 'static) {
        let peer = self.0.peer;
        self.0.spawned.borrow_mut().push(Box::pin(async move { is_failure(peer, task.await) }));
    }

    /// Checks a password against the node's users. From then on, that user's ACLs apply.
    ///
    /// # Errors
    /// When the user or the password is wrong.
    pub async fn log_in(&self, user: &str, password: &str) -> Result<()> {
        let (done, verdict) = oneshot::channel();
        self.0
            .logins
            .borrow_mut()
            .push((LoginCheck::Password { user: user.into(), password: password.into() }, done));
        match verdict.await {
            Ok(Verdict::Accepted { user, .. }) => {
                self.0.users.replace(vec![user]);
                Ok(())
            }
            Ok(Verdict::Rejected(why)) => Err(Error::new(ErrorKind::Denied, why)),
            _ => Err(Error::new(ErrorKind::NotAvailable, "the node cannot check a password now; try again")),
        }
    }

    /// Returns the user of the login or of the client's certificate, or `ANONYMOUS`.
    pub fn user(&self) -> String {
        self.0.users.borrow()[0].clone()
    }

    /// Passes if the node has no ACLs, or they allow this.
    fn authorize(&self, operation: Operation, topic: &str) -> Result<()> {
        let (security, users) = (&self.0.core.around.security, self.0.users.borrow());
        if !security.acls || users.iter().any(|user| security.superusers.contains(user)) {
            return Ok(());
        }
        let subject = Subject::new(&users[0], self.0.peer.ip(), security.allow_if_no_acl);
        let subject = users[1..].iter().fold(subject, |subject, alias| subject.also_named(alias));
        let is_allowed =
            self.0.site.image().security.acls.allows(&subject, operation, Resource::Topic(topic));
        is_allowed.then_some(()).ok_or_else(|| Error::denied(topic))
    }

    /// Returns a handle for calls and queries, wherever the leaders are.
    ///
    /// # Errors
    /// When there is no such service yet, or the user may not write its topic now.
    pub fn service<S: Service>(&self, name: &str) -> Result<ServiceHandle<S>> {
        self.authorize(Operation::Write, name)?;
        let mut services = self.0.core.services.borrow_mut();
        let known = services.get(name).and_then(|handle| handle.downcast_ref::<ServiceHandle<S>>());
        if let Some(handle) = known.filter(|handle| handle.is_current()) {
            return Ok(handle.clone());
        }
        let handle = ServiceHandle::open(&self.0.site, name)?;
        services.insert(name.to_owned(), Box::new(handle.clone()));
        Ok(handle)
    }

    /// Returns a handle for calls to the node's residents, if they have this type.
    pub fn resident<R: Resident>(&self) -> Option<Calls<R>> {
        Calls::new(&self.0.site, self.0.core.around.resident.as_deref()?)
    }

    /// Returns a builder for a consumer, whose records a task can push to the client.
    ///
    /// # Errors
    /// When the user may not read the topic now.
    pub fn consumer(&self, topic: &str) -> Result<ConsumerBuilder> {
        self.authorize(Operation::Read, topic)
            .map(|()| ConsumerBuilder::new(&self.0.site, topic).ahead_bytes(AHEAD_BYTES))
    }

    /// Returns a builder for a producer.
    ///
    /// # Errors
    /// When the user may not write the topic now.
    pub fn producer(&self, topic: &str) -> Result<ProducerBuilder> {
        self.authorize(Operation::Write, topic)
            .map(|()| ProducerBuilder::new(&self.0.site, topic).buffer_bytes(AHEAD_BYTES))
    }

    /// Returns `HOST:PORT` of this protocol on the node that leads the service's partition of `key`, or `None` if this
    /// node does. A client that goes there saves a hop. All nodes must add their protocols in the same order.
    ///
    /// # Errors
    /// When there is no such service, or the leader does not answer.
    pub async fn leader_address(&self, service: &str, key: impl Key) -> Result<Option<String>> {
        let (site, image) = (&self.0.site, self.0.site.image());
        let topic = image.topic(service).ok_or_else(|| Error::no_topic(service))?;
        let index = key.partition(topic.partitions.len() as u32);
        let unknown = || {
            Error::new(ErrorKind::NotAvailable, format!("no leader of {service}:{index} answers; try again"))
        };
        let leader = topic.partition(PartitionIndex(index)).and_then(|state| image.nodes.get(&state.leader?));
        let Some(leader) = Some(leader.ok_or_else(unknown)?).filter(|leader| leader.id != site.node) else {
            return Ok(None);
        };
        let answer = run_once(site, topic, index, Op::Call(ServiceRequest::Describe.encode(&[]))).await;
        let Answer::Called(Ok(response)) = answer else { return Err(unknown()) };
        let (Response::Status(status), _) = Response::decode(&response) else { return Err(unknown()) };
        let port = *status.ports.get(self.0.core.around.index).ok_or_else(unknown)?;
        Ok(Some(crate::control::forming::show(&crate::metadata::image::Endpoint {
            port,
            ..leader.client.clone()
        })))
    }

    /// Waits, without holding up the core.
    pub async fn sleep(&self, time: Duration) {
        let (done, elapsed) = oneshot::channel::<()>();
        self.0.site.alarm().after(time, move || drop(done));
        // The sender is only ever dropped.
        let _ = elapsed.await;
    }
}

fn is_failure(peer: SocketAddr, outcome: Result<()>) -> bool {
    outcome
        .inspect_err(|error| tracing::debug!("the connection of a client at {peer} is closed: {error}"))
        .is_err()
}

/// Brings a connection's shard to poll its tasks.
struct Bell {
    hosts: Arc<Hosts>,
    session: ReplyTo,
    /// Whether the tasks will be polled anyway.
    is_rung: AtomicBool,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_rung.swap(true, Ordering::SeqCst) {
            self.hosts.post(self.session.shard, HostMail::WakeSession(self.session));
        }
    }
}

pub(super) struct Running {
    session: Session,
    /// A task ends with whether the connection is to be closed.
    tasks: FuturesUnordered<Task>,
    bell: Arc<Bell>,
    verdicts: BTreeMap<Token, oneshot::Sender<Verdict>>,
}

/// Runs a [`Protocol`] on one shard.
pub(super) struct Executor<P> {
    protocol: Rc<P>,
    core: Rc<OnCore>,
}

impl<P: Protocol> Executor<P> {
    pub fn new(protocol: P, around: &Arc<Surroundings>) -> Self {
        let core = OnCore { around: Arc::clone(around), is_raw: P::IS_RAW, services: RefCell::default() };
        Self { protocol: Rc::new(protocol), core: Rc::new(core) }
    }

    fn poll(cx: &mut Cx<'_, Self>, running: &mut Option<Running>) {
        let Some(Running { session: Session(shared), tasks, bell, verdicts }) = running else { return };
        bell.is_rung.store(false, Ordering::SeqCst);
        let waker = Waker::from(Arc::clone(bell));
        let is_over = loop {
            tasks.extend(shared.spawned.take());
            match tasks.poll_next_unpin(&mut Context::from_waker(&waker)) {
                Poll::Ready(Some(false)) => {}
                Poll::Pending if !shared.spawned.borrow().is_empty() => {}
                polled => break polled.is_ready(),
            }
        };
        for (check, done) in shared.logins.take() {
            let token = Token(verdicts.keys().next_back().map_or(0, |last| last.0 + 1));
            verdicts.insert(token, done);
            cx.ask(token, Request::Login(check));
        }
        Some(shared.unsent.take())
            .filter(|bytes| !bytes.is_empty())
            .into_iter()
            .for_each(|bytes| cx.send(vec![bytes.into()]));
        if is_over {
            *running = None;
            cx.close(CloseReason::Superseded);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Tasks that were never run refer to the session.
        self.session.0.spawned.take();
    }
}

impl<P: Protocol> Front for Executor<P> {
    type Session = Option<Running>;
    type View = Arc<Image>;
    type Request = Request;
    type Reply = Reply;

    fn is_raw(&self, _: u8) -> bool {
        P::IS_RAW
    }

    fn has_tls(&self, _: u8) -> bool {
        P::HAS_TLS
    }

    fn pushes(&self, _: u8) -> bool {
        true
    }

    fn open(&mut self, cx: &mut Cx<'_, Self>, peer: SocketAddr) -> Option<Running> {
        let hosts = Arc::clone(&self.core.around.hosts);
        let Some(site) = hosts.site() else {
            cx.close(CloseReason::Stopping);
            return None;
        };
        let (frames, reader, unsent, spawned, logins) = Default::default();
        let (core, site, users) =
            (Rc::clone(&self.core), Arc::clone(site), RefCell::new(vec![ANONYMOUS.into()]));
        let session =
            Session(Rc::new(Shared { core, site, peer, users, frames, reader, unsent, spawned, logins }));
        let (protocol, served) = (Rc::clone(&self.protocol), session.clone());
        let serve: Task = Box::pin(async move { is_failure(peer, protocol.serve(served).await) | true });
        let to = ReplyTo { shard: cx.shard, conn: cx.conn, token: Token(0) };
        let bell = Arc::new(Bell { hosts, session: to, is_rung: AtomicBool::new(false) });
        // The first poll comes after the client's certificate.
        bell.wake_by_ref();
        Some(Running { session, tasks: [serve].into_iter().collect(), bell, verdicts: BTreeMap::new() })
    }

    fn on_certified(&mut self, cx: &mut Cx<'_, Self>, running: &mut Option<Running>, certified: &Certified) {
        let users = self
            .core
            .around
            .security
            .mapping_rules
            .users(&certified.certificate.subject, &certified.java_subject);
        match running {
            Some(running) if !users.is_empty() => drop(running.session.0.users.replace(users)),
            _ => cx.close(CloseReason::Unauthenticated),
        }
    }

    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, running: &mut Option<Running>, frame: Bytes) {
        let Some(Running { session: Session(shared), bell, .. }) = running else { return };
        shared.frames.borrow_mut().push_back(frame);
        if let Some(reader) = shared.reader.take() {
            bell.is_rung.store(true, Ordering::SeqCst);
            reader.wake();
            Self::poll(cx, running);
        }
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, Self>, running: &mut Option<Running>, _: Token, _: Answer) {
        Self::poll(cx, running);
    }

    fn on_reply(&mut self, _: &mut Cx<'_, Self>, running: &mut Option<Running>, token: Token, reply: Reply) {
        let done = running.as_mut().and_then(|running| running.verdicts.remove(&token));
        if let (Some(done), Reply::Login(verdict)) = (done, reply) {
            // The task may have given the login up.
            let _ = done.send(verdict);
        }
    }

    fn on_timeout(&mut self, _: &mut Cx<'_, Self>, _: &mut Option<Running>, _: Token) {}

    fn on_closed(&mut self, _: &mut Cx<'_, Self>, running: &mut Option<Running>) {
        *running = None;
    }

    fn in_flight(&self, running: &Option<Running>) -> usize {
        let is_full = |of: &Running| of.tasks.len() >= TASKS_MAX || !of.session.0.frames.borrow().is_empty();
        if running.as_ref().is_some_and(is_full) { usize::MAX } else { 0 }
    }
}
