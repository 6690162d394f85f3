//! Tests an operator's routine tasks, such as draining and upgrading nodes, on a cluster of three nodes. A producer
//! writes meanwhile. At the end, the topic must hold each of its records exactly once.

use std::io::Write as _;
use std::process::Stdio;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;

use super::Installation;
use crate::node::{Node, wait_for};

const LIMIT: &str = "hw config set cluster.replication.catch_up_bytes_per_second";

#[test]
fn each_task_of_the_day_is_one_command_and_no_record_is_lost() {
    let installation = &Installation::new("day", 3);
    let [first, second, third] = [1, 2, 3].map(|id| installation.start(id));
    installation.says("hw cluster wait", "3 nodes up");
    installation.run("hw topic create orders -p 6 -r 3 --config min.insync.replicas=2");
    let mut producer = installation.shell("hw topic produce orders").stdin(Stdio::piped()).spawn().unwrap();
    let (mut input, (working, evening)) = (producer.stdin.take().unwrap(), channel::<()>());
    let writer = std::thread::spawn(move || {
        let goes_on =
            |_: &u32| evening.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout);
        (1..).take_while(goes_on).inspect(|number| writeln!(input, "{number}").unwrap()).count()
    });

    drain(installation);
    freeze(installation, &first);
    move_and_find_the_slow_follower(installation);
    let third = replace(installation, third);
    rotate(installation);
    upgrade(installation);

    drop(working);
    let written = writer.join().unwrap();
    assert!(producer.wait().unwrap().success());
    let _nodes = restore(installation, [first, second, third]);
    installation
        .run(&format!("seq {written} > expected; hw topic consume orders | sort -n | cmp - expected"));
}

fn drain(installation: &Installation) {
    installation.refuses("hw cluster drain 9", "not in the cluster");
    installation.refuses("hw cluster drain 3 --replicas", "add a node first");
    installation.says("hw cluster drain 3", "it leads 0 partitions and holds 6 replicas");
    installation.says("hw cluster restart --node 3; hw cluster status", "drained");
    installation.run("hw topic create pairs -p 6 -r 2");
    assert_eq!(installation.json("hw partition list pairs --node 3"), json!([]));
    installation.refuses("hw partition move pairs:0 --to 3,1", "is drained");
    installation.refuses("hw partition move orders --to 2", "--fewer-replicas");
    installation.run("hw cluster drain 2");
    installation.refuses("hw cluster drain 1", "all other nodes are drained");
    installation.run("hw cluster undrain 2");
    installation.says("hw cluster undrain 3", "it leads 2 partitions");
    installation.says("hw cluster rebalance", "copies 4 replicas");
    installation.says("hw cluster rebalance --execute --parallel 3", "copied 4 replicas");
    wait_for("the balance", || {
        installation.run("hw cluster rebalance").contains("nothing has to move").then_some(())
    });
}

fn freeze(installation: &Installation, first: &Node) {
    first.signal(Signal::STOP);
    installation.says(
        "seq 9 | sed 's/$/:v/' | hw topic produce pairs -K : & hw cluster lag 2>&1; wait $!",
        "has not answered; using",
    );
    installation.says("hw topic list 2>&1", "has not answered; using");
    let leads =
        || installation.json("hw partition list").as_array().unwrap().iter().any(|it| it["leader"] == 1);
    wait_for("new leaders", || (!leads()).then_some(()));
    first.signal(Signal::CONT);
    let plan = installation.run(&format!(
        "HIGHWATER_ADMIN={}; hw cluster wait; hw cluster rebalance",
        installation.homes[1].admin
    ));
    // The controller also returns leaderships by itself, now and then.
    assert!(plan.contains("the leaders are not") || leads());
    installation.run("hw cluster wait; hw cluster rebalance --execute");
    wait_for("the old leaders", || leads().then_some(()));
    assert_eq!(installation.run("hw topic consume pairs | wc -l"), "9\n");
}

