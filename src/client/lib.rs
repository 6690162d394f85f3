//! The Kafka client of the commands and of the handles. A [`BlockingClient`] is a blocking connection to a node. The
//! handles take its socket over once it has logged in.
//!
//! Connecting, reading and writing all have a timeout. Responses have a size limit. Every error message tells the
//! user what to do.

mod access;
mod login;
#[doc(hidden)]
pub mod pem;
mod route;

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::{entropy, error};
use highwater_kafka as kafka;
use highwater_shards::time::Instant;

use crate::error::{ExitStatus, Failure};
use crate::kafka::api::{ApiKey, Call, decode_response, request_frame};
use crate::kafka::messages::api_versions::{ApiVersion, ApiVersionsRequest};
use access::why_unreachable;
pub use access::{ANSWER_GRACE, BlockingStream, ClientCredentials, ConnectionSecurity};
pub use route::{KafkaRoute, NodeClient};

/// Maximum size of a response in bytes, enough for the largest batch that replicas copy.
pub const ANSWER_BYTES_MAX: usize = 129 << 20;
/// The client id in each request.
pub const CLIENT_ID: &str = "highwater-cli";

/// A connection that knows which API versions the node offers.
#[derive(Debug)]
#[doc(hidden)]
pub struct BlockingClient<S> {
    pub stream: S,
    /// A second descriptor of the socket beneath `stream`, for a pipelined connection to wait on.
    pub socket: Option<OwnedFd>,
    /// Whether a call has failed because its answer exceeds [`ANSWER_BYTES_MAX`]. That answer blocks the stream.
    pub has_oversized_answer: bool,
    /// The node's address, as shown in error messages.
    address: String,
    /// A hint about missing flags, such as `--tls`. It is added to the error if the node closes the connection.
    advice: &'static str,
    versions: Vec<ApiVersion>,
    correlation: i32,
    /// The time at which the client must renew its SASL session, and the login to use for that.
    renewal: Option<(Instant, ClientCredentials)>,
}

impl BlockingClient<Box<dyn BlockingStream>> {
    /// Connects to `address`, using the TLS settings and credentials in `access`. `timeout` applies to the connect
    /// and to each read or write.
    pub fn connect_one_with(
        address: &str,
        timeout: Duration,
        access: &ConnectionSecurity,
    ) -> Result<Self, Failure> {
        let (stream, socket) = access.open_shared(address, timeout)?;
        Ok(Self::start_with(stream, address, access)?.on(socket))
    }

    /// Notes the socket beneath the stream.
    pub fn on(self, socket: Option<OwnedFd>) -> Self {
        Self { socket, ..self }
    }
}

impl<S: Read + Write> BlockingClient<S> {
    /// Like [`Self::start`], and then logs in if `access` has a login. `stream` must have TLS if `access` says so.
    pub fn start_with(stream: S, address: &str, access: &ConnectionSecurity) -> Result<Self, Failure> {
        let mut client = Self::new(stream, address);
        client.advice = match (access.tls, access.login.is_some()) {
            (false, false) => " It may need --tls or --user",
            (false, true) => " It may need --tls",
            (true, false) => " It may need --user",
            (true, true) => "",
        };
        let mut client = client.ask_versions()?;
        if let Some(login) = &access.login {
            if login.mechanism == "PLAIN" && !access.tls && !access.is_network_trusted {
                return Err(Failure::new(
                    ExitStatus::Usage,
                    "PLAIN would send the password unencrypted: add --tls, or --tls=false on a trusted network",
                ));
            }
            client.log_in(login)?;
        }
        Ok(client)
    }

    /// Creates a client on an open connection, and requests the node's API versions.
    pub fn start(stream: S, address: &str) -> Result<Self, Failure> {
        Self::new(stream, address).ask_versions()
    }

    fn new(stream: S, address: &str) -> Self {
        Self {
            stream,
            socket: None,
            has_oversized_answer: false,
            address: address.into(),
            advice: "",
            versions: Vec::new(),
            correlation: 0,
            renewal: None,
        }
    }

    fn ask_versions(mut self) -> Result<Self, Failure> {
        // Every node supports version 0.
        let answer = self.call_version(0, &ApiVersionsRequest::default())?;
        if answer.error_code != 0 {
            return Err(
                self.not_kafka(&format!("it does not list its API versions (error {})", answer.error_code))
            );
        }
        self.versions = answer.api_keys;
        Ok(self)
    }

