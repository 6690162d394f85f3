use super::*;
use crate::config::layers::load_on;
use crate::config::{Config, Sources};
use crate::metadata::node_config;

fn yaml(properties: &str) -> Result<String, String> {
    let translated = translate(read_properties("f", properties), NodeHints::default());
    translated.map(|it| render(&it)).map_err(|problems| problems.to_string())
}

fn config(yaml: &str) -> Config {
    let sources = Sources { file: Some(("f".into(), yaml.into())), ..Sources::default() };
    load_on(Some("here".into()), &sources).unwrap_or_else(|problems| panic!("{problems}\n{yaml}")).config
}

#[track_caller]
fn means(properties: &str, ours: &str) {
    let secret = |mut yaml: String| {
        if yaml.contains("mode: cluster") {
            yaml += "\nsecurity: {cluster_secret: only for this one test}";
        }
        config(&yaml)
    };
    assert_eq!(secret(yaml(properties).unwrap()), secret(ours.into()));
}

#[test]
fn properties_are_read_as_java_reads_them() {
    let text = "# a\\\n ! b\r\n a.b = 1 \rc:2\nd  3\ne=x,\\\r\n   y\\\\\nf\\ \\=g=\\u00e9\\ud83d\\ude00\\t\\:\\u1\nh\ni=\\";
    let all = read_properties("f", text);
    let found: Vec<_> = all.iter().map(|it| (&*it.name, &*it.value)).collect();
    let expected =
        [("a.b", "1"), ("c", "2"), ("d", "3"), ("e", "x,y\\"), ("f =g", "é😀\t:u1"), ("h", ""), ("i", "")];
    assert_eq!(found, expected);
    assert_eq!(all[4].origin.to_string(), "f, line 8");
}

#[test]
fn variables_of_both_images_are_read_but_not_those_of_a_kubernetes_service() {
    let env = [
        ("KAFKA_CFG_NUM_PARTITIONS", "2"),
        ("KAFKA_NUM_PARTITIONS", "3"),
        ("KAFKA_A__B___C_D", ""),
        ("KAFKA_PORT", "tcp://10.0.0.1:9092"),
        ("KAFKA_SERVICE_HOST", "10.0.0.1"),
        ("KAFKA_PORT_9092_TCP_PORT", "9092"),
        ("KAFKA_ADVERTISED_LISTENERS", "PLAINTEXT://b:29092"),
        ("PATH", "/bin"),
    ];
    let found = translate(
        read_variables(&env.map(|(name, value)| (name.into(), value.into()))),
        NodeHints::default(),
    )
    .unwrap();
    assert_eq!(found.value("cluster.topic_defaults.partitions"), Some("2"));
    assert_eq!(found.value("cluster.client_addr"), Some("0.0.0.0:29092"));
    assert_eq!(Vec::from_iter(found.ignored.iter().map(|(it, _)| &*it.name)), ["a_b-c.d", "num.partitions"]);
}

#[test]
fn each_name_that_an_error_leads_to_a_key_is_translated_to_that_key() {
    for (name, path) in node_config::in_file() {
        let value = match name {
            "advertised.listeners" => "SSL://a:1\nlisteners=SSL://:1",
            "auto.create.topics.enable" => "false",
            "default.replication.factor" | "num.partitions" => "3",
            _ => "200000",
        };
        let found =
            translate(read_properties("f", &format!("{name}={value}")), NodeHints::default()).unwrap();
        assert!(found.value(path).is_some() && found.ignored.is_empty(), "{name}");
    }
}

#[test]
fn values_keep_their_units_and_their_precedence() {
    let defaults = |properties, ours| means(properties, &format!("cluster: {{topic_defaults: {{{ours}}}}}"));
    defaults("log.retention.hours=730", "retention_ms: 2628000000");
    defaults("log.retention.minutes=2\nlog.retention.hours=730", "retention_ms: 120000");
    defaults("log.retention.ms=-1\nlog.retention.minutes=2", "retention_ms: none");
    defaults("log.retention.hours=2147483647\nlog.retention.bytes=-1", "retention_ms: none");
    defaults("log.retention.hours=1\nlog.retention.hours=2", "retention_ms: 2h");
    defaults("log.roll.hours=1\nlog.cleaner.min.cleanable.ratio=.01", "segment_ms: 1h, dirty_permille: 10");
    defaults("log.cleanup.policy=delete, compact", "cleanup_policy: 'compact,delete'");
    means("offsets.retention.minutes=43200", "cluster: {groups: {offsets_retention_ms: 30d}}");
    means("num.partitions=4", "kafka: {auto_create_partitions: 4}");
    means("log.dirs=/a b,/c\nlog.dir=/d\nbroker.id=-1", "storage: {data_dir: /a b}");
}

#[test]
fn the_largest_numbers_and_batches_give_a_valid_configuration() {
    for (name, _) in
        node_config::in_file().filter(|(name, _)| name.contains("max") || name.contains("retention"))
    {
        config(&yaml(&format!("{name}=2147483647")).unwrap());
    }
    for (given, batch) in [(1_000_012, 1_000_012), (104_857_600, 100 << 20), (i32::MAX, 512 << 20)] {
        let text = yaml(&format!("message.max.bytes={given}\nsocket.request.max.bytes=1000012")).unwrap();
        assert_eq!(config(&text).cluster.topic_defaults.batch_bytes_max, batch);
    }
}

