//! The connections from handles to the shards' Kafka fronts. Like TCP, they keep bytes in order and outlast a cut path.
//!
//! A node that goes down either resets its connections, or is silent until it is up again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, Bytes, BytesMut};
use highwater::api::world::Wire;
use highwater::error::{ExitStatus, Failure};
use highwater::kafka::api::ApiKey;
use highwater_shards::front::CloseReason;
use highwater_shards::ids::{ConnId, ShardId};
use highwater_shards::shard::ClientInput;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::local::Local;
use crate::buffers::take_frame;
use crate::cluster::apps::env::{MS, TaskEnv};
use crate::front::KAFKA_LISTENER;
use crate::net::node_id;
use crate::plane::KafkaOutput;
use crate::world::Intervention;

pub struct Network {
    env: Rc<TaskEnv>,
    /// The connections that their shards take for open.
    served: RefCell<BTreeMap<ConnId, Rc<Connection>>>,
    /// Whether each node was silent when it went down last.
    is_silent: RefCell<Vec<bool>>,
    /// Whether every node that goes down is silent.
    pub silences: Cell<bool>,
}

/// `None` in a channel stands for the end of the stream.
pub struct Connection {
    network: Rc<Network>,
    id: ConnId,
    /// The node of the handles, unless they are a `Remote`'s.
    from: Option<usize>,
    to: usize,
    incarnation: u32,
    shard: ShardId,
    requests: UnboundedSender<Option<Bytes>>,
    responses: UnboundedSender<Option<Bytes>>,
    is_receiving: Cell<bool>,
    /// The bytes that are written and have not reached the shard, and those that have arrived and are not read.
    unsent_bytes: Cell<usize>,
    unread: RefCell<BytesMut>,
    has_ended: Cell<bool>,
    /// Whether a read or a write may succeed that has failed before, and who waits for that.
    is_ready: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

pub fn unreachable(why: impl Into<String>) -> Failure {
    Failure::new(ExitStatus::Unreachable, why)
}

impl Network {
    pub fn new(env: &Rc<TaskEnv>) -> Rc<Self> {
        let (served, silences) = Default::default();
        Rc::new(Self {
            env: Rc::clone(env),
            served,
            is_silent: vec![false; env.config.nodes].into(),
            silences,
        })
    }

    /// Carries a packet one way. `None` stands for a `Remote`, which no cut affects.
    async fn carry(&self, from: Option<usize>, to: Option<usize>) {
        let env = &self.env;
        if env.config.apps.late_messages && from != to && env.strikes(4) {
            env.rest(0..2500).await;
        }
        env.sleep(env.latency(from, to)).await;
        while from != to && from.zip(to).is_some_and(|(from, to)| !env.net.borrow().is_open(from, to)) {
            env.rest(5..30).await;
        }
    }

    async fn wait_while_silent(&self, node: usize) {
        while !self.env.is_up(node) && self.is_silent.borrow()[node] {
            self.env.rest(20..100).await;
        }
    }

    pub async fn connect(self: &Rc<Self>, from: Option<usize>, to: usize) -> Result<Rc<Connection>, Failure> {
        let env = &self.env;
        self.carry(from, Some(to)).await;
        self.wait_while_silent(to).await;
        // A node has to answer ApiVersions.
        let pause = env.net.borrow().pause_left(to, env.now());
        env.sleep(pause).await;
        self.carry(Some(to), from).await;
        if !env.is_up(to) || env.image_of(to).nodes.is_empty() {
            return Err(unreachable(format!("node {} refuses the connection", node_id(to))));
        }
        let listener = if from.is_some() { ConnId::NODES } else { KAFKA_LISTENER };
        let id = ConnId(u64::from(listener) << ConnId::LISTENER_SHIFT | env.executor.number());
        let ((requests, to_shard), (responses, to_client)) = (unbounded_channel(), unbounded_channel());
        let (unsent_bytes, unread, has_ended, is_ready, waker) = Default::default();
        let connection = Rc::new(Connection {
            network: Rc::clone(self),
            id,
            from,
            to,
            incarnation: env.net.borrow().node(to).incarnation,
            shard: ShardId(env.below(env.config.shards[to].into()) as u16),
            requests,
            responses,
            is_receiving: true.into(),
            unsent_bytes,
            unread,
            has_ended,
            is_ready,
            waker,
        });
        env.tell(|| {
            format!("connection {} leads from {:?} to node {}", id.0, from.map(node_id), node_id(to))
        });
        self.served.borrow_mut().insert(id, Rc::clone(&connection));
        connection
            .tell_shard(ClientInput::Opened { conn: id, peer: SocketAddr::from((Ipv4Addr::LOCALHOST, 1)) });
        env.spawn(None, Rc::clone(&connection).carry_requests(to_shard));
        env.spawn(None, Rc::clone(&connection).carry_responses(to_client));
        Ok(connection)
    }

    pub fn on_output(&self, conn: ConnId, output: KafkaOutput) {
        let Some(connection) = self.served.borrow().get(&conn).cloned() else { return };
        self.env.has_work.set(true);
        match output {
            KafkaOutput::Send(parts) => _ = connection.responses.send(Some(parts.concat().into())),
            KafkaOutput::Receive(is_on) => connection.is_receiving.set(is_on),
            KafkaOutput::Close(reason) => connection.close(reason),
        }
    }

