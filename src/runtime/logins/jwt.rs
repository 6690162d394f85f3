//! Verifies JSON Web Tokens (RFC 7519) against a set of public keys (RFC 7517). This code does no I/O.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

use crate::config::{self, OAuth};

static RSA: [(&str, &RsaParameters); 6] = [
    ("RS256", &signature::RSA_PKCS1_2048_8192_SHA256),
    ("RS384", &signature::RSA_PKCS1_2048_8192_SHA384),
    ("RS512", &signature::RSA_PKCS1_2048_8192_SHA512),
    ("PS256", &signature::RSA_PSS_2048_8192_SHA256),
    ("PS384", &signature::RSA_PSS_2048_8192_SHA384),
    ("PS512", &signature::RSA_PSS_2048_8192_SHA512),
];
const OF_CURVES: [&str; 4] = ["ES256", "ES384", "EdDSA", "Ed25519"];

/// The public keys of an issuer, each with its `kid`, which may be null.
#[derive(Default)]
pub(super) struct JwkSet(Vec<(Value, Jwk)>);

struct Jwk {
    public: PublicKey,
    /// The algorithms that a token may name. An issuer can limit a key to one.
    algorithms: Vec<&'static str>,
}

enum PublicKey {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    Curve(UnparsedPublicKey<Vec<u8>>),
}

/// Why a token is refused. The reason is sent to the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum TokenError {
    #[error("the token is not a signed JSON Web Token")]
    Malformed,
    #[error(
        "the token must be signed with RS256/384/512, PS256/384/512, ES256/384 or Ed25519, without critical extensions"
    )]
    Algorithm,
    #[error("no key of the issuer has signed the token")]
    UnknownKey,
    #[error("the token's signature is wrong")]
    Signature,
    #[error("the token has expired, or has no `exp` claim")]
    Expired,
    #[error("the token is not valid yet")]
    Early,
    #[error("the token's `iss` claim is not `security.oauth.issuer`")]
    Issuer,
    #[error(
        "the token lacks `security.oauth.audience` in `aud`, or in the claim that `security.oauth.audience_claim` names"
    )]
    Audience,
    #[error("the token lacks the claim that `security.oauth.user_claim` names")]
    User,
}

fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

fn json(part: &str) -> Result<Value, TokenError> {
    decode(part).and_then(|bytes| serde_json::from_slice(&bytes).ok()).ok_or(TokenError::Malformed)
}

impl Jwk {
    /// Parses a JSON Web Key. Returns `None` if its type or purpose is unsupported.
    fn parse(jwk: &Value) -> Option<Self> {
        let field = |name: &str| decode(jwk[name].as_str()?);
        // Some issuers write a sign byte, which ring refuses.
        let number = |name| Some(field(name)?.into_iter().skip_while(|byte| *byte == 0).collect());
        let point = || Some([vec![4], field("x")?, field("y")?].concat());
        let curve = |algorithm: &'static dyn signature::VerificationAlgorithm, bytes| {
            PublicKey::Curve(UnparsedPublicKey::new(algorithm, bytes))
        };
        let (public, mut algorithms) = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
            ("RSA", _) => (
                PublicKey::Rsa(RsaPublicKeyComponents { n: number("n")?, e: number("e")? }),
                RSA.map(|(name, _)| name).into(),
            ),
            ("EC", Some("P-256")) => (curve(&signature::ECDSA_P256_SHA256_FIXED, point()?), vec!["ES256"]),
            ("EC", Some("P-384")) => (curve(&signature::ECDSA_P384_SHA384_FIXED, point()?), vec!["ES384"]),
            ("OKP", Some("Ed25519")) => (curve(&signature::ED25519, field("x")?), vec!["EdDSA", "Ed25519"]),
            _ => return None,
        };
        algorithms.retain(|name| jwk["alg"].as_str().is_none_or(|only| only == *name));
        let is_usable = jwk["use"].as_str().unwrap_or("sig") == "sig" && !algorithms.is_empty();
        is_usable.then_some(Self { public, algorithms })
    }

    fn has_signed(&self, algorithm: &str, text: &[u8], signature: &[u8]) -> bool {
        self.algorithms.contains(&algorithm)
            && match &self.public {
                PublicKey::Rsa(key) => RSA
                    .iter()
                    .any(|(name, how)| *name == algorithm && key.verify(how, text, signature).is_ok()),
                PublicKey::Curve(key) => key.verify(text, signature).is_ok(),
            }
    }
}

