//! Users and ACLs on real nodes, through the command line. `clients/access/security.py` covers other clients.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::{Value, json};

use crate::cluster::{Fleet, highwater, wait_for_leader};
use crate::node::{Home, http_get, wait_for};
use crate::wire::Conn;

/// Gives a node a SASL listener, ACLs, and the superuser `admin` with the password `first`.
fn secured(home: Home) -> Home {
    fs::write(home.root.join("first-user"), "admin:first\n").unwrap();
    let listeners = json!({"IN": {"addr": home.client.to_string(), "protocol": "SASL_PLAINTEXT"}});
    home.set("kafka.listeners", &listeners.to_string())
        .set("security.first_user_file", "first-user")
        .set("security.superusers", "admin")
        .set("security.acl.enabled", "true")
}

/// Runs a command as a user. Returns its JSON, or what it printed if it failed.
fn run(home: &Home, (user, password): (&str, &str), words: &str) -> Result<Value, String> {
    let (file, address) = (home.root.join("password"), home.client.to_string());
    fs::write(&file, password).unwrap();
    let access = ["--json", "-b", &address, "--user", user, "--password-file", file.to_str().unwrap()];
    let (is_ok, said) = highwater(&words.split(' ').chain(access).collect::<Vec<_>>());
    if is_ok { Ok(serde_json::from_str(&said).unwrap()) } else { Err(said) }
}

const ADMIN: (&str, &str) = ("admin", "first");

