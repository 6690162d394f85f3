//! A UDP socket that QUIC shares with gossip.
//!
//! The first byte of every QUIC packet has the bit `0x40` set, and the first byte of a gossip datagram never does.
//! Received datagrams are sorted into one bounded queue for each protocol.

#![expect(
    clippy::disallowed_types,
    reason = "driver: quinn wants a socket that is `Sync`; only one thread uses it"
)]

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::net::UdpSocket;

const QUIC_BIT: u8 = 0x40;
/// Maximum number of datagrams in each queue. Further ones are dropped, as the kernel would drop them.
const QUEUED_MAX: usize = 2048;
/// Maximum datagram length of both QUIC and gossip, in bytes.
const DATAGRAM_BYTES_MAX: usize = 1500;
/// Size of the receive buffer. The kernel may merge datagrams up to this size (GRO).
const MERGED_BYTES_MAX: usize = 1 << 16;
/// Maximum number of socket reads before the task yields.
const TURN_READS_MAX: usize = 16;

/// A UDP socket shared by QUIC and gossip. Each protocol has its own receive queue.
#[derive(Debug)]
pub struct SharedSocket {
    socket: UdpSocket,
    state: UdpSocketState,
    received: Mutex<ReceiveQueues>,
    has_offload_failed: AtomicBool,
    /// Passes datagrams to the kernel. Tests replace it to imitate a network device.
    pub(super) send: fn(&Self, &Transmit<'_>) -> io::Result<()>,
}

#[derive(Debug, Default)]
struct ReceiveQueues {
    buffer: Vec<u8>,
    quic: DatagramQueue,
    gossip: DatagramQueue,
}

#[derive(Debug, Default)]
struct DatagramQueue {
    datagrams: VecDeque<(RecvMeta, Vec<u8>)>,
    reader: Option<Waker>,
}

impl DatagramQueue {
    fn push(&mut self, meta: RecvMeta, datagram: &[u8]) {
        if self.datagrams.len() < QUEUED_MAX && datagram.len() <= DATAGRAM_BYTES_MAX {
            self.datagrams.push_back((meta, datagram.to_vec()));
        }
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    fn poll_ready(&mut self, cx: &Context<'_>) -> Poll<()> {
        if !self.datagrams.is_empty() {
            return Poll::Ready(());
        }
        self.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Moves the next datagram into `buffer`. A datagram that does not fit is truncated.
    fn pop(&mut self, buffer: &mut [u8]) -> Option<RecvMeta> {
        let (meta, datagram) = self.datagrams.pop_front()?;
        let len = datagram.len().min(buffer.len());
        buffer[..len].copy_from_slice(&datagram[..len]);
        Some(RecvMeta { len, stride: len, ..meta })
    }
}

impl SharedSocket {
    /// Wraps a bound socket. Other handles to the socket may still send, but must not read. Call this inside a tokio
    /// runtime.
    pub fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Self {
            socket: UdpSocket::from_std(socket)?,
            state,
            received: Mutex::new(ReceiveQueues {
                buffer: vec![0; MERGED_BYTES_MAX],
                ..ReceiveQueues::default()
            }),
            has_offload_failed: AtomicBool::new(false),
            send: Self::send_to_kernel,
        })
    }

    /// Waits until a gossip datagram has arrived.
    pub async fn gossip_readable(&self) {
        std::future::poll_fn(|cx| self.received().gossip.poll_ready(cx)).await;
    }

    /// Moves the next gossip datagram into `buffer`, and returns its length and sender.
    ///
    /// If the queue is empty, this reads the socket directly. After a process stall, datagrams may still wait in the
    /// kernel. The direct read lets the gossip code handle them before it acts on timeouts that expired in the stall.
    pub fn receive_gossip(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        for _ in 0..QUEUED_MAX {
            if let Some(meta) = self.received().gossip.pop(buffer) {
                return Some((meta.len, meta.addr));
            }
            self.read().ok()?;
        }
        None
    }

    /// Receives datagrams, and puts each into the QUIC queue or the gossip queue. Runs until the task is aborted.
    pub(super) async fn run(self: Arc<Self>) {
        while self.socket.readable().await.is_ok() {
            // An error means that nothing is left to read, or concerns an earlier datagram.
            let _ =
                self.socket.try_io(Interest::READABLE, || (0..TURN_READS_MAX).try_for_each(|_| self.read()));
            tokio::task::yield_now().await;
        }
    }

    fn read(&self) -> io::Result<()> {
        let ReceiveQueues { buffer, quic, gossip } = &mut *self.received();
        let mut meta = [RecvMeta::default()];
        self.state.recv((&self.socket).into(), &mut [IoSliceMut::new(buffer)], &mut meta)?;
        let [meta] = meta;
        for datagram in buffer[..meta.len].chunks(meta.stride.max(1)) {
            let queue = if datagram[0] & QUIC_BIT == 0 { &mut *gossip } else { &mut *quic };
            queue.push(meta, datagram);
        }
        Ok(())
    }

    fn received(&self) -> MutexGuard<'_, ReceiveQueues> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn send_to_kernel(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_io(Interest::WRITABLE, || self.state.try_send((&self.socket).into(), transmit))
    }
}

impl AsyncUdpSocket for SharedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable { shared: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Err(error) = (self.send)(self, transmit) else { return Ok(()) };
        if error.kind() == ErrorKind::WouldBlock {
            return Err(error);
        }
        // Some devices reveal only now that they cannot split a buffer into datagrams (GSO).
        if let (Some(size), Some(Errno::IO | Errno::INVAL)) =
            (transmit.segment_size, Errno::from_io_error(&error))
        {
            if !self.has_offload_failed.swap(true, Ordering::Relaxed) {
                tracing::info!("UDP segmentation offload failed ({error}): QUIC continues without it");
            }
            for contents in transmit.contents.chunks(size) {
                self.try_send(&Transmit { contents, segment_size: None, ..*transmit })?;
            }
        }
        // QUIC recovers from any other error as from a lost packet.
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let queue = &mut self.received().quic;
        std::task::ready!(queue.poll_ready(cx));
        metas[0] = queue.pop(&mut buffers[0]).expect("the queue is not empty");
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        if self.has_offload_failed.load(Ordering::Relaxed) { 1 } else { self.state.max_gso_segments() }
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

type WritableFuture = Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>;

/// Lets one connection wait for room in the socket's send buffer.
struct Writable {
    shared: Arc<SharedSocket>,
    waiting: Option<WritableFuture>,
}

impl UdpPoller for Writable {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shared = Arc::clone(&self.shared);
        let waiting =
            self.waiting.get_or_insert_with(|| Box::pin(async move { shared.socket.writable().await }));
        let ready = std::task::ready!(waiting.as_mut().poll(cx));
        self.waiting = None;
        Poll::Ready(ready)
    }
}

impl std::fmt::Debug for Writable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Writable")
    }
}
