//! A client's packets that wait for a commit. They take effect and are acknowledged in their order, many at a time.
//!
//! A message goes through the service, which ignores a replaced connection and a repeat of QoS 2, and then emits it: two
//! commits. On a standalone node a replaced connection hears of that first, so QoS 0 and 1 go straight to the topic.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::SystemTime;

use highwater::api::{Delivery, Producer};
use highwater::service::Answering;
use highwater::{Error, ErrorKind, Result, Session};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::commands::{Answer, Change, Command, Post};
use crate::packets::{SUBACK, UNSUBACK};
use crate::sessions::SessionLink;
use crate::{MESSAGES, records};

/// How many bytes of a core's clients may wait. Its handle of the service refuses calls at 16 MiB.
const CORE_BYTES: usize = 8 << 20;
/// How many packets of one client may wait, and what each costs beside its bytes.
const REQUESTS_MAX: usize = 1024;
const REQUEST_BYTES: usize = 256;
const LARGE_BYTES: usize = 64 << 10;
/// How often a retained message waits for a will that it replaces.
const WILL_CHECKS_MAX: u8 = 20;

/// What the connections of a core share.
pub struct Core {
    memory: Semaphore,
    producer: RefCell<Option<Producer>>,
}

impl Core {
    pub fn new() -> Self {
        Self { memory: Semaphore::new(CORE_BYTES), producer: RefCell::new(None) }
    }

    fn produce(&self, broker: &Session, partition: u32, post: &Post) -> Result<Delivery> {
        let mut known = self.producer.borrow_mut();
        let producer = match &mut *known {
            Some(producer) => producer,
            None => known.insert(broker.producer(MESSAGES)?.buffer_bytes(2 * CORE_BYTES).open()?),
        };
        let mut delivery = records::with_record(&post.message, &post.origin, |record| {
            let enqueued = producer.try_enqueue(record.partition(partition));
            enqueued.map_err(|_| Error::other("the disk is too far behind to take its message"))
        })?;
        // A record that is too large fails at once, and later ones must not go on without it.
        if post.message.payload.len() >= LARGE_BYTES
            && let Poll::Ready(placed) = Pin::new(&mut delivery).poll(&mut Context::from_waker(Waker::noop()))
        {
            placed?;
        }
        Ok(delivery)
    }
}

/// Each part is optional, and begins when the one before it has ended.
#[derive(Default)]
pub struct Request {
    pub call: Option<Answering<Answer>>,
    pub change: Option<Change>,
    pub reply: Vec<u8>,
}

enum Commit {
    Call(Answering<Answer>),
    Record(Delivery),
    Done,
}

pub struct Requests<'a> {
    core: &'a Core,
    broker: Session,
    stored: SessionLink,
    /// Whether the next message may bypass the service. A connection never goes back to that, or it would overtake.
    pub is_direct: bool,
    published: u64,
    will_checks: u8,
    waiting: VecDeque<(Request, SemaphorePermit<'a>)>,
    begun: VecDeque<(Commit, Vec<u8>, SemaphorePermit<'a>)>,
    /// How many of `begun` are records.
    records: usize,
    /// How many replies are still to be sent that change the client's filters.
    pub filter_replies: usize,
}

impl<'a> Requests<'a> {
    pub fn new(core: &'a Core, broker: Session, stored: SessionLink, is_direct: bool) -> Self {
        let (published, will_checks, waiting, begun, records, filter_replies) = Default::default();
        Self {
            core,
            broker,
            stored,
            is_direct,
            published,
            will_checks,
            waiting,
            begun,
            records,
            filter_replies,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.begun.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.waiting.len() + self.begun.len() >= REQUESTS_MAX
    }

    /// Makes a request once the core has memory for its `bytes`.
    pub async fn push(&mut self, bytes: usize, make: impl FnOnce() -> Request) -> Result<()> {
        let bytes = (bytes + REQUEST_BYTES) as u32;
        let memory = match self.core.memory.try_acquire_many(bytes) {
            Ok(memory) => memory,
            Err(_) => {
                // Connections that kept their memory while they wait for more could wait for each other.
                self.finish_all().await?;
                self.core.memory.acquire_many(bytes).await.map_err(Error::other)?
            }
        };
        let request = make();
        self.filter_replies += usize::from(is_about_filters(&request.reply));
        self.waiting.push_back((request, memory));
        Ok(())
    }

    pub async fn finish_all(&mut self) -> Result<()> {
        while !self.is_empty() {
            self.finish_next().await?;
        }
        Ok(())
    }

    /// Acknowledges the oldest request. Giving up the wait loses nothing.
    pub async fn finish_next(&mut self) -> Result<()> {
        poll_fn(|cx| {
            while let Poll::Ready(outcome) = self.poll_begin(cx) {
                match outcome {
                    Ok(()) => {}
                    // The request stays, and fails again when the earlier ones are acknowledged.
                    Err(_) if !self.begun.is_empty() => break,
                    Err(error) => return Poll::Ready(Err(error)),
                }
            }
            match self.begun.front_mut() {
                Some((Commit::Call(call), ..)) => ready!(Pin::new(call).poll(cx))?.check()?,
                Some((Commit::Record(delivery), ..)) => {
                    let placed = ready!(Pin::new(delivery).poll(cx));
                    if placed.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unknown) {
                        // A topic that is made anew takes a new producer.
                        self.core.producer.take();
                    }
                    placed?;
                    self.records -= 1;
                }
                Some((Commit::Done, ..)) => {}
                None => return Poll::Pending,
            }
            let (_, reply, _memory) = self.begun.pop_front().expect("it was just seen");
            self.filter_replies -= usize::from(is_about_filters(&reply));
            if !reply.is_empty() {
                self.broker.send(&reply);
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let Some((request, _)) = self.waiting.front_mut() else { return Poll::Pending };
        while let Some(call) = &mut request.call {
            request.call = match (ready!(Pin::new(call).poll(cx))?, &request.change) {
                (Answer::Busy(_), Some(Change::Post(post))) if self.will_checks < WILL_CHECKS_MAX => {
                    self.will_checks += 1;
                    Some(self.stored.service.call(&post.message.topic, &Command::CheckEmitted))
                }
                (answer, _) => answer.check().map(|()| None)?,
            };
        }
        let mut delivery = None;
        if let Some(Change::Post(post)) = &mut request.change {
            // Only now is the message certain to be later than a will that it replaces.
            post.origin.received_us = now_us();
            self.is_direct &= post.id.is_none();
            if self.is_direct {
                delivery = Some(self.core.produce(&self.broker, self.stored.address.partition(), post)?);
                self.records += 1;
            } else if self.records > 0 {
                return Poll::Pending;
            }
        }
        let (Request { change, reply, .. }, memory) = self.waiting.pop_front().expect("it was just seen");
        let commit = match (delivery, change) {
            (Some(delivery), _) => Commit::Record(delivery),
            (_, Some(Change::Post(post))) => {
                self.published += 1;
                Commit::Call(self.stored.publish(self.published, post))
            }
            (_, Some(change)) => Commit::Call(self.stored.change(change)),
            (_, None) => Commit::Done,
        };
        self.will_checks = 0;
        self.begun.push_back((commit, reply, memory));
        Poll::Ready(Ok(()))
    }
}

fn is_about_filters(reply: &[u8]) -> bool {
    matches!(reply.first(), Some(&(SUBACK | UNSUBACK)))
}

#[expect(clippy::disallowed_methods, reason = "driver: a record's timestamp has only milliseconds")]
fn now_us() -> i64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_micros() as i64)
}
