//! Consumer groups as operators see them: `highwater group` and the lag metric.

use std::fs;

use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{FindCoordinatorRequest, GroupId, JoinGroupRequest};
use serde_json::{Value, json};

use crate::cluster::{Fleet, highwater, wait_for_leader};
use crate::node::{Home, http_get, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE};

/// Appends ten records to a partition of `orders`, with the timestamps 1000, 2000 and so on.
fn fill(leader: &Home, partition: i32) {
    let mut conn = Conn::open(leader.client).unwrap();
    for second in 1..=10 {
        let records = batch(second * 1000, Producer::NOBODY, &[(None, Some(b"order"))]);
        wait_for("an append", || {
            (conn.produce("orders", partition, &records).unwrap().0 == NONE).then_some(())
        });
    }
}

/// Runs `highwater group` with these arguments. Returns what it printed, as an error if it failed.
fn group(home: &Home, arguments: &str) -> Result<String, String> {
    let line = format!("group {arguments} --bootstrap {}", home.client);
    let (is_done, said) = highwater(&line.split(' ').collect::<Vec<_>>());
    if is_done { Ok(said) } else { Err(said) }
}

fn committed(home: &Home) -> [i64; 2] {
    let described: Value = serde_json::from_str(&group(home, "describe billing --json").unwrap()).unwrap();
    [0, 1].map(|at| described[0]["partitions"][at]["committed_offset"].as_i64().unwrap())
}

#[test]
fn offsets_are_reset_only_with_execute_and_only_without_members() {
    let home = Home::new("reset").set("profile", "dev");
    let _node = home.start();
    let mut conn = Conn::open(home.client).unwrap();
    conn.create_topic("orders", 2, &[]);
    (0..2).for_each(|partition| fill(&home, partition));
    let reset = |arguments: &str| group(&home, &format!("reset-offsets billing {arguments}"));
    assert!(reset("--to earliest").unwrap_err().contains("name the topics with --topic"));
    for (arguments, expected) in [
        ("--topic orders --to latest", [10, 10]),
        ("--to earliest", [0, 0]),
        ("--topic orders:1 --to 7", [0, 7]),
        ("--topic orders:0 --to 99", [10, 7]),
        ("--to @99000", [10, 10]),
        ("--to @3500", [3, 3]),
    ] {
        reset(&format!("{arguments} --execute")).unwrap();
        assert_eq!(committed(&home), expected, "{arguments}");
    }

    assert!(reset("--to 5").unwrap().contains("nothing was changed"));
    let plan: Value = serde_json::from_str(&reset("--to 5 --json").unwrap()).unwrap();
    assert_eq!(plan["executed"], false);
    assert_eq!([&plan["partitions"][1]["before"], &plan["partitions"][1]["after"]], [3, 5]);
    for (wrong, expected) in [
        ("--topic orders:2 --to 0", "orders:2: the topic has 2 partitions"),
        ("--topic orders --topic missing --to 0", "missing: there is no such topic"),
        ("--to soon", "soon"),
    ] {
        let refusal = reset(&format!("{wrong} --execute")).unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
    }
    let join = JoinGroupRequest::default()
        .with_group_id(GroupId("billing".into()))
        .with_session_timeout_ms(600_000)
        .with_rebalance_timeout_ms(600_000)
        .with_protocol_type("consumer".into())
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name("range".into())]);
    assert_eq!(conn.call(3, &join).unwrap().error_code, NONE);
    let refusal = reset("--to 0 --execute").unwrap_err();
    assert!(refusal.contains("members"), "{refusal}");
    assert_eq!(committed(&home), [3, 3]);
}

#[test]
fn the_coordinator_reports_lag_over_partitions_of_all_nodes() {
    let fleet = Fleet::new("lag", 3);
    let mut nodes = fleet.start();
    let homes = &fleet.homes;
    wait_for_leader(&homes.iter().collect::<Vec<_>>());
    let metrics = |home: &Home| http_get(home.admin, "/metrics").unwrap().1;
    wait_for("the first node to know all nodes", || {
        let view = http_get(homes[0].admin, "/cluster").unwrap().1;
        (view.matches("\"fenced\": false").count() == 3).then_some(())
    });
    Conn::open(homes[0].client).unwrap().create_on("orders", &[[1], [2], [3]], &[]);
    (0..).zip(homes).for_each(|(partition, home)| fill(home, partition));
    wait_for("the reset", || group(&homes[0], "reset-offsets billing --topic orders --to 4 --execute").ok());
    let lag = "highwater_group_lag_records{group=\"billing\",topic=\"orders\"} 18\n";
    let coordinator = wait_for("the lag", || homes.iter().position(|home| metrics(home).contains(lag)));

    nodes[(coordinator + 1) % 3].take().unwrap().kill();
    let text = metrics(&homes[coordinator]);
    assert!(!text.contains("highwater_group_lag_records{"), "a partial sum is not reported");
}

