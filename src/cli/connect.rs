//! The flags that say which node a command talks to and as whom, and the connections that follow from them.

use std::net::TcpStream;
use std::time::Duration;

use clap::Args;

use crate::client::Client;
use crate::error::Failure;

/// A connection to the Kafka port of a node.
pub(super) type Connection = Client<TcpStream>;

/// The node to ask, and the format of its answer.
#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// Address of a node for Kafka clients; of several, separated by commas, the first that answers is used
    #[arg(long, short, value_name = "HOST:PORT", default_value = "127.0.0.1:9092")]
    pub bootstrap: String,
    /// Print JSON instead of text
    #[arg(long)]
    pub json: bool,
    /// Seconds to wait for the node at each step
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub timeout_s: u32,
    /// The context, TLS and login.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// The node to ask over its admin HTTP, and the format of its answer.
#[derive(Debug, Clone, Args)]
pub struct AdminArgs {
    /// Address for metrics and health, the node's `admin.addr`; it accepts changes from its own host only
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:9094")]
    pub admin: String,
    /// Print JSON instead of text
    #[arg(long)]
    pub json: bool,
    /// Seconds to wait for the node
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub timeout_s: u32,
    /// The context, TLS and login.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// How a command gets access to a node.
#[derive(Debug, Clone, Default, Args)]
pub struct AccessArgs {
    /// Take addresses, TLS and login from ~/.config/highwater/NAME.yaml, or from this file. Variables such as
    /// HIGHWATER_BOOTSTRAP and HIGHWATER_ADMIN override it, and flags override both [default: default]
    #[arg(long, value_name = "NAME|FILE", help_heading = "Access")]
    context: Option<String>,
}

impl NodeArgs {
    /// Returns how long to wait for the node at each step (`--timeout`).
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_s.into())
    }

    pub(super) fn timeout_ms(&self) -> i32 {
        i32::try_from(self.timeout().as_millis()).unwrap_or(i32::MAX)
    }

    /// Connects to the first of the bootstrap addresses that answers.
    pub(super) fn connect(&self) -> Result<Connection, Failure> {
        Client::connect(&self.bootstrap, self.timeout())
    }

    /// Connects to an address that the cluster advertises.
    pub(super) fn connect_to(&self, address: &str) -> Result<Connection, Failure> {
        Client::connect_one(address, self.timeout())
    }
}
