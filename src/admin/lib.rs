//! The admin port: metrics, health, administration over HTTP, the page, and the reports that they and the commands share.
//!
//! It runs on the control core. A node works without it.

#[doc(hidden)]
pub mod damage;
mod http;
#[doc(hidden)]
pub mod layout;
mod metrics;
mod no_report;
mod page;
#[doc(hidden)]
pub mod queues;
#[doc(hidden)]
pub mod services;
#[doc(hidden)]
pub mod set_aside;

use std::net::TcpListener;
use std::sync::Arc;

use highwater_base::text;
use tokio::sync::{mpsc, watch};
use {
    highwater_config as config, highwater_control as control, highwater_gossip as swim,
    highwater_groups as groups, highwater_kafka as kafka, highwater_metadata as metadata,
    highwater_net as net, highwater_raft as raft, highwater_runtime as runtime, highwater_store as store,
};

use self::http::guard::AdminGuard;
pub use self::metrics::render_now;
use self::page::AdminPage;
pub use self::page::LocalQueryHandler;
use crate::config::Config;
use crate::metadata::image::Image;
use crate::runtime::certificates::Certificates;
use crate::runtime::control_core::StartAdmin;
use crate::runtime::{Command, NodeError};

/// Returns what the control core calls to serve `listener`. Even without one, it answers the queries of other nodes' pages.
pub fn prepare(
    config: &Config,
    listener: Option<TcpListener>,
    local: LocalQueryHandler,
    commands: mpsc::Sender<Command>,
    images: watch::Receiver<Arc<Image>>,
    certificates: &Certificates,
) -> StartAdmin {
    let (page, relay) = AdminPage::new(config, local);
    let guard = AdminGuard::new(config, images, certificates.of_admin());
    // A sender that nobody uses must not keep the control core's inbox open.
    let port = listener.map(|listener| (listener, commands));
    Box::new(move |cluster| {
        let cluster = relay.start(cluster);
        if let Some((listener, commands)) = port {
            let listener = tokio::net::TcpListener::from_std(listener)
                .map_err(|error| NodeError::Resources(error.to_string()))?;
            highwater_base::task::spawn(http::serve(listener, commands, page, guard));
        }
        Ok(cluster)
    })
}
