//! Names an error of the store for what it is, with its remedy.
//!
//! The library's errors quote addresses and answers, which can hold tokens. So only words of our own leave this file.

use std::io::ErrorKind;

use highwater_tier::Fault;
use object_store::Error;
use zeroize::Zeroizing;

/// A request that has failed.
pub(super) struct FailedRequest<'a> {
    pub url: &'a str,
    /// Where the credentials are from.
    pub source: &'a str,
    /// The right that the request needs.
    pub verb: &'a str,
    pub name: &'a str,
}

fn host_error(error: &Error) -> Option<&std::io::Error> {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |cause| cause.source());
    causes.filter_map(|cause| cause.downcast_ref::<std::io::Error>()).last()
}

/// Whether a write may have failed only because it was conditional. A folder needs hard links for that.
pub(super) fn is_unsupported(error: &Error) -> bool {
    let lacks_links = |cause: &std::io::Error| {
        cause.kind() == ErrorKind::Unsupported
            || cause.raw_os_error() == Some(rustix::io::Errno::PERM.raw_os_error())
    };
    matches!(error, Error::NotImplemented { .. })
        || host_error(error).is_some_and(lacks_links)
        || Zeroizing::new(error.to_string()).contains("status code: 501")
}

/// What an error among the results of a deletion means.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum DeleteFailure {
    /// The store says that one object does not exist.
    Absent,
    /// It keeps some objects, and may still delete the others.
    Kept,
    /// It takes no DeleteObjects request.
    NoBulkDelete,
    /// Further requests would fare no better.
    Unavailable,
}

impl DeleteFailure {
    pub fn of(error: &Error) -> Self {
        let text = Zeroizing::new(error.to_string());
        let has = |words: &[&str]| words.iter().any(|words| text.contains(words));
        let (is_bulk, is_not_found) = (has(&["?delete in "]), matches!(error, Error::NotFound { .. }));
        if has(&["NoSuchBucket", "container does not exist", "HTTP error", "SlowDown"])
            || has(&["status code: 401", "status code: 429", "status code: 503"])
        {
            Self::Unavailable
        } else if is_bulk && (is_not_found || has(&["status code: 405", "status code: 501"])) {
            Self::NoBulkDelete
        } else if is_not_found || has(&["(code: NoSuchKey)"]) {
            Self::Absent
        } else if is_bulk || has(&["(code: ", "performing DELETE", "Unable to delete file"]) {
            Self::Kept
        } else {
            Self::Unavailable
        }
    }
}

