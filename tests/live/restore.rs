//! Restores a node from a backup while its clients live on. They still hold what the node gave them after the backup.

use std::fs;

use kafka_protocol::messages::{FindCoordinatorRequest, InitProducerIdRequest, TransactionalId};
use kafka_protocol::protocol::StrBytes;

use crate::cluster::highwater;
use crate::node::{Home, Node, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE};

/// Stops the node, runs `highwater backup node` or `highwater restore node`, and starts the node again.
fn while_stopped(home: &Home, node: Node, verb: &str) -> (Node, Conn) {
    assert!(node.stop().success());
    if verb == "restore" {
        fs::remove_dir_all(&home.data).unwrap();
    }
    let (backup, data) = (home.root.join("backup").display().to_string(), home.data.display().to_string());
    let (ok, said) = highwater(&[verb, "node", &backup, "--data-dir", &data]);
    assert!(ok, "{said}");
    (home.start(), Conn::open(home.client).unwrap())
}

#[test]
fn records_of_a_producer_that_outlives_a_restore_are_not_taken_for_duplicates() {
    let home = Home::new("restore-ids").small_journal();
    let node = home.start();
    Conn::open(home.client).unwrap().create_topic("t", 1, &[]);
    let (mut node, mut conn) = while_stopped(&home, node, "backup");
    let mut producers = vec![conn.init_producer_id().unwrap()];
    // The same backup is restored twice, so a fixed distance to its ids would not do.
    for _ in 0..2 {
        (node, conn) = while_stopped(&home, node, "restore");
        producers.push(conn.init_producer_id().unwrap());
    }
    for (number, (id, epoch)) in (0..).zip(producers) {
        let bytes = batch(1_700_000_000_000, Producer { id, epoch, sequence: 0 }, &[(None, Some(&[number]))]);
        wait_for("the record to be taken", || {
            (conn.produce("t", 0, &bytes).unwrap().0 == NONE).then_some(())
        });
    }
    let values: Vec<u8> = conn.read_all("t", 0, 0).into_iter().flat_map(|read| read.value.unwrap()).collect();
    assert_eq!(values, [0, 1, 2]);
}

fn init_transactions(conn: &mut Conn) -> (i64, i16) {
    let name = StrBytes::from_static_str("ledger");
    let find = FindCoordinatorRequest::default().with_key(name.clone()).with_key_type(1);
    wait_for("the coordinator", || (conn.call(2, &find).unwrap().error_code == NONE).then_some(()));
    let init = InitProducerIdRequest::default()
        .with_transactional_id(Some(TransactionalId(name)))
        .with_transaction_timeout_ms(60_000);
    let answer =
        wait_for("the producer id", || conn.call(2, &init).ok().filter(|got| got.error_code == NONE));
    (answer.producer_id.0, answer.producer_epoch)
}

#[test]
fn a_transactional_producer_never_gets_the_id_and_epoch_of_one_from_before_the_restore() {
    let home = Home::new("restore-epochs").small_journal();
    let node = home.start();
    let (id, _) = init_transactions(&mut Conn::open(home.client).unwrap());
    let (node, mut conn) = while_stopped(&home, node, "backup");
    assert_eq!(init_transactions(&mut conn), (id, 1), "a restart keeps the id");
    let (node, mut conn) = while_stopped(&home, node, "restore");
    let (new, epoch) = init_transactions(&mut conn);
    assert_ne!(new, id, "epoch {epoch} of this id may belong to a producer that still runs");
    assert!(node.stop().success());
    let _node = home.start();
    assert_eq!(init_transactions(&mut Conn::open(home.client).unwrap()), (new, epoch + 1), "it changes once");
}
