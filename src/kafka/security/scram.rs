//! Implements the client and the server side of SCRAM-SHA-256 and SCRAM-SHA-512 (RFC 5802, RFC 7677), without channel
//! binding. This module does no I/O.
//!
//! Names and passwords are compared as UTF-8 bytes without SASLprep, as in Kafka's Java client.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::{Digest as _, Sha256, Sha512};
use zeroize::Zeroizing;

use super::WRONG_PASSWORD;
use highwater_metadata::image::Image;
pub use highwater_metadata::security::users::Scram;
use highwater_metadata::security::users::{Credential, ITERATIONS};

/// Why a SCRAM exchange failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ScramError {
    /// A message has invalid syntax, or does not match the earlier messages of the exchange.
    #[error("a SCRAM message is malformed")]
    Malformed,
    /// The client requested this unsupported feature.
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    /// The client's proof is wrong.
    #[error("{WRONG_PASSWORD}")]
    ClientProof,
    /// The server's proof is wrong.
    #[error("the server could not prove that it knows the user")]
    ServerProof,
}

type ScramKey = Zeroizing<Vec<u8>>;

pub(super) fn mac(scram: Scram, key: &[u8], text: &[u8]) -> ScramKey {
    macro_rules! with {
        ($hash:ty) => {{
            let mac = Hmac::<$hash>::new_from_slice(key).expect("HMAC takes keys of any length");
            ScramKey::new(mac.chain_update(text).finalize().into_bytes().to_vec())
        }};
    }
    match scram {
        Scram::Sha256 => with!(Sha256),
        Scram::Sha512 => with!(Sha512),
    }
}

fn hash(scram: Scram, bytes: &[u8]) -> Vec<u8> {
    match scram {
        Scram::Sha256 => Sha256::digest(bytes).to_vec(),
        Scram::Sha512 => Sha512::digest(bytes).to_vec(),
    }
}

fn xor(one: &[u8], other: &[u8]) -> ScramKey {
    ScramKey::new(one.iter().zip(other).map(|(a, b)| a ^ b).collect())
}

/// Compares two byte strings in constant time.
fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    one.len() == other.len()
        && xor(one, other).iter().fold(0, |all, byte| std::hint::black_box(all | byte)) == 0
}

/// Runs PBKDF2. This takes milliseconds, so a shard must not call it.
pub fn salt_password(scram: Scram, password: &[u8], salt: &[u8], iterations: u32) -> Zeroizing<Vec<u8>> {
    ScramKey::new(match scram {
        Scram::Sha256 => pbkdf2::pbkdf2_hmac_array::<Sha256, 32>(password, salt, iterations).to_vec(),
        Scram::Sha512 => pbkdf2::pbkdf2_hmac_array::<Sha512, 64>(password, salt, iterations).to_vec(),
    })
}

fn client_key(scram: Scram, salted_password: &[u8]) -> ScramKey {
    mac(scram, salted_password, b"Client Key")
}

/// Derives the stored credential from the result of [`salt_password`].
pub fn credential(scram: Scram, salted_password: &[u8], salt: &[u8], iterations: u32) -> Credential {
    Credential {
        salt: salt.to_vec(),
        iterations,
        stored_key: hash(scram, &client_key(scram, salted_password)),
        server_key: mac(scram, salted_password, b"Server Key").to_vec(),
    }
}

/// Whether `password` matches one of the user's credentials. This runs PBKDF2, even for an unknown user. PBKDF2 takes
/// milliseconds, so a shard must not call this function.
pub fn verify_password(image: &Image, user: &str, password: &[u8]) -> bool {
    let unknown = Credential {
        salt: vec![0],
        iterations: *ITERATIONS.start(),
        stored_key: Vec::new(),
        server_key: Vec::new(),
    };
    Scram::ALL.into_iter().any(|scram| {
        let known = image.security.credential(user, scram).unwrap_or(&unknown);
        let salted = salt_password(scram, password, &known.salt, known.iterations);
        constant_time_eq(&hash(scram, &client_key(scram, &salted)), &known.stored_key)
    })
}

/// Returns the values of a message's first `N` attributes. Fails unless their names match `names`.
fn attributes<'a, const N: usize>(message: &'a str, names: [&str; N]) -> Result<[&'a str; N], ScramError> {
    let mut parts = message.split(',');
    let values = names.map(|name| parts.next().and_then(|part| part.strip_prefix(name)).unwrap_or_default());
    if values.contains(&"") { Err(ScramError::Malformed) } else { Ok(values) }
}

