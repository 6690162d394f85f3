//! Receives a service's pushes. One task polls for all addresses that a handle has at a partition, and deals them out.

use std::fmt;
use std::marker::PhantomData;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use highwater_services::keys::Key;
use highwater_services::message::Reply;
use highwater_services::pushes::{Address, AddressChange};
use highwater_services::service::Pushing;
use highwater_services::wire::{PushPoll, ServiceRequest, ServiceResponse};
use highwater_shards::mail::{Answer, Op, Token};
use highwater_shards::reactor::outside::Answers;
use tokio::sync::mpsc;

use super::handle::{Answering, CallQueues, ServiceHandle, with_buffer};
use super::senders::{ChannelSlot, PushSender, ReceiverTable, UnreadPushes};
use crate::handle::{Error, ErrorKind, Result, sleep_on};
use crate::handle_env::deleted_service;
use crate::routes::LeaderRoutes;

const UNREAD_BYTES_MAX: usize = 1 << 20;
const RETRY: Duration = Duration::from_millis(20);
/// A leader answers a poll after about a second.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Gets what a service pushes to one [`Address`]. Dropping it closes the address, behind its handle's earlier calls.
#[non_exhaustive]
pub struct PushReceiver<T> {
    channel: ReceiverChannel,
    slot: u64,
    messages: mpsc::UnboundedReceiver<Bytes>,
    unread: Arc<UnreadPushes>,
    push: PhantomData<fn() -> T>,
}

fn weight(message: &Bytes) -> usize {
    size_of::<Bytes>() + message.len()
}

impl<S: Pushing> ServiceHandle<S> {
    /// Opens an address at the partition of `key`, ahead of this handle's later calls. This does not wait.
    ///
    /// # Errors
    /// When there is no such partition, the handle is overloaded, or the user may not write the service's topic.
    pub fn receiver(&self, key: impl Key) -> Result<PushReceiver<S::Push>> {
        if !self.may_write {
            return Err(Error::denied(&self.queues.name));
        }
        if self.queues.env.is_inherited() {
            return Err(Error::stopped());
        }
        PushReceiver::open(&self.queues, key.partition(self.partitions()), S::ADDRESS_TIMEOUT)
    }
}

impl<T: Reply> PushReceiver<T> {
    fn open(queues: &Arc<CallQueues>, partition: u32, timeout: Duration) -> Result<Self> {
        let unknown = || queues.error(partition, ErrorKind::Unknown, "there is no such partition");
        let place = queues.channels.get(partition as usize).ok_or_else(unknown)?;
        let (sender, messages) = mpsc::unbounded_channel();
        let unread = Arc::new(UnreadPushes {
            bytes: 0.into(),
            bytes_max: UNREAD_BYTES_MAX.into(),
            end: OnceLock::new(),
        });

        let mut table = place.lock();
        if table.senders.is_empty() {
            (table.channel, table.next_slot) = (queues.env.random()? as u64, 0);
        }
        let channel = ReceiverChannel { queues: Arc::clone(queues), partition, id: table.channel };
        let (slot, failed_changes) = (table.next_slot, place.failed_changes.load(Ordering::SeqCst));
        let opening = queues.change_address(match queues.origin(&queues.env.image()) {
            Some(origin) => AddressChange::OpenFrom(channel.address(slot), origin),
            None => AddressChange::Open(channel.address(slot)),
        });
        if opening.is_ok() {
            table.next_slot += 1;
            table.senders.insert(slot, PushSender { messages: sender, unread: Arc::clone(&unread) });
        }
        drop(table);
        queues.send_changes(partition);
        let opening = opening?;

        if slot == 0 {
            let poller =
                ChannelPoller { channel: channel.clone(), failed_changes, timeout, end: Error::stopped() };
            queues.env.spawn(poller.run(opening));
        }
        Ok(Self { channel, slot, messages, unread, push: PhantomData })
    }

    /// Returns the address, for a command of the handle that has opened it.
    pub fn address(&self) -> Address {
        self.channel.address(self.slot)
    }

    /// Sets how much may wait unread: 1 MiB by default. A push that finds more than that cuts the receiver off.
    #[must_use]
    pub fn bytes_max(self, bytes: usize) -> Self {
        self.unread.bytes_max.store(bytes, Ordering::Relaxed);
        self
    }

