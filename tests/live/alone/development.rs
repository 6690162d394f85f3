//! Tests `highwater dev cluster`, which runs with the product's defaults.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::harness::turns::Turn;
use crate::node::{free_ports, http_get, wait_for, without_own_settings};

#[test]
fn a_cluster_for_development_runs_from_one_command() {
    let _turn = Turn::alone_with_defaults();
    let folder =
        std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("live-dev-{}", std::process::id()));
    // The command starts three nodes with three ports each. The first ports of two nodes are ten apart.
    let first = free_ports(23);
    let log = folder.join("log");
    fs::create_dir_all(&folder).unwrap();
    let file = fs::File::create(&log).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_highwater"));
    command.args(["dev", "cluster", "--port", &first.to_string(), "--data-dir"]).arg(folder.join("data"));
    command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
    without_own_settings(&mut command);
    let mut child = command.spawn().unwrap();
    let admin = |node: u16| std::net::SocketAddr::from(([127, 0, 0, 1], first + node * 10 + 2));
    let ready = |node: u16| matches!(http_get(admin(node), "/readyz"), Ok((200, _)));
    wait_for("three ready nodes", || {
        let ended = child.try_wait().unwrap();
        assert!(ended.is_none(), "{ended:?}: {}", fs::read_to_string(&log).unwrap_or_default());
        (0..3).all(ready).then_some(())
    });
    let text = fs::read_to_string(&log).unwrap();
    assert!(text.contains(&format!("node 3: Kafka clients 127.0.0.1:{}", first + 20)), "{text}");
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    let status = wait_for("the end", || child.try_wait().unwrap());
    assert!(status.success(), "{status}: {}", fs::read_to_string(&log).unwrap());
    wait_for("all nodes to be gone", || {
        (0..3).all(|node| http_get(admin(node), "/readyz").is_err()).then_some(())
    });
    std::thread::sleep(Duration::from_millis(10));
    fs::remove_dir_all(&folder).unwrap();
}