fn text(message: &[u8]) -> Result<&str, ScramError> {
    str::from_utf8(message).map_err(|_| ScramError::Malformed)
}

fn decode(base64: &str) -> Result<Vec<u8>, ScramError> {
    BASE64.decode(base64).map_err(|_| ScramError::Malformed)
}

/// Decodes a name. A bare `=` is kept, because some clients do not escape it.
fn unescape(name: &str) -> String {
    name.replace("=2C", ",").replace("=3D", "=")
}

/// Parses a message's GS2 header (RFC 5801). Returns the authorization id, which may be empty,
/// and the rest of the message.
pub(super) fn split_gs2(message: &str) -> Option<(String, &str)> {
    let (id, rest) = message.strip_prefix(['n', 'y'])?.strip_prefix(',')?.split_once(',')?;
    Some((unescape(if id.is_empty() { id } else { id.strip_prefix("a=")? }), rest))
}

/// The first message of a client.
pub(super) struct ClientFirst {
    pub user: String,
    gs2_header: String,
    bare: String,
    nonce: String,
}

impl ClientFirst {
    pub fn parse(message: &str) -> Result<Self, ScramError> {
        if message.starts_with("p=") {
            return Err(ScramError::Unsupported("channel binding"));
        }
        let (acts_as, bare) = split_gs2(message).ok_or(ScramError::Malformed)?;
        let [user, nonce] = attributes(bare, ["n=", "r="])?;
        let user = unescape(user);
        if !acts_as.is_empty() && acts_as != user {
            return Err(ScramError::Unsupported("acting as another user"));
        }
        if bare.split(',').any(|extension| extension == "tokenauth=true") {
            return Err(ScramError::Unsupported("a delegation token"));
        }
        let gs2_header = message[..message.len() - bare.len()].to_owned();
        Ok(Self { user, gs2_header, bare: bare.to_owned(), nonce: nonce.to_owned() })
    }
}

/// The server's side of an exchange, after the client's first message.
pub(super) struct ScramServer {
    pub scram: Scram,
    pub client: ClientFirst,
    pub credential: Credential,
    /// The server's part of the nonce.
    pub nonce: String,
}

impl ScramServer {
    /// Returns the server's first message.
    pub fn first(&self) -> String {
        let Credential { salt, iterations, .. } = &self.credential;
        format!("r={}{},s={},i={iterations}", self.client.nonce, self.nonce, BASE64.encode(salt))
    }

    /// Verifies the client's final message, and returns the server's final message.
    pub fn finish(&self, message: &str) -> Result<String, ScramError> {
        let Self { scram, client, credential, .. } = self;
        let (without_proof, proof) = message.rsplit_once(",p=").ok_or(ScramError::Malformed)?;
        let [binding, nonce] = attributes(without_proof, ["c=", "r="])?;
        // Before version 2.6.1, librdkafka repeats its own part of the nonce.
        let is_own = |part: &str| part == client.nonce || part == client.nonce.repeat(2);
        if !nonce.strip_suffix(&self.nonce).is_some_and(is_own)
            || decode(binding)? != client.gs2_header.as_bytes()
        {
            return Err(ScramError::Malformed);
        }
        let transcript = format!("{},{},{without_proof}", client.bare, self.first());
        let (proof, signature) = (decode(proof)?, mac(*scram, &credential.stored_key, transcript.as_bytes()));
        if proof.len() != signature.len()
            || !constant_time_eq(&hash(*scram, &xor(&proof, &signature)), &credential.stored_key)
        {
            return Err(ScramError::ClientProof);
        }
        Ok(format!("v={}", BASE64.encode(mac(*scram, &credential.server_key, transcript.as_bytes()))))
    }
}

/// The client's side of an exchange: call [`Self::first`], [`Self::answer`] and [`Self::finish`] in this order.
pub struct ScramClient {
    scram: Scram,
    password: ScramKey,
    nonce: String,
    bare: String,
    server_signature: Option<ScramKey>,
}

