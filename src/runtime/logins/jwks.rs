//! Keeps the OAuth token issuer's public keys up to date, from a file or a URL. This code runs on the control core.
//!
//! The keys are reloaded periodically, and whenever a token names an unknown key. If a reload fails, the old keys stay.

use std::cell::RefCell;
use std::error::Error;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::blocking::spawn_blocking;
use highwater_base::task::spawn_local;
use highwater_shards::reactor::clock;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::header::{ACCEPT, HOST, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::CryptoWorker;
use super::jwt::{self, JwkSet, TokenError};
use super::refresh::RefreshLimiter;
use crate::client::ConnectionSecurity;
use crate::config::OAuth;
use crate::metadata::security::login::Verdict;

/// Minimum time between two loads of the issuer's key set (JWKS). A token with an unknown key triggers a load. Without
/// this limit, forged tokens could flood the issuer with requests.
const LOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum size of a key set, in bytes.
const JWKS_BYTES_MAX: usize = 1 << 20;

type JwksResult = Result<JwkSet, Box<dyn Error + Send + Sync>>;

#[derive(Clone)]
enum JwksSource {
    File(PathBuf),
    Url(Uri, Option<TlsConnector>),
}

pub(super) struct Issuer {
    config: OAuth,
    source: JwksSource,
    keys: RefCell<Arc<JwkSet>>,
    refresh: RefreshLimiter,
}

impl Issuer {
    /// Creates the cache of the issuer's keys, or returns `None` if no key set is configured. Fails if the keys are in
    /// a file that cannot be read. Keys from a URL are fetched later, not by this call.
    pub fn new(config: &OAuth) -> Result<Option<Self>, String> {
        let (source, keys) = match (&config.jwks_file, &config.jwks_url) {
            (Some(path), _) => {
                (JwksSource::File(path.clone()), read(path).map_err(|why| failed(path.display(), why))?)
            }
            (None, Some(url)) => (url_source(url, config.ca_file.as_deref())?, JwkSet::default()),
            (None, None) => return Ok(None),
        };
        Ok(Some(Self {
            config: config.clone(),
            source,
            keys: Arc::new(keys).into(),
            refresh: RefreshLimiter::new(LOAD_INTERVAL_MIN),
        }))
    }

    /// Starts a task that loads the issuer's keys at once, and reloads them periodically.
    pub fn start(self) -> Rc<Self> {
        let issuer = Rc::new(self);
        let own = Rc::clone(&issuer);
        spawn_local(async move {
            loop {
                if let Err(why) = own.load().await {
                    highwater_base::warn!("{why}");
                }
                tokio::time::sleep(own.config.refresh_interval).await;
            }
        });
        issuer
    }

    /// Verifies a token. An error means that the keys could not be loaded.
    pub async fn check(&self, helper: &CryptoWorker, token: String) -> Result<Verdict, String> {
        let verify = || {
            let (keys, token) = (Arc::clone(&self.keys.borrow()), token.clone());
            helper.run(move || keys.claims(&token))
        };
        let mut claims = verify().await?;
        if claims == Err(TokenError::UnknownKey) {
            self.load().await?;
            claims = verify().await?;
        }
        Ok(match claims.and_then(|claims| jwt::accept(&claims, &self.config, clock::wall_ms())) {
            Ok((user, valid_for)) => Verdict::Accepted { user, valid_for: Some(valid_for) },
            Err(invalid) => Verdict::Rejected(invalid.to_string()),
        })
    }

    async fn load(&self) -> Result<(), String> {
        let update = async {
            let keys = match self.source.clone() {
                JwksSource::File(path) => {
                    spawn_blocking(move || read(&path)).await.map_err(|e| e.to_string())?
                }
                JwksSource::Url(url, tls) => Box::pin(fetch(&url, tls)).await,
            };
            self.keys.replace(Arc::new(keys.map_err(|why| why.to_string())?));
            // An empty set still replaces the old keys, because the issuer has withdrawn them.
            if self.keys.borrow().is_empty() {
                Err("it has no RSA, P-256, P-384 or Ed25519 key for signatures".to_owned())
            } else {
                Ok(())
            }
        };
        self.refresh.run(update).await.map_err(|why| match &self.source {
            JwksSource::File(path) => failed(path.display(), why),
            JwksSource::Url(url, _) => failed(url, why),
        })
    }
}

fn failed(source: impl std::fmt::Display, why: impl std::fmt::Display) -> String {
    format!("cannot load the JWKS from {}: {why}", crate::config::redact(&source.to_string()))
}

fn read(path: &Path) -> JwksResult {
    let mut bytes = Vec::new();
    File::open(path)?.take(JWKS_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > JWKS_BYTES_MAX {
        return Err(
            format!("a JWKS has at most {} MiB, and this file is larger", JWKS_BYTES_MAX >> 20).into()
        );
    }
    Ok(JwkSet::parse(&bytes)?)
}

fn url_source(text: &str, ca_file: Option<&Path>) -> Result<JwksSource, String> {
    let url: Uri = text.parse().map_err(|why| failed(text, why))?;
    if url.scheme_str() == Some("http") {
        highwater_base::warn!(
            "the JWKS at {} is loaded without TLS: whoever can change it on its way can log in as anybody",
            crate::config::redact(text)
        );
        return Ok(JwksSource::Url(url, None));
    }
    let config = ConnectionSecurity { ca_file: ca_file.map(Path::to_owned), ..ConnectionSecurity::default() }
        .config()?;
    Ok(JwksSource::Url(url, Some(Arc::new(config).into())))
}

async fn fetch(url: &Uri, tls: Option<TlsConnector>) -> JwksResult {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let port = url.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
    let stream = TcpStream::connect((host, port)).await?;
    highwater_shards::reactor::keepalive::enable(&stream)?;
    match tls {
        Some(tls) => get(url, tls.connect(host.to_owned().try_into()?, stream).await?).await,
        None => get(url, stream).await,
    }
}

async fn get(url: &Uri, stream: impl AsyncRead + AsyncWrite + Unpin) -> JwksResult {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, url.authority().map_or("", |authority| authority.as_str()))
        // Kubernetes serves only the first type, and many issuers only the second.
        .header(ACCEPT, "application/jwk-set+json, application/json")
        .header(USER_AGENT, "highwater")
        .body(Empty::<Bytes>::new())?;
    let exchange = async move {
        let response = sender.send_request(request).await?;
        if response.status() != StatusCode::OK {
            return JwksResult::Err(format!("the server answers {}", response.status()).into());
        }
        Ok(JwkSet::parse(&Limited::new(response.into_body(), JWKS_BYTES_MAX).collect().await?.to_bytes())?)
    };
    // The connection ends when the exchange has dropped its sender.
    tokio::join!(exchange, connection).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused_for_its_size() {
        let error = read(Path::new("/dev/zero")).err().unwrap();
        assert_eq!(error.to_string(), "a JWKS has at most 1 MiB, and this file is larger");
    }

    #[tokio::test]
    async fn keys_come_from_a_server_that_insists_on_its_media_type() {
        use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
        for media_type in ["application/jwk-set+json", "application/json"] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}/openid/v1/jwks", listener.local_addr().unwrap()).parse().unwrap();
            let serve = async {
                let (mut stream, mut head) =
                    (BufReader::new(listener.accept().await.unwrap().0), String::new());
                while stream.read_line(&mut head).await.unwrap() > 2 {}
                let accepted = head.lines().find_map(|line| line.strip_prefix("accept:")).unwrap();
                let status = if accepted.split(',').any(|it| it.trim() == media_type) { 200 } else { 406 };
                let keys = r#"{"keys": [{"kty": "RSA", "n": "AQAB", "e": "AQAB"}]}"#;
                stream.write_all(format!("HTTP/1.1 {status} -\r\n\r\n{keys}").as_bytes()).await.unwrap();
            };
            assert!(!tokio::join!(fetch(&url, None), serve).0.unwrap().is_empty());
        }
    }
}
