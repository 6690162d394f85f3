//! Adds `Content-MD5` to uploads for Google and Azure, for which the library sends no checksum.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::BoxFuture;
use hyper::header::{AUTHORIZATION, HeaderValue};
use md5::{Digest as _, Md5};
use object_store::ClientOptions;
use object_store::azure::{AzureAuthorizer, AzureCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use super::hashing::in_pieces;
use super::stalls::WatchedConnector;

/// An extension of a request.
#[derive(Clone)]
pub(super) struct ContentMd5 {
    value: HeaderValue,
    /// Azure's shared key signs this header too.
    credential: Option<Arc<AzureCredential>>,
}

impl ContentMd5 {
    pub fn new(body: &[u8], credential: Option<Arc<AzureCredential>>) -> Self {
        let mut md5 = Md5::new();
        in_pieces(body, |piece| md5.update(piece));
        let value = BASE64_STANDARD.encode(md5.finalize()).try_into().expect("base64 is ASCII");
        Self { value, credential }
    }

    fn add_to(self, request: &mut HttpRequest) -> object_store::Result<()> {
        request.headers_mut().insert("content-md5", self.value);
        let signed = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let account =
            signed.and_then(|text| Some(text.strip_prefix("SharedKey ")?.split_once(':')?.0.to_owned()));
        let Some((account, credential)) = account.zip(self.credential) else { return Ok(()) };
        request.headers_mut().remove(AUTHORIZATION);
        AzureAuthorizer::new(&credential, &account).try_authorize(request)
    }
}

#[derive(Debug)]
pub(super) struct Md5Connector;

impl HttpConnector for Md5Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Md5Client(WatchedConnector.connect(options)?)))
    }
}

#[derive(Debug)]
struct Md5Client(HttpClient);

impl HttpService for Md5Client {
    fn call<'own: 'call, 'call>(
        &'own self,
        mut request: HttpRequest,
    ) -> BoxFuture<'call, Result<HttpResponse, HttpError>> {
        Box::pin(async move {
            if let Some(checksum) = request.extensions_mut().remove::<ContentMd5>() {
                checksum
                    .add_to(&mut request)
                    .map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
            }
            self.0.execute(request).await
        })
    }
}
