//! Hides the type of the network, so that openraft is compiled once, and in this crate.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use highwater_net::{CallError, Class, Network};
use highwater_shards::ids::NodeId;

pub(super) type AnyNetwork = Rc<dyn ErasedNetwork>;

pub(super) trait ErasedNetwork {
    /// Works like [`Network::call`].
    fn request(
        &self,
        to: NodeId,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> LocalBoxFuture<'_, Result<Bytes, CallError>>;
}

impl<N: Network> ErasedNetwork for N {
    fn request(
        &self,
        to: NodeId,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> LocalBoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(self.call(to, class, kind, body, deadline))
    }
}
