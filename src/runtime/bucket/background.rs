//! Runs restores apart from the requests that ask for them, because a large bucket outlasts any connection.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{BucketHandle, RestoreOptions, restore};
use crate::control::membership::change::MembershipChangeError;

/// So many restores are remembered. At most the last two have not ended.
const REMEMBERED_MAX: usize = 8;
/// How long a request waits for the result. It is below the shortest `--timeout`.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// The answer while a restore runs, and the request for its result.
#[derive(Debug, Serialize, Deserialize)]
pub struct RestoreProgress {
    pub restore_id: String,
    #[serde(default)]
    pub lookups: u64,
}

pub(super) struct BackgroundRestore {
    id: String,
    options: RestoreOptions,
    result: Option<Result<Value, String>>,
}

/// Oldest first.
pub(super) type BackgroundRestores = VecDeque<BackgroundRestore>;

impl BucketHandle {
    /// Returns the id of a restore with these options, which begins unless it is running.
    pub fn begin_restore(&self, options: RestoreOptions) -> Result<String, String> {
        if let Some(same) =
            self.restores.borrow().iter().find(|of| of.result.is_none() && of.options == options)
        {
            return Ok(same.id.clone());
        }
        let slot = self.reserve()?;
        let random = crate::entropy::entropy().map_err(|error| error.to_string())?;
        let id = format!("{:016x}", u64::from_ne_bytes(random));
        self.restores.send_modify(|all| {
            if all.len() == REMEMBERED_MAX {
                all.pop_front();
            }
            all.push_back(BackgroundRestore { id: id.clone(), options, result: None });
        });
        let (restores, own) = (self.restores.clone(), id.clone());
        slot.send(Box::new(move |tier| {
            Box::pin(async move {
                let result = restore::run(&tier, options).await.map(|report| json!(report));
                restores.send_modify(|all| {
                    if let Some(ended) = all.iter_mut().find(|of| of.id == own) {
                        ended.result = Some(result);
                    }
                });
            })
        }));
        Ok(id)
    }

    /// Returns the report of a restore, or its [`RestoreProgress`].
    pub async fn poll_restore(&self, restore_id: String) -> Result<Value, MembershipChangeError> {
        let mut restores = self.restores.subscribe();
        let has_ended =
            |all: &BackgroundRestores| all.iter().all(|of| of.id != restore_id || of.result.is_some());
        _ = tokio::time::timeout(POLL_TIMEOUT, restores.wait_for(has_ended)).await;
        let found = restores.borrow().iter().find(|of| of.id == restore_id).map(|of| of.result.clone());
        match found {
            Some(Some(result)) => result.map_err(MembershipChangeError::refused),
            Some(None) => Ok(json!(RestoreProgress { restore_id, lookups: self.status().restore_lookups })),
            // Behind a load balancer, the next request may reach the right node.
            None => Err(MembershipChangeError::not_now(
                "this node does not run that restore: if it has restarted, run the command again",
            )),
        }
    }
}
