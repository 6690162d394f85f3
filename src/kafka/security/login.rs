//! Authenticates one connection, either by its TLS certificate or by SaslHandshake and SaslAuthenticate (KIP-152). A
//! SASL client re-authenticates before its login expires (KIP-368).
//!
//! This module does no I/O. An unauthenticated client is limited to a few small requests and one login attempt, within
//! a deadline.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use highwater_shards::front::{Cx, VerifiedCertificate};
use highwater_shards::ids::ConnId;
use highwater_shards::time::Instant;

use super::exchange::{SaslExchange, SaslStep};
use super::{Mechanism, Scram, scram};
use crate::api::{self, ApiKey};
use crate::errors::ErrorCode;
use crate::identity::clients::ANONYMOUS;
use crate::messages::security::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use crate::request::{Kafka, LOGIN, RequestContext, ResponseParts};
use crate::wire::{DecodeError, Reader, Writer};
use highwater_metadata::request::{Reply, Request};

/// A connection is closed unless it logs in within this time.
pub(crate) const LOGIN_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum length of a request before the login, and of any SASL message. A large OAuth token is about 16 KiB.
pub(crate) const LOGIN_BYTES_MAX: u32 = 48 * 1024;
/// Maximum number of requests that a client may send while it is not logged in. Logging in takes at most five.
const REQUESTS_MAX: u8 = 8;
const FOREVER: Instant = Instant::from_nanos(u64::MAX);

/// The authentication state of one connection.
#[derive(Debug)]
pub(crate) struct LoginState {
    peer: SocketAddr,
    /// The time at which the login expires. After that, only the requests needed to log in are accepted.
    authenticated_until: Instant,
    /// The mechanism of the first successful login.
    mechanism: Option<Mechanism>,
    attempt: Option<Box<LoginAttempt>>,
    /// Number of requests received while the client was not logged in. The count starts when the connection opens or
    /// its login expires.
    requests: u8,
    has_timer: bool,
    phase: LoginPhase,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LoginPhase {
    Ready,
    /// The connection is waiting for the control core to check the client's login.
    Checking,
    /// The connection has to be closed.
    Failed,
}

struct LoginAttempt {
    exchange: SaslExchange,
    /// The header of the latest SASL request. `None` after SaslHandshake v0, because the client then sends bare SASL
    /// messages without Kafka headers.
    header: Option<RequestContext>,
}

impl fmt::Debug for LoginAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.exchange.mechanism.name())
    }
}

fn has_sasl(kafka: &Kafka, conn: ConnId) -> bool {
    kafka.config.listener(conn).protocol.has_sasl()
}

fn allows_plain(kafka: &Kafka, conn: ConnId) -> bool {
    kafka.config.listener(conn).protocol.has_tls() || kafka.config.security.plain_without_tls
}

impl LoginState {
    pub fn open(kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>, peer: SocketAddr) -> Self {
        kafka.clients.identify(&kafka.config.security, cx.conn, ANONYMOUS, None, peer.ip());
        let has_sasl = has_sasl(kafka, cx.conn);
        if has_sasl {
            cx.set_timer(LOGIN, cx.now + LOGIN_TIME_MAX);
            cx.limit_frames(Some(LOGIN_BYTES_MAX));
        }
        let authenticated_until = if has_sasl { Instant::ZERO } else { FOREVER };
        Self {
            peer,
            authenticated_until,
            mechanism: None,
            attempt: None,
            requests: 0,
            has_timer: has_sasl,
            phase: LoginPhase::Ready,
        }
    }

    /// Returns when the login expires.
    pub fn expiry(&self) -> Instant {
        self.authenticated_until
    }

    /// Whether the next request can start.
    pub fn is_ready(&self) -> bool {
        self.phase == LoginPhase::Ready
    }

    /// Whether the connection has to be closed.
    pub fn has_failed(&self) -> bool {
        self.phase == LoginPhase::Failed
    }

    /// Derives the user from the client certificate, unless the listener uses SASL.
    pub fn on_certificate(&mut self, kafka: &mut Kafka, cx: &Cx<'_, Kafka>, certified: &VerifiedCertificate) {
        if has_sasl(kafka, cx.conn) {
            return;
        }
        let (logins, subject) = (kafka.clients.logins_by("certificate"), &certified.java_subject);
        let users = kafka.config.security.mapping_rules.users(&certified.certificate.subject, subject);
        if let Some(user) = users.first() {
            logins.accepted += 1;
            let alias = users.get(1).map(String::as_str);
            kafka.clients.identify(&kafka.config.security, cx.conn, user, alias, self.peer.ip());
        } else {
            logins.failed += 1;
            let why = format!("`security.principal_mapping_rules` gives no user for {subject:?}");
            self.fail(kafka, cx.now, &why);
        }
    }

    /// Checks an incoming frame against the connection's login state. Returns `true` if the caller may handle the frame
    /// as a Kafka request.
    ///
    /// Returns `false` in two cases:
    ///
    /// - The frame is a raw SASL message without a Kafka header. This method then processes the message itself.
    /// - The frame is not allowed without a valid login. This method then fails the login.
    #[inline]
    pub fn admits(&mut self, kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>, frame: &Bytes) -> bool {
        cx.now < self.authenticated_until || self.admits_without_login(kafka, cx, frame)
    }

