//! Tracks the user of each connection on one shard. It also counts logins, and logs failed logins and denied requests.
//! Apart from logging, this module does no I/O and reads no clock.

use std::cell::Cell;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::{ConnId, Map};
use highwater_shards::stats::LoginStats;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use super::SecurityConfig;
use highwater_metadata::security::authorizer::Subject;

/// The user name for a client that has neither logged in nor presented a certificate.
pub const ANONYMOUS: &str = "ANONYMOUS";
/// Maximum number of warnings of one kind that a shard logs per minute. The excess is logged at `debug` level.
const WARNINGS_MAX: u32 = 20;

#[derive(Debug)]
pub struct ClientIdentity {
    pub user: Arc<str>,
    /// The name that Kafka gives the client's certificate, if it is not `user`. Both names stand for the client.
    pub alias: Option<String>,
    /// Whether the client is a superuser or another node.
    pub is_superuser: bool,
    /// The identity that is checked against ACLs; `None` if no ACLs apply to the client.
    pub subject: Option<Arc<Subject>>,
}

#[derive(Debug, Default)]
pub struct ClientIdentities {
    identities: Map<ConnId, ClientIdentity>,
    logins: LiteMap<&'static str, LoginStats>,
    /// Number of SASL exchanges so far. This counter makes each nonce unique.
    pub exchanges: u64,
    pub failed_logins: WarningLimiter,
    pub denials: WarningLimiter,
}

impl ClientIdentities {
    /// Sets or replaces the user of a connection.
    pub fn identify(
        &mut self,
        config: &SecurityConfig,
        conn: ConnId,
        user: &str,
        alias: Option<&str>,
        host: IpAddr,
    ) {
        let is_superuser = conn.listener() == ConnId::NODES
            || alias.into_iter().chain([user]).any(|name| config.superusers.contains(name));
        let subject = (config.acls && !is_superuser).then(|| {
            let subject = Subject::new(user, host, config.allow_if_no_acl);
            Arc::new(alias.into_iter().fold(subject, Subject::also_named))
        });
        let alias = alias.map(str::to_owned);
        self.identities.insert(conn, ClientIdentity { user: user.into(), alias, is_superuser, subject });
    }

    pub fn forget(&mut self, conn: ConnId) {
        self.identities.remove(&conn);
    }

    /// Forgets a connection that goes to another shard.
    pub fn take(&mut self, conn: ConnId) -> ClientIdentity {
        self.identities.remove(&conn).expect("a connection has a user from its opening to its end")
    }

    pub fn put(&mut self, conn: ConnId, identity: ClientIdentity) {
        self.identities.insert(conn, identity);
    }

    pub fn of(&self, conn: ConnId) -> &ClientIdentity {
        self.identities.get(&conn).expect("a connection has a user from its opening to its end")
    }

    /// Returns the login counters for one authentication mechanism.
    pub fn logins_by(&mut self, mechanism: &'static str) -> &mut LoginStats {
        self.logins.entry(mechanism).or_insert(LoginStats { mechanism, accepted: 0, failed: 0 })
    }

    pub fn logins(&self) -> Vec<LoginStats> {
        self.logins.values().copied().collect()
    }
}

/// A rate limit for warnings that clients can cause.
#[derive(Debug, Default)]
pub struct WarningLimiter {
    minute_end: Cell<Instant>,
    left: Cell<u32>,
}

impl WarningLimiter {
    pub fn log(&self, now: Instant, line: fmt::Arguments<'_>) {
        if now >= self.minute_end.get() {
            self.minute_end.set(now + Duration::from_secs(60));
            self.left.set(WARNINGS_MAX);
        }
        if self.left.replace(self.left.get().saturating_sub(1)) > 0 {
            tracing::warn!("{line}");
        } else {
            tracing::debug!("{line}");
        }
    }
}
