//! Files as people save them, and names that try to be more than text.

use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{FindCoordinatorRequest, GroupId, JoinGroupRequest};

use super::Installation;
use crate::node::{Home, wait_for};
use crate::wire::{Conn, NONE};

#[test]
fn produce_takes_lines_as_windows_saves_them() {
    let installation = Installation::new("produce-text", 1);
    let _node = installation.start(1);
    installation.run("hw cluster wait; hw topic create a -p 1");
    installation.run(r"printf '\357\273\277k:v\r\nl:a\rb\r\n' | hw topic produce a -K :");
    assert_eq!(installation.run("hw topic consume a --format '%k=%v;'"), "k=v;l=a\rb;");
    installation.refuses(r"printf '\377\376a\0' | hw topic produce a", "the input is UTF-16");
}

#[test]
fn produce_takes_any_json_as_a_value_and_keeps_its_text() {
    let installation = Installation::new("produce-json", 1);
    let _node = installation.start(1);
    installation.run("hw cluster wait; hw topic create a -p 1");
    let values =
        [r#"{"z": 1.10, "a": 123456789012345678901}"#, r#"["YQ=="]"#, r#"{"base64": "YQ==", "b": 1}"#];
    let lines = values.map(|value| format!("\u{feff}{{\"key\": 7, \"value\": {value}}}\r\n \r\n"));
    std::fs::write(installation.path("lines"), lines.concat() + "\n").unwrap();
    installation.says("hw topic produce a --format json < lines", "wrote 3 records");
    assert_eq!(
        installation.run("hw topic consume a --format '%k%v'"),
        values.map(|value| format!("7{value}")).concat()
    );
    installation.refuses(r#"echo '{"value": {"base64": "!"}}' | hw topic produce a --format json"#, "line 1");
}

#[test]
fn an_advised_command_takes_no_name_for_a_flag() {
    let installation = Installation::new("advice", 1);
    let _node = installation.start(1);
    let said = installation.ends(r#"hw cluster wait; "$PROGRAM" topic produce --timeout 120 -- --json"#, 1);
    let advice = said.split('`').find_map(|part| part.strip_prefix("highwater topic create")).unwrap();
    installation
        .says(&format!(r#""$PROGRAM" topic create --timeout 120{advice}; hw topic list"#), "\n--json ");
}

#[test]
fn a_secret_with_stray_characters_stays_the_same_secret_and_is_named() {
    let installation = Installation::new("stray-secret", 2);
    // The second node stands for one of a release that takes the bytes as they are.
    let secret = "\u{feff}the first secret of the day";
    std::fs::write(installation.path("secret1"), format!("{secret}\r\n")).unwrap();
    installation.run(&format!(
        "sed -i 's/cluster_secret_file: secret2/cluster_secret: \"\\\\uFEFF{}\"/' node2.yaml",
        &secret[3..]
    ));
    let nodes = [installation.start(1), installation.start(2)];
    installation.run("hw cluster wait; hw topic create a -r 2");
    let warning = "/secret1 begins with a byte-order mark";
    wait_for(warning, || nodes[0].log_text().find(warning));
    let check =
        "echo 'the first secret of the day ' > secret1; ./highwater config check node1.yaml --any-host";
    installation.says(check, "the secret in secret1 begins or ends with white space");
}

#[test]
fn a_groups_name_forges_no_line_of_the_log() {
    let home = Home::new("forged-line")
        .set("cluster.groups.session_timeout_min_ms", "500")
        .set("cluster.groups.first_rebalance_delay_ms", "0");
    let node = home.start();
    let name = "g\nERROR forged\r\u{2028}";
    let join = JoinGroupRequest::default()
        .with_group_id(GroupId(name.into()))
        .with_session_timeout_ms(500)
        .with_rebalance_timeout_ms(60_000)
        .with_protocol_type("other".into())
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name("p".into())]);
    let mut conn = Conn::open(home.client).unwrap();
    wait_for("a member", || {
        conn.call(0, &FindCoordinatorRequest::default().with_key(name.into())).unwrap();
        (conn.call(3, &join).unwrap().error_code == NONE).then_some(())
    });
    let log = wait_for("its end", || Some(node.log_text()).filter(|log| log.contains("is taken for dead")));
    assert!(log.contains(r"group g\nERROR forged\r\u{2028}: member"), "{log}");
}
