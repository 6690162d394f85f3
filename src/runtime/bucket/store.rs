//! Runs requests on the bucket, and reads the credentials again when it refuses one.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use highwater_shards::reactor::clock;
use highwater_shards::time::Instant;
use highwater_tier::{Fault, Listed};
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStoreExt as _, PutMode, PutOptions};

use super::checksums::ContentMd5;
use super::faults::{DeleteFailure, FailedRequest, is_unsupported};
use super::lane::Lane;
use super::provider::Provider;
use crate::config::Remote;

const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];
/// The credentials are read again at most this often.
const REOPEN_EVERY: Duration = Duration::from_secs(1);

pub(super) struct BucketClient {
    provider: RefCell<Arc<Provider>>,
    opened: Cell<Instant>,
    config: Remote,
    url: String,
    /// Until the store shows that it has no conditional writes.
    is_conditional: Cell<bool>,
    /// Once the store has shown that it has no DeleteObjects.
    deletes_singly: Cell<bool>,
    pub uploads: Lane,
    downloads: Lane,
}

fn path(provider: &Provider, name: &str) -> Path {
    provider.prefix.parts().chain(name.split('/').map(Into::into)).collect()
}

impl BucketClient {
    /// Reads the credentials, and sends no request.
    pub fn open(config: &Remote, url: &str) -> Result<Self, String> {
        Ok(Self {
            provider: Arc::new(Provider::open(config, url, false)?).into(),
            opened: clock::now().into(),
            config: config.clone(),
            url: url.into(),
            is_conditional: true.into(),
            deletes_singly: false.into(),
            uploads: Lane::new(),
            downloads: Lane::new(),
        })
    }

    fn reopen(&self) -> Result<Arc<Provider>, String> {
        self.opened.set(clock::now());
        let provider = Arc::new(Provider::open(&self.config, &self.url, self.deletes_singly.get())?);
        self.provider.replace(Arc::clone(&provider));
        Ok(provider)
    }

    /// Runs a request, and again if the server may only have stumbled or the credentials may be new.
    async fn request<T>(
        &self,
        verb: &str,
        name: &str,
        attempt: impl AsyncFn(&Provider, &Path) -> Result<T, Error>,
    ) -> Result<T, Fault> {
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let provider = Arc::clone(&self.provider.borrow());
            let failed = FailedRequest { url: &self.url, source: &provider.source, verb, name };
            match (
                attempt(&provider, &path(&provider, name)).await.map_err(|error| failed.fault(&error)),
                pauses.next(),
            ) {
                (Err(Fault::Other(_)), Some(pause)) => tokio::time::sleep(pause).await,
                (Err(Fault::Denied(why)), Some(_)) if clock::now() >= self.opened.get() + REOPEN_EVERY => {
                    self.reopen().map_err(|more| Fault::Denied(format!("{why}; {more}")))?;
                }
                (result, _) => return result,
            }
        }
    }

    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Fault> {
        let put = self.request("put", name, async |provider, path| {
            let mut options = PutOptions::default();
            if provider.needs_md5 {
                let credential = match &provider.azure {
                    Some(azure) => Some(azure.get_credential().await?),
                    None => None,
                };
                options.extensions.insert(ContentMd5::new(&bytes, credential));
            }
            let put = |mode| {
                provider.objects.put_opts(path, bytes.clone().into(), PutOptions { mode, ..options.clone() })
            };
            if self.is_conditional.get() {
                match put(PutMode::Create).await {
                    Err(error) if is_unsupported(&error) => {}
                    result => return result.map(drop),
                }
            }
            match provider.objects.head(path).await {
                Err(Error::NotFound { .. }) => put(PutMode::Overwrite).await?,
                found => {
                    return found
                        .and(Err(Error::AlreadyExists { path: name.into(), source: "found".into() }));
                }
            };
            if self.is_conditional.replace(false) {
                highwater_base::warn!(
                    "bucket: {} has no conditional writes, so each name is looked up first",
                    self.url
                );
            }
            Ok(())
        });
        self.uploads.run(bytes.len() as u64, put).await
    }

    pub async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Fault> {
        let get = self.request("get", name, async |provider, path| match range.clone() {
            Some(range) => provider.objects.get_range(path, range).await,
            None => provider.objects.get(path).await?.bytes().await,
        });
        let bytes = range.as_ref().map_or(0, |range| range.end.saturating_sub(range.start));
        self.downloads.run(bytes, get).await
    }

    pub async fn size(&self, name: &str) -> Result<u64, Fault> {
        self.request("get", name, async |provider, path| Ok(provider.objects.head(path).await?.size)).await
    }

    pub async fn list(&self, folder: &str, after: Option<&str>) -> Result<Vec<Listed>, Fault> {
        self.request("list", folder, async |provider, folder| {
            let listed = |object: ObjectMeta| {
                let name = Path::from_iter(object.location.parts().skip(provider.prefix.parts().count()));
                Listed::new(name.to_string(), object.size, object.last_modified.timestamp_millis())
            };
            let objects = match after {
                Some(after) => provider.objects.list_with_offset(Some(folder), &path(provider, after)),
                None => provider.objects.list(Some(folder)),
            };
            objects.map_ok(listed).try_collect().await
        })
        .await
    }

    pub async fn delete(&self, names: &[String]) -> Result<(), Fault> {
        self.request("delete", "", async |provider, _| match delete_all(provider, names).await {
            Err(error) if DeleteFailure::of(&error) == DeleteFailure::NoBulkDelete => {
                if !self.deletes_singly.replace(true) {
                    highwater_base::warn!(
                        "bucket: {} takes no DeleteObjects request, so objects are deleted one by one",
                        self.url
                    );
                }
                delete_all(&*self.reopen().map_err(|_| error)?, names).await
            }
            result => result,
        })
        .await
    }
}

/// Deletes all that the store lets go, because one object that is locked must not keep the others.
async fn delete_all(provider: &Provider, names: &[String]) -> Result<(), Error> {
    let paths = Vec::from_iter(names.iter().map(|name| Ok(path(provider, name))));
    let mut results = provider.objects.delete_stream(stream::iter(paths).boxed()).zip(stream::iter(names));
    let (mut kept, mut absent) = (None, None);
    while let Some((result, name)) = results.next().await {
        let Err(error) = result else { continue };
        match DeleteFailure::of(&error) {
            DeleteFailure::Absent => absent = absent.or(Some((name, error))),
            DeleteFailure::Kept => kept = kept.or(Some(error)),
            DeleteFailure::NoBulkDelete | DeleteFailure::Unavailable => return Err(error),
        }
    }
    // A batch that fails has one result for all its names, so they match the results only if nothing is kept.
    kept.map_or(Ok(()), Err)?;
    // A proxy that passes no deletions on also answers 404.
    let Some((name, error)) = absent else { return Ok(()) };
    match provider.objects.head(&path(provider, name)).await {
        Err(Error::NotFound { .. }) => Ok(()),
        found => found.and(Err(error)),
    }
}
