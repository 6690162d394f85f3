//! Implements openraft's traits for the log, the state machine and the network.
//!
//! openraft demands `Send`, because its feature `single-threaded` would also apply to an embedder's own Raft. All its
//! tasks run on the control core, so a [`SendWrapper`] meets the demand. The wrapper panics on any other thread.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use highwater_net::Class;
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::{
    EntryResponder, IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine,
};
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use send_wrapper::SendWrapper;

use super::log::{LogReader, LogStore};
use super::peer::{RaftClient, RaftClientFactory, RpcResult};
use super::snapshot::SnapshotFile;
use super::state::{SnapshotFileBuilder, StateMachineAdapter, WholeSnapshot};
use super::types::{Member, TypeConfig as C};
use super::wire;

impl RaftLogReader<C> for SendWrapper<LogReader> {
    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<EntryOf<C>>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        SendWrapper::new(Box::pin(LogReader::clone(self).stream(range).map_ok(Into::into)))
    }

    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<C>>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        Ok(SendWrapper::new(self.read_all(range)).await?.into_iter().map(Into::into).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<EntryOf<C>>> {
        Ok(SendWrapper::new(self.read_some(start..end)).await?.into_iter().map(Into::into).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        Ok(LogReader::vote(self).map(Into::into))
    }
}

impl RaftLogStorage<C> for SendWrapper<LogStore> {
    type LogReader = SendWrapper<LogReader>;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let log = self.reader();
        Ok(LogState {
            last_purged_log_id: log.purged().map(Into::into),
            last_log_id: log.last().map(Into::into),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        SendWrapper::new(self.reader())
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        SendWrapper::new(LogStore::save_vote(self, &(*vote).into())).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        SendWrapper::new(LogStore::save_committed(self, committed.map(Into::into))).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        Ok(self.reader().committed().map(Into::into))
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<C>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(Into::into).collect();
        SendWrapper::new(LogStore::append(self, entries, flushed)).await
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> io::Result<()> {
        SendWrapper::new(LogStore::truncate_after(self, last.map(Into::into))).await
    }

    async fn purge(&mut self, upto: LogIdOf<C>) -> io::Result<()> {
        SendWrapper::new(LogStore::purge(self, upto.into())).await
    }
}

impl RaftStateMachine<C> for SendWrapper<StateMachineAdapter> {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SendWrapper<SnapshotFileBuilder>;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> {
        let (applied, membership) = StateMachineAdapter::applied_state(self);
        Ok((applied.map(Into::into), membership.into()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + OptionalSend,
    {
        SendWrapper::new(StateMachineAdapter::apply(self, entries)).await
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        SendWrapper::new(async { SendWrapper::new(self.snapshot_builder().await) }).await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<C>, file: SnapshotFile) -> io::Result<()> {
        SendWrapper::new(StateMachineAdapter::install_snapshot(self, meta, file)).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<WholeSnapshot>> {
        Ok(SendWrapper::new(self.current_snapshot()).await)
    }
}

impl RaftSnapshotBuilder<C> for SendWrapper<SnapshotFileBuilder> {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<WholeSnapshot> {
        SendWrapper::new(self.build()).await
    }
}

impl RaftNetworkFactory<C> for SendWrapper<RaftClientFactory> {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Member) -> Connection {
        Connection(SendWrapper::new(self.peer(target, node, Class::Append)))
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Connection {
        Connection(SendWrapper::new(self.peer(target, node, Class::Urgent)))
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Member) -> Connection {
        Connection(SendWrapper::new(self.peer(target, node, Class::Bulk)))
    }
}

pub(super) struct Connection(SendWrapper<RaftClient>);

impl RaftNetworkV2<C> for Connection {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<C>> {
        SendWrapper::new(self.0.append(rpc.into(), option.hard_ttl())).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<C>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        let answers = RaftClient::clone(&self.0).stream_appends(input.map(Into::into), option.hard_ttl());
        let answers: BoxStream<'s, _> = Box::pin(SendWrapper::new(answers));
        Box::pin(std::future::ready(Ok(answers)))
    }

    async fn vote(&mut self, rpc: VoteRequest<C>, option: RPCOption) -> RpcResult<VoteResponse<C>> {
        SendWrapper::new(self.0.ask_for_vote(wire::VOTE, &rpc.into(), option.hard_ttl()))
            .await
            .map(Into::into)
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<C>, option: RPCOption) -> RpcResult<VoteResponse<C>> {
        SendWrapper::new(self.0.ask_for_vote(wire::PRE_VOTE, &rpc.into(), option.hard_ttl()))
            .await
            .map(Into::into)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<C>,
        snapshot: WholeSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let vote = SendWrapper::new(self.0.send_snapshot(vote.into(), &snapshot.snapshot, cancel)).await?;
        Ok(SnapshotResponse::new(vote.into()))
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<C>> {
        let rpc = wire::TransferLeaderRequest::from(rpc);
        let answer =
            SendWrapper::new(self.0.ask(Class::Urgent, wire::TRANSFER_LEADER, &rpc, option.hard_ttl()));
        Ok(answer.await?.map_err(Into::into))
    }
}
