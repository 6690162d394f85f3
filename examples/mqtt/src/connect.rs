//! The protocol, and a connection up to its CONNACK.

use std::time::Duration;

use highwater::api::{Operation, ProtocolLimits, Resource};
use highwater::service::partition;
use highwater::{Error, ErrorKind, Protocol, Result, Session};
use mqtt_proto::v3::{Connack, Connect, ConnectReturnCode as Code, Packet};
use tokio::sync::Semaphore;

use crate::commands::{Answer, Author, Command, Message};
use crate::connection::Connection;
use crate::deliveries::Deliveries;
use crate::sessions::{SessionLink, Sessions};
use crate::topics::{NAME_BYTES_MAX, acl_name, may_publish};
use crate::{MESSAGES, SESSIONS, packets};

const CONNECT_MAX: Duration = Duration::from_secs(10);
/// How many bytes of a core's publishers may wait for their commit. Its handle of the service refuses calls at 16 MiB.
const PUBLISHING_BYTES: usize = 4 << 20;

pub struct Mqtt<const TLS: bool> {
    publishing: Semaphore,
}

impl<const TLS: bool> Mqtt<TLS> {
    pub fn new() -> Self {
        Self { publishing: Semaphore::new(PUBLISHING_BYTES) }
    }
}

impl<const TLS: bool> Protocol for Mqtt<TLS> {
    const IS_RAW: bool = true;
    const HAS_TLS: bool = TLS;
    const LABEL: &'static str = "mqtt";

    fn frame_len(bytes: &[u8]) -> Result<Option<usize>> {
        packets::len(bytes)
    }

    fn connection_limits(&self) -> ProtocolLimits {
        // Each client chooses its own keep-alive. What it has sent before it hangs up outlasts a change of leaders.
        ProtocolLimits::default()
            .frame_bytes(packets::BYTES_MAX)
            .idle(Duration::MAX)
            .linger(Duration::from_secs(60))
    }

    async fn serve(&self, session: Session) -> Result<()> {
        session.keep_alive(Some(CONNECT_MAX));
        let Some(frame) = session.next_frame().await else { return Ok(()) };
        session.keep_alive(None);
        let connect = match packets::decode(&frame) {
            Ok(Packet::Connect(connect)) => connect,
            Err(mqtt_proto::Error::UnexpectedProtocol(_)) => {
                return refuse(&session, Code::UnacceptableProtocolVersion);
            }
            _ => return Err(Error::other("its first packet is no CONNECT")),
        };
        if let Err(code) = admit(&session, &connect).await {
            return refuse(&session, code);
        }

        // Users have rights on MQTT topics, and none on the topic and the service that hold them all.
        let broker = session.privileged();
        broker.await_topic(MESSAGES).await?;
        broker.await_topic(SESSIONS).await?;
        let (service, subscription) =
            (broker.service::<Sessions>(SESSIONS)?, broker.subscribe(MESSAGES).await?);

        let named = Some(connect.client_id.to_string()).filter(|id| !id.is_empty());
        let mut takeover = service.receiver(named.clone().unwrap_or_else(|| session.peer().to_string()))?;
        let (address, is_clean) = (takeover.address(), connect.clean_session);
        let client = named.unwrap_or_else(|| format!("\0{:x?}", address.to_bytes()));
        let will = connect.last_will.map(|will| Message {
            topic: will.topic_name.to_string(),
            payload: will.message.into(),
            qos: will.qos as u8,
            retain: will.retain,
        });
        let home = partition(address.partition());
        let answer =
            service.call(home, &Command::Connect { address, client: client.clone(), is_clean, will });
        let Ok(Answer::Connected(resumed)) = answer.await else {
            return refuse(&session, Code::ServerUnavailable);
        };
        packets::send(&session, &Connack::new(resumed.was_present, Code::Accepted).into());
        session.keep_alive(
            (connect.keep_alive > 0).then(|| Duration::from_millis(1500) * connect.keep_alive.into()),
        );

        let (author, stored) = (Author { client, epoch: resumed.epoch }, SessionLink { service, address });
        let deliveries = Deliveries::new(session.clone(), stored.clone(), subscription, *resumed, is_clean);
        let mut connection = Connection::new(session.clone(), stored, author, deliveries, &self.publishing);
        tokio::select! {
            biased;
            _ = takeover.next() => {
                session.disconnect();
                Ok(())
            }
            outcome = connection.run() => outcome,
        }
    }
}

fn refuse(session: &Session, code: Code) -> Result<()> {
    packets::send(session, &Connack::new(false, code).into());
    Err(Error::other(format!("its CONNECT is refused: {code:?}")))
}

async fn admit(session: &Session, connect: &Connect) -> Result<(), Code> {
    let id = &connect.client_id;
    if id.len() > NAME_BYTES_MAX || id.contains('\0') || (id.is_empty() && !connect.clean_session) {
        return Err(Code::IdentifierRejected);
    }
    if let Some(user) = &connect.username {
        let password = str::from_utf8(connect.password.as_deref().unwrap_or_default());
        let login = session.log_in(user, password.map_err(|_| Code::BadUserNameOrPassword)?).await;
        login.map_err(|error| match error.kind() {
            ErrorKind::Denied => Code::BadUserNameOrPassword,
            _ => Code::ServerUnavailable,
        })?;
    }
    // Like a consumer group, a session holds positions that not everybody may take over.
    let may_have_session = session.is_allowed(Operation::Read, Resource::Group(&acl_name(id)));
    let may_have_will = connect.last_will.as_ref().is_none_or(|will| may_publish(session, &will.topic_name));
    if may_have_session && may_have_will { Ok(()) } else { Err(Code::NotAuthorized) }
}
