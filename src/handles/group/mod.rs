//! In-process consumer group members. They can share a group with Kafka clients.

mod attendance;
mod holdings;
mod member;
mod membership;
mod shared;

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;

use self::attendance::Attendance;
pub(super) use self::holdings::Ending;
use self::holdings::{Change, Consumed};
use self::member::{GroupMemberTask, fetched_offset, offset_fetch};
pub(super) use self::shared::TransactionInput;
use self::shared::{COMMIT_TIMEOUT, Member, MemberState, StateAccess};
use super::consumer::{Consumer, ConsumerBuilder, Origin, Start};
use super::coordinator::Coordinator;
use super::errands::TryCall;
use super::handle_env::HandleEnv;
use super::record::{GroupTopic, Records};
use crate::handle::{Error, ErrorKind, Pending, Reason, Result, until_stopped, wait_on, wait_on_for};

/// A builder for joining a [`Group`].
#[derive(Clone, Debug)]
#[must_use = "`join` makes the member"]
pub struct GroupBuilder {
    env: Arc<HandleEnv>,
    group: String,
    topic: String,
    start: Start,
    poll_interval_max: Option<Duration>,
    records_max: Option<usize>,
}

impl GroupBuilder {
    #[doc(hidden)]
    pub fn new(env: &Arc<HandleEnv>, group: &str, topic: &str) -> Self {
        let (group, topic) = (group.to_owned(), topic.to_owned());
        Self {
            env: Arc::clone(env),
            group,
            topic,
            start: Start::Earliest,
            poll_interval_max: None,
            records_max: None,
        }
    }

    /// Sets the start position for partitions without a committed offset. The default is [`Start::Earliest`].
    ///
    /// For the member's first partitions, [`Start::Latest`] is the end of the log at [`Self::join`], which waits for it
    /// like [`ConsumerBuilder::open`]. For later ones, it is the end at their assignment.
    pub fn from(mut self, start: Start) -> Self {
        self.start = start;
        self
    }

    /// Has the member leave its group when the program has neither called nor awaited [`Group::next`] for `time`, like
    /// Kafka's `max.poll.interval.ms`. Its next event is then [`GroupEvent::Lost`], and it joins again. The time is at
    /// least 100 ms. By default there is no limit, so a program that is stuck keeps its partitions.
    pub fn max_poll_interval(mut self, time: Duration) -> Self {
        self.poll_interval_max =
            Some(time.clamp(Duration::from_millis(100), Duration::from_secs(u32::MAX.into())));
        self
    }

    /// Like [`ConsumerBuilder::records_max`].
    pub fn records_max(mut self, count: usize) -> Self {
        self.records_max = Some(count);
        self
    }

    /// Joins the group. The new member's first event is [`GroupEvent::Assigned`].
    ///
    /// # Errors
    /// When there is no such topic.
    pub fn join(self) -> Result<Group> {
        let builder = ConsumerBuilder::new(&self.env, &self.topic);
        let first_starts = match self.start {
            Start::Latest => builder.open()?.positions(),
            _ => builder.load_topics_blocking().map(|()| Vec::new())?,
        };
        self.join_loaded(first_starts)
    }

    /// Like [`Self::join`], without blocking.
    pub fn join_async(self) -> Pending<Group> {
        Pending::begun(async move {
            let first_starts = match self.start {
                Start::Latest => ConsumerBuilder::new(&self.env, &self.topic).open_async().await?.positions(),
                _ => self.env.load_topic(&self.topic).await.map(|()| Vec::new())?,
            };
            self.join_loaded(first_starts)
        })
    }

