//! Asks for the ends of a partition.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::TopicId;
use highwater_shards::mail::{Answer, Locate, Op, PartitionError};

use super::RETRY;
use crate::handle::{Error, ErrorKind, Result};
use crate::handle_env::HandleEnv;
use crate::leader_calls::LeaderCalls;

const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn of(
    env: Arc<HandleEnv>,
    name: Arc<str>,
    id: TopicId,
    partition: u32,
) -> Result<Range<u64>> {
    let image = env.image();
    let topic = image.topic_by_id(id).ok_or_else(|| Error::deleted(&name))?;
    if partition as usize >= topic.partitions.len() {
        return Err(Error::new(ErrorKind::Unknown, format!("there is no partition {name}/{partition}")));
    }
    let leaders = LeaderCalls::new(topic, &env);
    let both = async {
        let start = locate(&env, &leaders, partition, Locate::Earliest).await?;
        Ok(start..locate(&env, &leaders, partition, Locate::Latest).await?)
    };
    let late =
        || Error::new(ErrorKind::TimedOut, "no leader tells where the log ends").about(&name, partition);
    env.unless_stopped(env.timeout(TIMEOUT, both)).await?.unwrap_or_else(|| Err(late()))
}

async fn locate(env: &HandleEnv, leaders: &LeaderCalls, partition: u32, at: Locate) -> Result<u64> {
    loop {
        let op = Op::Committed(Box::new(Op::Locate { current_epoch: None, at }));
        let error = match leaders.call(partition, op, |_| ()).await? {
            Some(Answer::Located(Ok(Some(found)))) => return Ok(found.offset.0),
            Some(Answer::Located(Err(error))) => Error::from(error),
            _ => Error::from(PartitionError::NotLeader),
        };
        if !error.is_retriable() {
            return Err(error);
        }
        env.sleep(RETRY).await;
    }
}
