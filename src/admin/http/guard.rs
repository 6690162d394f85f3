//! Access control for the admin port: TLS, and HTTP Basic authentication of superusers.
//!
//! This code runs on the control core. Passwords are hashed on helper threads.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use highwater_base::blocking::spawn_blocking;
use highwater_shards::reactor::clock;
use highwater_shards::reactor::tls::{ListenerTls, Tls};
use highwater_shards::time::LogLimit;
use hyper::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Request, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Semaphore, watch};
use zeroize::Zeroizing;

use super::{RouteResponse, text};
use crate::config::{AdminAccess, ClientSecurity, Config};
use crate::kafka::security::scram::verify_password;
use crate::metadata::image::Image;

/// The first byte of a TLS handshake.
const HANDSHAKE_RECORD: u8 = 22;
/// A wrong password is refused after this delay, which slows guessing down.
const REFUSAL_DELAY: Duration = Duration::from_millis(250);
/// The admin paths, besides the health checks, that need no login. The list applies in two cases, both with
/// `admin.access: auto`:
/// - The port is open to other hosts and has no login. Only local clients may use the other paths.
/// - The port listens on loopback and requires a login for the other paths (see `AdminGuard::is_loopback_login`).
const PUBLIC: [&str; 3] = ["/metrics", "/cluster", "/members"];

pub(super) trait AdminStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> AdminStream for T {}

/// Marks a request as coming from a superuser, who may make changes from any host.
#[derive(Clone, Copy)]
pub(super) struct Superuser;

pub(crate) struct AdminGuard {
    access: AdminAccess,
    /// Whether the port requires a login although it listens only on loopback. Passwords are then accepted without TLS.
    ///
    /// With `admin.access: auto`, a loopback port requires a login if ACLs are on, or if there are both a SASL listener
    /// and a superuser.
    is_loopback_login: bool,
    clients: ClientSecurity,
    metrics_user: Option<String>,
    /// Limits password hashing to one at a time.
    hashing: Arc<Semaphore>,
    failures: Mutex<LogLimit>,
    images: watch::Receiver<Arc<Image>>,
    certificate: Box<dyn Fn() -> Option<Arc<ListenerTls>> + Send + Sync>,
}

impl AdminGuard {
    /// Creates the guard. `certificate` returns the port's current certificate.
    pub fn new(
        config: &Config,
        images: watch::Receiver<Arc<Image>>,
        certificate: impl Fn() -> Option<Arc<ListenerTls>> + Send + Sync + 'static,
    ) -> Self {
        let access = config.admin_access();
        let has_logins = !config.security.clients.superusers.is_empty()
            && config.listeners().iter().any(|listener| listener.protocol.has_sasl());
        let is_loopback_login = access == AdminAccess::Open
            && config.admin.access == AdminAccess::Auto
            && (config.security.clients.acls || has_logins);
        let access = if is_loopback_login { AdminAccess::Login } else { access };
        if access == AdminAccess::Auto {
            highwater_base::warn!(
                "the admin port has no TLS and no login, so other hosts get only health, {}; set `admin.access` to \
                 `login` or `open`",
                PUBLIC.join(", ")
            );
        }
        let (clients, metrics_user) = (config.security.clients.clone(), config.admin.metrics_user.clone());
        Self {
            access,
            is_loopback_login,
            clients,
            metrics_user,
            hashing: Arc::new(Semaphore::new(1)),
            failures: Mutex::default(),
            images,
            certificate: Box::new(certificate),
        }
    }

    /// Performs the TLS handshake if the port has a certificate and the client starts one. Returns the stream, and
    /// whether it uses TLS.
    pub(super) async fn accept(&self, socket: TcpStream) -> io::Result<(Box<dyn AdminStream>, bool)> {
        let mut first = [0];
        socket.peek(&mut first).await?;
        let certificate = (self.certificate)().filter(|_| first == [HANDSHAKE_RECORD]);
        let tls: Option<&Tls> = certificate.as_ref().map(|listener| &listener.tls);
        match tls {
            #[cfg(feature = "tls")]
            Some(Tls::Server(config)) => {
                let acceptor = tokio_rustls::TlsAcceptor::from(Arc::clone(config));
                let client = socket.peer_addr()?;
                let stream =
                    acceptor.accept(socket).await.inspect_err(|e| self.log(client, format!("TLS: {e}")))?;
                Ok((Box::new(stream), true))
            }
            _ => Ok((Box::new(socket), false)),
        }
    }