#[test]
fn list_and_describe_wait_for_the_failover_of_a_dead_coordinator() {
    let homes = Fleet::new("dead-coordinator", 3).homes;
    let mut nodes: Vec<_> = homes.iter().map(Home::spawn).collect();
    wait_for_leader(&homes.iter().collect::<Vec<_>>());
    let wait_in_sync = || {
        let admin = homes[0].admin.to_string();
        let (is_done, said) = highwater(&["cluster", "wait", "--admin", &admin, "--timeout", "120"]);
        assert!(is_done, "{said}");
    };
    wait_in_sync();
    let mut conn = Conn::open(homes[0].client).unwrap();
    conn.create_on("orders", &[[1, 2, 3]], &[]);
    wait_for("the reset", || group(&homes[0], "reset-offsets billing --topic orders --to 0 --execute").ok());
    wait_in_sync();
    let found = conn.call(1, &FindCoordinatorRequest::default().with_key("billing".into())).unwrap();
    assert_eq!(found.error_code, NONE);
    let coordinator = usize::try_from(found.node_id.0 - 1).unwrap();
    let survivor = &homes[(coordinator + 1) % 3];

    nodes.remove(coordinator).kill();
    // The commands run side by side, so that neither starts after the other has waited for the failover.
    std::thread::scope(|scope| {
        scope.spawn(|| group(survivor, "list --timeout 120").unwrap());
        let described = group(survivor, "describe billing --timeout 120").unwrap();
        assert!(described.contains("orders"), "{described}");
    });
    wait_for("the group in the list", || group(survivor, "list --timeout 120").unwrap().find("billing"));
}

#[test]
fn a_partly_refused_command_reports_what_it_changed_and_what_it_did_not() {
    let home = Home::new("group-rights");
    fs::write(home.root.join("first-user"), "admin:first\n").unwrap();
    fs::write(home.root.join("admin"), "first").unwrap();
    let listeners = json!({"IN": {"addr": home.client.to_string(), "protocol": "SASL_PLAINTEXT"}});
    let home = home
        .set("profile", "dev")
        .set("kafka.listeners", &listeners.to_string())
        .set("security.first_user_file", "first-user")
        .set("security.superusers", "admin")
        .set("security.acl.enabled", "true");
    let _node = home.start();
    let run = |user: &str, is_expected_to_succeed: bool, words: &str| {
        let (file, address) = (home.root.join(user), home.client.to_string());
        let access =
            ["--timeout", "120", "-b", &address, "--user", user, "--password-file", file.to_str().unwrap()];
        let (is_done, said) = highwater(&words.split(' ').chain(access).collect::<Vec<_>>());
        assert_eq!(is_done, is_expected_to_succeed, "{words}: {said}");
        said
    };
    let admin = |words: &str| run("admin", true, words);
    let refused = |words: &str| run("ann", false, words);
    let ann: Value = serde_json::from_str(&admin("user create ann --json")).unwrap();
    fs::write(home.root.join("ann"), ann["password"].as_str().unwrap()).unwrap();
    for topic in ["orders", "audit", "hidden"] {
        admin(&format!("topic create {topic} --partitions 1"));
    }
    admin("acl create --principal ann --operation all --topic orders --group a --group c");
    admin("acl create --principal ann --operation describe --topic audit");
    let reset = "group reset-offsets a --topic orders --topic audit --to 0";
    wait_for("both logs to open", || {
        let described = admin("topic describe orders audit --json");
        (described.matches("\"end_offset\": 0").count() == 2).then_some(())
    });

    let said = refused("group reset-offsets a --topic hidden --to 0");
    assert!(said.contains("hidden: not allowed"), "{said}");

    let said = refused(&format!("{reset} --execute"));
    let has_row = |topic: &str| said.lines().any(|line| line.split_whitespace().eq([topic, "0", "-", "0"]));
    assert!(has_row("orders") && !has_row("audit"), "{said}");
    assert!(said.contains("audit:0: not allowed"), "{said}");

    admin("group reset-offsets c --topic orders --to 0 --execute");
    let said = refused("group delete a b c");
    assert!(said.contains("deleted a\ndeleted c\n") && said.contains("b: not allowed"), "{said}");
}