    pub fn on_down(&self, node: usize) {
        let is_silent = self.silences.get() || self.env.chance(500);
        self.is_silent.borrow_mut()[node] = is_silent;
        self.served.borrow_mut().retain(|_, connection| {
            if connection.to == node && !is_silent {
                _ = connection.responses.send(None);
            }
            connection.to != node
        });
    }

    /// Connections refer to their network.
    pub fn clear(&self) {
        self.served.take();
    }
}

impl Connection {
    fn is_served(&self) -> bool {
        self.network.served.borrow().contains_key(&self.id)
    }

    fn tell_shard(&self, input: ClientInput) {
        if self.is_served() {
            self.network.env.intervene(Intervention::Kafka(self.to, self.incarnation, self.shard, input));
        }
    }

    /// Closes the shard's end. What it has sent still arrives.
    fn close(&self, reason: CloseReason) {
        self.tell_shard(ClientInput::Closed { conn: self.id, reason });
        self.network.served.borrow_mut().remove(&self.id);
        _ = self.responses.send(None);
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.get()
    }

    /// Ends the client's stream at once. Its requests may still reach the shard.
    pub fn reset(&self) {
        self.has_ended.set(true);
        _ = self.requests.send(None);
        self.network.env.has_work.set(true);
        self.wake();
    }

    fn wake(&self) {
        self.is_ready.set(true);
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    async fn carry_requests(self: Rc<Self>, mut written: UnboundedReceiver<Option<Bytes>>) {
        let (network, env) = (&self.network, &self.network.env);
        let (mut pieces, mut arrived) = (Vec::new(), BytesMut::new());
        while written.recv_many(&mut pieces, usize::MAX).await > 0 {
            if env.config.features.disconnects && env.strikes(3) {
                self.reset();
            }
            network.carry(self.from, Some(self.to)).await;
            while self.is_served() && !self.is_receiving.get() {
                env.sleep(if env.has_faults.get() { 2 * MS } else { MS / 2 }).await;
            }
            if !self.is_served() {
                network.wait_while_silent(self.to).await;
                break;
            }
            for piece in pieces.drain(..) {
                let Some(piece) = piece else { return self.close(CloseReason::Peer) };
                if self.unsent_bytes.replace(self.unsent_bytes.get() - piece.len()) >= env.config.socket_bytes
                {
                    self.wake();
                }
                arrived.extend_from_slice(&piece);
                while let Some(frame) = take_frame(&mut arrived) {
                    self.tell_shard(ClientInput::Frame { conn: self.id, frame });
                }
            }
        }
        self.close(CloseReason::Peer);
    }

    async fn carry_responses(self: Rc<Self>, mut sent: UnboundedReceiver<Option<Bytes>>) {
        let mut pieces = Vec::new();
        while sent.recv_many(&mut pieces, usize::MAX).await > 0 {
            let bytes = pieces.iter().flatten().map(Bytes::len).sum();
            self.tell_shard(ClientInput::Sent { conn: self.id, bytes });
            self.network.carry(Some(self.to), self.from).await;
            for piece in pieces.drain(..) {
                let Some(piece) = piece else { return self.reset() };
                if !self.has_ended.get() {
                    self.unread.borrow_mut().extend_from_slice(&piece);
                    self.wake();
                }
            }
        }
    }
}

/// The handles' end of a connection.
pub struct SimSocket(pub Local<Connection>);

impl Drop for SimSocket {
    fn drop(&mut self) {
        self.0.get().reset();
    }
}

impl Read for SimSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let connection = self.0.get();
        let mut unread = connection.unread.borrow_mut();
        if unread.is_empty() && !connection.has_ended.get() {
            return Err(ErrorKind::WouldBlock.into());
        }
        let len = buffer.len().min(unread.len()).min(connection.network.env.config.socket_bytes);
        unread.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

impl Write for SimSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let connection = self.0.get();
        let (env, unsent) = (&connection.network.env, connection.unsent_bytes.get());
        if connection.has_ended.get() {
            return Err(ErrorKind::BrokenPipe.into());
        }
        if unsent >= env.config.socket_bytes {
            return Err(ErrorKind::WouldBlock.into());
        }
        let len = bytes.len().min(env.config.socket_bytes - unsent);
        connection.unsent_bytes.set(unsent + len);
        _ = connection.requests.send(Some(Bytes::copy_from_slice(&bytes[..len])));
        env.has_work.set(true);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Wire for SimSocket {
    fn version(&self, api: ApiKey, version_min: i16) -> Result<i16, Failure> {
        assert!(version_min <= api.version_max(), "handles need no more than nodes of their release have");
        Ok(api.version_max())
    }

    fn poll_ready(&mut self, cx: &mut Context<'_>, _: bool) -> Poll<io::Result<()>> {
        let connection = self.0.get();
        if connection.is_ready.take() {
            return Poll::Ready(Ok(()));
        }
        connection.waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }

    fn is_expiring(&self) -> bool {
        false
    }

    fn explain(&self, error: &io::Error) -> String {
        format!("the connection to node {} has failed: {error}", node_id(self.0.get().to))
    }
}