impl ScramClient {
    /// Begins an exchange. `nonce` must be random bytes that are used only once; 24 are enough.
    pub fn new(scram: Scram, user: &str, password: impl AsRef<[u8]>, nonce: impl AsRef<[u8]>) -> Self {
        let nonce = BASE64.encode(nonce);
        let bare = format!("n={},r={nonce}", user.replace('=', "=3D").replace(',', "=2C"));
        Self {
            scram,
            password: ScramKey::new(password.as_ref().to_vec()),
            nonce,
            bare,
            server_signature: None,
        }
    }

    /// Returns the client's first message.
    pub fn first(&self) -> String {
        format!("n,,{}", self.bare)
    }

    /// Returns the client's final message. This runs PBKDF2.
    ///
    /// # Errors
    /// Fails if the server's first message is malformed, or asks for too few or too many iterations.
    pub fn answer(&mut self, server_first: &[u8]) -> Result<String, ScramError> {
        let (scram, server_first) = (self.scram, text(server_first)?);
        let [nonce, salt, iterations] = attributes(server_first, ["r=", "s=", "i="])?;
        let (salt, iterations) = (decode(salt)?, iterations.parse().unwrap_or(0));
        if !nonce.starts_with(&self.nonce) || !ITERATIONS.contains(&iterations) {
            return Err(ScramError::Malformed);
        }
        let salted = salt_password(scram, &self.password, &salt, iterations);
        let keys = credential(scram, &salted, &salt, iterations);
        let without_proof = format!("c=biws,r={nonce}");
        let transcript = format!("{},{server_first},{without_proof}", self.bare);
        self.server_signature = Some(mac(scram, &keys.server_key, transcript.as_bytes()));
        let proof = xor(&client_key(scram, &salted), &mac(scram, &keys.stored_key, transcript.as_bytes()));
        Ok(format!("{without_proof},p={}", BASE64.encode(proof)))
    }

    /// Verifies the server's final message.
    ///
    /// # Errors
    /// Fails if the message is malformed or the server's signature is wrong. A wrong signature means that the server
    /// does not have the user's credential.
    pub fn finish(&self, server_final: &[u8]) -> Result<(), ScramError> {
        let [signature] = attributes(text(server_final)?, ["v="])?;
        match &self.server_signature {
            Some(expected) if constant_time_eq(expected, &decode(signature)?) => Ok(()),
            _ => Err(ScramError::ServerProof),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_repeat_the_example_of_rfc_7677_and_notice_every_change() {
        let (scram, salt) = (Scram::Sha256, decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap());
        let mut client = ScramClient::new(scram, "user", "pencil", decode("rOprNGfwEbeRWgbNEkqO").unwrap());
        let server = ScramServer {
            scram,
            client: ClientFirst::parse(&client.first()).unwrap(),
            credential: credential(scram, &salt_password(scram, b"pencil", &salt, 4096), &salt, 4096),
            nonce: "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0".into(),
        };
        let proof = client.answer(server.first().as_bytes()).unwrap();
        assert!(proof.ends_with(",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="), "{proof}");
        let last = server.finish(&proof).unwrap();
        assert_eq!(last, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        assert_eq!(client.finish(last.as_bytes()), Ok(()));

        assert_eq!(client.finish(last.replace('6', "7").as_bytes()), Err(ScramError::ServerProof));
        assert!(client.answer(server.first().replace("4096", "1").as_bytes()).is_err());
        for at in 0..proof.len() {
            let mut changed = proof.clone().into_bytes();
            changed[at] ^= 1;
            assert!(
                server.finish(text(&changed).unwrap()).is_err() && server.finish(&proof[..at]).is_err(),
                "{at}"
            );
        }
        assert!(ScramServer { nonce: "another".into(), ..server }.finish(&proof).is_err(), "a replay");
    }

    #[test]
    fn first_messages_that_ask_for_more_than_a_login_are_refused() {
        assert_eq!(ClientFirst::parse("y,a=a=2Cb,n=a=2Cb,r=x,other=1").unwrap().user, "a,b");
        for message in [
            "",
            "n,,",
            "n,,n=,r=x",
            "n,a=root,n=a,r=x",
            "p=tls-unique,,n=a,r=x",
            "n,,m=1,n=a,r=x",
            "n,,n=a,r=x,tokenauth=true",
        ] {
            assert!(ClientFirst::parse(message).is_err(), "{message}");
        }
    }
}
