//! Notices peers whose ports are closed.
//!
//! The kernel of a killed process closes its connections and refuses new ones. That tells of its end within
//! milliseconds, where silence takes timeouts. This code runs on the control core's thread.

use std::io;
use std::time::Duration;

use highwater_metadata::image::Endpoint;
use highwater_shards::ids::NodeId;
use tokio::sync::mpsc;

use super::dial::{DialError, ReadyConnection};
use super::{Peers, PeersInner};

/// Maximum number of reports that wait. Further ones are dropped; the next attempt to connect repeats them.
const REPORTS_MAX: usize = 64;
/// A process that ends may close its listener after its connections. New ones are reset until then, and tried again.
const PROBES_MAX: u32 = 10;
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(5);

impl Peers {
    /// Returns a channel that names a peer whenever its host refuses a connection and no other one to it is open.
    #[doc(hidden)]
    pub fn take_closed_ports(&self) -> mpsc::Receiver<NodeId> {
        let (sender, receiver) = mpsc::channel(REPORTS_MAX);
        self.inner.closed_ports.replace(Some(sender));
        receiver
    }
}

impl PeersInner {
    /// Reports `node` if `error`, with which a connection to it failed, shows that its port is closed.
    pub(super) fn report_if_port_closed(&self, node: Option<NodeId>, error: &io::Error) {
        let is_linked = |node| {
            self.links
                .borrow()
                .iter()
                .any(|((to, _), link_task)| *to == node && link_task.link.disk.get().is_some())
        };
        if error.kind() == io::ErrorKind::ConnectionRefused
            && let Some(node) = node.filter(|&node| !is_linked(node))
            && let Some(reports) = &*self.closed_ports.borrow()
        {
            let _ = reports.try_send(node);
        }
    }

    /// Connects again at once after a connection has broken, if closed ports are reported at all.
    pub(super) async fn probe_port(&self, to: NodeId, at: &Endpoint) -> Option<ReadyConnection> {
        use io::ErrorKind::ConnectionReset;
        let looks = if self.closed_ports.borrow().is_some() { PROBES_MAX } else { 0 };
        for _ in 0..looks {
            match self.connect(at, Some(to)).await {
                Err(DialError::Io(error)) if error.kind() == ConnectionReset => {}
                Err(DialError::Handshake { .. }) => {}
                connected => return connected.ok(),
            }
            tokio::time::sleep(PROBE_RETRY_DELAY).await;
        }
        None
    }
}