    fn join_loaded(self, first_starts: Vec<Origin>) -> Result<Group> {
        let builder = ConsumerBuilder::new(&self.env, &self.topic);
        let consumer =
            self.records_max.into_iter().fold(builder, ConsumerBuilder::records_max).open_unassigned()?;
        let attendance = self.poll_interval_max.map(|time| Attendance::new(time, self.env.now()));
        let member = Member::new(&self.env, &self.group, &consumer.topic, consumer.routes.id, attendance)?;
        let member = Arc::new(member);
        let task = GroupMemberTask::new(&member)?;
        self.env.stop.register(&member)?;
        self.env.spawn(task.run());
        Ok(Group {
            consumer,
            member,
            start: self.start,
            first_starts,
            has_pending_revocation: false,
            revoked_at: BTreeMap::new(),
            is_over: false,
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
    /// partitions to other members, as soon as the commits under way have ended.
    Revoked(Vec<u32>),
    /// These partitions were already reassigned, because the coordinator considered this member dead. Their new owners
    /// resume at the last commit, so the records after that commit are processed again. They can include revoked
    /// partitions that were lost before [`Group::next`] released them.
    Lost(Vec<u32>),
    /// The next records of one of this member's partitions.
    Records(Records),
}

/// A member of a consumer group. The members share a topic's partitions; when a member stops, the others resume from
/// its committed offsets. Dropping a member makes it leave the group, and so does a stop of the engine.
pub struct Group {
    consumer: Consumer,
    member: Arc<Member>,
    start: Start,
    /// The positions that replace `start` in the first assignment, by partition.
    first_starts: Vec<Origin>,
    /// Whether the application was just handed a `Revoked` event. Its next call to `next` releases those partitions.
    has_pending_revocation: bool,
    /// The positions that those partitions had.
    revoked_at: BTreeMap<u32, u64>,
    /// Whether the program has got an error that nothing can follow.
    is_over: bool,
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

    /// Returns an event that is ready, or `None` instead of waiting. Like [`Self::next`], it releases revoked partitions.
    pub fn try_recv(&mut self) -> Option<Result<GroupEvent>> {
        let _call = TryCall::begin();
        if self.member.env.is_inherited() {
            return Some(Err(Error::stopped()));
        }
        // Batches are unpacked before the lock is taken, which the member's task needs too.
        self.consumer.take_answers();
        let member = Arc::clone(&self.member);
        let mut access = member.try_access()?;
        self.release_with(&mut access);
        self.consumer.is_trying = true;
        let outcome = wait_on_for(&mut poll_fn(|cx| self.poll_with(cx, &mut access)), Duration::ZERO);
        self.consumer.is_trying = false;
        outcome
    }

    /// Marks these records and all earlier ones of their partition as processed, by committing the offset that follows
    /// them. Commits that wait are merged, and are repeated for up to 30 s.
    ///
    /// The commit fails unless this member has read the records, and has had their partition ever since. So records from
    /// before a release or a loss cannot be committed even if the partition comes back, since another member may have
    /// moved the offset meanwhile.
    pub fn commit(&self, processed: &Records) -> Pending<()> {
        let (partition, next) = (processed.partition(), processed.next_offset());
        let begun =
            self.consumed(processed).and_then(|read| self.member.commit(partition, next, Some(&read)));
        begun.unwrap_or_else(|error| Pending::ready(Err(error)))
    }

    /// Commits `next` as the offset at which a partition of this member is read on.
    pub fn commit_offset(&self, partition: u32, next: u64) -> Pending<()> {
        self.member.commit(partition, next, None).unwrap_or_else(|error| Pending::ready(Err(error)))
    }

    /// Moves the read position of one of this member's partitions. The committed offset stays.
    ///
    /// # Errors
    /// When the member does not have the partition.
    pub fn seek(&mut self, partition: u32, to: Start) -> Result<()> {
        if !self.member.lock().holdings.seek(partition, to) {
            return Err(self.not_held(partition));
        }
        self.consumer.seek(partition, to)
    }

    /// Holds a partition's records back until [`Self::resume`], or until the partition is revoked or lost. Go on
    /// calling [`Self::next`] meanwhile, so that the member takes part in rebalances.
    ///
    /// # Errors
    /// When the member does not have the partition.
    pub fn pause(&mut self, partition: u32) -> Result<()> {
        if !self.member.lock().holdings.holds(partition) {
            return Err(self.not_held(partition));
        }
        self.consumer.pause(partition);
        Ok(())
    }

    /// Ends the pause of a partition.
    pub fn resume(&mut self, partition: u32) {
        self.consumer.resume(partition);
    }

    /// Like [`Consumer::position`]. A revoked partition keeps its position until the next call of [`Self::next`].
    pub fn position(&self, partition: u32) -> Option<u64> {
        self.consumer.position(partition).or_else(|| self.revoked_at.get(&partition).copied())
    }

    /// Like [`Consumer::offsets`], for any partition of the topic.
    pub fn offsets(&self, partition: u32) -> Pending<Range<u64>> {
        self.consumer.offsets(partition)
    }

    /// Asks the coordinator for the group's committed offset in any partition of the topic, for up to 30 s.
    pub fn committed(&self, partition: u32) -> Pending<Option<u64>> {
        let member = Arc::clone(&self.member);
        Pending::begun(async move {
            member.check_topic()?;
            if partition as usize >= member.env.partitions(&member.topic) {
                let words = format!("there is no partition {}/{partition}", member.topic);
                return Err(Error::new(ErrorKind::Unknown, words));
            }
            let (request, until) =
                (offset_fetch(&member, None, &[partition]), member.env.now() + COMMIT_TIMEOUT);
            let answer = Coordinator::of_group(&member.env, &member.group).ask(request, until).await?;
            Ok(fetched_offset(&answer, partition))
        })
    }

    fn not_held(&self, partition: u32) -> Error {
        let words = format!("this member does not have {}/{partition}", self.member.topic);
        Error::new(ErrorKind::Invalid, words).because(Reason::PartitionLost)
    }

    fn consumed(&self, records: &Records) -> Result<Consumed> {
        let Member { group, topic, topic_id, .. } = &*self.member;
        let Some(reader) = records.read_by.as_ref().filter(|by| by.group == *group && by.topic == *topic_id)
        else {
            let words = format!(
                "{records:?} were not read from `{topic}` by group `{group}`, so their commit could skip unread \
                 records: commit the records that `Group::next` returns"
            );
            return Err(Error::new(ErrorKind::Invalid, words));
        };
        Ok(Consumed { reading: reader.reading, offsets: records.from.0..records.next_offset() })
    }

    /// Adds `records` to the inputs of a transaction.
    pub(super) fn add_input(&self, inputs: &mut Vec<TransactionInput>, records: &Records) -> Result<()> {
        let consumed = self.consumed(records)?;
        self.member.check_topic()?;
        let place = inputs.iter().position(|input| Arc::ptr_eq(&input.member, &self.member));
        let place = place.unwrap_or_else(|| {
            inputs.push(TransactionInput::new(&self.member));
            inputs.len() - 1
        });
        inputs[place].add(records.partition(), consumed);
        Ok(())
    }

    fn release(&mut self) {
        self.release_with(&mut Arc::clone(&self.member).access());
    }

    fn release_with(&mut self, access: &mut StateAccess<'_>) {
        if std::mem::take(&mut self.has_pending_revocation) {
            self.revoked_at.clear();
            access.with(|state| state.holdings.release());
            self.member.work.notify_one();
        }
    }

    /// Leaves the group, after the commits and transactions under way. When the result is ready, the coordinator has
    /// freed this member's partitions for the other members.
    ///
    /// Leaving commits nothing, so the next owner reads all after your last commit. It fails as
    /// [`ErrorKind::NotAvailable`] if no coordinator answers within 10 s.
    pub fn leave(self) -> Pending<()> {
        if self.member.env.has_stopped() {
            Pending::ready(Err(Error::stopped()))
        } else {
            self.member.leave()
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<GroupEvent>> {
        if self.member.env.is_inherited() {
            return Poll::Ready(Err(Error::stopped()));
        }
        self.poll_with(cx, &mut Arc::clone(&self.member).access())
    }

    fn poll_with(&mut self, cx: &mut Context<'_>, access: &mut StateAccess<'_>) -> Poll<Result<GroupEvent>> {
        loop {
            self.member.program.register(cx.waker());
            if let Some(change) = access.with(|state| self.next_change(state))? {
                match self.on_change(change)? {
                    Some(event) => return Poll::Ready(Ok(event)),
                    None => continue,
                }
            }
            let read = ready!(self.consumer.poll(cx));
            self.is_over |= self.consumer.is_over();
            if let Some((partition, lost_from)) = self
                .consumer
                .rewound()
                .filter(|_| read.as_ref().is_err_and(|error| error.kind() == ErrorKind::Truncated))
            {
                access.with(|state| state.holdings.on_truncated(partition, lost_from));
            }
            let mut records = read?;
            // The partition may have been lost just now.
            let reading = access.with(|MemberState { holdings, .. }| {
                let reading = holdings.deliver(records.partition(), records.from.0)?;
                holdings.note_epochs(
                    records.partition(),
                    records.from.0..records.next_offset(),
                    &records.epochs,
                );
                Some(reading)
            });
            if let Some(reading) = reading {
                let (group, topic) = (Arc::clone(&self.member.group), self.member.topic_id);
                records.read_by = Some(GroupTopic { group, topic, reading });
                return Poll::Ready(Ok(GroupEvent::Records(records)));
            }
        }
    }

    fn next_change(&mut self, state: &mut MemberState) -> Result<Option<Change>> {
        let env = &self.member.env;
        let end = state.end.clone().or_else(|| env.stop.has_begun().then(Error::stopped));
        self.is_over |= end.is_some();
        if let Some(error) = end.or_else(|| state.failure.take()) {
            return Err(error);
        }
        if state.attendance.as_mut().is_some_and(|attendance| attendance.on_poll(env.now())) {
            self.member.work.notify_one();
        }
        let start =
            |partition: u32| self.first_starts.get(partition as usize).copied().unwrap_or(self.start.into());
        Ok(state.holdings.next_change(start))
    }

    fn on_change(&mut self, change: Change) -> Result<Option<GroupEvent>> {
        match change {
            Change::Assigned(partitions) => {
                self.first_starts = Vec::new();
                partitions.iter().for_each(|(partition, _)| self.consumer.resume(*partition));
                partitions.iter().try_for_each(|(partition, from)| self.consumer.take(*partition, *from))?;
                Ok(Some(GroupEvent::Assigned(
                    partitions.into_iter().map(|(partition, _)| partition).collect(),
                )))
            }
            Change::Revoked(partitions) => {
                self.has_pending_revocation = true;
                self.revoked_at
                    .extend(partitions.iter().filter_map(|of| Some((*of, self.consumer.position(*of)?))));
                self.rest(&partitions).map(|()| Some(GroupEvent::Revoked(partitions)))
            }
            Change::Lost(partitions) => self.rest(&partitions).map(|()| Some(GroupEvent::Lost(partitions))),
            Change::Position(partition, Some(from)) => self.consumer.take(partition, from).map(|()| None),
            Change::Position(partition, None) => self.consumer.rest(partition).map(|()| None),
        }
    }

    fn rest(&mut self, partitions: &[u32]) -> Result<()> {
        partitions.iter().try_for_each(|partition| self.consumer.rest(*partition))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if !self.member.env.is_inherited() {
            drop(self.member.leave());
        }
    }
}

/// Yields what [`Group::next`] does. It ends with the engine, and after an error that nothing can follow.
impl Stream for Group {
    type Item = Result<GroupEvent>;

    fn poll_next(self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let group = self.get_mut();
        if group.is_over {
            return Poll::Ready(None);
        }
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
    /// When the coordinator refuses this member, and as [`Next::wait`](crate::Next::wait) does.
    pub fn wait(self) -> Result<GroupEvent> {
        wait_on(self)
    }

    /// Blocks this thread until there is an event, or returns `None` after `time`.
    pub fn wait_for(mut self, time: Duration) -> Option<Result<GroupEvent>> {
        wait_on_for(&mut self, time)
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
    use highwater::config::Profile;
    use highwater::{Config, Engine, Topic};

    use super::*;
    use crate::{Record, Remote};

    #[test]
    fn other_handles_go_on_while_a_thread_stands_still_with_a_members_lock() {
        let folder = std::env::temp_dir().join(format!("highwater-member-lock-{}", std::process::id()));
        let engine = Engine::start(Config { profile: Some(Profile::Dev), ..Config::new(&folder) }).unwrap();
        engine.create_topic(Topic::new("t").partitions(1)).wait().unwrap();
        let remote = Remote::connect(&engine.addresses().clients.unwrap().to_string()).unwrap();
        let (producer, mut group) =
            (remote.producer("t").open().unwrap(), remote.group("g", "t").join().unwrap());
        assert!(matches!(group.next().wait(), Ok(GroupEvent::Assigned(_))));

        let held = group.member.lock();
        for _ in 0..3 {
            group.member.work.notify_one();
            let published = producer.publish(Record::new("x")).wait_for(Duration::from_secs(60));
            published.expect("the thread of the connections goes on").unwrap();
        }
        drop(held);
        group.commit_offset(0, 3).wait().unwrap();
        drop((group, engine));
        std::fs::remove_dir_all(folder).unwrap();
    }
}
