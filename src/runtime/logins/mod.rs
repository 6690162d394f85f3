//! Runs the login steps that a shard cannot run itself: computing PBKDF2, verifying token signatures, and waiting for
//! the latest metadata. This module also creates the initial user from `security.first_user_file`.
//!
//! The steps run as tasks on the control core. Cryptography runs on one helper thread at a time, so unauthenticated
//! clients cannot occupy more than one core.

#[cfg(feature = "tls")]
mod jwks;
#[cfg(feature = "tls")]
mod jwt;
mod refresh;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use highwater_base::blocking::spawn_blocking;
use highwater_base::task::spawn_local;
use highwater_shards::ids::{ConnId, ShardId};
use highwater_shards::mail::Token;
use highwater_shards::reactor::clock;
use highwater_shards::time::LogLimit;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinSet;

use self::refresh::RefreshLimiter;
use super::{Command, ask};
use crate::config::{Config, Mode, read_password, stray_characters};
use crate::entropy::entropy;
use crate::kafka::security::{WRONG_PASSWORD, scram};
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::metadata::security::SecurityChange;
use crate::metadata::security::login::{LoginCheck, Verdict};
use crate::metadata::security::users::{ITERATIONS, Scram, User};

/// Maximum number of login checks in progress. Further clients are disconnected and have to retry.
const CHECKS_MAX: usize = 1024;
/// Minimum interval between two checks that this node has the latest credentials. Each check commits a no-op metadata
/// entry as a read barrier.
///
/// A wrong password is rejected only after such a check, so this interval also slows down repeated attempts.
const CATCH_UP_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Delay before retrying the proposal that creates the initial user.
const FIRST_USER_RETRY: Duration = Duration::from_millis(100);
const STOPPING: &str = "the node is stopping";

/// The settings of [`LoginChecks`], including the contents of the configured files.
pub struct LoginSetup {
    is_standalone: bool,
    first_user: Option<SecurityChange>,
    /// Sends commands to the control core. It is weak, because a strong sender would keep the node running after all
    /// its handles are dropped.
    commands: mpsc::WeakSender<Command>,
    #[cfg(feature = "tls")]
    issuer: Option<jwks::Issuer>,
}

impl LoginSetup {
    /// Reads the OAuth key file and `security.first_user_file`, if configured. The latter names the user to create in a
    /// new cluster.
    ///
    /// The node proposes that user after every start, because its own metadata may be stale. The proposal does nothing
    /// once the cluster has such a user.
    pub fn read(config: &Config, commands: mpsc::WeakSender<Command>) -> Result<Self, String> {
        let clients = &config.security.clients;
        let file = clients.first_user_file.as_deref();
        Ok(Self {
            is_standalone: config.cluster.mode == Mode::Standalone,
            commands,
            first_user: file
                .map(|path| first_user(path, &clients.superusers))
                .transpose()
                .map_err(|why| format!("security.first_user_file: {why}"))?,
            #[cfg(feature = "tls")]
            issuer: jwks::Issuer::new(&clients.oauth).map_err(|why| format!("security.oauth: {why}"))?,
        })
    }
}

fn first_user(path: &Path, superusers: &BTreeSet<String>) -> Result<SecurityChange, String> {
    let line = read_password(path)?;
    let Some((name, password)) = line.split_once(':').filter(|(_, password)| !password.is_empty()) else {
        return Err(format!("{} must hold one line NAME:PASSWORD", path.display()));
    };
    for (part, text) in [("name", name), ("password", password)] {
        if let Some(stray) = stray_characters(text.as_bytes()) {
            highwater_base::warn!("the {part} in {} {stray}, which counts as part of it", path.display());
        }
    }
    let (mut user, iterations) = (User::new(), *ITERATIONS.start());
    for mechanism in Scram::ALL {
        let salt: [u8; 24] = entropy().map_err(|error| error.to_string())?;
        let salted = scram::salt_password(mechanism, password.as_bytes(), &salt, iterations);
        user.insert(mechanism, scram::credential(mechanism, &salted, &salt, iterations));
    }
    let superusers = if superusers.contains(name) { superusers.clone() } else { BTreeSet::new() };
    let change = SecurityChange::FirstUser { name: name.to_owned(), user, superusers };
    change.check().map(|()| change).map_err(|refusal| refusal.message)
}

/// Identifies the client session that waits for the result of a login check.
pub(super) type LoginRequester = (ShardId, ConnId, Token);

/// The login checks in progress.
pub(super) struct LoginChecks {
    checker: Rc<LoginChecker>,
    checks: JoinSet<(LoginRequester, Verdict)>,
}

