//! The configuration keys for the authentication and authorization of Kafka clients.

use std::collections::BTreeSet;

use super::*;
use crate::kafka::security::Mechanism;
use crate::kafka::security::principal::MappingRules;

/// The settings for client logins that are directly under `security`, not in one of its subsections.
pub(super) const USERS: &[ConfigKey] = &[
    key!(
        "security.superusers",
        UserNamesShape,
        |c| c.security.clients.superusers,
        ["Users to whom ACLs do not apply, and who may use the admin port. The same on all nodes."]
    ),
    key!(
        "security.first_user_file",
        Or("none", FilePath),
        |c| c.security.clients.first_user_file,
        [
            "A file with one line NAME:PASSWORD. The user is created at start if the cluster has no users,",
            "or if it is a superuser and no superuser has a password."
        ]
    ),
    key!(
        "security.principal_mapping_rules",
        MappingRulesShape,
        |c| c.security.clients.mapping_rules,
        [
            "Maps the subject of a client's certificate to a user, as Kafka's ssl.principal.mapping.rules does.",
            "`DEFAULT` is the whole subject; `RULE:^CN=([^,]+).*$/$1/` is its common name."
        ]
    ),
];

pub(super) const KEYS: &[ConfigKey] = &[
    key!(
        "security.sasl.mechanisms",
        Or("auto", MechanismsShape),
        |c| c.security.clients.mechanisms,
        [
            "`auto`: SCRAM-SHA-256, SCRAM-SHA-512, PLAIN, and OAUTHBEARER if it has a JWKS. PLAIN works only over TLS."
        ]
    ),
    key!(
        "security.sasl.plain_without_tls",
        BoolShape,
        |c| c.security.clients.plain_without_tls,
        [
            "Whether SASL_PLAINTEXT offers PLAIN too. Whoever can read the network's traffic then reads the passwords."
        ]
    ),
    key!(
        "security.sasl.reauthenticate_after_ms",
        Or("never", ms(1000, 30 * 86_400_000)),
        |c| c.security.clients.reauthenticate_after,
        ["How long a login is valid. Clients renew it on the same connection, which a deleted user cannot."]
    ),
    key!(
        "security.acl.enabled",
        BoolShape,
        |c| c.security.clients.acls,
        ["Whether clients other than superusers need ACLs. The same on all nodes."]
    ),
    key!(
        "security.acl.allow_if_no_acl",
        BoolShape,
        |c| c.security.clients.allow_if_no_acl,
        ["Whether everybody may use a resource that no ACL covers. The cluster is such a resource, too."]
    ),
    key!(
        "security.oauth.jwks_url",
        Or("none", TextShape { what: "a URL", len_max: 2048 }),
        |c| c.security.clients.oauth.jwks_url,
        ["Where the issuer publishes its keys."]
    ),
    key!(
        "security.oauth.jwks_file",
        Or("none", FilePath),
        |c| c.security.clients.oauth.jwks_file,
        ["A file with the issuer's keys, in place of jwks_url."]
    ),
    key!(
        "security.oauth.ca_file",
        Or("none", FilePath),
        |c| c.security.clients.oauth.ca_file,
        ["The CAs that jwks_url is verified with. `none`: those of the system."]
    ),
    key!(
        "security.oauth.issuer",
        Or("none", TextShape { what: "a text", len_max: 2048 }),
        |c| c.security.clients.oauth.issuer,
        ["The `iss` claim that tokens must have."]
    ),
    key!(
        "security.oauth.audience",
        Or("none", TextShape { what: "a text", len_max: 2048 }),
        |c| c.security.clients.oauth.audience,
        ["A value that the `aud` claim of tokens must contain."]
    ),
    key!(
        "security.oauth.audience_claim",
        Or("none", TextShape { what: "a name", len_max: 255 }),
        |c| c.security.clients.oauth.audience_claim,
        [
            "The claim in which `audience` is looked for, such as `client_id` for Cognito's access tokens. `none`: no",
            "audience is checked, so the issuer's tokens for any other service are accepted too."
        ]
    ),
    key!(
        "security.oauth.user_claim",
        TextShape { what: "a name", len_max: 255 },
        |c| c.security.clients.oauth.user_claim,
        ["The claim that names the user."]
    ),
    key!(
        "security.oauth.clock_skew_ms",
        ms(0, 3_600_000),
        |c| c.security.clients.oauth.clock_skew,
        ["How far the issuer's clock may differ from this node's."]
    ),
    key!(
        "security.oauth.refresh_interval_ms",
        ms(1000, 86_400_000),
        |c| c.security.clients.oauth.refresh_interval,
        ["How often the keys are loaded. A token with an unknown key loads them at once."]
    ),
];

/// Parses user names, given as a list or as text in the format of Kafka's `super.users`.
struct UserNamesShape;

impl ValueShape for UserNamesShape {
    type Value = BTreeSet<String>;

    fn expected(&self) -> String {
        r#"a list of users such as [admin, "CN=ops,O=Example"], or `User:admin;User:CN=ops,O=Example`"#.into()
    }

    fn read(&self, raw: &RawSetting) -> Option<Self::Value> {
        let names = match raw {
            // The commas of a distinguished name do not separate users.
            RawSetting::Text(text) if text.contains([';', '=']) => (!text.starts_with('['))
                .then(|| text.split(';').map(str::trim).filter(|it| !it.is_empty()).collect())?,
            _ => raw.items()?,
        };
        let user = |name: &str| {
            Some(name.strip_prefix("User:").unwrap_or(name).to_owned()).filter(|name| !name.is_empty())
        };
        names.into_iter().map(user).collect()
    }

    fn show(&self, value: &Self::Value) -> String {
        let item = |name: &String| {
            let text = quote(&format!("User:{name}"));
            // In a list, a bare comma would split a distinguished name.
            if text.starts_with("User:") && text.contains(',') { format!("'{text}'") } else { text }
        };
        format!("[{}]", value.iter().map(item).collect::<Vec<_>>().join(", "))
    }
}

struct MechanismsShape;

impl ValueShape for MechanismsShape {
    type Value = Vec<Mechanism>;

    fn expected(&self) -> String {
        format!("a list of one or more of {}", Mechanism::ALL.map(Mechanism::name).join(", "))
    }

    fn read(&self, raw: &RawSetting) -> Option<Self::Value> {
        let named =
            |name: &str| Mechanism::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name));
        raw.items().filter(|names| !names.is_empty())?.into_iter().map(named).collect()
    }

    fn show(&self, value: &Self::Value) -> String {
        format!("[{}]", value.iter().map(|mechanism| mechanism.name()).collect::<Vec<_>>().join(", "))
    }
}

struct MappingRulesShape;

impl ValueShape for MappingRulesShape {
    type Value = MappingRules;

    fn expected(&self) -> String {
        "rules of the form RULE:pattern/replacement/[L|U] or DEFAULT, with commas between them, and without look-around, \
         back references or Unicode classes such as \\p{L}".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<MappingRules> {
        match raw {
            RawSetting::List(rules) => rules.join(",").parse().ok(),
            _ => raw.text()?.parse().ok(),
        }
    }

    fn show(&self, value: &MappingRules) -> String {
        quote(&value.to_string())
    }
}
