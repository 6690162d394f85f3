//! Tests of logins by SASL and by certificate. The tests simulate the node's credential checks.

use highwater_shards::front::ClientCertificate;

use super::*;
use crate::listener::{Listener, SecurityProtocol};
use crate::messages::api_versions::ApiVersionsRequest;
use crate::messages::metadata::MetadataRequest;
use crate::messages::security::{SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest};
use crate::security::login::{LOGIN_BYTES_MAX, LOGIN_TIME_MAX};
use crate::security::scram::{self, Scram, ScramClient};
use crate::security::{Mechanism, SecurityConfig};
use highwater_metadata::security::login::{LoginCheck, Verdict};

const MINUTE: Duration = Duration::from_secs(60);
const SHUT_OUT: Option<CloseReason> = Some(CloseReason::Unauthenticated);

impl Client {
    fn at(protocol: SecurityProtocol) -> Self {
        let security = SecurityConfig {
            mechanisms: Mechanism::ALL.into(),
            reauthenticate_after: Some(10 * MINUTE),
            mapping_rules: "RULE:CN=(.*)/$1/".parse().unwrap(),
            ..SecurityConfig::default()
        };
        let listeners = vec![Listener { name: "IN".into(), protocol }];
        Self::with(KafkaConfig { security, listeners, ..KafkaConfig::default() })
    }

    fn set_password(&mut self, user: &str, password: &str) {
        let salted = scram::salt_password(Scram::Sha256, password.as_bytes(), b"salt", 4096);
        let credential = scram::credential(Scram::Sha256, &salted, b"salt", 4096);
        Arc::make_mut(&mut self.view)
            .security
            .users
            .insert(user.into(), Arc::new([(Scram::Sha256, credential)].into()));
    }

    fn shake_hands(&mut self, mechanism: &str) -> i16 {
        self.ask(&SaslHandshakeRequest { mechanism: mechanism.into() }).error_code
    }

    fn say(&mut self, message: &str) {
        self.request(2, 1, &SaslAuthenticateRequest { auth_bytes: message.to_owned().into() });
    }

    fn heard(&mut self) -> SaslAuthenticateResponse {
        self.response::<SaslAuthenticateRequest>(2).1
    }

    fn judge(&mut self, verdict: Verdict) -> LoginCheck {
        let (token, Request::Login(check)) = self.asks.remove(0) else { panic!() };
        self.reply(token, Reply::Login(verdict));
        check
    }

    fn begin_scram(&mut self, user: &str, password: &str) -> ScramClient {
        assert_eq!(self.shake_hands("SCRAM-SHA-256"), 0);
        let scram = ScramClient::new(Scram::Sha256, user, password, [7; 24]);
        self.say(&scram.first());
        scram
    }

    fn prove(&mut self, scram: &mut ScramClient) {
        let proof = scram.answer(&self.heard().auth_bytes).unwrap();
        self.say(&proof);
    }

    fn show_token(&mut self, user: &str, valid_for: Duration) -> SaslAuthenticateResponse {
        assert_eq!(self.shake_hands("OAUTHBEARER"), 0);
        self.say("n,,\x01auth=Bearer a.b.c\x01\x01");
        let check = self.judge(Verdict::Accepted { user: user.into(), valid_for: Some(valid_for) });
        assert_eq!(check, LoginCheck::Token("a.b.c".into()));
        self.heard()
    }

    fn user(&self) -> &str {
        self.kafka.user(ConnId(1))
    }
}

/// SCRAM uses `,` and `=` as separators, but both are valid in user names and passwords.
#[test]
fn names_and_passwords_may_contain_the_separators_of_scram() {
    for text in ["a,b=c", "=2C=3D", "jö rg@例.example+/"] {
        let mut client = Client::at(SecurityProtocol::SaslPlaintext);
        client.set_password(text, text);
        let mut scram = client.begin_scram(text, text);
        assert_eq!(client.frame_bytes_max, Some(LOGIN_BYTES_MAX));
        client.prove(&mut scram);
        scram.finish(&client.heard().auth_bytes).unwrap();
        assert_eq!((client.user(), client.frame_bytes_max, client.timers.len()), (text, None, 0));
        client.ask(&MetadataRequest::default());
    }
}

#[test]
fn after_version_0_of_the_handshake_messages_have_no_headers() {
    let mut client = Client::at(SecurityProtocol::SaslSsl);
    client.request(0, 1, &SaslHandshakeRequest { mechanism: "PLAIN".into() });
    client.frame(Bytes::from_static(b"\0ann\0secret"));
    client.request(12, 2, &MetadataRequest::default());
    assert_eq!(
        (client.frames().len(), client.in_flight()),
        (1, usize::MAX),
        "the request waits for the login"
    );
    let check = client.judge(Verdict::Accepted { user: "ann".into(), valid_for: None });
    assert_eq!(check, LoginCheck::Password { user: "ann".into(), password: "secret".into() });
    assert!(client.frames().iter().map(Bytes::is_empty).eq([true, false]));
}

