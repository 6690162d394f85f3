//! The settings under `security` that say how Kafka clients log in and what they may do.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use super::Listener;
use super::forming::Contradictions;
use crate::kafka::security::principal::MappingRules;
use crate::kafka::security::{Mechanism, SecurityConfig};

/// Authentication and authorization of Kafka clients.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ClientSecurity {
    /// The users who are exempt from ACLs, named without the `User:` prefix.
    pub superusers: BTreeSet<String>,
    /// A file that defines an initial user, as one line `NAME:PASSWORD`. The node creates this user in two cases:
    ///
    /// - The cluster has no users.
    /// - `NAME` is in `superusers`, and no superuser has a password yet.
    pub first_user_file: Option<PathBuf>,
    /// Maps the subjects of client certificates to users.
    pub mapping_rules: MappingRules,
    /// The enabled SASL mechanisms. `None` enables all of them, except that OAUTHBEARER also requires `jwks_url`
    /// or `jwks_file`.
    pub mechanisms: Option<Vec<Mechanism>>,
    /// Whether listeners without TLS offer PLAIN, which sends passwords in the clear.
    pub plain_without_tls: bool,
    /// How long a SASL login is valid. `None` means until the connection closes or the OAuth token expires.
    pub reauthenticate_after: Option<Duration>,
    /// Whether ACLs are enforced.
    pub acls: bool,
    /// Whether everybody may use a resource that no ACL covers.
    pub allow_if_no_acl: bool,
    /// How OAUTHBEARER tokens are validated.
    pub oauth: OAuth,
}

/// The `security.oauth` section.
#[derive(Debug, Clone, PartialEq)]
pub struct OAuth {
    /// The URL of the issuer's public keys. At most one of `jwks_url` and `jwks_file` is set.
    pub jwks_url: Option<String>,
    /// A file with the issuer's public keys.
    pub jwks_file: Option<PathBuf>,
    /// The CA certificates for verifying the server at `jwks_url`. `None` means the system's trust store.
    pub ca_file: Option<PathBuf>,
    /// The required `iss` claim.
    pub issuer: Option<String>,
    /// A value that the claim `audience_claim` must contain.
    pub audience: Option<String>,
    /// The claim that names a token's audience. With `None`, tokens of the issuer for any service are accepted.
    pub audience_claim: Option<String>,
    /// The claim that names the user.
    pub user_claim: String,
    /// How far the issuer's clock may differ from this node's.
    pub clock_skew: Duration,
    /// How often the issuer's public keys are reloaded.
    pub refresh_interval: Duration,
}

impl Default for OAuth {
    fn default() -> Self {
        Self {
            jwks_url: None,
            jwks_file: None,
            ca_file: None,
            issuer: None,
            audience: None,
            audience_claim: Some("aud".to_owned()),
            user_claim: "sub".to_owned(),
            clock_skew: Duration::from_secs(30),
            refresh_interval: Duration::from_secs(300),
        }
    }
}

impl ClientSecurity {
    /// Whether this user is exempt from ACLs.
    pub fn is_superuser(&self, user: &str) -> bool {
        self.superusers.contains(user)
    }

    fn has_jwks(&self) -> bool {
        self.oauth.jwks_url.is_some() || self.oauth.jwks_file.is_some()
    }

    /// Returns the security settings that the shards apply to Kafka connections. `seed` is used to generate SCRAM
    /// nonces, so it must come from the operating system's entropy.
    pub fn of_sessions(&self, seed: [u8; 32]) -> SecurityConfig {
        let configured =
            Mechanism::ALL.into_iter().filter(|m| *m != Mechanism::OAuthBearer || self.has_jwks());
        SecurityConfig {
            mechanisms: self.mechanisms.clone().unwrap_or_else(|| configured.collect()),
            plain_without_tls: self.plain_without_tls,
            reauthenticate_after: self.reauthenticate_after,
            mapping_rules: self.mapping_rules.clone(),
            acls: self.acls,
            allow_if_no_acl: self.allow_if_no_acl,
            superusers: self.superusers.clone(),
            seed,
        }
    }

    pub(super) fn conflicts(&self, listeners: &[Listener], out: &mut Contradictions) {
        const JWKS: &[&str] = &["security.oauth.jwks_url", "security.oauth.jwks_file"];
        let oauth = &self.oauth;
        let mut refuse = |keys: &'static [&'static str], why: &str| out.push((keys, why.to_owned()));
        if self.acls && !self.allow_if_no_acl && self.superusers.is_empty() {
            refuse(
                &["security.acl.enabled"],
                "nobody could create an ACL: name a user in `security.superusers`",
            );
        }
        if oauth.jwks_url.is_some() && oauth.jwks_file.is_some() {
            refuse(JWKS, "set only one of `security.oauth.jwks_url` and `security.oauth.jwks_file`");
        }
        if oauth
            .jwks_url
            .as_ref()
            .is_some_and(|url| !url.starts_with("https://") && !url.starts_with("http://"))
        {
            refuse(JWKS, "`security.oauth.jwks_url` must begin with https:// or http://");
        }
        if self.has_jwks()
            && (oauth.issuer.is_none() || (oauth.audience.is_none() && oauth.audience_claim.is_some()))
        {
            refuse(
                JWKS,
                "set `security.oauth.issuer` and `security.oauth.audience`, so that tokens for other services are refused; \
                 for tokens without `aud`, see `security.oauth.audience_claim`",
            );
        }
        if oauth.audience.is_some() && oauth.audience_claim.is_none() {
            refuse(
                &["security.oauth.audience", "security.oauth.audience_claim"],
                "with `security.oauth.audience_claim: none`, nothing checks `security.oauth.audience`: remove one of them",
            );
        }
        let is_only_plain =
            self.mechanisms.as_ref().is_some_and(|all| all.iter().all(|m| *m == Mechanism::Plain));
        for Listener { name, protocol, .. } in listeners {
            if is_only_plain && !self.plain_without_tls && protocol.has_sasl() && !protocol.has_tls() {
                refuse(
                    &["security.sasl.mechanisms", "kafka.listeners"],
                    &format!(
                        "nobody could log in at listener {name}, because PLAIN sends passwords in the clear and is offered \
                         only over TLS: use SASL_SSL, add SCRAM-SHA-256 to `security.sasl.mechanisms`, or on a trusted \
                         network set `security.sasl.plain_without_tls: true`"
                    ),
                );
            }
        }
        if self.has_jwks() && cfg!(not(feature = "tls")) {
            refuse(JWKS, "OAUTHBEARER needs a program that was built with the feature `tls`");
        }
        if !self.has_jwks() && self.mechanisms.iter().flatten().any(|m| *m == Mechanism::OAuthBearer) {
            refuse(
                &["security.sasl.mechanisms"],
                "OAUTHBEARER needs `security.oauth.jwks_url` or `security.oauth.jwks_file`",
            );
        }
    }
}