    #[cold]
    fn admits_without_login(&mut self, kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>, frame: &Bytes) -> bool {
        if self.attempt.as_ref().is_some_and(|attempt| attempt.header.is_none()) {
            self.on_message(kafka, cx, frame);
            return false;
        }
        self.requests += 1;
        let key = frame.first_chunk().map_or(-1, |key| i16::from_be_bytes(*key));
        let why = match ApiKey::from_wire(key) {
            _ if self.requests > REQUESTS_MAX => "it sent too many requests without logging in".to_owned(),
            Some(ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate) => return true,
            _ if self.mechanism.is_some() => format!(
                "the login of {:?} expired, and the client did not re-authenticate",
                kafka.user(cx.conn)
            ),
            _ => format!(
                "it sent the request {} without a login: set the client's `security.protocol` to this listener's, which has SASL",
                api::name_of(key)
            ),
        };
        self.fail(kafka, cx.now, &why);
        false
    }

    /// Handles SaslHandshake.
    pub fn handshake(
        &mut self,
        kafka: &mut Kafka,
        cx: &Cx<'_, Kafka>,
        header: &RequestContext,
        r: &mut Reader<'_>,
    ) -> Result<ResponseParts, DecodeError> {
        let request: SaslHandshakeRequest = header.body(r)?;
        let offered = self.offered(kafka, cx.conn);
        let mechanisms: Vec<String> = offered.iter().map(|mechanism| mechanism.name().to_owned()).collect();
        let is_raw = header.v.number == 0;
        let code = if !has_sasl(kafka, cx.conn) {
            let peer = self.peer;
            kafka
                .clients
                .failed_logins
                .log(cx.now, format_args!("a client at {peer} tries SASL on a listener that has none"));
            ErrorCode::IllegalSaslState
        } else if self.attempt.is_some() || (is_raw && self.mechanism.is_some()) {
            self.fail(kafka, cx.now, "it repeated SaslHandshake");
            ErrorCode::IllegalSaslState
        } else if let Some(&mechanism) =
            offered.iter().find(|mechanism| mechanism.name() == request.mechanism)
        {
            let exchange = SaslExchange::new(mechanism, nonce(kafka, cx));
            self.attempt = Some(Box::new(LoginAttempt { exchange, header: (!is_raw).then_some(*header) }));
            ErrorCode::None
        } else {
            let (asked, offered) = (format!("{:.20}", request.mechanism), mechanisms.join(", "));
            let hint = match asked == Mechanism::Plain.name() && !allows_plain(kafka, cx.conn) {
                true => "; PLAIN needs a listener with SASL_SSL, or `security.sasl.plain_without_tls`",
                false => "",
            };
            let why = format!("it asks for the mechanism {asked:?} and may use {offered}{hint}");
            self.fail(kafka, cx.now, &why);
            ErrorCode::UnsupportedSaslMechanism
        };
        Ok(header.answer(&SaslHandshakeResponse { error_code: kafka.error_code(header, code), mechanisms }))
    }

    fn offered(&self, kafka: &Kafka, conn: ConnId) -> Vec<Mechanism> {
        let is_offered = |mechanism: &Mechanism| {
            has_sasl(kafka, conn)
                && (*mechanism != Mechanism::Plain || allows_plain(kafka, conn))
                && self.mechanism.is_none_or(|first| first == *mechanism)
        };
        kafka.config.security.mechanisms.iter().copied().filter(is_offered).collect()
    }

    /// Handles SaslAuthenticate. Responds at once, or after the control core has checked the login.
    pub fn authenticate(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        r: &mut Reader<'_>,
    ) -> Result<(), DecodeError> {
        let request: SaslAuthenticateRequest = header.body(r)?;
        match &mut self.attempt {
            Some(attempt) => {
                attempt.header = Some(*header);
                self.on_message(kafka, cx, &request.auth_bytes);
            }
            None => {
                refuse(kafka, cx, header, ErrorCode::IllegalSaslState, "no SaslHandshake has begun a login")
            }
        }
        Ok(())
    }

    fn on_message(&mut self, kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>, message: &[u8]) {
        let exchange = &mut self.attempt.as_mut().expect("the caller found it").exchange;
        let next = if message.len() > LOGIN_BYTES_MAX as usize {
            SaslStep::Reject(format!("a SASL message has at most {LOGIN_BYTES_MAX} bytes"))
        } else {
            exchange.on_message(&cx.view.security, message)
        };
        self.proceed(kafka, cx, next);
    }

    pub fn on_reply(&mut self, kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>, reply: Reply) {
        let Reply::Login(verdict) = reply else { unreachable!("the reply is that of the request's name") };
        // The attempt is gone if it has timed out.
        if let Some(attempt) = &mut self.attempt {
            self.phase = LoginPhase::Ready;
            let next = attempt.exchange.on_verdict(&cx.view.security, verdict);
            self.proceed(kafka, cx, next);
        }
    }

