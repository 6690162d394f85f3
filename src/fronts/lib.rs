//! The client protocols that a node's shards serve: Kafka, and any custom protocols added by a program that embeds the
//! node. Each protocol has its own addresses, and all protocols see the same partitions.
//!
//! [`Fronts`] runs on each shard's core. It does no I/O and only dispatches calls to the protocols.

pub mod shards;

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use highwater_host::ShardHost;
use highwater_kafka::{Kafka, Session as KafkaSession};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Reply, Request};
use highwater_shards::front::{
    Act, ClientCertificate, Cx, Duplex, DuplexEvent, Front, Throttles, VerifiedCertificate,
};
use highwater_shards::handoff::PackedSession;
use highwater_shards::ids::{ConnId, PartitionId, ShardId, TopicId};
use highwater_shards::mail::{Answer, Token};
use highwater_shards::stats::{FrontStats, LoginStats, ProtocolStats};
use highwater_shards::time::Instant;

/// What a node's shards run beside their partitions and the Kafka protocol.
#[derive(Default)]
#[doc(hidden)]
pub struct ShardExtensions {
    pub protocols: Vec<Protocol>,
    /// Makes the host of services, queues and residents, on each shard's thread.
    pub host: Option<Arc<dyn Fn(ShardId) -> ShardHost + Send + Sync>>,
    pub has_resident: bool,
    /// The names of the services that the host runs.
    pub services: std::collections::BTreeSet<String>,
}

impl ShardExtensions {
    /// Whether none of the program's code may count on partitions staying on their cores.
    pub fn are_movable(&self) -> bool {
        !self.has_resident && self.protocols.iter().all(|protocol| protocol.is_movable)
    }
}

/// A custom wire protocol that an application serves alongside Kafka when it uses Highwater as a library.
#[derive(Clone)]
pub struct Protocol {
    /// The listen address, or `None` for an in-process protocol, whose only client is the embedding program.
    pub address: Option<SocketAddr>,
    make: Arc<dyn Fn(ShardId) -> Box<dyn DynFront> + Send + Sync>,
    /// Whether it is known not to count on partitions staying on their cores.
    is_movable: bool,
}

impl fmt::Debug for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a protocol at {:?}", self.address)
    }
}

impl Protocol {
    /// Creates a protocol that is served at `address`, or only within this process if `address` is `None`. `make`
    /// builds one instance per shard, on the shard's thread.
    pub fn new<F>(address: Option<SocketAddr>, make: impl Fn(ShardId) -> F + Send + Sync + 'static) -> Self
    where
        F: Front<View = Arc<Image>, Request = Request, Reply = Reply>,
    {
        let make = move |shard| {
            Box::new(DynFrontAdapter { front: make(shard), acts: Vec::new() }) as Box<dyn DynFront>
        };
        Self { address, make: Arc::new(make), is_movable: false }
    }

    #[doc(hidden)]
    pub fn movable(self) -> Self {
        Self { is_movable: true, ..self }
    }
}

/// A dyn-compatible version of the `Front` trait, for the custom protocols of a program that embeds the node. Sessions
/// are passed as `dyn Any`, so that protocols with different session types fit in one list.
trait DynFront {
    fn is_raw(&self) -> bool;
    fn has_tls(&self) -> bool;
    fn duplex(&self) -> Option<Duplex>;
    fn on_duplex(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, event: DuplexEvent);
    fn on_knock(&mut self, wake: &mut dyn FnMut(ConnId));
    fn protocols(&self) -> Vec<ProtocolStats>;
    fn on_certified(
        &mut self,
        cx: &mut Cx<'_, Fronts>,
        session: &mut dyn Any,
        certified: &VerifiedCertificate,
    );
    fn on_view(&mut self, now: Instant, view: &Arc<Image>);
    fn on_lease(&mut self, until: Instant);
    fn on_moved(&mut self, partition: PartitionId, from: ShardId, to: ShardId);
    fn open(&mut self, cx: &mut Cx<'_, Fronts>, peer: SocketAddr) -> Box<dyn Any>;
    fn on_frame(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, frame: Bytes);
    fn on_answer(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, token: Token, answer: Answer);
    fn on_reply(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, token: Token, reply: Reply);
    fn on_timeout(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, token: Token);
    fn on_hang_up(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, frames: Vec<Bytes>);
    fn on_closed(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any);
    fn in_flight(&self, session: &dyn Any) -> usize;
}

struct DynFrontAdapter<F: Front> {
    front: F,
    /// The buffer for a session's actions, reused between calls to avoid allocations.
    acts: Vec<Act<F>>,
}

fn session_of<F: Front>(session: &mut dyn Any) -> &mut F::Session {
    session.downcast_mut().expect("a session goes back to the protocol that opened it")
}

impl<F: Front<View = Arc<Image>, Request = Request, Reply = Reply>> DynFront for DynFrontAdapter<F> {
    fn is_raw(&self) -> bool {
        self.front.is_raw(0)
    }

