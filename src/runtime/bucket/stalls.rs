//! Ends the requests that stand still. One that makes progress has all the time that the link needs.
//!
//! The library's own limits cannot do that: one covers the whole request, and the other a whole upload.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService, ReqwestConnector,
};
use object_store::{ClientOptions, PutPayload};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long the next bytes of an answer may take.
const STALL_MAX: Duration = Duration::from_secs(60);
/// An upload goes to the HTTP client in such pieces, of which it buffers only a few.
const PIECE_BYTES: usize = 64 << 10;
/// Sockets and proxies may still hold this much of an upload that looks sent.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// The answer to an upload gets the time that those buffers need at this rate.
const DRAIN_BYTES_PER_SECOND: usize = 64 << 10;
/// The kernel ends an upload that stands still, as `reqwest` sets `TCP_USER_TIMEOUT`. This rate bounds one elsewhere.
const SEND_BYTES_PER_SECOND_MIN: usize = 1 << 10;

#[derive(Debug)]
pub(super) struct WatchedConnector;

impl HttpConnector for WatchedConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(WatchedClient(ReqwestConnector::default().connect(options)?)))
    }
}

/// The body of an upload. The HTTP client drops it when it has written the last piece, which closes the channel.
struct UnsentBody {
    bytes: Bytes,
    _sent: oneshot::Sender<()>,
}

impl AsRef<[u8]> for UnsentBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn pieces(body: UnsentBody) -> PutPayload {
    let bytes = Bytes::from_owner(body);
    bytes.chunks(PIECE_BYTES).map(|piece| bytes.slice_ref(piece)).collect()
}

async fn within<T>(time: Duration, what: &str, task: impl Future<Output = T>) -> Result<T, HttpError> {
    timeout(time, task).await.map_err(|_| {
        let words = format!("{what} for {} s; check the network and the server's load", time.as_secs());
        HttpError::new(HttpErrorKind::Timeout, io::Error::new(io::ErrorKind::TimedOut, words))
    })
}

#[derive(Debug)]
struct WatchedClient(HttpClient);

impl WatchedClient {
    /// Returns when the answer begins.
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let ((head, mut body), (sender, sent)) = (request.into_parts(), oneshot::channel());
        let len = body.content_length();
        // Only an upload has a payload. The other bodies are short, and count as sent at once.
        if body.as_bytes().is_none() {
            body = pieces(UnsentBody { bytes: body.collect().await?.to_bytes(), _sent: sender }).into();
        } else {
            drop(sender);
        }
        let allowing = |seconds: usize| STALL_MAX + Duration::from_secs(seconds as u64);
        let mut answer = std::pin::pin!(self.0.execute(HttpRequest::from_parts(head, body)));
        tokio::select! {
            answer = &mut answer => return answer,
            sent = within(allowing(len / SEND_BYTES_PER_SECOND_MIN), "an upload has crawled", sent) => drop(sent?),
        }
        let wait = allowing(len.min(BUFFERED_BYTES_MAX) / DRAIN_BYTES_PER_SECOND);
        within(wait, "a request has had no answer", answer).await?
    }
}

impl HttpService for WatchedClient {
    fn call<'own: 'call, 'call>(
        &'own self,
        request: HttpRequest,
    ) -> BoxFuture<'call, Result<HttpResponse, HttpError>> {
        let next = |mut body: HttpResponseBody| async move {
            let frame = within(STALL_MAX, "a download has stood still", body.frame()).await?;
            Ok::<_, HttpError>(frame.transpose()?.map(|frame| (frame, body)))
        };
        Box::pin(async move {
            let answer = self.send(request).await?;
            Ok(answer.map(|body| HttpResponseBody::new(StreamBody::new(stream::try_unfold(body, next)))))
        })
    }
}

#[cfg(test)]
mod tests {
    use hyper::Request;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Advances the clock. If it stayed paused, it would leap whenever the test waits for a socket.
    async fn pass(time: Duration) {
        tokio::time::pause();
        tokio::time::advance(time).await;
        tokio::time::resume();
    }

    /// Uploads `len` bytes to a server that runs `serve` after the request's head, and then keeps the connection.
    async fn exchange(len: usize, serve: impl AsyncFnOnce(&mut TcpStream)) -> Result<Bytes, HttpError> {
        _ = std::sync::Arc::unwrap_or_clone(highwater_shards::reactor::tls::provider()).install_default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = Request::put(format!("http://{}/", listener.local_addr().unwrap()))
            .header("content-length", len)
            .body(PutPayload::from(vec![0; len]).into());
        let options = ClientOptions::new().with_allow_http(true).with_no_system_certificates(true);
        let client = WatchedConnector.connect(&options.with_timeout_disabled()).unwrap();
        let server = async {
            let (mut socket, mut head) = (listener.accept().await.unwrap().0, Vec::new());
            while !head.ends_with(b"\r\n\r\n") {
                head.push(socket.read_u8().await.unwrap());
            }
            serve(&mut socket).await;
            std::future::pending().await
        };
        tokio::select! {
            answer = async { client.execute(request.unwrap()).await?.into_body().bytes().await } => answer,
            never = server => never,
        }
    }

    #[tokio::test]
    async fn an_upload_that_moves_takes_as_long_as_it_needs() {
        let serve = async |socket: &mut TcpStream| {
            // The sockets cannot hold the bytes that are left meanwhile.
            for left in (0..128).rev() {
                socket.read_exact(&mut vec![0; 1 << 20]).await.unwrap();
                pass(if left > 96 { STALL_MAX } else { Duration::ZERO }).await;
            }
            socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
        };
        assert_eq!(exchange(128 << 20, serve).await.unwrap(), "ok");
    }

    #[tokio::test]
    async fn an_upload_that_is_sent_and_not_answered_ends() {
        let serve = async |socket: &mut TcpStream| {
            socket.read_exact(&mut vec![0; 1 << 20]).await.unwrap();
            tokio::time::pause();
        };
        let error = exchange(1 << 20, serve).await.unwrap_err().to_string();
        assert!(error.contains("no answer for 76 s"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_ends_only_when_it_stands_still() {
        /// Answers with a byte after each of the pauses.
        #[derive(Debug)]
        struct Trickle(Vec<Duration>);

        impl HttpService for Trickle {
            fn call<'own: 'call, 'call>(
                &'own self,
                _: HttpRequest,
            ) -> BoxFuture<'call, Result<HttpResponse, HttpError>> {
                let frames =
                    futures_util::StreamExt::then(stream::iter(self.0.clone()), |pause| async move {
                        tokio::time::sleep(pause).await;
                        Ok(hyper::body::Frame::data(Bytes::from("x")))
                    });
                Box::pin(async { Ok(HttpResponse::new(HttpResponseBody::new(StreamBody::new(frames)))) })
            }
        }

        let download = async |pauses| {
            let client = WatchedClient(HttpClient::new(Trickle(pauses)));
            client.call(Request::new(Bytes::new().into())).await?.into_body().bytes().await
        };
        assert_eq!(download(vec![STALL_MAX / 2; 100]).await.unwrap().len(), 100);
        let error = download(vec![Duration::ZERO, 2 * STALL_MAX]).await.unwrap_err().to_string();
        assert!(error.contains("stood still for 60 s"), "{error}");
    }
}
