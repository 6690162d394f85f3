//! Tests of `Store`. All members of a Raft group run in this process and talk over the loopback address.

use super::*;

/// All commands in the order in which they were applied.
#[derive(Default, Serialize, serde::Deserialize)]
struct List(Vec<String>);

impl StateMachine for List {
    type Command = String;
    type Answer = usize;

    fn apply(&mut self, item: String) -> usize {
        self.0.push(item);
        self.0.len()
    }
}

/// The folders and the sockets of four members. The sockets stay bound, so that no other test takes their ports.
struct Group {
    folder: PathBuf,
    listeners: [TcpListener; 4],
    founders: u32,
}

impl Group {
    fn new(name: &str, founders: u32) -> Self {
        let folder = std::env::temp_dir().join(format!("highwater-raft-store-{name}-{}", std::process::id()));
        Self { folder, listeners: [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").unwrap()), founders }
    }

    fn address(&self, node: u32) -> HostPort {
        self.listeners[node as usize].local_addr().unwrap().into()
    }

    fn config(&self, node: u32) -> StoreConfig {
        let founders = (0..self.founders).map(|node| (NodeId(node), self.address(node))).collect();
        let (listener, secret) =
            (self.listeners[node as usize].try_clone().unwrap(), Secret::new(&[7; 32]).unwrap());
        StoreConfig::new(NodeId(node), self.folder.join(node.to_string()), listener, founders, secret)
    }

    fn start(&self, node: u32) -> Store<List> {
        Store::start(self.config(node)).unwrap()
    }

    fn end(self, members: impl IntoIterator<Item = Store<List>>) {
        members.into_iter().for_each(|member| member.shutdown().wait().unwrap());
        std::fs::remove_dir_all(self.folder).unwrap();
    }
}

/// Retries an operation that fails for lack of a leader, which can happen when the test machine stalls.
fn retry_without_leader<T>(operation: impl Fn() -> Pending<T>) -> T {
    let mut outcomes = (0..12).map(|attempt| {
        // A leader whose lease has run out refuses a change of members at once, until it hears a majority again.
        std::thread::park_timeout(Duration::from_millis(200) * attempt);
        operation().wait()
    });
    outcomes.find(|outcome| !outcome.as_ref().is_err_and(Error::is_retriable)).unwrap().unwrap()
}

fn items(member: &Store<List>) -> Vec<String> {
    retry_without_leader(|| member.read(|list| list.0.clone()))
}

fn leader(members: &[Store<List>]) -> usize {
    loop {
        items(&members[0]);
        let leads = |member: &Store<List>| {
            member.status().wait().is_ok_and(|status| status.leader == Some(status.node))
        };
        if let Some(leader) = members.iter().position(leads) {
            return leader;
        }
    }
}

#[test]
fn commands_are_applied_once_and_in_order_although_the_leader_stops() {
    let group = Group::new("failover", 3);
    let mut members: Vec<_> = (0..3).map(|node| group.start(node)).collect();
    members.iter().for_each(|member| assert!(items(member).is_empty()));
    let first = leader(&members);
    let mut stopping = Some(members.remove(first));
    let mut proposed = Vec::new();
    for n in 0..2000 {
        proposed.push((n.to_string(), members[0].propose(&n.to_string())));
        if let Some(leader) = stopping.take_if(|_| n == 1000) {
            leader.shutdown().wait().unwrap();
        }
    }
    let (answered, places): (Vec<_>, Vec<_>) =
        proposed.into_iter().filter_map(|(item, place)| Some((item, place.wait().ok()?))).unzip();
    assert!(!places.is_empty() && places.iter().copied().eq(1..=places.len()));
    members.push(group.start(u32::try_from(first).unwrap()));
    members.iter().for_each(|member| assert_eq!(items(member), answered));
    group.end(members);
}

#[test]
fn a_snapshot_brings_the_state_to_a_new_member_and_back_after_a_restart() {
    let group = Group::new("snapshot", 1);
    let start =
        |node| Store::<List>::start(StoreConfig { snapshot_every: 50, ..group.config(node) }).unwrap();
    let first = start(0);
    let mut count = 0;
    while first.status().wait().unwrap().purged.is_none() {
        count = retry_without_leader(|| first.propose(&count.to_string()));
    }
    first.shutdown().wait().unwrap();
    let members = [start(0), start(3)];
    assert_eq!(items(&members[0]).len(), count);
    let changed = members[1].watch(0);
    retry_without_leader(|| members[0].add_member(NodeId(3), group.address(3)));
    assert!(changed.wait().unwrap() > 0);
    assert_eq!(items(&members[1]), items(&members[0]));
    assert_eq!(members[1].read_local(|list| list.0.len()).wait(), Ok(count));
    assert_eq!(members[1].status().wait().unwrap().voters.len(), 2);
    group.end(members);
}

#[test]
fn a_founder_that_lost_its_disk_is_refused_and_can_be_replaced() {
    let group = Group::new("lost", 3);
    let mut members: Vec<_> = (0..3).map(|node| group.start(node)).collect();
    retry_without_leader(|| members[2].propose(&"kept".into()));
    members.iter().for_each(|member| assert_eq!(items(member), ["kept"]));
    members.remove(2).shutdown().wait().unwrap();
    std::fs::remove_dir_all(group.folder.join("2")).unwrap();
    let refused = group.start(2);
    let why = refused.propose(&"lost".into()).wait().unwrap_err().to_string();
    assert!(why.contains("the folder of its member 2 is empty"), "{why}");

    retry_without_leader(|| members[leader(&members)].remove_member(NodeId(2)));
    members.push(group.start(3));
    retry_without_leader(|| members[leader(&members)].add_member(NodeId(3), group.address(3)));
    assert_eq!(items(&members[2]), ["kept"]);
    group.end(members);
}

#[test]
fn large_commands_are_spread_over_entries_and_too_large_ones_are_refused() {
    let group = Group::new("large", 1);
    let member = group.start(0);
    let largest = "x".repeat(COMMAND_BYTES_MAX - 3);
    let proposed = [(); 4].map(|()| member.propose(&largest));
    assert_eq!(proposed.map(|place| place.wait().unwrap()), [1, 2, 3, 4]);
    assert_eq!(member.propose(&(largest + "x")).wait().unwrap_err().kind(), ErrorKind::Invalid);
    group.end([member]);
}

#[test]
fn a_folder_serves_one_member_and_a_lone_founder_can_stop() {
    let group = Group::new("folder", 3);
    let lone = group.start(0);
    let refusal = |config| Store::<List>::start(config).unwrap_err().to_string();
    assert!(refusal(group.config(0)).contains("is in use"));
    let waiting = lone.propose(&"early".into());
    lone.shutdown().wait().unwrap();
    assert_eq!(waiting.wait().unwrap_err().kind(), ErrorKind::Stopped);
    assert!(
        refusal(StoreConfig { node: NodeId(1), ..group.config(0) }).contains("belongs to member 0, not to 1")
    );
    group.end([]);
}

#[test]
fn a_panic_of_the_program_ends_the_member_with_an_error() {
    let group = Group::new("panic", 1);
    let member = group.start(0);
    assert!(member.read_local(|list| list.0[7].len()).wait().is_err());
    assert!(member.shutdown().wait().unwrap_err().to_string().contains("has panicked"));
    group.end([]);
}