    fn proceed(&mut self, kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>, next: SaslStep) {
        let attempt = self.attempt.as_ref().expect("the caller found it");
        let (header, mechanism) = (attempt.header, attempt.exchange.mechanism);
        match next {
            SaslStep::Challenge(message) => send(kafka, cx, header, message, None),
            SaslStep::Check(check) => {
                self.phase = LoginPhase::Checking;
                cx.ask(LOGIN, Request::Login(check));
            }
            SaslStep::Accept { user, .. } if self.mechanism.is_some() && **kafka.user(cx.conn) != *user => {
                self.proceed(kafka, cx, SaslStep::Reject("a connection cannot change its user".to_owned()));
            }
            SaslStep::Accept { user, last, valid_for } => {
                let lifetime = valid_for.into_iter().chain(kafka.config.security.reauthenticate_after).min();
                self.authenticated_until = lifetime.map_or(FOREVER, |lifetime| cx.now + lifetime);
                (self.mechanism, self.attempt, self.requests) = (Some(mechanism), None, 0);
                kafka.clients.identify(&kafka.config.security, cx.conn, &user, None, self.peer.ip());
                kafka.clients.logins_by(mechanism.name()).accepted += 1;
                tracing::debug!("{user:?} logged in with {} from {}", mechanism.name(), self.peer);
                self.cancel_timer(cx);
                cx.limit_frames(None);
                send(kafka, cx, header, last, lifetime);
            }
            SaslStep::Reject(why) => {
                if let Some(header) = &header {
                    refuse(kafka, cx, header, ErrorCode::SaslAuthenticationFailed, &why);
                }
                self.fail(kafka, cx.now, &why);
            }
            SaslStep::Drop(why) => self.fail(kafka, cx.now, &why),
        }
    }

    /// Whether no login is awaited or under way.
    pub fn is_settled(&self) -> bool {
        self.is_ready() && self.attempt.is_none() && !self.has_timer
    }

    pub fn on_timeout(&mut self, kafka: &mut Kafka, now: Instant) {
        self.has_timer = false;
        self.fail(kafka, now, &format!("it did not log in within {LOGIN_TIME_MAX:?}"));
    }

    pub fn on_closed(&mut self, kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>) {
        if let Some(attempt) = &self.attempt {
            let why =
                attempt.exchange.refusal().unwrap_or("the connection ended during the login").to_owned();
            self.fail(kafka, cx.now, &why);
        }
        self.cancel_timer(cx);
        kafka.clients.forget(cx.conn);
    }

    fn cancel_timer(&mut self, cx: &mut Cx<'_, Kafka>) {
        if std::mem::take(&mut self.has_timer) {
            cx.cancel_timer(LOGIN);
        }
    }

    fn fail(&mut self, kafka: &mut Kafka, now: Instant, why: &str) {
        self.phase = LoginPhase::Failed;
        let mut client = self.peer.to_string();
        if let Some(attempt) = self.attempt.take() {
            let SaslExchange { mechanism, claimed, .. } = attempt.exchange;
            kafka.clients.logins_by(mechanism.name()).failed += 1;
            client += &format!(" with {}", mechanism.name());
            if !claimed.is_empty() {
                client += &format!(" as {:?}", format!("{claimed:.255}"));
            }
        }
        kafka
            .clients
            .failed_logins
            .log(now, format_args!("authentication failed for a client at {client}: {why}"));
    }
}

fn nonce(kafka: &mut Kafka, cx: &Cx<'_, Kafka>) -> String {
    kafka.clients.exchanges += 1;
    let unique = [u64::from(cx.shard.0), kafka.clients.exchanges].map(u64::to_be_bytes);
    URL_SAFE_NO_PAD.encode(scram::mac(Scram::Sha256, &kafka.config.security.seed, unique.as_flattened()))
}

/// Sends a SASL message in a SaslAuthenticate response, or as a bare frame if `header` is `None`.
fn send(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: Option<RequestContext>,
    message: String,
    lifetime: Option<Duration>,
) {
    let Some(header) = header else {
        let mut w = Writer::frame(message.len());
        w.raw(message.as_bytes());
        return cx.send(vec![w.finish_frame(0)]);
    };
    // 0 means forever. Java's client overflows if it converts a much longer time to nanoseconds.
    let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX).max(1);
    let session_lifetime_ms = lifetime.map_or(0, millis).into();
    kafka.stats.answered(header.api, cx.now - header.arrived);
    cx.send(header.answer(&SaslAuthenticateResponse {
        auth_bytes: message.into(),
        session_lifetime_ms,
        ..Default::default()
    }));
}

fn refuse(kafka: &mut Kafka, cx: &mut Cx<'_, Kafka>, header: &RequestContext, code: ErrorCode, why: &str) {
    kafka.stats.answered(header.api, cx.now - header.arrived);
    let error_code = kafka.error_code(header, code);
    let error_message = Some(format!("Authentication failed: {why}"));
    cx.send(header.answer(&SaslAuthenticateResponse { error_code, error_message, ..Default::default() }));
}
