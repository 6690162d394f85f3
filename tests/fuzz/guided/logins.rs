//! SASL and JSON Web Tokens. An input is the steps of one connection to a listener with SASL. The client knows the
//! password and the issuer's key, and uses them where a step says so.

#![no_main]

mod connection;
#[path = "../../../src/runtime/logins/jwt.rs"]
mod jwt;
#[path = "../../../src/base/encoding.rs"]
mod text;

/// What `jwt` needs of the node's configuration.
mod config {
    pub use crate::text::decode;

    pub struct OAuth {
        pub issuer: Option<String>,
        pub audience: Option<String>,
        pub audience_claim: Option<String>,
        pub user_claim: String,
        pub clock_skew: std::time::Duration,
    }
}

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use highwater_guided_fuzz::{bit, steps, within};
use highwater_kafka::api::{decode_response, request_frame};
use highwater_kafka::messages::security::{SaslAuthenticateRequest, SaslHandshakeRequest};
use highwater_kafka::security::{Mechanism, Scram, SecurityConfig, scram};
use highwater_kafka::{KafkaConfig, Listener, SecurityProtocol};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Reply, Request};
use highwater_metadata::security::login::{LoginCheck, Verdict};
use highwater_shards::front::Front;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use ring::{digest, hmac};

use connection::Connection;
use jwt::JwkSet;

const SALTED_PASSWORD: &[u8] = b"salted";

static ISSUER: LazyLock<Ed25519KeyPair> =
    LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap());