    fn has_tls(&self) -> bool {
        self.front.has_tls(0)
    }

    fn duplex(&self) -> Option<Duplex> {
        self.front.duplex(0)
    }

    fn on_duplex(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, event: DuplexEvent) {
        call(cx, &mut self.acts, |cx| self.front.on_duplex(cx, session_of::<F>(session), event));
    }

    fn on_knock(&mut self, wake: &mut dyn FnMut(ConnId)) {
        self.front.on_knock(wake);
    }

    fn protocols(&self) -> Vec<ProtocolStats> {
        self.front.protocols()
    }

    fn on_certified(
        &mut self,
        cx: &mut Cx<'_, Fronts>,
        session: &mut dyn Any,
        certified: &VerifiedCertificate,
    ) {
        call(cx, &mut self.acts, |cx| self.front.on_certified(cx, session_of::<F>(session), certified));
    }

    fn on_view(&mut self, now: Instant, view: &Arc<Image>) {
        self.front.on_view(now, view);
    }

    fn on_lease(&mut self, until: Instant) {
        self.front.on_lease(until);
    }

    fn on_moved(&mut self, partition: PartitionId, from: ShardId, to: ShardId) {
        self.front.on_moved(partition, from, to);
    }

    fn open(&mut self, cx: &mut Cx<'_, Fronts>, peer: SocketAddr) -> Box<dyn Any> {
        Box::new(call(cx, &mut self.acts, |cx| self.front.open(cx, peer)))
    }

    fn on_frame(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, frame: Bytes) {
        call(cx, &mut self.acts, |cx| self.front.on_frame(cx, session_of::<F>(session), frame));
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, token: Token, answer: Answer) {
        call(cx, &mut self.acts, |cx| self.front.on_answer(cx, session_of::<F>(session), token, answer));
    }

    fn on_reply(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, token: Token, reply: Reply) {
        call(cx, &mut self.acts, |cx| self.front.on_reply(cx, session_of::<F>(session), token, reply));
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, token: Token) {
        call(cx, &mut self.acts, |cx| self.front.on_timeout(cx, session_of::<F>(session), token));
    }

    fn on_hang_up(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any, frames: Vec<Bytes>) {
        call(cx, &mut self.acts, |cx| self.front.on_hang_up(cx, session_of::<F>(session), frames));
    }

    fn on_closed(&mut self, cx: &mut Cx<'_, Fronts>, session: &mut dyn Any) {
        call(cx, &mut self.acts, |cx| self.front.on_closed(cx, session_of::<F>(session)));
    }

    fn in_flight(&self, session: &dyn Any) -> usize {
        self.front
            .in_flight(session.downcast_ref().expect("a session goes back to the protocol that opened it"))
    }
}

/// Runs the callback with `cx` converted to the context type of the protocol handler `F`. Actions that the callback
/// requests are buffered in `acts`, and then moved to `cx`.
fn call<F, T>(cx: &mut Cx<'_, Fronts>, acts: &mut Vec<Act<F>>, call: impl FnOnce(&mut Cx<'_, F>) -> T) -> T
where
    F: Front<View = Arc<Image>, Request = Request>,
{
    let result = call(&mut Cx { now: cx.now, shard: cx.shard, conn: cx.conn, view: cx.view, acts });
    cx.acts.extend(acts.drain(..).map(Act::into_act_of));
    result
}

/// The client protocol handlers of one shard: the Kafka handler, plus any handlers from the program that embeds
/// Highwater.
pub struct Fronts {
    kafka: Kafka,
    kafka_acts: Vec<Act<Kafka>>,
    /// The number of Kafka listeners. They have the lowest listener indexes. The other listeners serve the embedding
    /// program's protocols.
    kafka_listeners: u8,
    /// The protocol handlers from the program that embeds Highwater. The list starts with the handlers that listen on
    /// an address. The handler for in-process clients, if any, is last.
    custom: Vec<Box<dyn DynFront>>,
    /// Index in `custom` of the protocol that serves in-process clients instead of a socket, if there is one.
    in_process_index: Option<usize>,
}

impl fmt::Debug for Fronts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kafka and {} protocols of the program", self.custom.len())
    }
}

