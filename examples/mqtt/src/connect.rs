//! The protocol, and a connection up to its CONNACK.

use std::time::Duration;

use highwater::api::{Operation, ProtocolLimits, Resource};
use highwater::service::{Address, ServiceHandle, partition};
use highwater::{Error, ErrorKind, Protocol, Result, Session};

use crate::commands::{Answer, Author, Change, Claim, Command, Joined, Message};
use crate::connection::Connection;
use crate::deliveries::Deliveries;
use crate::packets::{self, Connect, ConnectCode, Packet, connack};
use crate::requests::{Core, Requests};
use crate::sessions::{SessionLink, Sessions};
use crate::topics::{NAME_BYTES_MAX, acl_name, may_publish};
use crate::{MESSAGES, PACKET_BYTES_MAX, SESSIONS};

const CONNECT_MAX: Duration = Duration::from_secs(10);
/// How often a connection asks for a session that an earlier one still has: while that commits nothing, and in all.
const ASK_EVERY: Duration = Duration::from_millis(20);
const IDLE_ASKS_MAX: u32 = 50;
const ASKS_MAX: u32 = 500;

pub struct Mqtt<const TLS: bool>(Core);

impl<const TLS: bool> Mqtt<TLS> {
    pub fn new() -> Self {
        Self(Core::new())
    }
}

impl<const TLS: bool> Protocol for Mqtt<TLS> {
    const IS_RAW: bool = true;
    const HAS_TLS: bool = TLS;
    const LABEL: &'static str = "mqtt";

    fn frame_len(bytes: &[u8]) -> Result<Option<usize>> {
        Ok(packets::lengths(bytes)?.map(|(header, body)| header + body))
    }

    fn connection_limits(&self) -> ProtocolLimits {
        // Each client chooses its own keep-alive. What it has sent before it hangs up outlasts a change of leaders.
        ProtocolLimits::default()
            .frame_bytes(PACKET_BYTES_MAX)
            .idle(Duration::MAX)
            .linger(Duration::from_secs(60))
            .farewell(Duration::from_secs(3))
    }

    async fn serve(&self, session: Session) -> Result<()> {
        session.keep_alive(Some(CONNECT_MAX));
        let Some(frame) = session.next_frame().await else { return Ok(()) };
        session.keep_alive(None);
        let refuse = |code, why: Error| {
            session.send(&connack(false, code));
            why
        };
        let connect = match packets::decode(&frame)? {
            Packet::Connect(connect) => connect,
            Packet::OtherLevel(level) => {
                let why = format!(
                    "it asks for protocol level {level}; set it to MQTT version 3.1.1, which is level 4"
                );
                return Err(refuse(ConnectCode::UnacceptableLevel, Error::other(why)));
            }
            _ => return Err(Error::other("its first packet is no CONNECT")),
        };
        admit(&session, &connect).await.map_err(|(code, why)| refuse(code, why))?;
        let Connect { client, is_clean, is_bridge, keep_alive_s, will, .. } = connect;
        let named = Some(client.to_owned()).filter(|id| !id.is_empty());
        drop(frame);

        // Users have rights on MQTT topics, and none on the topic and the service that hold them all.
        let broker = session.privileged();
        broker.await_topic(MESSAGES).await?;
        broker.await_topic(SESSIONS).await?;
        let (service, subscription) =
            (broker.service::<Sessions>(SESSIONS)?, broker.subscribe(MESSAGES).await?);
        let mut takeover = service.receiver(named.clone().unwrap_or_else(|| session.peer().to_string()))?;
        let address = takeover.address();
        let client = named.unwrap_or_else(|| format!("\0{address:?}"));

        let unavailable = |why| refuse(ConnectCode::ServerUnavailable, why);
        let joined = join(&session, &service, address, &client, is_clean, &will).await;
        let (version, Joined { resumed, unreleased, is_emitting }) = joined.map_err(unavailable)?;
        let (was_present, epoch) = (resumed.was_present, resumed.epoch);
        let stored = SessionLink { service, address, version };
        let bridge = is_bridge.then(|| client.clone());
        let deliveries =
            Deliveries::new(session.clone(), stored.clone(), subscription, resumed, is_clean, bridge);
        let deliveries =
            deliveries.map_err(unavailable).inspect_err(|_| drop(stored.change(Change::DiscardWill)))?;
        let mut connection = Connection {
            deliveries,
            requests: Requests::new(&self.0, broker, stored.clone(), session.is_standalone() && !is_emitting),
            session: session.clone(),
            stored,
            author: Author { client, epoch },
            is_bridge,
            has_will: will.is_some(),
            unreleased,
        };
        drop(will);
        session.send(&connack(was_present, ConnectCode::Accepted));
        session.keep_alive((keep_alive_s > 0).then(|| Duration::from_millis(1500) * keep_alive_s.into()));
        let outcome = connection.run(&mut takeover).await;
        outcome.and(connection.finish().await)
    }
}