fn move_and_find_the_slow_follower(installation: &Installation) {
    installation.run("hw topic create bulk -p 1 -r 1; hw partition move bulk --to 1");
    installation.says("seq -f %010000g 4000 | hw topic produce bulk", "wrote 4000 records");
    let largest = || installation.json("hw cluster disk")["topics"][0]["disk_bytes"].as_u64();
    wait_for("the size of the topic", || largest().filter(|bytes| *bytes > 40_000_000));
    installation.says("hw top", "bulk");
    // At this rate the move takes 40 s.
    installation.run(&format!("{LIMIT}=1MiB; hw partition move bulk --to 2 --no-wait"));
    wait_for("the slow follower", || {
        installation
            .run("hw cluster lag")
            .contains("node 2 is the slowest follower: it is out of sync")
            .then_some(())
    });
    assert_eq!(installation.json("hw partition cancel bulk")[0]["replicas"], json!([1]));
    installation.says("hw config reload", "1MiB -> none (applied)");
    assert_eq!(installation.json("hw partition move bulk:0 --to 2,1")[0]["leader"], 2);
    installation.says("hw topic consume bulk | wc -l; hw topic delete bulk", "4000");
}

fn replace(installation: &Installation, third: Node) -> Node {
    third.kill();
    installation.says("rm -r data3; hw cluster replace 3", "may come back");
    wait_for("the replaced node", || {
        installation.run("hw cluster status").contains("replaced: start it").then_some(())
    });
    installation.says("hw config diff", "node 2: no changes");
    // If the node that is asked stalls for a second, the exit status is another one.
    installation.says("! ./highwater cluster upgrade --timeout 1 2>&1", "No node was restarted");
    let third = installation.start(3);
    installation.says("hw cluster wait", "3 nodes up");
    third
}

fn rotate(installation: &Installation) {
    // An earlier rotation was interrupted when only node 2 used the new secret.
    installation.says(
        "echo a secret in between | tee secret1.next secret2.next > secret3.next; hw config reload",
        "secrets",
    );
    installation.run("cp secret1 old; mv secret2.next secret2; cp old secret2.next; hw config reload");
    installation.says("hw cluster rotate-secret", "rotated the secret of 3 nodes");
    installation
        .run("cmp secret1 secret2; cmp secret1 secret3; test ! -e secret2.next; ! cmp -s secret1 old");
    installation.refuses("cp old secret1; hw config reload", "not the one that the cluster uses");
    installation.run("cp secret2 secret1");
    // In the upgrade that follows, a node that starts from its file has to be accepted by those that reloaded.
}

fn upgrade(installation: &Installation) {
    let install = |script: &str| {
        std::fs::write(installation.path("script"), format!("#!/bin/sh\n{script}\n")).unwrap();
        installation.run("install script new; mv new highwater");
    };
    install(r#"echo '{"version": "0.0.1", "feature_level": 4}'"#);
    installation.refuses("hw cluster upgrade", "too old for this cluster");
    install("echo unknown key >&2; exit 1");
    installation.refuses("hw cluster upgrade", "refuses the configuration");
    installation.refuses("hw cluster upgrade --with false", "The upgrade stopped at node");
    install(r#"echo "$1" >> runs; exec "$PROGRAM" "$@""#);
    installation.says("hw cluster upgrade", "restarted 3 nodes");
    assert_eq!(installation.run("grep -c serve runs"), "3\n");
}

fn restore(installation: &Installation, nodes: [Node; 3]) -> [Node; 3] {
    let while_stopped = |nodes: [Node; 3], line: &str| {
        nodes.iter().for_each(Node::terminate);
        nodes.into_iter().for_each(|mut node| assert!(node.wait_exit().success()));
        installation.run(&format!("for n in 1 2 3; do {line} node backup$n --config node$n.yaml; done"));
        let mut nodes = [1, 2, 3].map(|id| installation.start(id));
        nodes.iter_mut().for_each(Node::wait_ready);
        installation.run("hw cluster wait");
        nodes
    };
    let nodes = while_stopped(nodes, "./highwater backup");
    installation.says("./highwater backup verify backup1", "intact: node 1,");
    installation.refuses("./highwater restore node backup1 --config node2.yaml", "is a backup of node 1");
    installation.run("hw topic delete orders");
    installation.says("hw cluster drain 1 --replicas", "holds 0 replicas");
    while_stopped(nodes, "rm -r data$n; ./highwater restore")
}