    /// Returns the response that rejects a request, or `None` if the request is allowed.
    pub(super) async fn refuse<B>(
        &self,
        request: &mut Request<B>,
        client: SocketAddr,
        has_tls: bool,
    ) -> Option<RouteResponse> {
        let path = request.uri().path();
        let is_local = client.ip().to_canonical().is_loopback();
        let why = match self.access {
            // Probes of orchestrators cannot log in.
            _ if matches!(path, "/healthz" | "/readyz") => return None,
            AdminAccess::Open => return None,
            AdminAccess::Auto if is_local || PUBLIC.contains(&path) => return None,
            AdminAccess::Auto => {
                let words = "other hosts get /healthz, /readyz, /metrics, /cluster and /members; for more, set \
                             `admin.access` to `login` or `open`\n";
                return Some(text(if path == "/" { StatusCode::OK } else { StatusCode::FORBIDDEN }, words));
            }
            // A node that is in no cluster yet knows no users.
            AdminAccess::Login
                if is_local
                    && matches!(path, "/cluster" | "/cluster/join")
                    && self.images.borrow().nodes.is_empty() =>
            {
                return None;
            }
            AdminAccess::Login if self.is_loopback_login && PUBLIC.contains(&path) => return None,
            AdminAccess::Login if !has_tls && !self.is_loopback_login => {
                "this port needs TLS: begin its address with https://\n"
            }
            AdminAccess::Login => match self.user(request.headers().get(AUTHORIZATION), client).await {
                Some(user) if self.clients.is_superuser(&user) => {
                    request.extensions_mut().insert(Superuser);
                    return None;
                }
                Some(user) if path == "/metrics" && self.metrics_user.as_ref() == Some(&user) => return None,
                Some(_) => "this user is not among `security.superusers`\n",
                None => {
                    let mut refusal =
                        text(StatusCode::UNAUTHORIZED, "log in with the name and password of a superuser\n");
                    let challenge = HeaderValue::from_static("Basic realm=\"Highwater\", charset=\"UTF-8\"");
                    refusal.headers_mut().insert(WWW_AUTHENTICATE, challenge);
                    return Some(refusal);
                }
            },
        };
        Some(text(StatusCode::FORBIDDEN, why))
    }

    fn log(&self, client: SocketAddr, why: String) {
        if self.failures.try_lock().is_ok_and(|mut limit| limit.is_due(clock::now())) {
            highwater_base::warn!("admin HTTP: refusing a client at {client}: {why}");
        }
    }

    /// Returns the user that an `Authorization` header names, if the password is right.
    async fn user(&self, header: Option<&HeaderValue>, client: SocketAddr) -> Option<String> {
        let (_, encoded) = header?
            .to_str()
            .ok()?
            .split_once(' ')
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
        let login = Zeroizing::new(BASE64_STANDARD.decode(encoded.trim()).ok()?);
        let image = Arc::clone(&self.images.borrow());
        let turn = Arc::clone(&self.hashing).acquire_owned().await.ok()?;
        let verify = move || {
            let _turn = turn;
            let (user, password) = str::from_utf8(&login).ok()?.split_once(':')?;
            verify_password(&image, user, password.as_bytes()).then(|| user.to_owned())
        };
        let user = spawn_blocking(verify).await.ok().flatten();
        if user.is_none() {
            self.log(client, "wrong user or password".into());
            tokio::time::sleep(REFUSAL_DELAY).await;
        }
        user
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn with_acls_or_logins_other_users_of_the_host_get_only_the_released_routes() {
        let mut with_acls = Config::default();
        with_acls.security.clients.acls = true;
        let sasl =
            "kafka: {listeners: {SASL_PLAINTEXT: {addr: '127.0.0.1:9092'}}}\nsecurity: {superusers: [admin]}";
        for config in [with_acls, Config::from_yaml(sasl).unwrap()] {
            let guard = AdminGuard::new(&config, watch::channel(Arc::default()).1, || None);
            for (path, status) in [("/metrics", None), ("/metadata/backup", Some(StatusCode::UNAUTHORIZED))] {
                let mut request = Request::post(path).body(()).unwrap();
                let refusal = guard.refuse(&mut request, ([127, 0, 0, 1], 1).into(), false).await;
                assert_eq!(refusal.map(|refusal| refusal.status()), status);
            }
        }
    }

    #[tokio::test]
    async fn other_hosts_get_only_the_released_routes_from_an_unprotected_port() {
        let config = Config::from_yaml("admin: {addr: ':9094'}").unwrap();
        let guard = AdminGuard::new(&config, watch::channel(Arc::default()).1, || None);
        for (path, ip, passes) in [
            ("/metrics", [192, 0, 2, 1], true),
            ("/readyz", [192, 0, 2, 1], true),
            ("/api/overview", [192, 0, 2, 1], false),
            ("/api/overview", [127, 0, 0, 1], true),
        ] {
            let mut request = Request::get(path).body(()).unwrap();
            assert_eq!(guard.refuse(&mut request, (ip, 1).into(), false).await.is_none(), passes, "{path}");
        }
    }
}