async fn admit(session: &Session, connect: &Connect<'_>) -> Result<(), (ConnectCode, Error)> {
    let id = connect.client;
    if id.len() > NAME_BYTES_MAX || (id.is_empty() && !connect.is_clean) {
        let why = Error::other("its client id is over 8 KiB, or empty without a clean session");
        return Err((ConnectCode::IdentifierRejected, why));
    }
    if let Some(user) = connect.user {
        let is_no_text = |_| (ConnectCode::BadUserOrPassword, Error::other("its password is no UTF-8"));
        let login = session.log_in(user, str::from_utf8(connect.password).map_err(is_no_text)?).await;
        login.map_err(|error| match error.kind() {
            ErrorKind::Denied => (ConnectCode::BadUserOrPassword, error),
            _ => (ConnectCode::ServerUnavailable, error),
        })?;
    }
    let denied = |what| {
        Err((ConnectCode::NotAuthorized, Error::other(format!("{:?} may not {what}", session.user()))))
    };
    // Like a consumer group, a session holds positions that not everybody may take over.
    if !session.is_allowed(Operation::Read, Resource::Group(&acl_name(id))) {
        return denied(format!("connect as {id:?}"));
    }
    match &connect.will {
        Some(will) if !may_publish(session, &will.topic) => {
            denied(format!("leave a will for {:?}", will.topic))
        }
        _ => Ok(()),
    }
}

/// Gets the client's session, and the version of its partition. An earlier connection has time to hand it over, and is
/// replaced by force if its node does not answer.
async fn join(
    session: &Session,
    service: &ServiceHandle<Sessions>,
    address: Address,
    client: &str,
    is_clean: bool,
    will: &Option<Message>,
) -> Result<(u32, Joined)> {
    let home = partition(address.partition());
    let (mut asks, mut idle_asks, mut progress) = (0, 0, 0);
    loop {
        let claim = match asks == ASKS_MAX || idle_asks == IDLE_ASKS_MAX {
            // The first ask only looks, so that the end of an attempt that was given up has time to arrive.
            _ if asks == 0 || session.has_left() => Claim::Yield,
            true => Claim::Force,
            false => Claim::Ask,
        };
        let (client, will) = (client.to_owned(), will.clone());
        let join = Command::Join { address, client: client.clone(), is_clean, claim, will: will.clone() };
        let answer = match service.call(home, &join).await {
            // The partition keeps version 1 until all nodes have this program.
            Err(error) if error.kind() == ErrorKind::Invalid => {
                service.call(home, &Command::Connect { address, client, is_clean, will }).await
            }
            answer => answer,
        };
        match answer? {
            Answer::Joined(joined) => return Ok((2, *joined)),
            Answer::Connected(resumed) => {
                return Ok((1, Joined { resumed: *resumed, unreleased: [].into(), is_emitting: true }));
            }
            Answer::Busy(_) if session.has_left() => {
                return Err(Error::other("it has given up waiting for its session"));
            }
            Answer::Busy(published) => {
                idle_asks = if published == progress { idle_asks + 1 } else { 0 };
                (asks, progress) = (asks + 1, published);
                session.sleep(ASK_EVERY * asks.min(10) / 10).await;
            }
            Answer::Full => return Err(Error::other("there is no room for another session")),
            Answer::Done | Answer::Fenced => {
                return Err(Error::other("this node has lost touch with its session"));
            }
        }
    }
}
