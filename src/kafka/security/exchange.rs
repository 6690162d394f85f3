//! The server's side of one SASL exchange, for every mechanism. This module is pure and does not depend on Kafka's
//! framing.

use std::time::Duration;

use super::scram::{ClientFirst, ScramError, ScramServer, split_gs2};
use super::{Mechanism, Scram, WRONG_PASSWORD};
use highwater_metadata::security::Security;
use highwater_metadata::security::login::{LoginCheck, Verdict};

/// The challenge that tells an OAUTHBEARER client that its token is refused (RFC 7628).
const INVALID_TOKEN: &str = r#"{"status":"invalid_token"}"#;
const ANOTHER_USER: &str = "acting as another user is not supported";

/// What the session has to do next.
pub(super) enum SaslStep {
    /// Send this message, and pass the client's answer to [`SaslExchange::on_message`].
    Challenge(String),
    /// Submit this check to the control core, and pass the result to [`SaslExchange::on_verdict`].
    Check(LoginCheck),
    /// The client has logged in. `last` is the server's final message.
    Accept { user: String, last: String, valid_for: Option<Duration> },
    /// Reject the login, and send the client this reason. Most clients then stop retrying.
    Reject(String),
    /// Close the connection without an answer, so that the client tries again. The reason is logged.
    Drop(String),
}

pub(super) struct SaslExchange {
    pub mechanism: Mechanism,
    /// The user name that the client claims. It is empty until the client sends a name.
    pub claimed: String,
    nonce: String,
    state: SaslState,
}

#[derive(Default)]
enum SaslState {
    #[default]
    Start,
    /// The user is not in this node's metadata, which may be stale. The exchange waits for the metadata to catch up.
    UnknownUser(Scram, ClientFirst),
    Challenged(ScramServer),
    /// The client's proof does not match the credential in this node's metadata, which may be stale. The exchange waits
    /// for the metadata to catch up.
    WrongProof(ScramServer),
    /// The exchange is waiting for the node to verify a password or a token.
    Checking,
    /// The token was refused for this reason. The exchange fails once the client acknowledges the [`INVALID_TOKEN`]
    /// challenge.
    InvalidToken(String),
}

impl SaslExchange {
    /// Begins an exchange. `nonce` must be unpredictable and have no comma.
    pub fn new(mechanism: Mechanism, nonce: String) -> Self {
        Self { mechanism, claimed: String::new(), nonce, state: SaslState::Start }
    }

    pub fn on_message(&mut self, security: &Security, message: &[u8]) -> SaslStep {
        let Ok(message) = str::from_utf8(message) else { return self.malformed() };
        match (std::mem::take(&mut self.state), self.mechanism) {
            (SaslState::Start, Mechanism::Scram(scram)) => match ClientFirst::parse(message) {
                Ok(client) => {
                    self.challenge(security, scram, client).unwrap_or(SaslStep::Check(LoginCheck::CatchUp))
                }
                Err(error) => SaslStep::Reject(error.to_string()),
            },
            (SaslState::Start, Mechanism::Plain) => self.plain(message),
            (SaslState::Start, Mechanism::OAuthBearer) => {
                self.bearer(message).unwrap_or_else(|| self.malformed())
            }
            (SaslState::Challenged(server), _) => match server.finish(message) {
                _ if is_outdated(&server, security) => password_changed(),
                Ok(last) => SaslStep::Accept { user: server.client.user, last, valid_for: None },
                Err(ScramError::ClientProof) => {
                    self.state = SaslState::WrongProof(server);
                    SaslStep::Check(LoginCheck::CatchUp)
                }
                Err(error) => SaslStep::Reject(error.to_string()),
            },
            (SaslState::InvalidToken(why), _) => SaslStep::Reject(why),
            (SaslState::UnknownUser(..) | SaslState::WrongProof(_) | SaslState::Checking, _) => {
                unreachable!("no request starts during a check")
            }
        }
    }