static KEYS: LazyLock<JwkSet> = LazyLock::new(|| {
    let x = URL_SAFE_NO_PAD.encode(ISSUER.public_key());
    JwkSet::parse(format!(r#"{{"keys":[{{"kid":"k","kty":"OKP","crv":"Ed25519","x":"{x}"}}]}}"#).as_bytes())
        .unwrap()
});
static IMAGE: LazyLock<Arc<Image>> = LazyLock::new(|| {
    let mut image = Image::default();
    let credentials = Scram::ALL.map(|hash| (hash, scram::credential(hash, SALTED_PASSWORD, b"salt", 4096)));
    for user in ["a", "b,="] {
        image.security.users.insert(user.into(), Arc::new(credentials.clone().into()));
    }
    Arc::new(image)
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let security = SecurityConfig { mechanisms: Mechanism::ALL.into(), ..SecurityConfig::default() };
    let listeners = vec![Listener { name: "IN".into(), protocol: SecurityProtocol::SaslSsl }];
    let connection =
        Connection::open(KafkaConfig { security, listeners, ..KafkaConfig::default() }, IMAGE.clone());
    let (is_bare, said, signed, has_proven) = Default::default();
    let mut client = Client { connection, is_bare, said, signed, has_proven };
    within((256 << 10) + 512 * input.len(), || {
        steps(input).for_each(|(options, content)| client.step(options, content))
    });
    client.connection.close();
});

struct Client {
    connection: Connection,
    /// Whether messages have no Kafka header, as after version 0 of the handshake.
    is_bare: bool,
    /// The last SASL message.
    said: Vec<u8>,
    /// The tokens that the issuer has signed.
    signed: Vec<String>,
    /// Whether the client has used the password or a valid token.
    has_proven: bool,
}

impl Client {
    fn step(&mut self, options: u8, content: &[u8]) {
        let (text, variant) = (String::from_utf8_lossy(content), bit(options, 3));
        match options % 8 {
            // The target `requests` has the frames that follow a login.
            0 if self.connection.is_limited => self.send(Bytes::copy_from_slice(content)),
            1 => {
                self.is_bare = variant;
                let request = SaslHandshakeRequest { mechanism: text.into() };
                self.send(request_frame(i16::from(!variant), 0, "", &request).slice(4..));
            }
            2 => self.say(content),
            3 => self.prove(if variant { hmac::HMAC_SHA512 } else { hmac::HMAC_SHA256 }, &text),
            4 => {
                let (message, token) = sign(&text);
                self.signed.push(token.clone());
                self.say(message.replacen('$', &token, 1).as_bytes());
            }
            5 => {
                let keys = JwkSet::parse(content).ok().filter(|keys| !keys.is_empty());
                drop(keys.zip(self.signed.last()).map(|(keys, token)| keys.claims(token)));
            }
            6 => drop(self.connection.fire_timer()),
            _ => self.connection.now = self.connection.now + Duration::from_secs(3600),
        }
    }

    fn say(&mut self, message: &[u8]) {
        self.said = message.to_vec();
        let auth_bytes = Bytes::copy_from_slice(message);
        match self.is_bare && self.connection.is_limited {
            true => self.send(auth_bytes),
            false => self.send(request_frame(2, 0, "", &SaslAuthenticateRequest { auth_bytes }).slice(4..)),
        }
    }

    /// Sends the last message of SCRAM, with the server's nonce in place of `$`, and the right proof behind it.
    fn prove(&mut self, hash: hmac::Algorithm, message: &str) {
        let Some(heard) = self.connection.sent.last() else { return };
        let response = decode_response::<SaslAuthenticateRequest>(2, heard);
        let challenge =
            String::from_utf8_lossy(response.as_ref().map_or(heard, |(_, body)| &body.auth_bytes));
        let message = message.replacen('$', challenge.split(',').next().unwrap(), 1);
        let first = String::from_utf8_lossy(&self.said);
        let transcript = format!("{},{challenge},{message}", first.splitn(3, ',').last().unwrap());
        let key = hmac::sign(&hmac::Key::new(hash, SALTED_PASSWORD), b"Client Key");
        let stored = digest::digest(hash.digest_algorithm(), key.as_ref());
        let signature = hmac::sign(&hmac::Key::new(hash, stored.as_ref()), transcript.as_bytes());
        let proof = Vec::from_iter(key.as_ref().iter().zip(signature.as_ref()).map(|(a, b)| a ^ b));
        self.has_proven = true;
        self.say(format!("{message},p={}", STANDARD.encode(proof)).as_bytes());
    }

    fn send(&mut self, frame: Bytes) {
        self.connection.call(|kafka, cx, session| kafka.on_frame(cx, session, frame));
        while let Some((token, request)) = self.connection.asks.pop_front() {
            let Request::Login(check) = request else { panic!("{request:?} has come without a login") };
            let verdict = self.judge(check);
            self.has_proven |= matches!(verdict, Verdict::Accepted { .. });
            self.connection
                .call(|kafka, cx, session| kafka.on_reply(cx, session, token, Reply::Login(verdict)));
        }
        assert!(self.connection.ops.is_empty(), "a partition is reached without a login");
        assert!(self.connection.is_limited || self.has_proven, "a client has logged in without a proof");
    }

    fn judge(&self, check: LoginCheck) -> Verdict {
        let token = match check {
            LoginCheck::CatchUp => return Verdict::CaughtUp,
            LoginCheck::Password { user, password } if password == "secret" => {
                return Verdict::Accepted { user, valid_for: None };
            }
            LoginCheck::Password { .. } => return Verdict::Rejected("wrong".into()),
            LoginCheck::Token(token) => token,
        };
        let expected = config::OAuth {
            issuer: Some("i".into()),
            audience: Some("a".into()),
            audience_claim: Some("aud".into()),
            user_claim: "sub".into(),
            clock_skew: Duration::from_secs(30),
        };
        let accepted = KEYS.claims(&token).and_then(|claims| {
            assert!(
                self.signed.iter().any(|signed| signed == token.trim_end_matches('=')),
                "{token} is forged"
            );
            let (user, left) = jwt::accept(&claims, &expected, 1_000_000)?;
            assert!(
                claims["iss"] == "i" && claims["sub"] == user && claims["exp"].as_f64() > Some(970.0),
                "{claims}"
            );
            Ok(Verdict::Accepted { user, valid_for: Some(left) })
        });
        accepted.unwrap_or_else(|error| Verdict::Rejected(error.to_string()))
    }
}

/// Takes three lines: a SASL message, a token's header and its claims. Returns the message and the signed token.
fn sign(text: &str) -> (&str, String) {
    let mut lines = text.splitn(3, '\n');
    let [message, header, claims] = [(); 3].map(|()| lines.next().unwrap_or_default());
    let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    (message, format!("{signed}.{}", URL_SAFE_NO_PAD.encode(ISSUER.sign(signed.as_bytes()))))
}
