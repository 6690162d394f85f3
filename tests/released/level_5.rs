//! What `make.py` also stores with a release of feature level 5: groups, transactions, a user with an ACL, adopted files.

use std::fs;

use serde_json::json;

use super::folders::{lags, read, values};
use crate::cluster::highwater;
use crate::node::{Home, Node, adopted_files, free_port, wait_for};

/// Adds a listener with logins, whose address is noted in the file `sasl`. Clients of the usual one may do everything.
pub(super) fn with_logins(home: Home) -> Home {
    let sasl = format!("127.0.0.1:{}", free_port());
    fs::write(home.root.join("sasl"), &sasl).unwrap();
    let listeners = json!({
        "PLAINTEXT": {"addr": home.client.to_string(), "protocol": "PLAINTEXT"},
        "LOGINS": {"addr": sasl, "protocol": "SASL_PLAINTEXT"},
    });
    home.set("kafka.listeners", &listeners.to_string())
        .set("security.acl.enabled", "true")
        .set("security.superusers", "ANONYMOUS")
        // The stored groups only get older.
        .set("cluster.groups.offsets_retention_ms", "36500d")
}

fn run(line: &str) -> String {
    let (is_done, said) = highwater(&line.split(' ').chain(["--timeout", "120"]).collect::<Vec<_>>());
    assert!(is_done, "{line}: {said}");
    said
}

pub(super) fn check(release: &str, nodes: &[Node], home: &Home) {
    if release == "4281d30" {
        return;
    }
    let at = home.client;
    for (group, lag) in [("classic", 90), ("consumer", 80), ("transactional", 40)] {
        assert_eq!(lags(home, group), [lag; 3], "{group}");
    }

    let committed = wait_for("the open transaction to time out", || {
        Some(run(&format!("topic consume transactions -b {at}"))).filter(|read| read.contains("after"))
    });
    assert_eq!(committed, "committed 1\ncommitted 2\nafter the open one\n");
    let all = run(&format!("topic consume transactions --uncommitted -b {at}"));
    assert_eq!(all, "committed 1\naborted 1\ncommitted 2\naborted 2\nopen\nafter the open one\n");

    let (sasl, password) = (fs::read_to_string(home.root.join("sasl")).unwrap(), home.root.join("password"));
    fs::write(&password, "a password").unwrap();
    let seen = run(&format!("topic list --user ann --password-file {} -b {sasl}", password.display()));
    assert!(seen.contains("kept") && !seen.contains("bulk"), "{seen}");

    assert!(!adopted_files(home).is_empty());
    let (_, _, records) = read(nodes, "bulk", 0);
    assert!(values(&records).into_iter().eq((0..300).map(|n| format!("{n:03}").repeat(40_000))));
}