    /// Returns the stream beneath.
    #[cfg(feature = "testing")]
    pub fn into_stream(self) -> S {
        self.stream
    }

    /// Like [`Self::call`], but caps the API version at `version_max`.
    pub fn call_up_to<C: Call>(
        &mut self,
        version_min: i16,
        version_max: i16,
        body: &C,
    ) -> Result<C::Response, Failure> {
        let version = self.version(C::API, version_min)?.min(version_max);
        self.call_version(version, body)
    }

    /// Returns the newest version of `api` that both sides support. Fails if that version is below `version_min`.
    pub fn version(&self, api: ApiKey, version_min: i16) -> Result<i16, Failure> {
        let offered = self.versions.iter().find(|offered| offered.api_key == api.wire());
        let newest = offered.map(|offered| offered.max_version.min(api.version_max()));
        let oldest = offered.map_or(0, |offered| offered.min_version).max(version_min).max(api.version_min());
        newest.filter(|newest| *newest >= oldest).ok_or_else(|| {
            let why = format!(
                "the node at {} does not support {} from version {oldest} on",
                self.address,
                api.name()
            );
            Failure::new(ExitStatus::Refused, why)
        })
    }

    /// Sends a request and waits for its response. Uses the newest API version that both sides support, and fails
    /// if that version is below `version_min`.
    pub fn call<C: Call>(&mut self, version_min: i16, body: &C) -> Result<C::Response, Failure> {
        self.call_up_to(version_min, i16::MAX, body)
    }

    fn call_version<C: Call>(&mut self, version: i16, body: &C) -> Result<C::Response, Failure> {
        self.renew_login()?;
        self.correlation += 1;
        let request = request_frame(version, self.correlation, CLIENT_ID, body);
        let frame = self.exchange(&request)?;
        let (correlation, answer) =
            decode_response::<C>(version, &frame).map_err(|e| self.not_kafka(&e.to_string()))?;
        if correlation != self.correlation {
            return Err(
                self.not_kafka(&format!("answer {correlation} came for request {}", self.correlation))
            );
        }
        Ok(answer)
    }

    fn exchange(&mut self, request: &[u8]) -> Result<Bytes, Failure> {
        let unreachable = |e: io::Error| {
            Failure::new(ExitStatus::Unreachable, why_unreachable(&self.address, &e, self.advice))
        };
        self.stream.write_all(request).and_then(|()| self.stream.flush()).map_err(unreachable)?;
        let mut len = [0; 4];
        self.stream.read_exact(&mut len).map_err(unreachable)?;
        let announced = i32::from_be_bytes(len);
        // Only a Kafka goes on with the number of the request.
        let mut correlation = [0; 4];
        if usize::try_from(announced).is_ok_and(|len| len > ANSWER_BYTES_MAX)
            && self.stream.read_exact(&mut correlation).is_ok()
            && i32::from_be_bytes(correlation) == self.correlation
        {
            self.has_oversized_answer = true;
            let why = format!(
                "{} sends an answer of {announced} bytes, which is more than this client reads",
                self.address
            );
            return Err(Failure::new(ExitStatus::Unreachable, why));
        }
        let len = usize::try_from(announced)
            .ok()
            .filter(|len| *len <= ANSWER_BYTES_MAX)
            .ok_or_else(|| self.not_kafka(&format!("an answer of {announced} bytes was announced")))?;
        // Beyond the size of a fetch, the buffer grows with the bytes that arrive, not with the announced length.
        let mut frame = Vec::with_capacity(len.min(ANSWER_BYTES_MAX / 8));
        (&mut self.stream).take(len as u64).read_to_end(&mut frame).map_err(unreachable)?;
        if frame.len() < len {
            return Err(unreachable(ErrorKind::UnexpectedEof.into()));
        }
        Ok(frame.into())
    }

    /// Whether the login has to be renewed before the next request.
    pub fn is_login_due(&self, now: Instant) -> bool {
        self.renewal.as_ref().is_some_and(|(at, _)| *at <= now)
    }

    /// Says what an error of the stream means.
    pub fn explain(&self, error: &io::Error) -> String {
        why_unreachable(&self.address, error, "")
    }

    fn not_kafka(&self, why: &str) -> Failure {
        let message = format!("what listens on {} does not speak Kafka's protocol: {why}", self.address);
        Failure::new(ExitStatus::Unreachable, message)
    }
}