impl JwkSet {
    pub fn parse(jwks: &[u8]) -> Result<Self, String> {
        let jwks: Value = serde_json::from_str(&config::decode(jwks)?)
            .map_err(|error| format!("it is not JSON: {error}"))?;
        let keys = jwks["keys"].as_array().ok_or("it has no list `keys`")?;
        Ok(Self(keys.iter().filter_map(|jwk| Some((jwk["kid"].clone(), Jwk::parse(jwk)?))).collect()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Verifies the token's signature, and returns its claims.
    pub fn claims(&self, token: &str) -> Result<Value, TokenError> {
        let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(TokenError::Malformed)?;
        let (header, signature) = (json(header)?, decode(signature).ok_or(TokenError::Malformed)?);
        let is_supported =
            |name: &&str| OF_CURVES.contains(name) || RSA.iter().any(|(known, _)| known == name);
        let (Some(algorithm), Value::Null) = (header["alg"].as_str().filter(is_supported), &header["crit"])
        else {
            return Err(TokenError::Algorithm);
        };
        let mut candidates = self.0.iter().filter(|(id, _)| header["kid"].is_null() || header["kid"] == *id);
        if !candidates.any(|(_, key)| key.has_signed(algorithm, signed.as_bytes(), &signature)) {
            let is_known = self.0.iter().any(|(id, _)| !id.is_null() && header["kid"] == *id);
            return Err(if is_known { TokenError::Signature } else { TokenError::UnknownKey });
        }
        json(claims)
    }
}

/// Checks the claims of a token whose signature has been verified. `now_ms` is the current Unix time. Returns the user,
/// and how long the token remains valid.
pub(super) fn accept(
    claims: &Value,
    expected: &OAuth,
    now_ms: i64,
) -> Result<(String, Duration), TokenError> {
    let is = |claim: &Value, expected: &Option<String>| expected.as_ref().is_some_and(|text| claim == text);
    let has_audience = |claim: &Value| {
        let audiences = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
        audiences.iter().any(|audience| is(audience, &expected.audience))
    };
    let (now, skew) = (now_ms as f64 / 1000.0, expected.clock_skew.as_secs_f64());
    if !is(&claims["iss"], &expected.issuer) {
        return Err(TokenError::Issuer);
    }
    if expected.audience_claim.as_ref().is_some_and(|name| !has_audience(&claims[name])) {
        return Err(TokenError::Audience);
    }
    if claims.get("nbf").is_some_and(|from| from.as_f64().is_none_or(|from| from > now + skew)) {
        return Err(TokenError::Early);
    }
    let left = claims["exp"]
        .as_f64()
        .map(|until| until + skew - now)
        .filter(|left| *left > 0.0)
        .ok_or(TokenError::Expired)?;
    let user =
        claims[&expected.user_claim].as_str().filter(|user| !user.is_empty()).ok_or(TokenError::User)?;
    Ok((user.to_owned(), Duration::try_from_secs_f64(left).unwrap_or(Duration::MAX)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_claim_is_checked() {
        let expected = OAuth { issuer: Some("i".into()), audience: Some("a".into()), ..OAuth::default() };
        for (claim, value, result) in [
            ("aud", json!(["b", "a"]), Ok(130)),
            ("aud", json!(["b"]), Err(TokenError::Audience)),
            ("aud", json!(null), Err(TokenError::Audience)),
            ("iss", json!("j"), Err(TokenError::Issuer)),
            ("exp", json!(971), Ok(1)),
            ("exp", json!(970), Err(TokenError::Expired)),
            ("exp", json!(null), Err(TokenError::Expired)),
            ("exp", json!(1e300), Ok(u64::MAX)),
            ("nbf", json!(1030), Ok(130)),
            ("nbf", json!(1031), Err(TokenError::Early)),
            ("sub", json!(""), Err(TokenError::User)),
        ] {
            let mut claims = json!({"iss": "i", "aud": "a", "sub": "ann", "exp": 1100});
            claims[claim] = value;
            assert_eq!(
                accept(&claims, &expected, 1_000_000).map(|(_, left)| left.as_secs()),
                result,
                "{claims}"
            );
        }
    }

    #[test]
    fn the_operator_names_the_claim_with_the_audience_or_none() {
        let claims = json!({"iss": "i", "client_id": "a", "sub": "ann", "exp": 1100});
        for (settings, result) in [
            ("audience: a", Err(TokenError::Audience)),
            ("audience: a, audience_claim: client_id", Ok(())),
            ("audience: b, audience_claim: client_id", Err(TokenError::Audience)),
            ("audience_claim: none", Ok(())),
        ] {
            let text = format!("security: {{oauth: {{jwks_file: keys, issuer: i, {settings}}}}}");
            let expected = config::Config::from_yaml(&text).unwrap().security.clients.oauth;
            assert_eq!(accept(&claims, &expected, 1_000_000).map(drop), result, "{settings}");
        }
    }

    #[test]
    fn a_key_set_may_be_saved_by_windows() {
        let text = "\u{feff}{\"keys\": [{\"kty\": \"RSA\", \"n\": \"AQAB\", \"e\": \"AQAB\"}]}\r\n";
        for bytes in [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()] {
            assert!(!JwkSet::parse(&bytes).unwrap().is_empty());
        }
    }

    #[test]
    fn a_token_cannot_choose_a_weaker_algorithm() {
        for header in [
            json!({"alg": "none"}),
            json!({"alg": "HS256"}),
            json!({"alg": "ES256", "crit": ["x"]}),
            json!(7),
        ] {
            let token = format!("{}.e30.", URL_SAFE_NO_PAD.encode(header.to_string()));
            assert_eq!(JwkSet::default().claims(&token), Err(TokenError::Algorithm), "{header}");
        }
    }
}
