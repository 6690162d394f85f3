//! A blocking client for the admin HTTP port of a node. Each request has its own connection.

#![expect(clippy::disallowed_methods, reason = "driver: reads the clock and waits")]

use std::io::{self, ErrorKind, Write};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::AdminArgs;
use super::hedging::first_to_answer;
use super::output::{printable, refused, show};
use super::progress::step;
use highwater_base::error::{ExitStatus, Failure};
use highwater_client::{BlockingStream, ClientCredentials, ConnectionSecurity};
use highwater_config::HostPort;

const ANSWER_BYTES_MAX: usize = 64 << 20;

/// A node's HTTP response. A body that is not valid JSON is stored as a JSON string.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct AdminResponse {
    pub status: u16,
    pub body: Value,
}

/// Interval between retries of a cluster change, and between polls of its progress.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Sends the commands' HTTP requests to a node. Tests substitute a fake node with scripted responses.
pub(super) trait AdminApi {
    fn get(&mut self, path: &str) -> Result<AdminResponse, Failure>;
    fn post(&mut self, path: &str, body: &Value) -> Result<AdminResponse, Failure>;
    /// Waits for `time`. Returns false if the command's timeout has expired.
    fn pause(&mut self, time: Duration) -> bool;
}

impl AdminArgs {
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_s.into())
    }

    /// Sends a GET request for `path`. Each call gets the full `--timeout`.
    #[doc(hidden)]
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        AdminHttpClient::new(self)?.get(path)?.read()
    }

    /// Sends a POST request to `path`, with the same retries as [`change`]. Each call gets the full `--timeout`.
    pub(super) fn post<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<T, Failure> {
        post_with_retries(&mut AdminHttpClient::new(self)?, path, body)?.read()
    }

    /// Returns a function like [`Self::post`] whose calls all go to the same node.
    #[cfg(feature = "remote")]
    pub(super) fn one_node(
        &self,
    ) -> Result<impl Fn(&str, &Value) -> Result<AdminResponse, Failure>, Failure> {
        let mut client = AdminHttpClient::new(self)?;
        let chosen = client
            .on_any(|client, at, access| client.get_from(at, access, "/healthz").map(|_| at.to_owned()))?;
        client.ports.retain(|(at, _)| *at == chosen);
        Ok(move |path: &str, body: &Value| {
            post_with_retries(
                &mut AdminHttpClient { until: Instant::now() + client.timeout, ..client.clone() },
                path,
                body,
            )
        })
    }
}

impl AdminResponse {
    /// Deserializes the body of a successful response. Otherwise fails with the node's error message.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let said =
            self.body["error"].as_str().or(self.body.as_str()).map(str::trim).filter(|said| !said.is_empty());
        match (self.status, said) {
            (200, _) => T::deserialize(&self.body).map_err(|e| {
                unreachable(format!("the response is not from a Highwater node of this version: {e}"))
            }),
            (404 | 405, _) => {
                Err(refused("the node does not know this command: upgrade it, or ask another one"))
            }
            (_, Some(said)) => Err(refused(printable(said))),
            (status, None) => Err(refused(format!("the node answered with status {status}"))),
        }
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(bytes);
        let (head, body) = text.strip_prefix("HTTP/1.")?.split_once("\r\n\r\n")?;
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(Self { status, body: serde_json::from_str(body).unwrap_or_else(|_| body.into()) })
    }
}

/// Posts `body` to `path`, and returns the node's success message. Retries for as long as the node answers `try_again`,
/// up to the command's timeout.
pub(super) fn change(node: &mut dyn AdminApi, path: &str, body: &Value) -> Result<String, Failure> {
    Ok(post_with_retries(node, path, body)?.read::<Value>()?["done"].as_str().unwrap_or("done").to_owned())
}

fn post_with_retries(node: &mut dyn AdminApi, path: &str, body: &Value) -> Result<AdminResponse, Failure> {
    let mut is_announced = false;
    loop {
        let answer = node.post(path, body)?;
        if answer.body["try_again"] != true || !node.pause(POLL_INTERVAL) {
            return Ok(answer);
        }
        if !std::mem::replace(&mut is_announced, true) {
            let why = answer.body["error"].as_str().unwrap_or("the node is not ready");
            step(&format!("retrying until --timeout: {why}"));
        }
    }
}

pub(super) fn report(out: &mut dyn Write, args: &AdminArgs, done: &str) -> Result<(), Failure> {
    show(out, args.json, &printable(done), &json!({ "done": done }))
}

fn unreachable(why: String) -> Failure {
    Failure::new(ExitStatus::Unreachable, why)
}

