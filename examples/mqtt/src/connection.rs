//! A connection after its CONNACK: the packets of the client, and its publishes on their way to the service.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use highwater::service::Answering;
use highwater::{Error, Result, Session};
use mqtt_proto::QosPid;
use mqtt_proto::v3::{Packet, Publish};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::commands::{Answer, Author, Change, Command, Message};
use crate::deliveries::Deliveries;
use crate::sessions::SessionLink;
use crate::{packets, topics};

/// How many of a client's packets may wait for their commit.
const UNCOMMITTED_MAX: usize = 1024;
/// What such a packet costs beside its topic and payload.
const CALL_BYTES: usize = 256;
/// After the loss of a node, messages with QoS 1 of at most this time come again.
const SAVE_EVERY: Duration = Duration::from_secs(5);

/// A call under way, and the packet that acknowledges it.
struct Uncommitted<'a> {
    answer: Answering<Answer>,
    reply: Option<Packet>,
    _memory: SemaphorePermit<'a>,
}

pub struct Connection<'a> {
    session: Session,
    stored: SessionLink,
    author: Author,
    published: u64,
    deliveries: Deliveries,
    memory: &'a Semaphore,
    uncommitted: VecDeque<Uncommitted<'a>>,
}

impl<'a> Connection<'a> {
    pub fn new(
        session: Session,
        stored: SessionLink,
        author: Author,
        deliveries: Deliveries,
        memory: &'a Semaphore,
    ) -> Self {
        Self { session, stored, author, published: 0, deliveries, memory, uncommitted: VecDeque::new() }
    }

    pub async fn run(&mut self) -> Result<()> {
        let session = self.session.clone();
        let mut save_is_due = pin!(session.sleep(SAVE_EVERY));
        loop {
            let (waiting, is_holding) = (self.uncommitted.len(), self.deliveries.is_holding());
            // The order makes batches: all that has arrived is handled before anything waits for a commit.
            tokio::select! {
                biased;
                frame = session.next_frame(), if waiting < UNCOMMITTED_MAX => {
                    let Some(frame) = frame else { break };
                    match packets::decode(&frame).map_err(Error::other)? {
                        Packet::Disconnect => {
                            self.begin(Change::DiscardWill, 0, None).await?;
                            break;
                        }
                        packet => self.on_packet(packet).await?,
                    }
                }
                outcome = self.deliveries.deliver_next() => outcome?,
                outcome = acknowledge_next(&session, &mut self.uncommitted), if waiting > 0 => outcome?,
                () = async {}, if is_holding => self.deliveries.release_held().await?,
                () = &mut save_is_due, if self.deliveries.is_stored => {
                    self.deliveries.save_in_background();
                    save_is_due.set(session.sleep(SAVE_EVERY));
                }
            }
        }
        // The client may be back at once.
        self.deliveries.save_in_background();
        self.acknowledge_all().await
    }

    async fn on_packet(&mut self, packet: Packet) -> Result<()> {
        match packet {
            Packet::Publish(publish) => self.publish(publish).await?,
            Packet::Pubrel(pid) => {
                self.begin(Change::Release { id: pid.value() }, 0, Some(Packet::Pubcomp(pid))).await?
            }
            Packet::Puback(pid) | Packet::Pubcomp(pid) => self.deliveries.on_complete(pid.value()),
            Packet::Pubrec(pid) => self.deliveries.on_received(pid),
            Packet::Subscribe(subscribe) => {
                let topics = subscribe.topics.iter();
                let granted =
                    Vec::from_iter(topics.map(|(filter, qos)| self.deliveries.subscribe(filter, *qos as u8)));
                self.deliveries.commit_filters().await?;
                packets::send_suback(&self.session, subscribe.pid, &granted);
            }
            Packet::Unsubscribe(unsubscribe) => {
                unsubscribe.topics.iter().for_each(|filter| _ = self.deliveries.unsubscribe(filter));
                self.deliveries.commit_filters().await?;
                packets::send(&self.session, &Packet::Unsuback(unsubscribe.pid));
            }
            Packet::Pingreq => packets::send(&self.session, &Packet::Pingresp),
            other => return Err(Error::other(format!("it has sent an unexpected {:?}", other.get_type()))),
        }
        Ok(())
    }

    async fn publish(&mut self, Publish { retain, qos_pid, topic_name, payload, .. }: Publish) -> Result<()> {
        if !topics::may_publish(&self.session, &topic_name) {
            // MQTT 3.1.1 has no other way to refuse.
            return Err(Error::other(format!("it may not publish to {:?}", &*topic_name)));
        }
        let bytes = topic_name.len() + payload.len();
        let message = Message {
            topic: topic_name.to_string(),
            payload: payload.into(),
            qos: qos_pid.qos() as u8,
            retain,
        };
        if retain {
            // This comes first, so that a new subscriber gets the message in at least one of the two ways.
            let _memory = self.reserve(bytes).await?;
            let command = Command::Retain(self.author.clone(), message.clone());
            self.stored.service.call(&message.topic, &command).await?.check()?;
        }
        let (id, reply) = match qos_pid {
            QosPid::Level0 => (None, None),
            QosPid::Level1(pid) => (None, Some(Packet::Puback(pid))),
            QosPid::Level2(pid) => (Some(pid.value()), Some(Packet::Pubrec(pid))),
        };
        self.session.count("published", 1);
        self.published += 1;
        self.begin(Change::Publish { number: self.published, message, id }, bytes, reply).await
    }

    async fn begin(&mut self, change: Change, bytes: usize, reply: Option<Packet>) -> Result<()> {
        let memory = self.reserve(bytes).await?;
        self.uncommitted.push_back(Uncommitted {
            answer: self.stored.change(change),
            reply,
            _memory: memory,
        });
        Ok(())
    }

    async fn reserve(&mut self, bytes: usize) -> Result<SemaphorePermit<'a>> {
        let bytes = (bytes + CALL_BYTES) as u32;
        if let Ok(permit) = self.memory.try_acquire_many(bytes) {
            return Ok(permit);
        }
        // Connections that kept their memory while they wait for more could wait for each other.
        self.acknowledge_all().await?;
        self.memory.acquire_many(bytes).await.map_err(Error::other)
    }

    async fn acknowledge_all(&mut self) -> Result<()> {
        while !self.uncommitted.is_empty() {
            acknowledge_next(&self.session, &mut self.uncommitted).await?;
        }
        Ok(())
    }
}

async fn acknowledge_next(session: &Session, uncommitted: &mut VecDeque<Uncommitted<'_>>) -> Result<()> {
    (&mut uncommitted[0].answer).await?.check()?;
    if let Some(reply) = uncommitted.pop_front().and_then(|call| call.reply) {
        packets::send(session, &reply);
    }
    Ok(())
}