#[test]
fn users_and_acls_are_edited_by_the_command_line_and_survive_a_crash() {
    let home = secured(Home::new("logins").two_shards()).set("log.level", "error,highwater::kafka=info");
    let node = home.start();
    let admin = |words: &str| run(&home, ADMIN, words);
    let made = admin("user create ann").unwrap();
    let ann = |words: &str| run(&home, ("ann", made["password"].as_str().unwrap()), words);
    assert!(admin("user create ann").unwrap_err().contains("--replace"));
    assert!(ann("topic create ann.a").unwrap_err().contains("`create` on the topic"));
    wait_for("the refusal in the log", || {
        node.log_text().find(r#"deny `create` on topic "ann.a" to "User:ann""#)
    });
    assert!(
        ann("acl create --principal ann --operation all --cluster").unwrap_err().contains("not authorized")
    );
    assert!(
        admin("acl create --principal ann --operation all --topic ann.*").unwrap_err().contains("--prefixed")
    );
    admin("acl create --principal ann --operation all --topic ann. --group ann. --prefixed").unwrap();

    let mode = fs::metadata(home.data.join("raft")).unwrap().permissions().mode();
    assert_eq!(mode & 0o007, 0, "other users cannot read the password hashes");

    node.kill();
    fs::write(home.root.join("first-user"), "admin:second").unwrap();
    let node = home.start();
    assert!(run(&home, ("admin", "second"), "user list").unwrap_err().contains("password is wrong"));
    assert_eq!(
        admin("user list").unwrap()[1],
        json!({"user": "ann", "mechanisms": ["SCRAM-SHA-256", "SCRAM-SHA-512"]})
    );
    let listed = admin("acl list --topic ann.a").unwrap();
    assert_eq!((&listed[0]["name"], &listed[1]), (&json!("ann."), &Value::Null));
    assert_eq!(admin("acl delete --topic ann. --prefixed").unwrap(), listed);
    ann("topic create ann.a").unwrap();
    assert_eq!(admin("acl delete --topic ann. --prefixed --execute").unwrap(), listed);
    assert_eq!(ann("topic list").unwrap(), json!([]));
    admin("user delete ann").unwrap();
    assert!(ann("topic list").unwrap_err().contains("password is wrong"));
    let (_, metrics) = http_get(home.admin, "/metrics").unwrap();
    assert!(metrics.contains("highwater_users 1\n") && metrics.contains("highwater_acls 1\n"));

    // A cluster that has users but no superuser gets one from the file.
    admin("user create bob").unwrap();
    admin("user delete admin").unwrap();
    node.kill();
    let _node = home.start();
    run(&home, ("admin", "second"), "user list").unwrap();
}

/// Checks that a new user can log in at every node immediately, even if the user name has special characters.
///
/// Reported for other software in redpanda-data/redpanda#9567 and apache/kafka#23430.
#[test]
fn a_new_user_of_any_name_logs_in_at_every_node_at_once() {
    let homes: Vec<Home> = Fleet::new("new-user", 3).homes.into_iter().map(secured).collect();
    let _nodes: Vec<_> = homes.iter().map(Home::spawn).collect();
    wait_for_leader(&homes.iter().collect::<Vec<_>>());
    for (at, name) in ["CN=a,O=b", "jörg@例.example", "a+b/c=2C"].into_iter().enumerate() {
        let made =
            wait_for("a new user", || run(&homes[at], ADMIN, &format!("user create --replace {name}")).ok());
        for home in homes.iter().cycle().skip(at + 1).take(3) {
            run(home, (name, made["password"].as_str().unwrap()), "topic list").unwrap();
        }
    }
}

#[test]
fn a_large_request_before_the_login_is_refused_by_its_length() {
    let home = secured(Home::new("login-frames"));
    let _node = home.start();
    let mut conn = Conn::open(home.client).unwrap();
    conn.send_raw(&(1u32 << 20).to_be_bytes()).unwrap();
    assert!(conn.is_closed_unanswered());
    wait_for("the reason", || {
        http_get(home.admin, "/metrics").unwrap().1.find(r#"reason="frame_too_large"} 1"#)
    });
}

#[test]
fn a_node_refuses_to_start_with_settings_that_would_lock_everybody_out() {
    let (_, said) = Home::new("no-superuser").set("security.acl.enabled", "true").start_refused();
    assert!(said.contains("security.superusers"), "{said}");
    let home = secured(Home::new("no-first-user"));
    fs::write(home.root.join("first-user"), "only-a-password").unwrap();
    let (_, said) = home.start_refused();
    assert!(said.contains("NAME:PASSWORD") && !said.contains("only-a-password"), "{said}");
}

#[test]
fn plain_without_tls_is_refused_at_the_start_unless_the_network_is_trusted() {
    let home = secured(Home::new("only-plain")).set("security.sasl.mechanisms", "PLAIN");
    let (_, said) = home.start_refused();
    assert!(said.contains("nobody could log in at listener IN"), "{said}");
    let home = home.set("security.sasl.plain_without_tls", "true");
    let _node = home.start();
    let list = "topic list --mechanism PLAIN --tls=false";
    wait_for("a login", || run(&home, ADMIN, list).ok());
    assert!(run(&home, ("admin", "wrong"), list).unwrap_err().contains("is wrong"));
    assert!(run(&home, ADMIN, "topic list --mechanism PLAIN").unwrap_err().contains("unencrypted"));
}

#[test]
fn a_password_file_loses_its_byte_order_mark_and_a_stray_space_is_named() {
    let home = secured(Home::new("password-files"));
    let saved: Vec<u8> = "\u{feff}admin:first \r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(home.root.join("first-user"), saved).unwrap();
    let node = home.start();
    wait_for("the warning", || node.log_text().find("/first-user begins or ends with white space"));
    let file = home.root.join("new");
    fs::write(&file, "\u{feff}second\r\n").unwrap();
    let (create, at) = (format!("user create ann --new-password-file {}", file.display()), home.client);
    fs::write(home.root.join("password"), "first ").unwrap();
    let line =
        format!("{create} --replace -b {at} --user admin --password-file {}/password", home.root.display());
    let words: Vec<_> = line.split(' ').collect();
    let said = wait_for("a new user", || Some(highwater(&words)).filter(|(is_ok, _)| *is_ok)).1;
    assert!(said.contains("/password begins or ends with white space"), "{said}");
    run(&home, ("ann", "second"), "topic list").unwrap();
}
