//! `admin.access`: who may use the admin port. This code does no I/O.

use super::Config;
use super::forming::Contradictions;
use super::shape::Keywords;
use crate::kafka::SecurityProtocol;

/// Who may use the admin port. `/healthz` and `/readyz` are open to everybody.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdminAccess {
    /// Access depends on the admin port's address and on how Kafka clients are secured:
    ///
    /// - Loopback, with ACLs, or with SASL and a superuser: a password is required, except for the public paths.
    /// - Loopback otherwise: no password is required.
    /// - Other address, with TLS, SASL or ACLs: TLS and a superuser's password are required.
    /// - Other address otherwise: remote hosts may read only the public paths.
    ///
    /// The public paths are `/metrics`, `/cluster` and `/members`.
    Auto,
    /// Clients need TLS and the password of a superuser.
    Login,
    /// Everybody may read, and programs on the node's own host may make changes.
    Open,
}

impl Keywords for AdminAccess {
    const ALL: &'static [(&'static str, Self)] =
        &[("auto", Self::Auto), ("login", Self::Login), ("open", Self::Open)];
}

impl Config {
    /// Returns the access mode that the admin server starts from. This is `admin.access`, except that `Auto`
    /// becomes:
    ///
    /// - `Open` on a loopback address. The server may add a password check of its own.
    /// - `Login` on any other address, if Kafka clients use TLS, SASL or ACLs.
    ///
    /// If neither applies, the result is `Auto`, and the server limits what remote hosts may read.
    pub fn admin_access(&self) -> AdminAccess {
        let protects_clients = self.security.clients.acls
            || self.security.tls.files.cert_file.is_some()
            || self.kafka.listeners.iter().any(|listener| listener.protocol != SecurityProtocol::Plaintext);
        match (self.admin.addr, self.admin.access) {
            (None, _) => AdminAccess::Open,
            (Some(addr), AdminAccess::Auto) if addr.ip().to_canonical().is_loopback() => AdminAccess::Open,
            (_, AdminAccess::Auto) if protects_clients => AdminAccess::Login,
            (_, access) => access,
        }
    }

    pub(super) fn admin_contradictions(&self, out: &mut Contradictions) {
        let files = &self.security.tls.files;
        let missing = match files.cert_file.as_ref().and(files.key_file.as_ref()) {
            _ if self.admin_access() != AdminAccess::Login => return,
            None => "`security.tls.cert_file` and `security.tls.key_file`",
            Some(_) if self.security.clients.superusers.is_empty() => "`security.superusers`",
            Some(_) => return,
        };
        let why = format!(
            "the admin port shows topics, groups and nodes, so it needs TLS and a superuser: set {missing}; or keep \
             `admin.addr` on loopback; or let everybody read it with `admin.access: open`"
        );
        out.push((&["admin.addr", "admin.access"], why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn off_loopback_the_admin_port_of_a_protected_node_needs_tls_and_a_superuser() {
        let access = |admin: &str, security: &str| {
            let listeners = "kafka: {listeners: {SASL_PLAINTEXT: {addr: 'localhost:1'}}}";
            let config =
                Config::from_yaml(&format!("{listeners}\nadmin: {{{admin}}}\nsecurity: {{{security}}}"));
            config.map(|config| config.admin_access()).map_err(|problems| problems.to_string())
        };
        let (everywhere, tls) = ("addr: ':9094'", "tls: {cert_file: c, key_file: k}");
        assert_eq!(access("", ""), Ok(AdminAccess::Open));
        assert_eq!(access("addr: ':9094', access: open", ""), Ok(AdminAccess::Open));
        assert!(access(everywhere, "").unwrap_err().contains("set `security.tls.cert_file`"));
        assert!(access(everywhere, tls).unwrap_err().contains("set `security.superusers`"));
        assert_eq!(access(everywhere, &format!("{tls}, superusers: ['User:root']")), Ok(AdminAccess::Login));
    }
}