    /// Returns the next push, in any runtime. Dropping the future loses nothing.
    ///
    /// # Errors
    /// When the receiver is cut off, and has returned all that came before. The service hears that its address is dead.
    pub async fn next(&mut self) -> Result<T> {
        if self.channel.queues.env.is_inherited() {
            return Err(Error::stopped());
        }
        let end = || self.unread.end.get().cloned().unwrap_or_else(Error::stopped);
        let message = self.messages.recv().await.ok_or_else(end)?;
        self.unread.bytes.fetch_sub(weight(&message), Ordering::Relaxed);
        let push = with_buffer(|buffer| T::decode(&message, buffer));
        push.ok_or_else(|| self.channel.error(ErrorKind::Invalid, "a push is not of this handle's type"))
    }

    /// Blocks this thread until the next push is there.
    ///
    /// # Errors
    /// As for [`Self::next`].
    pub fn wait(&mut self) -> Result<T> {
        sleep_on(pin!(self.next()))
    }
}

impl<T> Drop for PushReceiver<T> {
    fn drop(&mut self) {
        if !self.channel.queues.env.is_inherited() {
            self.channel.close(self.slot);
        }
    }
}

impl<T> fmt::Debug for PushReceiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the receiver of {:?}", self.channel.address(self.slot))
    }
}

#[derive(Clone)]
struct ReceiverChannel {
    queues: Arc<CallQueues>,
    partition: u32,
    id: u64,
}

impl ReceiverChannel {
    fn address(&self, slot: u64) -> Address {
        Address::new(self.partition, self.id, slot)
    }

    fn error(&self, kind: ErrorKind, why: &str) -> Error {
        self.queues.error(self.partition, kind, why)
    }

    fn place(&self) -> &ChannelSlot {
        &self.queues.channels[self.partition as usize]
    }

    /// Returns `None` once another channel has taken this one's place.
    fn table(&self) -> Option<MutexGuard<'_, ReceiverTable>> {
        Some(self.place().lock()).filter(|table| table.channel == self.id)
    }

    fn close(&self, slot: u64) {
        let Some(mut table) = self.table() else { return };
        // Dropping the sender wakes the receiver, so it outlives the lock.
        let Some(_sender) = table.senders.remove(&slot) else { return };
        // The poller keeps the queues alive, and hears of a failure.
        let _closing = self.queues.change_address(AddressChange::Close(self.address(slot)));
        drop(table);
        self.queues.send_changes(self.partition);
    }

    fn deliver(&self, slot: u64, message: &Bytes) {
        let Some(sender) = self.table().and_then(|table| table.senders.get(&slot).cloned()) else { return };
        let UnreadPushes { bytes, bytes_max, end } = &*sender.unread;
        if bytes.fetch_add(weight(message), Ordering::Relaxed) > bytes_max.load(Ordering::Relaxed) {
            let why = "the receiver is cut off with too much unread; read sooner, or raise `bytes_max`";
            end.get_or_init(|| self.error(ErrorKind::Overloaded, why));
            return self.close(slot);
        }
        // The receiver may just have been dropped.
        let _ = sender.messages.send(message.clone());
    }
}

/// `None` says that the engine has stopped.
type PollAnswer = Option<(Token, Answer)>;

/// Passes answers to a poller, which may have ended.
struct PollAnswers(mpsc::UnboundedSender<PollAnswer>);

impl Answers for PollAnswers {
    fn on_answer(&self, token: Token, answer: Answer) {
        let _ = self.0.send(Some((token, answer)));
    }

    fn on_end(&self) {
        let _ = self.0.send(None);
    }
}

/// Cuts all of its channel's receivers off when it is dropped.
struct ChannelPoller {
    channel: ReceiverChannel,
    failed_changes: u64,
    timeout: Duration,
    end: Error,
}

impl ChannelPoller {
    async fn run(mut self, opening: Answering<u64>) {
        self.end = match opening.await {
            Ok(opened_at) => self.poll_from(opened_at).await,
            Err(error) if error.kind() == ErrorKind::Invalid => {
                let why = format!("cannot open an address, which needs feature level 12: {error}");
                error.reworded(why)
            }
            Err(error) => error,
        };
    }

