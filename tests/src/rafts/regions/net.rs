//! Calls and datagrams on far links that lose packets. A datagram is then gone, and a call is late, with all behind it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater::net::{CallError, Class, Incoming, Network};
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use crate::rng::Rng;
use crate::wan::FarLink;

/// Linux resends a packet at the latest so long after its acknowledgement was due.
const RESEND_AFTER: Duration = Duration::from_millis(200);

pub enum Arrival {
    Call(Incoming),
    Datagram(usize, Vec<u8>),
    /// The lease that was requested at this time is granted.
    Lease(Instant),
}

pub struct RegionNet {
    pub links: Vec<Vec<FarLink>>,
    pub lost_per_mille: u32,
    pub cut: BTreeSet<(usize, usize)>,
    pub inboxes: Vec<mpsc::UnboundedSender<Arrival>>,
    pub began: tokio::time::Instant,
    pub rng: Rng,
    /// When the last message arrives, by the caller, the sender and the receiver.
    pub last_arrivals: BTreeMap<[usize; 3], Instant>,
    pub calls: u64,
}

impl RegionNet {
    pub fn now(&self) -> Instant {
        Instant::ZERO + self.began.elapsed()
    }

    pub fn send_datagram(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        if self.cut.contains(&(from, to)) || self.rng.chance(self.lost_per_mille) {
            return;
        }
        let (now, inbox) = (self.now(), self.inboxes[to].clone());
        let arrival = sleep(self.links[from][to].send(now, bytes.len()));
        spawn_local(async move {
            arrival.await;
            let _ = inbox.send(Arrival::Datagram(from, bytes));
        });
    }

    /// Returns how long a message takes on the connection of `caller`.
    fn send(&mut self, caller: usize, from: usize, to: usize, bytes: usize) -> Duration {
        if self.cut.contains(&(from, to)) {
            return Duration::from_secs(3600);
        }
        let now = self.now();
        let mut time = self.links[from][to].send(now, bytes);
        if self.rng.chance(self.lost_per_mille) {
            time += time + self.links[to][from].latency(now) + RESEND_AFTER;
        }
        // tokio's timers count milliseconds, and do not keep the order within one.
        let last = self.last_arrivals.entry([caller, from, to]).or_default();
        *last = (now + time).max(*last + Duration::from_millis(1));
        last.since(now)
    }
}

/// One node's way into the network. A node's id is its index.
#[derive(Clone)]
pub struct RegionPort {
    pub me: NodeId,
    pub net: Rc<RefCell<RegionNet>>,
}

impl Network for RegionPort {
    async fn call(
        &self,
        to: NodeId,
        _: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let (net, from, to) = (Rc::clone(&self.net), self.me.0 as usize, to.0 as usize);
        net.borrow_mut().calls += 1;
        let there = net.borrow_mut().send(from, from, to, body.len());
        let (call, answered) = Incoming::new(self.me, kind, body);
        // A call arrives even if its caller gives up.
        let answer = spawn_local(async move {
            sleep(there).await;
            let _ = net.borrow().inboxes[to].send(Arrival::Call(call));
            let answer = answered.await.expect("a call that is dropped is refused");
            let back = net.borrow_mut().send(from, to, from, answer.as_ref().map_or(0, Bytes::len));
            sleep(back).await;
            answer.map_err(CallError::Refused)
        });
        timeout(deadline, answer).await.map_err(|_| CallError::TimedOut)?.expect("no task panics")
    }
}
