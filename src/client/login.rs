//! The client's side of a SASL login.

use std::io::{Read, Write};
use std::time::Duration;

use highwater_shards::reactor::clock;

use super::{BlockingClient, ClientCredentials};
use crate::entropy::entropy;
use crate::error::{ExitStatus, Failure};
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::security::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
};
use crate::kafka::security::scram::{Scram, ScramClient};

impl<S: Read + Write> BlockingClient<S> {
    /// Logs in with SASL. If the node limits the session's lifetime, the client will log in again on its first request
    /// after half of that lifetime.
    pub(super) fn log_in(&mut self, login: &ClientCredentials) -> Result<(), Failure> {
        let ClientCredentials { user, password, mechanism } = login;
        let context = format!("cannot log in to {} as {user}", self.address);
        let refused = |why: String| Failure::new(ExitStatus::Refused, format!("{context}: {why}"));
        let offer = self.call(1, &SaslHandshakeRequest { mechanism: mechanism.clone() })?;
        // The listener has no SASL. The login may still be meant for the admin port.
        if offer.error_code == ErrorCode::IllegalSaslState.wire() {
            return Ok(());
        }
        if offer.error_code != 0 {
            return Err(refused(format!(
                "it does not offer {mechanism}, only {}",
                offer.mechanisms.join(", ")
            )));
        }
        let mut say =
            |message: String| match self.call(0, &SaslAuthenticateRequest { auth_bytes: message.into() })? {
                answer @ SaslAuthenticateResponse { error_code: 0, .. } => Ok(answer),
                answer => Err(refused(answer.error_message.unwrap_or_default())),
            };
        let last = match Scram::ALL.into_iter().find(|scram| scram.name() == mechanism) {
            Some(scram) => {
                let nonce = entropy::<24>().map_err(|e| refused(e.to_string()))?;
                let mut client = ScramClient::new(scram, user, password.as_bytes(), nonce);
                let challenge = say(client.first())?;
                let last = say(client.answer(&challenge.auth_bytes).map_err(|e| refused(e.to_string()))?)?;
                client.finish(&last.auth_bytes).map_err(|e| refused(e.to_string()))?;
                last
            }
            None if mechanism == "PLAIN" => say(format!("\0{user}\0{}", password.as_str()))?,
            None => return Err(refused("--mechanism must be SCRAM-SHA-256, SCRAM-SHA-512 or PLAIN".into())),
        };
        let lifetime_ms = u32::try_from(last.session_lifetime_ms).ok().filter(|&ms| ms > 0);
        self.renewal =
            lifetime_ms.map(|ms| (clock::now() + Duration::from_millis(ms.into()) / 2, login.clone()));
        Ok(())
    }

    pub(super) fn renew_login(&mut self) -> Result<(), Failure> {
        self.renewal.take_if(|(at, _)| *at <= clock::now()).map_or(Ok(()), |(_, login)| self.log_in(&login))
    }
}