impl LoginChecks {
    /// Sets up login checking. Starts background tasks that create the initial user and periodically load the OAuth
    /// issuer's keys, each only if configured.
    pub fn start(setup: LoginSetup, images: watch::Receiver<Arc<Image>>) -> Self {
        let checker = Rc::new(LoginChecker {
            is_standalone: setup.is_standalone,
            lacks_first_user: Cell::new(setup.first_user.is_some()),
            commands: setup.commands,
            images,
            barrier: RefreshLimiter::new(CATCH_UP_INTERVAL_MIN),
            helper: CryptoWorker::default(),
            #[cfg(feature = "tls")]
            issuer: setup.issuer.map(jwks::Issuer::start),
        });
        if let Some(change) = setup.first_user {
            spawn_local(Rc::clone(&checker).create_first_user(change));
        }
        Self { checker, checks: JoinSet::new() }
    }

    /// Starts a login check and returns `None`; the verdict arrives later through [`Self::next`]. If too many checks
    /// are in progress, returns `Verdict::Unavailable` instead.
    pub fn begin(&mut self, asker: LoginRequester, check: LoginCheck) -> Option<Verdict> {
        if self.checks.len() >= CHECKS_MAX {
            return Some(Verdict::Unavailable(format!("{CHECKS_MAX} logins are in progress already")));
        }
        let checker = Rc::clone(&self.checker);
        self.checks.spawn_local(async move {
            (asker, checker.check(check).await.unwrap_or_else(Verdict::Unavailable))
        });
        None
    }

    /// Waits for the next verdict. Returns `None` at once if no check is in progress.
    pub async fn next(&mut self) -> Option<(LoginRequester, Verdict)> {
        Some(self.checks.join_next().await?.expect("a check neither panics nor is cancelled"))
    }
}

/// Runs password and token checks on a blocking thread, one at a time and in order.
#[derive(Default)]
struct CryptoWorker(Mutex<()>);

impl CryptoWorker {
    async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
        let _turn = self.0.lock().await;
        spawn_blocking(job).await.map_err(|error| error.to_string())
    }
}

struct LoginChecker {
    is_standalone: bool,
    lacks_first_user: Cell<bool>,
    commands: mpsc::WeakSender<Command>,
    images: watch::Receiver<Arc<Image>>,
    barrier: RefreshLimiter,
    helper: CryptoWorker,
    #[cfg(feature = "tls")]
    issuer: Option<Rc<jwks::Issuer>>,
}

impl LoginChecker {
    /// Runs a login check. An error explains why no verdict is possible at the moment.
    async fn check(&self, check: LoginCheck) -> Result<Verdict, String> {
        match check {
            LoginCheck::CatchUp => self.catch_up().await.map(|()| Verdict::CaughtUp),
            LoginCheck::Password { user, password } => self.check_password(user, password).await,
            #[cfg(feature = "tls")]
            LoginCheck::Token(token) => {
                self.issuer.as_ref().ok_or("no JWKS is configured")?.check(&self.helper, token).await
            }
            #[cfg(not(feature = "tls"))]
            LoginCheck::Token(_) => Err(crate::client::pem::NO_TLS.to_owned()),
        }
    }

    async fn check_password(&self, user: String, password: String) -> Result<Verdict, String> {
        let stored = || self.images.borrow().security.users.get(&user).cloned();
        let verify = || {
            let (image, user, password) = (Arc::clone(&self.images.borrow()), user.clone(), password.clone());
            self.helper.run(move || scram::verify_password(&image, &user, password.as_bytes()))
        };
        let before = stored();
        if !verify().await? {
            self.catch_up().await?;
            if stored() == before || !verify().await? {
                return Ok(Verdict::Rejected(WRONG_PASSWORD.to_owned()));
            }
        }
        Ok(Verdict::Accepted { user, valid_for: None })
    }

    /// Waits until this node's shards have applied every metadata change that any node acknowledged before this call.
    async fn catch_up(&self) -> Result<(), String> {
        if self.lacks_first_user.get() {
            return Err("the first user is not created yet".to_owned());
        }
        let barrier =
            async { if self.is_standalone { Ok(()) } else { self.propose(SecurityChange::Barrier).await } };
        self.barrier
            .run(barrier)
            .await
            .map_err(|why| format!("this node cannot tell whether it knows all users: {why}"))
    }

    async fn propose(&self, change: SecurityChange) -> Result<(), String> {
        let (commands, request) = (self.commands.upgrade().ok_or(STOPPING)?, Request::Security(vec![change]));
        match ask(&commands, |reply| Command::Request { request, reply }).await.ok_or(STOPPING)? {
            Reply::Security(mut results) => results.remove(0).map(drop).map_err(|refusal| refusal.message),
            other => unreachable!("the reply is that of the request's name, not {other:?}"),
        }
    }

    async fn create_first_user(self: Rc<Self>, change: SecurityChange) {
        let mut limit = LogLimit::default();
        while let Err(why) = self.propose(change.clone()).await {
            if limit.is_due(clock::now()) {
                highwater_base::info!("waiting to create the first user: {why}");
            }
            tokio::time::sleep(FIRST_USER_RETRY).await;
        }
        self.lacks_first_user.set(false);
    }
}
