//! A connection after its CONNACK: the packets of the client.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use highwater::service::{Answering, PushReceiver};
use highwater::{Error, Result, Session};

use crate::commands::{Answer, Author, Change, Command, Message, Origin, Post};
use crate::deliveries::Deliveries;
use crate::packets::{self, PINGRESP, PUBACK, PUBCOMP, PUBREC, Packet, SUBACK, UNSUBACK, ack};
use crate::requests::{Request, Requests};
use crate::sessions::SessionLink;
use crate::topics;

/// After the loss of a node, messages with QoS 0 and 1 of at most this time come again.
const SAVE_EVERY: Duration = Duration::from_secs(5);
/// A connection that is being replaced ends once its client has been quiet for this long, twice.
const QUIET: Duration = Duration::from_millis(20);

pub struct Connection<'a> {
    pub session: Session,
    pub stored: SessionLink,
    pub author: Author,
    pub is_bridge: bool,
    pub has_will: bool,
    /// The ids of messages with QoS 2 that the client has not released yet.
    pub unreleased: BTreeSet<u16>,
    pub requests: Requests<'a>,
    pub deliveries: Deliveries,
}

impl Connection<'_> {
    pub async fn run(&mut self, takeover: &mut PushReceiver<()>) -> Result<()> {
        let session = self.session.clone();
        let (mut save_is_due, mut replaced) = (pin!(session.sleep(SAVE_EVERY)), pin!(takeover.next()));
        loop {
            let may_deliver = self.requests.filter_replies == 0;
            // The order makes batches: all that has arrived is handled before anything waits for a commit.
            tokio::select! {
                biased;
                frame = session.next_frame(), if !self.requests.is_full() => {
                    if !self.on_frame(frame.as_deref()).await? {
                        return Ok(());
                    }
                }
                outcome = self.requests.finish_next(), if !self.requests.is_empty() => outcome?,
                _ = &mut replaced => return self.hand_over().await,
                outcome = self.deliveries.deliver_next(), if may_deliver => outcome?,
                () = async {}, if self.deliveries.is_holding() => self.deliveries.release_held().await?,
                () = &mut save_is_due, if self.deliveries.is_stored => {
                    drop(self.deliveries.save_if_moved());
                    save_is_due.set(session.sleep(SAVE_EVERY));
                }
            }
        }
    }

    /// Returns once all is committed, since the node may be about to stop. A malformed packet does not undo earlier ones.
    pub async fn finish(&mut self) -> Result<()> {
        self.requests.finish_all().await?;
        for call in self.last_calls() {
            call.await?;
        }
        Ok(())
    }

    fn last_calls(&mut self) -> impl Iterator<Item = Answering<Answer>> + use<> {
        let has_will = std::mem::take(&mut self.has_will) && self.stored.version > 1;
        let saved = self.deliveries.save_if_moved();
        saved.into_iter().chain(has_will.then(|| self.stored.change(Change::PublishWill)))
    }

    /// The client has connected again. What it has sent here before, such as acknowledgements and DISCONNECT, still counts.
    async fn hand_over(&mut self) -> Result<()> {
        self.requests.is_direct = false;
        let (session, mut quiet) = (self.session.clone(), 0);
        let mut has_left = false;
        while quiet < 2 && !has_left {
            tokio::select! {
                biased;
                frame = session.next_frame(), if !self.requests.is_full() => {
                    (quiet, has_left) = (0, !self.on_frame(frame.as_deref()).await?);
                }
                outcome = self.requests.finish_next(), if !self.requests.is_empty() => outcome?,
                () = session.sleep(QUIET), if self.requests.is_empty() => quiet += 1,
            }
        }
        self.requests.finish_all().await?;
        if !has_left {
            session.log_refusal(format_args!(
                "a new connection has taken its client id {:?}",
                self.author.client
            ));
        }
        if !session.has_room() {
            session.disconnect();
        }
        Ok(())
    }

    /// Returns whether more can come.
    async fn on_frame(&mut self, frame: Option<&[u8]>) -> Result<bool> {
        let Some(frame) = frame else { return Ok(false) };
        let mut request = Request::default();
        match packets::decode(frame)? {
            Packet::Publish(message, id) => return self.publish(message, id).await.map(|()| true),
            Packet::Pubrel(id) => {
                self.unreleased.remove(&id);
                (request.change, request.reply) = (Some(Change::Release { id }), ack(PUBCOMP, id, &[]));
            }
            Packet::Subscribe(id, filters) => {
                let granted;
                (granted, request.call) = self.deliveries.subscribe(&filters);
                self.deliveries.look_up_retained().await?;
                request.reply = ack(SUBACK, id, &granted);
            }
            Packet::Unsubscribe(id, filters) => {
                (request.call, request.reply) =
                    (self.deliveries.unsubscribe(&filters), ack(UNSUBACK, id, &[]));
            }
            Packet::Disconnect => {
                request.change = self.has_will.then_some(Change::DiscardWill);
                self.requests.push(0, || request).await?;
                self.requests.finish_all().await?;
                self.has_will = false;
                return Ok(false);
            }
            Packet::Puback(id) => self.deliveries.on_complete(id, 1),
            Packet::Pubrec(id) => self.deliveries.on_received(id),
            Packet::Pubcomp(id) => self.deliveries.on_complete(id, 2),
            Packet::Pingreq => self.session.send(&PINGRESP),
            Packet::Connect(_) | Packet::OtherLevel(_) => {
                return Err(Error::other("it has sent a second CONNECT"));
            }
        }
        if !request.reply.is_empty() {
            self.requests.push(frame.len(), || request).await?;
        }
        Ok(true)
    }

    async fn publish(&mut self, message: Message, id: u16) -> Result<()> {
        if !topics::may_publish(&self.session, &message.topic) {
            // MQTT 3.1.1 has no other way to refuse.
            return Err(Error::other(format!("it may not publish to {:?}", message.topic)));
        }
        self.session.count("published", 1);
        let reply = if message.qos == 0 {
            Vec::new()
        } else {
            ack([PUBACK, PUBREC][usize::from(message.qos == 2)], id, &[])
        };
        let id = (message.qos == 2).then_some(id);
        if id.is_some_and(|id| !self.unreleased.insert(id)) {
            return self.requests.push(0, || Request { reply, ..Request::default() }).await;
        }
        let origin = Origin { received_us: 0, bridge: self.is_bridge.then(|| self.author.client.clone()) };
        let bytes = message.topic.len() + message.payload.len();
        let make = || {
            // Retaining comes first, so that a new subscriber gets the message in at least one of the two ways.
            let retain = || Command::Retain(self.author.clone(), message.clone());
            let call = message.retain.then(|| self.stored.service.call(&message.topic, &retain()));
            Request {
                call,
                change: Some(Change::Post(Box::new(Post { number: 0, message, id, origin }))),
                reply,
            }
        };
        self.requests.push(bytes, make).await
    }
}

/// The engine drops the task when it ends the connection, for instance at its keep-alive.
impl Drop for Connection<'_> {
    fn drop(&mut self) {
        drop(self.last_calls());
    }
}