/// A password that was just set must work even on a node whose metadata lags behind.
#[test]
fn the_image_catches_up_before_a_login_is_refused() {
    let mut client = Client::at(SecurityProtocol::SaslPlaintext);
    let mut scram = client.begin_scram("ann", "new");
    client.set_password("ann", "new");
    assert_eq!(client.judge(Verdict::CaughtUp), LoginCheck::CatchUp);
    client.prove(&mut scram);
    assert_eq!((client.heard().error_code, client.user()), (0, "ann"));

    for (stored, codes) in [("old", vec![58]), ("new", vec![])] {
        let mut client = Client::at(SecurityProtocol::SaslPlaintext);
        client.set_password("ann", "old");
        let mut scram = client.begin_scram("ann", "new");
        client.prove(&mut scram);
        client.set_password("ann", stored);
        client.judge(Verdict::CaughtUp);
        assert!(
            client
                .frames()
                .iter()
                .map(|frame| decoded::<SaslAuthenticateRequest>(2, frame).1.error_code)
                .eq(codes)
        );
        assert_eq!((client.closed, client.kafka.logins()[0].failed), (SHUT_OUT, 1));
    }
}

#[test]
fn no_other_api_passes_before_the_login_is_complete() {
    let open = [ApiKey::ApiVersions, ApiKey::SaslHandshake, ApiKey::SaslAuthenticate];
    for api in ApiKey::ALL.iter().filter(|api| !open.contains(api)) {
        let mut client = Client::at(SecurityProtocol::SaslSsl);
        client.shake_hands("PLAIN");
        client.frame(Bytes::copy_from_slice(&api.wire().to_be_bytes()));
        assert_eq!((client.closed, client.sent.len()), (SHUT_OUT, 0), "{api:?}");
    }
}

#[test]
fn a_client_without_a_login_gets_few_requests_and_little_time() {
    let mut client = Client::at(SecurityProtocol::SaslSsl);
    (0..1000).for_each(|_| client.request(0, 1, &ApiVersionsRequest::default()));
    assert_eq!((client.closed, client.sent.len()), (SHUT_OUT, 8));

    let mut client = Client::at(SecurityProtocol::SaslSsl);
    client.begin_scram("ann", "secret");
    client.advance(LOGIN_TIME_MAX);
    client.judge(Verdict::CaughtUp);
    assert_eq!((client.closed, client.sent.len()), (SHUT_OUT, 0));
}

#[test]
fn malformed_messages_and_foreign_identities_are_rejected() {
    for mechanism in Mechanism::ALL {
        for message in
            ["", "\0", "\0a\0b\0", "root\0ann\0secret", "n,,", "n,,\x01auth=Basic a\x01\x01", "ü,ü,ü"]
        {
            let mut client = Client::at(SecurityProtocol::SaslSsl);
            client.shake_hands(mechanism.name());
            client.say(message);
            assert_eq!(
                (client.heard().error_code, client.closed),
                (58, SHUT_OUT),
                "{mechanism:?} {message:?}"
            );
        }
    }
}

#[test]
fn plain_needs_tls_and_sasl_needs_its_listener() {
    assert_eq!(Client::at(SecurityProtocol::SaslPlaintext).shake_hands("PLAIN"), 33);
    assert_eq!(Client::at(SecurityProtocol::Ssl).shake_hands("PLAIN"), 34);
}

#[test]
fn a_login_lasts_until_it_expires_and_only_its_user_can_renew_it() {
    let mut client = Client::at(SecurityProtocol::SaslSsl);
    assert_eq!(client.show_token("ann", 60 * MINUTE).session_lifetime_ms, 600_000);
    client.advance(11 * MINUTE);
    assert_eq!(client.show_token("ann", MINUTE).session_lifetime_ms, 60_000);
    client.request(9, 1, &produce::request(9, -1, &[0]));
    client.advance(MINUTE);
    client.request(9, 2, &produce::request(9, -1, &[0]));
    let token = client.op().token;
    client.answer(token, appended(0));
    assert_eq!(
        (client.frames().len(), client.closed),
        (1, SHUT_OUT),
        "the earlier request is still answered"
    );

    let mut client = Client::at(SecurityProtocol::SaslSsl);
    client.show_token("ann", MINUTE);
    assert_eq!((client.show_token("root", MINUTE).error_code, client.closed), (58, SHUT_OUT));
}

#[test]
fn a_waiting_fetch_ends_with_the_login() {
    let mut client = Client::at(SecurityProtocol::SaslSsl);
    client.show_token("ann", MINUTE);
    let wait = crate::messages::fetch::FetchRequest {
        max_wait_ms: i32::MAX,
        min_bytes: 1,
        ..fetch::request(11, &[(0, 0)])
    };
    client.request(11, 1, &wait);
    let token = client.op().token;
    client.answer(token, read_out(0, &[], true));
    assert!(client.sent.is_empty());
    client.advance(MINUTE);
    assert_eq!(client.frames().len(), 1);
}

#[test]
fn a_certificate_names_the_user_unless_the_listener_has_sasl() {
    for (protocol, subject, user, closed) in [
        (SecurityProtocol::Ssl, "CN=ann", "ann", None),
        (SecurityProtocol::Ssl, "O=none", "ANONYMOUS", SHUT_OUT),
        (SecurityProtocol::SaslSsl, "CN=ann", "ANONYMOUS", None),
    ] {
        let mut client = Client::at(protocol);
        let certificate = ClientCertificate { subject: subject.into() };
        client.call(|kafka, cx, session| kafka.on_certificate(cx, session, &certificate));
        assert_eq!((client.user(), client.closed), (user, closed));
    }
}
