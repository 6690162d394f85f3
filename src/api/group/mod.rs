//! In-process consumer group members. They can share a group with Kafka clients.

mod member;
mod membership;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::{mpsc, oneshot};

use self::member::{GroupMemberCommand, GroupMemberEvent, GroupMemberTask};
use super::consumer::{Consumer, ConsumerBuilder, Start};
use super::handle_env::HandleEnv;
use super::record::{GroupTopic, Records};
use crate::entropy::entropy;
use crate::handle::{Error, ErrorKind, Pending, Result, block_on_for, until_stopped, wait_on};
use crate::metadata::cluster_id::ClusterId;

/// A builder for joining a [`Group`].
#[derive(Clone, Debug)]
#[must_use = "`join` makes the member"]
pub struct GroupBuilder {
    env: Arc<HandleEnv>,
    group: String,
    topic: String,
    start: Start,
}

impl GroupBuilder {
    pub(super) fn new(env: &Arc<HandleEnv>, group: &str, topic: &str) -> Self {
        let (group, topic) = (group.to_owned(), topic.to_owned());
        Self { env: Arc::clone(env), group, topic, start: Start::Earliest }
    }

    /// Sets the start position for partitions without a committed offset. The default is [`Start::Earliest`].
    ///
    /// For the member's first partitions, [`Start::Latest`] is the end of the log at [`Self::join`], which waits for it
    /// like [`ConsumerBuilder::open`]. For later ones, it is the end at their assignment.
    pub fn from(mut self, start: Start) -> Self {
        self.start = start;
        self
    }

    /// Joins the group. The new member's first event is [`GroupEvent::Assigned`].
    ///
    /// # Errors
    /// When there is no such topic.
    pub fn join(self) -> Result<Group> {
        let builder = ConsumerBuilder::new(&self.env, &self.topic);
        let first_starts = match self.start {
            Start::Latest => builder.clone().from(Start::Latest).open()?.positions(),
            _ => Vec::new(),
        };
        let consumer = builder.open_unassigned()?;
        let readers = GroupTopic { group: self.group.as_str().into(), topic: consumer.routes.id };
        let failed =
            |why: String| Error::new(ErrorKind::Invalid, format!("cannot join `{}`: {why}", self.group));
        let id = entropy().map_err(|error| failed(error.to_string()))?;
        let (tell, events) = mpsc::unbounded_channel();
        let (commands, inbox) = mpsc::unbounded_channel();
        let id = ClusterId(u128::from_ne_bytes(id)).to_string();
        let member = GroupMemberTask::new(&self.env, &self.group, &self.topic, id.clone(), tell);
        let (member_id, epoch) = (id, Arc::clone(&member.epoch));
        self.env.spawn(member.run(inbox));
        Ok(Group {
            consumer,
            readers,
            member_id,
            epoch,
            commands,
            events,
            start: self.start,
            first_starts,
            has_pending_revocation: false,
        })
    }
}

/// An event delivered to a member of a [`Group`].
#[derive(Debug)]
#[non_exhaustive]
pub enum GroupEvent {
    /// These partitions were assigned to this member. Reading resumes at their committed offsets.
    Assigned(Vec<u32>),
    /// These partitions were revoked. Commit their offsets now: the next call to [`Group::next`] releases the
    /// partitions to other members.
    Revoked(Vec<u32>),
    /// These partitions were already reassigned, because the coordinator considered this member dead. Their new owners
    /// resume at the last commit, so the records after that commit are processed again.
    Lost(Vec<u32>),
    /// The next records of one of this member's partitions.
    Records(Records),
}

/// A member of a consumer group. The members share a topic's partitions; when a member stops, the others resume from
/// its committed offsets. Dropping a member makes it leave the group.
pub struct Group {
    consumer: Consumer,
    readers: GroupTopic,
    member_id: String,
    /// The member epoch that the coordinator has told last.
    epoch: Arc<AtomicI32>,
    commands: mpsc::UnboundedSender<GroupMemberCommand>,
    events: mpsc::UnboundedReceiver<GroupMemberEvent>,
    start: Start,
    /// The positions that replace `start` in the first assignment, by partition.
    first_starts: Vec<Start>,
    /// Whether the application was just handed a `Revoked` event. Its next call to `next` releases those partitions.
    has_pending_revocation: bool,
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").finish_non_exhaustive()
    }
}

