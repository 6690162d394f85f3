//! A mirror's connections to its source and to the cluster's nodes. Each call takes one for itself, and blocks a thread.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::time::Duration;

use highwater_base::blocking::spawn_blocking;
use highwater_mirror::CallError::{Failed, Oversized};
use highwater_mirror::{Called, Peer, Result};
use highwater_shards::reactor::clock;
use highwater_shards::time::Instant;
use rustix::net::{Shutdown, shutdown};
use tokio::sync::{mpsc, oneshot};

use super::source_file::{SourceFile, in_file_words};
use super::{NO_SOURCES, STOPPING};
use crate::error::Failure;
use crate::{Command, NodeClient, ask};

/// For connecting. A peer may be silent for a few seconds longer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Ends a call whose answer only trickles in.
const CALL_TIME_MAX: Duration = Duration::from_secs(120);
const IDLE_MAX: Duration = Duration::from_secs(10);

/// Its answer has no type here, so that all requests share the code below.
type Exchange = Box<dyn FnOnce(&mut NodeClient) -> Result<Box<dyn Any + Send>, Failure> + Send>;
type Dial = Box<dyn FnOnce() -> Result<NodeClient> + Send>;

pub(super) struct Connections {
    folder: Option<PathBuf>,
    commands: mpsc::WeakSender<Command>,
    /// Each with the time of its last use.
    idle: RefCell<Vec<(Peer, NodeClient, Instant)>>,
    /// Chooses the bootstrap address to try first.
    dials: Cell<usize>,
}

impl Connections {
    pub fn new(folder: Option<PathBuf>, commands: mpsc::WeakSender<Command>) -> Self {
        Self { folder, commands, idle: RefCell::default(), dials: Cell::new(0) }
    }

    pub fn close_idle(&self) {
        self.idle.borrow_mut().retain(|(.., used)| clock::now() < *used + IDLE_MAX);
    }

    /// Makes the next calls read the source's file again.
    pub fn forget(&self, name: &str) {
        self.idle
            .borrow_mut()
            .retain(|(peer, ..)| !matches!(peer, Peer::Source { mirror, .. } if **mirror == *name));
    }

    pub async fn call(&self, peer: &Peer, exchange: Exchange) -> Called<Box<dyn Any + Send>> {
        let (dial, (lend, mut socket)) = (self.dial(peer).await.map_err(Failed)?, oneshot::channel());
        let run = spawn_blocking(move || {
            let mut client = dial().map_err(Failed)?;
            _ = lend.send(client.socket.take());
            match exchange(&mut client) {
                Ok(answer) => Ok((client, answer)),
                Err(_) if client.has_oversized_answer => Err(Oversized),
                Err(failure) => Err(Failed(in_file_words(failure))),
            }
        });
        let outcome = tokio::time::timeout(CALL_TIME_MAX, run).await;
        let socket = socket.try_recv().ok().flatten();
        let why = match outcome {
            Ok(Ok(Ok((client, answer)))) => {
                self.idle.borrow_mut().push((peer.clone(), client.on(socket), clock::now()));
                return Ok(answer);
            }
            Ok(Ok(Err(why))) => why,
            Ok(Err(_)) => Failed(STOPPING.into()),
            Err(_) => {
                Failed(format!("an answer of the source takes more than {} s", CALL_TIME_MAX.as_secs()))
            }
        };
        _ = socket.map(|socket| shutdown(socket, Shutdown::Both));
        // The peer has probably ended its other connections too.
        self.idle.borrow_mut().retain(|(other, ..)| other != peer);
        Err(why)
    }

    async fn dial(&self, peer: &Peer) -> Result<Dial> {
        let at = self.idle.borrow().iter().rposition(|(other, ..)| other == peer);
        if let Some((_, client, _)) = at.map(|at| self.idle.borrow_mut().remove(at)) {
            return Ok(Box::new(|| Ok(client)));
        }
        Ok(match peer.clone() {
            Peer::Node(node) => {
                let commands = self.commands.upgrade().ok_or(STOPPING)?;
                let route = ask(&commands, |reply| Command::Connect { node, reply }).await.ok_or(STOPPING)?;
                Box::new(move || route.into_client(node, TIMEOUT).map_err(|failure| failure.message))
            }
            // The file is read each time, so a new password or certificate needs no restart.
            Peer::Source { mirror, address } => {
                let (path, turn) = (
                    self.folder.as_ref().ok_or(NO_SOURCES)?.join(format!("{mirror}.yaml")),
                    self.dials.get(),
                );
                self.dials.set(turn + usize::from(address.is_none()));
                Box::new(move || {
                    let SourceFile { bootstrap, access } = SourceFile::read(&path)?;
                    let addresses = address.map_or(bootstrap, |address| vec![address.to_string()]);
                    let mut turns =
                        addresses.iter().cycle().skip(turn % addresses.len()).take(addresses.len());
                    let connect = |address: &String| NodeClient::connect_one_with(address, TIMEOUT, &access);
                    let first = connect(turns.next().expect("a file has an address"));
                    first.or_else(|failure| {
                        turns.find_map(|address| connect(address).ok()).ok_or_else(|| in_file_words(failure))
                    })
                })
            }
        })
    }
}
