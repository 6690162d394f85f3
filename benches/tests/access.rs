//! Runs the load generator against a running node, which may demand TLS, a certificate or a login.

#![expect(clippy::disallowed_methods, reason = "a test that waits for a real node")]
#![expect(clippy::unwrap_used, reason = "a test: a failed call is a failed test")]

use std::fs;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs as _};
use std::path::PathBuf;
use std::process::Command;

use highwater::{Config, Engine};

/// Returns the address at which clients look for `localhost` first.
fn loopback() -> String {
    ("localhost", 0).to_socket_addrs().unwrap().next().unwrap().ip().to_string()
}

/// A node with the user `ann`, and a folder with all that a client needs.
struct Node {
    engine: Option<Engine>,
    home: PathBuf,
    address: SocketAddr,
}

impl Node {
    /// The node's certificate is valid for `host` alone. `listener` holds the settings of its only listener.
    fn start(name: &str, host: &str, listener: &str) -> Self {
        let home = std::env::temp_dir().join(format!("highwater-bench-{name}-{}", std::process::id()));
        fs::create_dir_all(home.join("highwater")).unwrap();
        let write = |name: &str, text: &str| fs::write(home.join(name), text).unwrap();
        for (file, host) in [("node", host), ("client", "client")] {
            let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
            write(&format!("{file}.pem"), &made.cert.pem());
            write(&format!("{file}.key"), &made.signing_key.serialize_pem());
        }
        write("first-user", "ann:right\n");
        write("right", "right\n");
        write("wrong", "wrong\n");
        let at = home.display();
        let start = || {
            let address = TcpListener::bind((loopback(), 0)).unwrap().local_addr().unwrap();
            let yaml = format!(
                "profile: dev
admin: {{addr: none}}
cores: {{shard_count: 1, pin: false, spin_us: 0}}
storage: {{data_dir: '{at}/data', journal_file_bytes: 8MiB}}
kafka: {{listeners: {{IN: {{addr: '{address}', {listener}}}}}}}
security:
  first_user_file: '{at}/first-user'
  tls: {{cert_file: '{at}/node.pem', key_file: '{at}/node.key', client_ca_file: '{at}/client.pem'}}
"
            );
            Engine::start(Config::from_yaml(&yaml).unwrap())
        };
        // Another process may take the port before the node does.
        let engine = start().or_else(|_| start()).or_else(|_| start()).unwrap();
        let address = engine.addresses().clients.unwrap();
        Self { engine: Some(engine), home, address }
    }

    /// Runs the load generator. Returns what it printed, as an error if its status is not 0.
    fn bench(&self, words: &str) -> Result<String, String> {
        let words = words.replace("ADDRESS", &self.address.to_string());
        let output = Command::new(env!("CARGO_BIN_EXE_highwater-bench"))
            .args(words.replace("PORT", &self.address.port().to_string()).split(' '))
            .current_dir(&self.home)
            .env("XDG_CONFIG_HOME", &self.home)
            .env_remove("HIGHWATER_PASSWORD")
            .output()
            .unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() {
            Ok(text(output.stdout))
        } else {
            Err(text(output.stdout) + &text(output.stderr))
        }
    }