impl Group {
    /// Returns the next event: records, or a change of this member's assignment.
    #[expect(clippy::should_implement_trait, reason = "an iterator could not be awaited")]
    pub fn next(&mut self) -> NextEvent<'_> {
        self.release();
        NextEvent(self)
    }

    /// Marks these records and all earlier ones of their partition as processed, by committing the offset that follows
    /// them. Pending commits are batched.
    ///
    /// The commit fails unless a member of this group has read the records from this topic.
    pub fn commit(&self, processed: &Records) -> Pending<()> {
        match self.check_read(processed) {
            Ok(()) => self.commit_offset(processed.partition(), processed.next_offset()),
            Err(error) => Pending::ready(Err(error)),
        }
    }

    /// Commits `next` as the offset at which a partition of this member is read on.
    pub fn commit_offset(&self, partition: u32, next: u64) -> Pending<()> {
        // Commits name their topic, so a new topic of that name would get the old one's offset.
        if let Err(deleted) = self.consumer.routes.check_topic() {
            return Pending::ready(Err(deleted));
        }
        self.command(|done| GroupMemberCommand::Commit { partition, offset: next, done })
    }

    /// Moves the read position of one of this member's partitions. The committed offset stays.
    ///
    /// # Errors
    /// When the member does not have the partition.
    pub fn seek(&mut self, partition: u32, to: Start) -> Result<()> {
        if !self.consumer.reads(partition) {
            let words = format!("this member does not have {}/{partition}", self.consumer.topic);
            return Err(Error::new(ErrorKind::Invalid, words));
        }
        self.consumer.seek(partition, to)
    }

    fn check_read(&self, processed: &Records) -> Result<()> {
        if processed.read_by.as_ref() != Some(&self.readers) {
            let words = format!(
                "{processed:?} were not read from `{}` by group `{}`, so their commit could skip unread records: \
                 commit the records that `Group::next` returns",
                self.consumer.topic, self.readers.group
            );
            return Err(Error::new(ErrorKind::Invalid, words));
        }
        Ok(())
    }

    /// Returns who commits `records` in a transaction.
    pub(super) fn committer_of(&self, records: &Records) -> Result<(String, String, i32)> {
        self.check_read(records)?;
        self.consumer.routes.check_topic()?;
        Ok((self.readers.group.to_string(), self.member_id.clone(), self.epoch.load(Ordering::SeqCst)))
    }

    fn release(&mut self) {
        if std::mem::take(&mut self.has_pending_revocation) {
            // Without its task there are no further events.
            let _ = self.commands.send(GroupMemberCommand::Released);
        }
    }

    /// Leaves the group. When the result is ready, the coordinator has freed this member's partitions for the other
    /// members.
    pub fn leave(self) -> Pending<()> {
        self.command(GroupMemberCommand::Leave)
    }

    fn command(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<()>>) -> GroupMemberCommand,
    ) -> Pending<()> {
        let (done, outcome) = Pending::channel(Error::stopped);
        // If the member's task has ended, `done` is dropped.
        let _ = self.commands.send(command(done));
        outcome
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<GroupEvent>> {
        match self.events.poll_recv(cx) {
            Poll::Ready(Some(events)) => Poll::Ready(self.on_member_event(events)),
            Poll::Ready(None) => Poll::Ready(Err(Error::stopped())),
            Poll::Pending => self.consumer.poll(cx).map_ok(|mut records| {
                records.read_by = Some(self.readers.clone());
                GroupEvent::Records(records)
            }),
        }
    }

    fn on_member_event(&mut self, events: GroupMemberEvent) -> Result<GroupEvent> {
        match events {
            GroupMemberEvent::Assign(partitions) => {
                let first_starts = std::mem::take(&mut self.first_starts);
                for (partition, committed) in &partitions {
                    let start = first_starts.get(*partition as usize).copied().unwrap_or(self.start);
                    self.consumer.take(*partition, committed.map_or(start, Start::Offset))?;
                }
                Ok(GroupEvent::Assigned(partitions.into_iter().map(|(partition, _)| partition).collect()))
            }
            GroupMemberEvent::Revoke(partitions) => {
                self.has_pending_revocation = true;
                self.rest(&partitions)?;
                Ok(GroupEvent::Revoked(partitions))
            }
            GroupMemberEvent::Lost(partitions) => {
                self.has_pending_revocation = false;
                self.rest(&partitions)?;
                Ok(GroupEvent::Lost(partitions))
            }
            GroupMemberEvent::Failed(error) => Err(error),
        }
    }

    fn rest(&mut self, partitions: &[u32]) -> Result<()> {
        partitions.iter().try_for_each(|partition| self.consumer.rest(*partition))
    }
}