    pub fn on_verdict(&mut self, security: &Security, verdict: Verdict) -> SaslStep {
        let wrong_password = || SaslStep::Reject(WRONG_PASSWORD.to_owned());
        match (std::mem::take(&mut self.state), verdict) {
            (_, Verdict::Unavailable(why)) => SaslStep::Drop(why),
            (SaslState::UnknownUser(scram, client), _) => {
                self.challenge(security, scram, client).unwrap_or_else(wrong_password)
            }
            (SaslState::WrongProof(server), _) if is_outdated(&server, security) => password_changed(),
            (SaslState::WrongProof(_), _) => wrong_password(),
            (SaslState::Checking, Verdict::Accepted { user, valid_for }) => {
                if self.claimed.is_empty() || self.claimed == user {
                    SaslStep::Accept { user, last: String::new(), valid_for }
                } else {
                    SaslStep::Reject(ANOTHER_USER.to_owned())
                }
            }
            (SaslState::Checking, Verdict::Rejected(why)) if self.mechanism == Mechanism::OAuthBearer => {
                self.state = SaslState::InvalidToken(why);
                SaslStep::Challenge(INVALID_TOKEN.to_owned())
            }
            (SaslState::Checking, Verdict::Rejected(why)) => SaslStep::Reject(why),
            (_, verdict) => unreachable!("{verdict:?} answers no check of this exchange"),
        }
    }

    /// Returns why the client's OAUTHBEARER token was rejected. The reason is available from the server's error
    /// challenge until the client answers that challenge.
    pub fn refusal(&self) -> Option<&str> {
        if let SaslState::InvalidToken(why) = &self.state { Some(why) } else { None }
    }

    /// Answers the first message of SCRAM. Returns `None` if the user has no credential.
    fn challenge(&mut self, security: &Security, scram: Scram, client: ClientFirst) -> Option<SaslStep> {
        self.claimed.clone_from(&client.user);
        let Some(credential) = security.credential(&client.user, scram).cloned() else {
            self.state = SaslState::UnknownUser(scram, client);
            return None;
        };
        let server = ScramServer { scram, client, credential, nonce: self.nonce.clone() };
        let first = server.first();
        self.state = SaslState::Challenged(server);
        Some(SaslStep::Challenge(first))
    }

    fn plain(&mut self, message: &str) -> SaslStep {
        let [acts_as, user, password] = message.splitn(4, '\0').collect::<Vec<_>>()[..] else {
            return self.malformed();
        };
        user.clone_into(&mut self.claimed);
        if !acts_as.is_empty() && acts_as != user {
            return SaslStep::Reject(ANOTHER_USER.to_owned());
        }
        self.state = SaslState::Checking;
        SaslStep::Check(LoginCheck::Password { user: user.to_owned(), password: password.to_owned() })
    }

    fn bearer(&mut self, message: &str) -> Option<SaslStep> {
        let (acts_as, pairs) = split_gs2(message)?;
        let (scheme, token) =
            pairs.split('\x01').find_map(|pair| pair.strip_prefix("auth="))?.split_once(' ')?;
        (self.claimed, self.state) = (acts_as, SaslState::Checking);
        scheme
            .eq_ignore_ascii_case("bearer")
            .then(|| SaslStep::Check(LoginCheck::Token(token.trim().to_owned())))
    }

    fn malformed(&self) -> SaslStep {
        SaslStep::Reject(format!("the message is not one of {}", self.mechanism.name()))
    }
}

fn is_outdated(server: &ScramServer, security: &Security) -> bool {
    security.credential(&server.client.user, server.scram) != Some(&server.credential)
}

/// Drops the connection because the password changed during the login. The client has already received the old salt,
/// and its proof depends on that salt. Only a new exchange can verify the new password.
fn password_changed() -> SaslStep {
    SaslStep::Drop("the password was changed during the login".to_owned())
}
