//! The admin port: metrics, health, administration over HTTP, the page, and the reports that they and the commands share.
//!
//! It runs on the control core. A node works without it.

pub mod damage;
mod http;
pub mod layout;
pub(crate) mod metrics;
mod no_report;
mod page;
pub mod queues;
pub mod services;
pub mod set_aside;

use std::net::TcpListener;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};

use self::http::guard::AdminGuard;
use self::page::AdminPage;
pub(super) use self::page::LocalQueryHandler;
use super::certificates::Certificates;
use super::cluster::ClusterDriver;
use super::{Command, NodeError};
use crate::config::Config;
use crate::metadata::image::Image;

/// Returns what the control core calls to serve `listener`. Even without one, it answers the queries of other nodes' pages.
pub(super) fn prepare(
    config: &Config,
    listener: Option<TcpListener>,
    local: LocalQueryHandler,
    commands: mpsc::Sender<Command>,
    images: watch::Receiver<Arc<Image>>,
    certificates: &Certificates,
) -> impl FnOnce(ClusterDriver) -> Result<ClusterDriver, NodeError> + use<> {
    let (page, relay) = AdminPage::new(config, local);
    let guard = AdminGuard::new(config, images, certificates.of_admin());
    // A sender that nobody uses must not keep the control core's inbox open.
    let port = listener.map(|listener| (listener, commands));
    move |cluster| {
        let cluster = relay.start(cluster);
        if let Some((listener, commands)) = port {
            let listener = tokio::net::TcpListener::from_std(listener)
                .map_err(|error| NodeError::Resources(error.to_string()))?;
            highwater_base::task::spawn(http::serve(listener, commands, page, guard));
        }
        Ok(cluster)
    }
}