impl Fronts {
    /// Creates the protocol handlers for `shard`.
    ///
    /// - `kafka_listeners` is the number of listeners that serve Kafka. These listeners have the lowest indexes.
    /// - `custom` lists the custom protocols of the program that embeds Highwater. The remaining listeners serve these
    ///   protocols, in order.
    pub fn new(kafka: Kafka, kafka_listeners: u8, custom: &[Protocol], shard: ShardId) -> Self {
        let in_process_index = custom.iter().position(|protocol| protocol.address.is_none());
        let custom = custom.iter().map(|protocol| (protocol.make)(shard)).collect();
        Self { kafka, kafka_acts: Vec::new(), kafka_listeners, custom, in_process_index }
    }
}

/// The state of one client connection, for Kafka or for a custom protocol.
#[expect(clippy::large_enum_variant, reason = "most sessions are Kafka's, and a box would cost each request")]
pub enum Session {
    /// The session of a Kafka client.
    Kafka(KafkaSession),
    /// The session of a client that uses a custom protocol. The fields are the protocol's index and the type-erased
    /// session state.
    Own(usize, Box<dyn Any>),
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kafka(session) => session.fmt(f),
            Self::Own(protocol, _) => write!(f, "a session of protocol {protocol}"),
        }
    }
}

impl Front for Fronts {
    type Session = Session;
    type View = Arc<Image>;
    type Request = Request;
    type Reply = Reply;
    const PROTOCOL: &'static str = Kafka::PROTOCOL;

