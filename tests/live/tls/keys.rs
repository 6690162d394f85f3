//! Scans the memory of a node for the keys of a connection.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, mpsc};

use rustls::{ClientConnection, ConnectionTrafficSecrets, KeyLog};

use super::{connect, is_served, setup};
use crate::node::{Node, wait_for};

type Secret = (String, Vec<u8>);

#[derive(Debug)]
struct Secrets(mpsc::Sender<Secret>);

impl KeyLog for Secrets {
    fn log(&self, label: &str, _: &[u8], secret: &[u8]) {
        self.0.send((label.into(), secret.into())).unwrap();
    }
}

/// Returns the names of the secrets that occur in the node's writable memory, stacks included.
fn found<'s>(node: &Node, secrets: &'s [Secret]) -> Vec<&'s str> {
    const PAGE: usize = 4096;
    let open = |name| File::open(format!("/proc/{}/{name}", node.pid())).unwrap();
    let (memory, page_table) = (open("mem"), open("pagemap"));
    let maps = fs::read_to_string(format!("/proc/{}/maps", node.pid())).unwrap();
    let mut all = Vec::new();
    for line in maps.lines().filter(|line| line.contains(" rw-p ")) {
        let mut bounds = line.split(['-', ' ']).map(|hex| usize::from_str_radix(hex, 16).unwrap() / PAGE);
        let pages = bounds.next().unwrap()..bounds.next().unwrap();
        let mut entries = vec![0; pages.len() * 8];
        page_table.read_exact_at(&mut entries, pages.start as u64 * 8).unwrap();
        // The two highest bits of an entry say that the page is present or swapped.
        for (page, _) in pages.zip(entries.chunks(8)).filter(|(_, entry)| entry[7] >> 6 != 0) {
            let mut bytes = [0; PAGE];
            if memory.read_exact_at(&mut bytes, (page * PAGE) as u64).is_ok() && bytes != [0; PAGE] {
                all.extend_from_slice(&bytes);
            }
        }
    }
    let occurs = |(_, secret): &&Secret| all.windows(secret.len()).any(|window| window == secret);
    secrets.iter().filter(occurs).map(|(name, _)| name.as_str()).collect()
}

#[test]
fn the_keys_of_a_closed_connection_are_nowhere_in_memory() {
    let (home, ca) = setup();
    let node = home.start();
    let (sender, logged) = mpsc::channel();
    let mut config = ca.client(None);
    (config.key_log, config.enable_secret_extraction) = (Arc::new(Secrets(sender)), true);
    let mut conn = connect(node.client, config);
    assert!(is_served(&mut conn));

    let unused = ClientConnection::new(ca.client(None).into(), node.client.ip().into()).unwrap();
    let keys = std::mem::replace(&mut conn.stream().conn, unused).dangerous_extract_secrets().unwrap();
    let mut secrets: Vec<Secret> = logged.try_iter().filter(|(name, _)| name.ends_with("SECRET_0")).collect();
    for (name, (_, keys)) in [("client key", keys.tx), ("server key", keys.rx)] {
        let ConnectionTrafficSecrets::Aes128Gcm { key, .. } = keys else {
            panic!("the node prefers AES-128")
        };
        secrets.push((name.into(), key.as_ref().into()));
    }
    assert_eq!(found(&node, &secrets).len(), 4, "the scan finds the keys while they are in use");
    drop(conn);
    wait_for("the keys to be wiped", || {
        let left = found(&node, &secrets);
        eprintln!("still in memory: {left:?}");
        left.is_empty().then_some(())
    });
}