    /// Waits until a login succeeds. A node creates its first user only after it has started.
    fn wait_for_login(&self, access: &str) {
        for _ in 0..1200 {
            match self.bench(&format!("connect -c 1 {access}")) {
                Ok(_) => return,
                Err(printed) => assert!(printed.contains("closed the connection"), "{printed}"),
            }
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        panic!("the first user was not created");
    }

    /// Returns the number of records that a run has moved.
    fn records(&self, words: &str) -> u64 {
        let printed = self.bench(&format!("{words} --warmup 0s --drain 120s --json --no-files")).unwrap();
        let summary: serde_json::Value = serde_json::from_str(&printed).unwrap();
        summary["log_growth"]["records"].as_u64().or(summary["throughput"]["records"].as_u64()).unwrap()
    }

    #[track_caller]
    fn refuses(&self, words: &str, reason: &str) {
        let printed = self.bench(words).unwrap_err();
        assert!(printed.contains(reason), "{printed}");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.engine = None;
        let _ = fs::remove_dir_all(&self.home);
    }
}

#[test]
fn each_mechanism_logs_in_over_tls_and_the_records_come_back() {
    let node = Node::start("sasl-ssl", &loopback(), "protocol: SASL_SSL");
    let access = "--bootstrap ADDRESS --tls-ca node.pem --user ann --password-file right";
    node.wait_for_login(access);
    for mechanism in ["PLAIN", "SCRAM-SHA-256", "scram-sha-512"] {
        assert_eq!(node.records(&format!("produce {access} --mechanism {mechanism} -c 2 -n 10")), 10);
    }
    let plain = format!("{access} --mechanism PLAIN");
    assert_eq!(node.records(&format!("consume {plain}")), 30);
    assert_eq!(node.records(&format!("e2e {plain} -n 10")), 10);
    // A run of `groups` has a summary only if all members have joined. A late heartbeat must not fail the test.
    let groups = node.bench(&format!("groups {plain} --members 2 --idle -d 1ms --warmup 0s"));
    assert!(groups.as_ref().unwrap_or_else(|printed| printed).contains("2 members in 1 group"), "{groups:?}");

    node.refuses(&format!("produce {}", plain.replace("right", "wrong")), "password is wrong");
    node.refuses(&format!("produce {}", plain.replace("ADDRESS", "localhost:PORT")), "not valid for name");
    node.refuses("produce -b ADDRESS --tls-ca node.pem --user ann", "needs a password");
}

#[test]
fn a_context_is_used_only_if_it_is_named() {
    let node = Node::start("context", &loopback(), "protocol: SASL_PLAINTEXT");
    let context = format!("bootstrap: '{}'\nuser: ann\npassword_file: ../right", node.address);
    fs::write(node.home.join("highwater/default.yaml"), context).unwrap();
    // The flag `-b` keeps a failing test away from the default address.
    node.wait_for_login("-b ADDRESS --context default");
    assert_eq!(node.records("produce -b ADDRESS --context default -n 3"), 3);
    node.refuses("produce -b ADDRESS -n 3 --no-files", "may need --tls or --user");
}

#[test]
fn a_client_certificate_is_shown_and_the_node_is_known_by_name_or_address() {
    for host in ["localhost", &loopback()] {
        let node = Node::start("mutual", host, "protocol: SSL, client_auth: required");
        let connect = "connect -c 1 -b localhost:PORT --tls-ca node.pem";
        node.bench(&format!("{connect} --tls-cert client.pem --tls-key client.key")).unwrap();
        node.refuses("connect -c 1 -b ADDRESS --tls-ca node.pem", "no connection to a broker");
    }
}

#[test]
fn a_report_has_the_settings_of_the_topic_and_not_those_of_the_flags() {
    let node = Node::start("existing", &loopback(), "protocol: PLAINTEXT");
    node.records("produce -b ADDRESS -n 1 --topic-config highwater.durability=fsync");
    let flags = "--topic-config highwater.durability=replicated --replication 3";
    let printed = node.bench(&format!("produce -b ADDRESS -n 1 --warmup 0s --json -o out {flags}")).unwrap();
    let summary: serde_json::Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(summary["config"]["topic_config"][0][1], "fsync");
    assert_eq!(summary["topic"]["replicas"], 1);
    node.bench("compare out/summary.json out/summary.json").unwrap();
    for file in ["out/summary.json", "out/report.html", "compare.html"] {
        let text = fs::read_to_string(node.home.join(file)).unwrap();
        assert!(text.contains("durability=replicated and --replication 3 had no effect"), "{file}");
    }
}