/// Yields what [`Group::next`] does, and ends with the engine.
impl Stream for Group {
    type Item = Result<GroupEvent>;

    fn poll_next(self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let group = self.get_mut();
        group.release();
        group.poll(cx).map(until_stopped)
    }
}

/// A future for a group member's next event. Await it, or block on it with [`NextEvent::wait`].
#[derive(Debug)]
#[must_use = "nothing is read before somebody waits"]
pub struct NextEvent<'a>(&'a mut Group);

impl NextEvent<'_> {
    /// Blocks this thread until there is an event.
    ///
    /// # Errors
    /// When the coordinator refuses this member, and as [`Next::wait`](crate::api::Next::wait) does.
    pub fn wait(self) -> Result<GroupEvent> {
        wait_on(self)
    }

    /// Blocks this thread until there is an event, or returns `None` after `time`.
    pub fn wait_for(mut self, time: Duration) -> Option<Result<GroupEvent>> {
        block_on_for(&mut self, time)
    }
}

impl Future for NextEvent<'_> {
    type Output = Result<GroupEvent>;

    fn poll(mut self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::api::{Engine, Record, Topic};
    use crate::config::Config;

    /// Polls `group` until it owns the given number of partitions and has read at least the given number of records.
    /// Commits the records and returns their values.
    fn read_until(
        group: &mut Group,
        has: &mut BTreeSet<u32>,
        partitions: usize,
        records: usize,
    ) -> Vec<String> {
        let mut seen = Vec::new();
        while has.len() != partitions || seen.len() < records {
            match group.next().wait().expect("the group goes on") {
                GroupEvent::Assigned(new) => has.extend(new),
                GroupEvent::Revoked(old) => has.retain(|partition| !old.contains(partition)),
                GroupEvent::Records(records) => {
                    assert!(has.contains(&records.partition()), "{records:?} of {has:?}");
                    let text = |value: &[u8]| String::from_utf8(value.to_vec()).unwrap();
                    seen.extend(records.iter().filter_map(|record| record.value().map(text)));
                    group.commit(&records).wait().expect("the member has this partition");
                }
                other @ GroupEvent::Lost(_) => panic!("{other:?}"),
            }
        }
        seen
    }

    #[test]
    fn members_share_the_partitions_and_go_on_after_the_last_commit() {
        let folder = std::env::temp_dir().join(format!("highwater-group-{}", std::process::id()));
        let engine = Engine::start(Config::new(&folder)).expect("the node starts");
        assert_eq!(engine.group("readers", "orders").join().unwrap_err().kind(), ErrorKind::Unknown);
        engine.create_topic(Topic::new("orders").partitions(4)).wait().expect("a new topic");
        let producer = engine.producer("orders").open().unwrap();
        let publish = |numbers: std::ops::Range<u32>| {
            for n in numbers {
                producer.enqueue(Record::new(&n.to_string()).partition(n % 4)).wait().unwrap();
            }
            producer.flush().wait().unwrap();
        };
        let numbers = |range: std::ops::Range<u32>| range.map(|n| n.to_string()).collect::<BTreeSet<_>>();

        publish(0..100);
        let (mut first, mut has) = (engine.group("readers", "orders").join().unwrap(), BTreeSet::new());
        let seen = read_until(&mut first, &mut has, 4, 100);
        assert_eq!((seen.len(), seen.into_iter().collect()), (100, numbers(0..100)));

        // The second member gets its share once the first one has given it up.
        let second = engine.group("readers", "orders").join().unwrap();
        let other = std::thread::Builder::new().spawn(move || {
            let (mut second, mut has) = (second, BTreeSet::new());
            let seen = read_until(&mut second, &mut has, 2, 50);
            (second, seen)
        });
        let other = other.expect("a thread");
        assert_eq!(read_until(&mut first, &mut has, 2, 0), [] as [&str; 0], "nothing is read twice");
        publish(100..200);
        let mut seen = read_until(&mut first, &mut has, 2, 50);
        let (second, more) = other.join().unwrap();
        second.leave().wait().expect("it leaves");
        seen.extend(more);
        assert_eq!((seen.len(), seen.into_iter().collect()), (100, numbers(100..200)));

        // It has left: the first one has all partitions again.
        read_until(&mut first, &mut has, 4, 0);
        publish(200..240);
        assert_eq!(
            read_until(&mut first, &mut has, 4, 40).into_iter().collect::<BTreeSet<_>>(),
            numbers(200..240)
        );
        engine.stop().expect("a clean end");
        assert_eq!(first.next().wait().unwrap_err().kind(), ErrorKind::Stopped);
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
