//! Tests a node whose host name gives another address for a while. The node gets a network and a hosts file of its own.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use crate::network::Network;
use crate::node::{Home, Node, wait_for, without_own_settings};

#[test]
fn a_node_whose_name_still_gives_its_old_address_corrects_it() {
    let Some(network) = Network::try_new(1) else { return };
    let (old, own) = ("10.9.1.3", network.address(1));
    let mut home = Home::new("names")
        .set("profile", "dev")
        .in_cluster()
        .set("cluster.cluster_addr", "0.0.0.0:9093")
        .set("cluster.cluster_addr_advertised", "pod.test:9093")
        .set("cluster.seeds", "pod.test:9093")
        .set("security.cluster_secret", "a secret of the live tests");
    home.client.set_ip(own.into());
    let hosts = fs::File::create(home.root.join("hosts")).unwrap();
    // The line is overwritten in place, so that the name never vanishes.
    let name = |ip: &str| hosts.write_all_at(format!("{ip} pod.test\n").as_bytes(), 0).unwrap();
    let start = || {
        let (serve, mut command) = (home.command(), Command::new("unshare"));
        command.args(["--mount", "sh", "-c", "mount --bind hosts /etc/hosts && exec \"$@\"", "sh"]);
        command.arg(serve.get_program()).args(serve.get_args()).current_dir(&home.root);
        without_own_settings(&mut command);
        network.inside(1, || home.spawn_as(command))
    };
    let wait_for_line =
        |node: &Node, line: String| wait_for(&line, || node.log_text().contains(&line).then_some(()));
    name(&own.to_string());
    let node = start();
    wait_for_line(&node, format!("other nodes reach this node at {own}:9093"));
    node.kill();
    name(old);
    let node = start();
    wait_for_line(&node, format!("other nodes reach this node at {old}:9093"));
    name(&own.to_string());
    wait_for_line(&node, format!("other nodes now reach this node at {own}:9093"));
}