#[derive(Clone)]
pub(super) struct AdminHttpClient {
    /// The admin addresses to try, each with its TLS and login settings. Never empty.
    ports: Vec<(String, ConnectionSecurity)>,
    timeout: Duration,
    /// The deadline for retries.
    until: Instant,
}

impl AdminHttpClient {
    pub(super) fn new(args: &AdminArgs) -> Result<Self, Failure> {
        let access = args.access.resolve()?;
        let ports =
            args.admin.split(',').map(|text| port(text.trim(), access.clone())).collect::<Result<_, _>>()?;
        Ok(Self { ports, timeout: args.timeout(), until: Instant::now() + args.timeout() })
    }

    /// Tries `attempt` on the admin addresses, and returns the first success.
    fn on_any<T: Send + 'static>(
        &self,
        attempt: impl Fn(&Self, &str, &ConnectionSecurity) -> Result<T, Failure> + Clone + Send + 'static,
    ) -> Result<T, Failure> {
        let client = self.clone();
        let attempt = move |at: &str| {
            let (_, access) = client.ports.iter().find(|port| port.0 == at).expect("it is one of the ports");
            attempt(&client, at, access)
        };
        first_to_answer(self.ports.iter().map(|port| port.0.clone()).collect(), attempt).map_err(|failures| {
            if let Some(failure) = failures.iter().find(|failure| failure.status != ExitStatus::Unreachable) {
                return failure.clone();
            }
            let all: Vec<_> = failures.into_iter().map(|failure| failure.message).collect();
            unreachable(all.join("; ") + "; set `--admin` to the `admin.addr` of a running node")
        })
    }

    fn get_from(&self, at: &str, access: &ConnectionSecurity, path: &str) -> Result<AdminResponse, Failure> {
        self.round_trip(&mut *access.open(at, self.timeout)?, at, &request("GET", path, at, access, ""))
    }

    fn round_trip(
        &self,
        stream: &mut dyn BlockingStream,
        at: &str,
        request: &str,
    ) -> Result<AdminResponse, Failure> {
        // A node may refuse a request before it has read all of it, so the answer is read in any case.
        let _ = stream.write_all(request.as_bytes()).and_then(|()| stream.flush());
        let (mut bytes, mut chunk, until) = (Vec::new(), [0; 16 << 10], Instant::now() + self.timeout);
        loop {
            match stream.read(&mut chunk).as_ref().map_err(io::Error::kind) {
                Ok(0) | Err(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => break,
                Ok(_) if bytes.len() > ANSWER_BYTES_MAX => {
                    return Err(unreachable(format!("the answer of {at} is too large")));
                }
                Ok(len) if Instant::now() < until => bytes.extend_from_slice(&chunk[..*len]),
                Ok(_) | Err(ErrorKind::TimedOut | ErrorKind::WouldBlock) => {
                    return Err(unreachable(format!(
                        "{at} did not answer in time; ask another node, or raise --timeout"
                    )));
                }
                Err(ErrorKind::Interrupted) => {}
                Err(error) => return Err(unreachable(format!("cannot read the answer of {at}: {error}"))),
            }
        }
        let why = format!(
            "{at} did not answer in HTTP; is it the admin port of a node, and does it need https://?"
        );
        AdminResponse::parse(&bytes).ok_or_else(|| unreachable(why))
    }
}

/// Parses one `--admin` address. A loopback address without a scheme uses plain HTTP, because an admin port on
/// loopback usually has no TLS.
fn port(text: &str, mut access: ConnectionSecurity) -> Result<(String, ConnectionSecurity), Failure> {
    let usage = || {
        Failure::new(ExitStatus::Usage, format!("--admin {text}: expected HOST:PORT, such as 127.0.0.1:9094"))
    };
    let (scheme, address) = text.split_once("://").unwrap_or(("", text));
    let at = HostPort::parse(address.trim_end_matches('/')).ok_or_else(usage)?;
    let is_local = at.host == "localhost" || at.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    access.tls = match scheme {
        "https" => true,
        "http" => false,
        "" => access.tls && !is_local,
        _ => return Err(usage()),
    };
    // HTTP Basic would show the password to the network.
    access.login.take_if(|_| !access.tls && !is_local);
    Ok((at.to_string(), access))
}

/// Writes a request in HTTP/1.0, so that the response is not chunked and ends when the connection closes.
fn request(method: &str, path: &str, at: &str, access: &ConnectionSecurity, body: &str) -> Zeroizing<String> {
    let basic = |ClientCredentials { user, password, .. }: &ClientCredentials| {
        format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(format!("{user}:{}", **password)))
    };
    let login = access.login.as_ref().map(basic).unwrap_or_default();
    let content = format!("Content-Type: application/json\r\nContent-Length: {}\r\n", body.len());
    format!("{method} {path} HTTP/1.0\r\nHost: {at}\r\n{login}{content}\r\n{body}").into()
}