impl FailedRequest<'_> {
    /// [`Fault::Denied`] means that other credentials or settings are needed.
    pub fn fault(&self, error: &Error) -> Fault {
        let (text, Self { url, source, verb, name }) = (Zeroizing::new(error.to_string()), self);
        let between = |start: &str, end: char| {
            let found = text.split_once(start)?.1.split(end).next()?;
            (found.len() <= 64 && found.chars().all(|c| c.is_ascii_alphanumeric() || " .".contains(c)))
                .then_some(found)
        };
        // A deletion of several objects has a code for each.
        let (code, status) =
            (between("<Code>", '<').or(between("(code: ", ')')), between("status code: ", ':'));
        let is_redirect = text.contains("redirect without LOCATION");
        // For an object of a batch, Azure's code is a status. Only the words tell a lock there, and on S3.
        let number = status.or(code).and_then(|status| status.get(..3));
        let is_locked = *verb == "delete"
            && ["object lock", "WORM", "immutable"].iter().any(|words| text.contains(words));
        let answer = code.or(status).unwrap_or("access denied");
        let refused = |remedy: &str| {
            Fault::Denied(format!("{url} refuses the credentials in {source}: {answer}; {remedy}"))
        };
        let other = |remedy: &str| Fault::Other(format!("{url} answers {answer}: {remedy}"));
        match (
            is_locked
                .then_some("ObjectLocked")
                .or(code)
                .or(is_redirect.then_some("PermanentRedirect"))
                .unwrap_or_default(),
            number.unwrap_or_default(),
        ) {
            ("NoSuchBucket" | "ContainerNotFound", _) => Fault::Denied(format!(
                "the bucket of {url} does not exist: create it, or correct `storage.remote.url`"
            )),
            (
                "PermanentRedirect" | "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException",
                _,
            )
            | (_, "301") => Fault::Denied(format!(
                "the bucket of {url} is in another region: set `storage.remote.region` to the bucket's"
            )),
            ("InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated", _) => Fault::Other(format!(
                "the object {name} of {url} is archived: restore it to a storage class that is read at once, and take \
                 the prefix out of the lifecycle rule"
            )),
            ("ExpiredToken" | "TokenRefreshRequired" | "InvalidToken", _) => refused("renew the token"),
            ("RequestTimeTooSkewed", _) => other("set this host's clock"),
            (
                "ObjectLocked"
                | "RetentionPolicyNotMet"
                | "ObjectUnderActiveHold"
                | "BlobImmutableDueToPolicy"
                | "BlobImmutableDueToLegalHold",
                _,
            ) => other("objects are locked, so nothing expires; protect them with versions instead"),
            ("QuotaExceeded" | "XMinioStorageFull" | "XMinioAdminBucketQuotaExceeded", _) | (_, "507") => {
                other("the bucket is full, so give it more room")
            }
            ("SlowDown" | "ServerBusy", _) | (_, "429") => {
                other("it limits the rate of requests; if that lasts, raise its limit")
            }
            (
                "BadDigest" | "Md5Mismatch" | "XAmzContentChecksumMismatch" | "XAmzContentSHA256Mismatch",
                _,
            ) => other(
                "an upload was damaged on its way; if that repeats, check this host's memory and network",
            ),
            (code, _) if code.starts_with("KMS.") => {
                other("enable the bucket's encryption key, and let the node use it")
            }
            ("SignatureDoesNotMatch" | "InvalidAccessKeyId" | "AuthenticationFailed", _) | (_, "401") => {
                refused("correct the key")
            }
            ("AccessDenied", _) | (_, "403") => {
                refused(&format!("they need the right to {verb} below the prefix"))
            }
            // The object is cut short.
            (_, "416") => Fault::Damaged((*name).into()),
            _ if text.contains("Wanted range starting at") => Fault::Damaged((*name).into()),
            _ if matches!(error, Error::NotFound { .. }) && *verb == "get" => Fault::Missing((*name).into()),
            ("" | "PreconditionFailed" | "BlobAlreadyExists" | "ConditionNotMet", _)
                if matches!(error, Error::AlreadyExists { .. } | Error::Precondition { .. }) =>
            {
                Fault::Exists((*name).into())
            }
            ("", "") => Fault::Other(match host_error(error).map(ToString::to_string) {
                Some(cause) if cause.contains("certificate") => {
                    format!(
                        "{url}: {cause}; check `storage.remote.endpoint`, and name a private CA in `storage.remote.ca_file`"
                    )
                }
                Some(cause) => format!("{url}: {cause}"),
                None => format!(
                    "{url} does not answer as a bucket does: check `storage.remote.endpoint` and the network"
                ),
            }),
            _ => Fault::Other(format!("{url} answers {answer} to a request to {verb}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_have_their_remedy_and_quote_neither_addresses_nor_answers() {
        for (status, code, is_denied, words) in [
            (
                "403 Forbidden",
                "SignatureDoesNotMatch",
                true,
                "s3://b refuses the credentials in keys: SignatureDoesNotMatch",
            ),
            ("403 Forbidden", "AccessDenied", true, "the right to get"),
            ("400 Bad Request", "ExpiredToken", true, "renew"),
            ("400 Bad Request", "AuthorizationHeaderMalformed", true, "another region"),
            ("403 Forbidden", "InvalidObjectState", false, "archived"),
            ("409 Conflict", "BlobArchived", false, "archived"),
            ("403 Forbidden", "RequestTimeTooSkewed", false, "clock"),
            ("403 Forbidden", "RetentionPolicyNotMet", false, "locked"),
            ("416 Range Not Satisfiable", "InvalidRange", false, "damaged"),
        ] {
            let answer = format!(
                "GET http://h/b?sig=hunter2 - Server returned non-2xx status code: {status}: \
                 <Error><Code>{code}</Code><Token>hunter2</Token></Error>"
            );
            let failed = FailedRequest { url: "s3://b", source: "keys", verb: "get", name: "x" };
            let fault = failed.fault(&Error::Generic { store: "S3", source: answer.into() });
            assert!(fault.to_string().contains(words) && !fault.to_string().contains("hunter2"), "{fault}");
            assert_eq!(matches!(fault, Fault::Denied(_)), is_denied, "{fault}");
        }
    }
}