    /// Returns why the channel has ended.
    async fn poll_from(&self, opened_at: u64) -> Error {
        let (channel, queues) = (&self.channel, &self.channel.queues);
        let (sender, mut answers) = mpsc::unbounded_channel();
        // A poll would hold up the calls on their connection.
        let open =
            |topic: &Arc<_>| LeaderRoutes::new(topic, &queues.env, Arc::new(PollAnswers(sender.clone())));
        let Some(routes) = queues.env.image().topic_by_id(queues.routes.id).map(open) else {
            return deleted_service(&queues.name);
        };
        let (mut poll, mut heard) = (PushPoll { channel: channel.id, opened_at, next: 0 }, queues.env.now());
        let mut token = Token(0);
        loop {
            token.0 += 1;
            let response = match self.ask(&routes, &mut answers, token, poll).await {
                Ok(response) => response,
                Err(error) => return error,
            };
            match response {
                Some(ServiceResponse::Pushes(pushes)) => {
                    // A deposed leader has no pushes either.
                    if pushes.is_empty() {
                        queues.env.mark_metadata_stale();
                    }
                    (poll.next, heard) = (poll.next + pushes.len() as u64, queues.env.now());
                    for push in pushes {
                        push.slots.iter().for_each(|slot| channel.deliver(*slot, &push.message));
                    }
                }
                Some(ServiceResponse::Evicted) => {
                    let why = "the receiver is cut off: its process was silent too long, or the partition has too many \
                               addresses or unconfirmed pushes";
                    return channel.error(ErrorKind::Evicted, why);
                }
                Some(ServiceResponse::Refused(why)) => return channel.error(ErrorKind::Invalid, &why),
                Some(ServiceResponse::Stopped(why)) => return Error::new(ErrorKind::ServiceStopped, why),
                _ if queues.env.now().since(heard) / 2 > self.timeout.max(POLL_TIMEOUT) => {
                    return channel
                        .error(ErrorKind::TimedOut, "the receiver is cut off, because no leader answers");
                }
                _ => {
                    queues.env.mark_metadata_stale();
                    queues.env.sleep(RETRY).await;
                }
            }
        }
    }

    fn check(&self) -> Result<()> {
        let (channel, queues) = (&self.channel, &self.channel.queues);
        if queues.env.has_stopped() {
            return Err(Error::stopped());
        }
        queues.routes.check_topic().map_err(|_| deleted_service(&queues.name))?;
        if channel.place().failed_changes.load(Ordering::SeqCst) != self.failed_changes {
            let why = "the receiver is cut off, because its handle has failed to open or close an address";
            return Err(channel.error(ErrorKind::NotAvailable, why));
        }
        Ok(())
    }

    /// Returns `None` if the leader does not answer, or is replaced meanwhile.
    async fn ask(
        &self,
        routes: &LeaderRoutes,
        answers: &mut mpsc::UnboundedReceiver<PollAnswer>,
        token: Token,
        poll: PushPoll,
    ) -> Result<Option<ServiceResponse>> {
        let ReceiverChannel { queues, partition, .. } = &self.channel;
        let answer = async {
            loop {
                match answers.recv().await.flatten().ok_or_else(Error::stopped)? {
                    (other, _) if other != token => {}
                    (_, Answer::Called(Ok(response))) => {
                        return Ok(Some(ServiceResponse::decode(&response).0));
                    }
                    _ => return Ok::<_, Error>(None),
                }
            }
        };
        let response =
            match routes.submit(*partition, token, Op::Call(ServiceRequest::Poll(poll).encode(&[]))) {
                Ok(true) => queues
                    .env
                    .timeout(POLL_TIMEOUT + 3 * queues.env.slack(), answer)
                    .await
                    .unwrap_or(Ok(None))?,
                _ => None,
            };
        self.check().map(|()| response)
    }
}

impl Drop for ChannelPoller {
    fn drop(&mut self) {
        let senders = self.channel.table().map(|mut table| std::mem::take(&mut table.senders));
        for sender in senders.unwrap_or_default().into_values() {
            sender.unread.end.get_or_init(|| self.end.clone());
        }
    }
}
