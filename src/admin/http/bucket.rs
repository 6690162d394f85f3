//! The routes behind `highwater restore bucket` and `highwater bucket`. Each takes a POST with JSON.
//!
//! `/bucket/restore` answers when it is done. With `?background`, which an older node ignores, it may answer with a
//! [`RestoreProgress`] instead. `/bucket/restore/result` takes that, and answers likewise.

use hyper::Uri;
use serde_json::json;

use super::operations::read;
use crate::control::membership::change::MembershipChangeError;
use crate::page::AdminPage;
use crate::runtime::bucket::RestoreProgress;

const RESTORE: &str = "/bucket/restore";
const RESULT: &str = "/bucket/restore/result";
const VERIFY: &str = "/bucket/verify";
pub(super) const ROUTES: [&str; 4] = [RESTORE, RESULT, VERIFY, "/bucket/resume"];

pub(super) async fn carry_out(
    page: &AdminPage,
    uri: &Uri,
    body: &[u8],
) -> Result<String, MembershipChangeError> {
    let bucket = page.local.bucket.as_ref();
    let bucket = bucket
        .ok_or_else(|| MembershipChangeError::refused("this node has no bucket: set `storage.remote.url`"))?;
    let answer = match uri.path() {
        RESTORE if uri.query() == Some("background") => {
            let id = bucket.begin_restore(read(body)?).map_err(MembershipChangeError::refused)?;
            Ok(bucket.poll_restore(id).await?)
        }
        RESULT => Ok(bucket.poll_restore(read::<RestoreProgress>(body)?.restore_id).await?),
        RESTORE => bucket.restore(read(body)?).await.map(|report| json!(report)),
        VERIFY => bucket.verify(read(body)?).await.map(|findings| json!(findings)),
        _ => bucket.resume().await.map(|is_resumed| json!(is_resumed)),
    };
    Ok(answer.map_err(MembershipChangeError::refused)?.to_string())
}