#[test]
fn listeners_keep_their_addresses_and_their_protection() {
    means("listeners=PLAINTEXT://:9092", "cluster: {client_addr: ':9092'}");
    means(
        "advertised.listeners=PLAINTEXT://a:1",
        "cluster: {client_addr: ':9092', client_addr_advertised: 'a:1'}",
    );
    means(
        "listeners=in://b:1, OUT://[::1]:2,CONTROLLER://:3\nadvertised.listeners=OUT://o:4,CONTROLLER://b:3\n\
         listener.security.protocol.map=IN:PLAINTEXT,OUT:SASL_SSL\ncontroller.listener.names=CONTROLLER\n\
         listener.name.out.ssl.client.auth=required\nssl.keystore.type=PEM\nssl.keystore.location=/k\n\
         ssl.truststore.type=PEM\nssl.truststore.location=/t\nauthorizer.class.name=A\nsuper.users=User:a;User:b",
        "kafka: {listeners: {IN: {addr: ':1', advertised: 'b:1', protocol: PLAINTEXT},\n  \
         OUT: {addr: '[::1]:2', advertised: 'o:4', protocol: SASL_SSL, client_auth: required}}}\n\
         security: {superusers: [a, b], acl: {enabled: true}, tls: {cert_file: /k, key_file: /k, client_ca_file: /t}}",
    );
    let text = yaml("listeners=SSL://:9093\nssl.keystore.location=/k.jks").unwrap();
    assert!(text.contains("# - listener SSL needs `security.tls.cert_file`"), "{text}");
}

#[test]
fn a_distinguished_name_stays_one_superuser() {
    means("super.users=User:CN=a,OU=b;User:c", "security: {superusers: ['CN=a,OU=b', c]}");
}

#[test]
fn controllers_become_seeds_unless_the_node_is_its_only_one() {
    let node = |id, roles, voters| {
        format!("node.id={id}\nprocess.roles={roles}\ncontroller.quorum.voters={voters}\n")
    };
    means(&node(0, "controller,broker", "0@a:9093"), "cluster: {node_id: 0}");
    let cluster = "cluster: {mode: cluster, seeds: ['a:7', 'b:7'], ";
    means(
        &(node(2, "controller", "1@a:7,2@b:7") + "listeners=CONTROLLER://:7"),
        &format!(
            "{cluster}node_id: 2, roles: [voter], cluster_addr: ':7', cluster_addr_advertised: 'b:7'}}\n\
             kafka: {{listeners: {{CONTROLLER: {{addr: '127.0.0.1:9092', protocol: PLAINTEXT}}}}}}"
        ),
    );
    means(
        &(node(3, "broker", "1@a:7,2@b:7") + "listeners=PLAINTEXT://:9093\n"),
        &format!(
            "{cluster}node_id: 3, roles: [leader-eligible, replica-eligible], cluster_addr: ':9095', client_addr: ':9093'}}"
        ),
    );
}

#[test]
fn a_controller_of_a_dynamic_quorum_advertises_its_own_seed() {
    let node = "node.id=2\nprocess.roles=broker,controller\ncontroller.quorum.bootstrap.servers=a:7,b:7\n\
                listeners=PLAINTEXT://:1,CONTROLLER://:7";
    for hint in ["initial.controllers=1@a:7:x,2@b:7:y", "advertised.listeners=PLAINTEXT://b:1"] {
        let found =
            translate(read_properties("f", &format!("{node}\n{hint}")), NodeHints::default()).unwrap();
        assert_eq!(found.value("cluster.cluster_addr_advertised"), Some("b:7"), "{hint}");
        assert!(found.ignored.is_empty(), "{hint}");
    }
}

#[test]
fn ignored_settings_are_named_and_their_values_are_not_shown() {
    let text = yaml(
        "num.io.threads=8\nssl.key.password=swordfish\nsasl.jaas.config=M required\nswordfish;\nnode.id=1",
    )
    .unwrap();
    for line in ["# num.io.threads: ", "# ssl.key.password: ", "# sasl.jaas.config: ", "# line 4: "] {
        assert!(text.contains(line), "{text}");
    }
    assert!(!text.contains("swordfish"), "{text}");
}

#[test]
fn a_wrong_value_is_refused_with_its_line() {
    for (properties, words) in [
        ("\nlog.retention.hours=730 # a month", "f, line 2: `log.retention.hours` must be a whole number"),
        ("num.partitions=0", "sets `cluster.topic_defaults.partitions`, which must be"),
        ("listeners=:9092", "must be a list such as"),
        ("listeners=OUT://:1", "`listener.security.protocol.map` must map"),
        ("listeners=SSL://:1,ssl://:2", "twice"),
        ("listeners=SSL://:1\nadvertised.listeners=PLAINTEXT://a:1", "not in `listeners`"),
        ("process.roles=x\ncontroller.quorum.voters=1@a:1", "broker, controller or both"),
    ] {
        let why = yaml(properties).unwrap_err();
        assert!(why.contains(words), "{why}");
    }
}

#[test]
fn a_properties_file_is_no_configuration_and_the_error_names_the_command() {
    for text in ["# c\nssl.key.password=swordfish\nlog.dirs=/a\n", "listeners = A://:1\nx.y=a: b\n"] {
        let why = Config::from_yaml(text).unwrap_err().to_string();
        assert!(why.contains("highwater config from-kafka") && !why.contains("swordfish"), "{why}");
    }
}