impl AdminApi for AdminHttpClient {
    fn get(&mut self, path: &str) -> Result<AdminResponse, Failure> {
        let path = path.to_owned();
        self.on_any(move |client, at, access| client.get_from(at, access, &path))
    }

    fn post(&mut self, path: &str, body: &Value) -> Result<AdminResponse, Failure> {
        // A change goes to one node only. A frozen node still accepts connections, so a read chooses the node.
        let (mut stream, at, access) = self.on_any(|client, at, access| {
            if client.ports.len() > 1 {
                client.get_from(at, access, "/healthz")?;
            }
            Ok((access.open(at, client.timeout)?, at.to_owned(), access.clone()))
        })?;
        self.round_trip(&mut *stream, &at, &request("POST", path, &at, &access, &body.to_string()))
    }

    fn pause(&mut self, time: Duration) -> bool {
        let left = self.until.saturating_duration_since(Instant::now());
        std::thread::sleep(time.min(left));
        left > time
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpListener;

    use super::*;

    /// Starts a server that sends `answer` to its first client. Returns the server's address and thread. Joining the
    /// thread returns the request that the client sent.
    fn server(answer: &'static str) -> (String, std::thread::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap().to_string();
        let asked = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = vec![0; 4096];
            let n = stream.read(&mut request).unwrap();
            stream.write_all(answer.as_bytes()).unwrap();
            String::from_utf8_lossy(&request[..n]).into_owned()
        });
        (at, asked)
    }

    fn client(at: &str) -> AdminHttpClient {
        AdminHttpClient::new(&AdminArgs {
            admin: at.into(),
            json: false,
            timeout_s: 20,
            access: Default::default(),
        })
        .unwrap()
    }

    #[test]
    fn a_password_leaves_the_host_only_with_tls() {
        let login = ClientCredentials {
            user: "me".into(),
            password: "pw".to_owned().into(),
            mechanism: String::new(),
        };
        let sent = |text| {
            let (at, access) = port(
                text,
                ConnectionSecurity { tls: true, login: Some(login.clone()), ..ConnectionSecurity::default() },
            )
            .unwrap();
            (access.tls, request("GET", "/", &at, &access, "").contains("Authorization: Basic bWU6cHc=\r\n"))
        };
        assert_eq!(["n1.example:1", "https://[::1]:1/"].map(sent), [(true, true); 2]);
        assert_eq!(["127.0.0.1:1", "http://n1.example:1"].map(sent), [(false, true), (false, false)]);
    }

    #[test]
    fn answers_come_with_status_and_json() {
        let (at, asked) = server("HTTP/1.1 409 Conflict\r\ncontent-length: 16\r\n\r\n{\"error\": \"why\"}");
        let answer = client(&at).post("/cluster/remove", &serde_json::json!({"node": 3})).unwrap();
        assert_eq!((answer.status, answer.body["error"].as_str()), (409, Some("why")));
        let asked = asked.join().unwrap().to_lowercase();
        assert!(asked.starts_with("post /cluster/remove http/1.0\r\n"), "{asked}");
        assert!(
            asked.contains("content-type: application/json") && asked.ends_with("{\"node\":3}"),
            "{asked}"
        );
        let (at, _asked) = server("HTTP/1.1 503 x\r\nconnection: close\r\n\r\nthe node is stopping\n");
        let answer = client(&at).get("/cluster").unwrap();
        assert_eq!((answer.status, answer.body), (503, Value::from("the node is stopping\n")));
    }

    #[test]
    fn whatever_is_no_node_is_said_to_be_none() {
        let (at, _asked) = server("SSH-2.0-OpenSSH\r\n");
        let failure = client(&at).get("/cluster").unwrap_err();
        assert!(
            failure.status == ExitStatus::Unreachable && failure.message.contains("admin port"),
            "{failure}"
        );
        // Nothing listens on the port of a connection's client end, and no other test can take that port.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client_end = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let unused = client_end.local_addr().unwrap().to_string();
        let failure = client(&unused).get("/cluster").unwrap_err();
        assert!(failure.message.contains("nothing listens on"), "{failure}");
        assert_eq!(port("nowhere", ConnectionSecurity::default()).err().unwrap().status, ExitStatus::Usage);
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = silent.local_addr().unwrap().to_string();
        let failure = AdminHttpClient { timeout: Duration::from_millis(50), ..client(&at) }
            .get("/cluster")
            .unwrap_err();
        assert!(failure.message.contains("did not answer in time"), "{failure}");
    }
}