    fn open(&mut self, cx: &mut Cx<'_, Self>, peer: SocketAddr) -> Session {
        if let Some(in_process_index) = self.in_process_index.filter(|_| cx.conn == ConnId::INSIDE) {
            return Session::Own(in_process_index, self.custom[in_process_index].open(cx, peer));
        }
        let listener = cx.conn.listener();
        match listener.checked_sub(self.kafka_listeners).filter(|_| listener != ConnId::NODES) {
            None => Session::Kafka(call(cx, &mut self.kafka_acts, |cx| self.kafka.open(cx, peer))),
            Some(custom) => Session::Own(custom.into(), self.custom[usize::from(custom)].open(cx, peer)),
        }
    }

    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, frame: Bytes) {
        match session {
            Session::Kafka(session) => {
                call(cx, &mut self.kafka_acts, |cx| self.kafka.on_frame(cx, session, frame));
            }
            Session::Own(custom, session) => self.custom[*custom].on_frame(cx, &mut **session, frame),
        }
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, token: Token, answer: Answer) {
        match session {
            Session::Kafka(session) => {
                call(cx, &mut self.kafka_acts, |cx| self.kafka.on_answer(cx, session, token, answer));
            }
            Session::Own(custom, session) => {
                self.custom[*custom].on_answer(cx, &mut **session, token, answer)
            }
        }
    }

    fn on_reply(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, token: Token, reply: Reply) {
        match session {
            Session::Kafka(session) => {
                call(cx, &mut self.kafka_acts, |cx| self.kafka.on_reply(cx, session, token, reply));
            }
            Session::Own(custom, session) => self.custom[*custom].on_reply(cx, &mut **session, token, reply),
        }
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, token: Token) {
        match session {
            Session::Kafka(session) => {
                call(cx, &mut self.kafka_acts, |cx| self.kafka.on_timeout(cx, session, token));
            }
            Session::Own(custom, session) => self.custom[*custom].on_timeout(cx, &mut **session, token),
        }
    }

    fn on_hang_up(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, frames: Vec<Bytes>) {
        match session {
            Session::Kafka(session) => {
                call(cx, &mut self.kafka_acts, |cx| self.kafka.on_hang_up(cx, session, frames));
            }
            Session::Own(custom, session) => self.custom[*custom].on_hang_up(cx, &mut **session, frames),
        }
    }

    fn on_closed(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session) {
        match session {
            Session::Kafka(session) => {
                call(cx, &mut self.kafka_acts, |cx| self.kafka.on_closed(cx, session));
            }
            Session::Own(custom, session) => self.custom[*custom].on_closed(cx, &mut **session),
        }
    }

    fn in_flight(&self, session: &Session) -> usize {
        match session {
            Session::Kafka(session) => self.kafka.in_flight(session),
            Session::Own(custom, session) => self.custom[*custom].in_flight(&**session),
        }
    }

    fn on_moved(&mut self, partition: PartitionId, from: ShardId, to: ShardId) {
        self.custom.iter_mut().for_each(|custom| custom.on_moved(partition, from, to));
    }

    fn duplex(&self, listener: u8) -> Option<Duplex> {
        self.custom.get(usize::from(listener.checked_sub(self.kafka_listeners)?))?.duplex()
    }

    fn on_duplex(&mut self, cx: &mut Cx<'_, Self>, session: &mut Session, event: DuplexEvent) {
        if let Session::Own(custom, session) = session {
            self.custom[*custom].on_duplex(cx, &mut **session, event);
        }
    }

    fn on_knock(&mut self, wake: &mut dyn FnMut(ConnId)) {
        self.custom.iter_mut().for_each(|custom| custom.on_knock(wake));
    }

    fn protocols(&self) -> Vec<ProtocolStats> {
        self.custom.iter().flat_map(|custom| custom.protocols()).collect()
    }

    fn may_move(&self, conn: ConnId, session: &Session) -> bool {
        matches!(session, Session::Kafka(session) if self.kafka.may_move(conn, session))
    }

    fn pack(&mut self, cx: &mut Cx<'_, Self>, session: Session) -> PackedSession {
        let Session::Kafka(session) = session else { unreachable!("only Kafka's sessions may move") };
        call(cx, &mut self.kafka_acts, |cx| self.kafka.pack(cx, session))
    }

    fn unpack(&mut self, cx: &mut Cx<'_, Self>, packed: PackedSession) -> Session {
        Session::Kafka(call(cx, &mut self.kafka_acts, |cx| self.kafka.unpack(cx, packed)))
    }

    fn is_raw(&self, listener: u8) -> bool {
        listener
            .checked_sub(self.kafka_listeners)
            .is_some_and(|custom| self.custom[usize::from(custom)].is_raw())
    }

    fn has_tls(&self, listener: u8) -> bool {
        match listener.checked_sub(self.kafka_listeners) {
            None => self.kafka.has_tls(listener),
            Some(custom) => self.custom[usize::from(custom)].has_tls(),
        }
    }

    fn on_certificate(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Session,
        certificate: &ClientCertificate,
    ) {
        self.on_certified(cx, session, &certificate.clone().into());
    }

    fn on_certified(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut Session,
        certified: &VerifiedCertificate,
    ) {
        match session {
            Session::Kafka(session) => {
                call(cx, &mut self.kafka_acts, |cx| self.kafka.on_certified(cx, session, certified));
            }
            Session::Own(custom, session) => self.custom[*custom].on_certified(cx, &mut **session, certified),
        }
    }

    fn has_inside(&self) -> bool {
        self.in_process_index.is_some()
    }

    fn on_view(&mut self, now: Instant, view: &Self::View) {
        self.kafka.on_view(now, view);
        for custom in &mut self.custom {
            custom.on_view(now, view);
        }
    }

    fn on_lease(&mut self, until: Instant) {
        self.kafka.on_lease(until);
        for custom in &mut self.custom {
            custom.on_lease(until);
        }
    }

    fn local_shard(view: &Self::View, partition: PartitionId) -> Option<ShardId> {
        Kafka::local_shard(view, partition)
    }

    fn timestamp_ahead_ms_max(&self, view: &Self::View, partition: PartitionId) -> i64 {
        self.kafka.timestamp_ahead_ms_max(view, partition)
    }

    fn follows_batch(&self, conn: ConnId, token: Token) -> bool {
        let is_kafka = conn.listener() < self.kafka_listeners || conn.listener() == ConnId::NODES;
        is_kafka && self.kafka.follows_batch(conn, token)
    }

    fn throttles(&self, view: &Self::View) -> Throttles {
        self.kafka.throttles(view)
    }

    fn is_ready(&self, view: &Self::View) -> bool {
        self.kafka.is_ready(view)
    }

    fn topic_name(view: &Self::View, topic: TopicId) -> Option<&str> {
        Kafka::topic_name(view, topic)
    }

    fn ignores_floor(view: &Self::View, topic: TopicId) -> bool {
        Kafka::ignores_floor(view, topic)
    }

    fn stats(&self) -> FrontStats {
        self.kafka.stats()
    }

    fn logins(&self) -> Vec<LoginStats> {
        self.kafka.logins()
    }
}
