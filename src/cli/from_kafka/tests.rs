use super::*;
use highwater_config::layers::load_on;
use highwater_config::{Config, Sources};
use highwater_metadata::node_config;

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
            "super.users" => "User:a",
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
         ssl.truststore.type=PEM\nssl.truststore.location=/t\nauthorizer.class.name=kafka.security.authorizer.AclAuthorizer\n\
         super.users=User:a;User:b",
        "kafka: {listeners: {IN: {addr: ':1', advertised: 'b:1', protocol: PLAINTEXT},\n  \
         OUT: {addr: '[::1]:2', advertised: 'o:4', protocol: SASL_SSL, client_auth: required}}}\n\
         security: {superusers: [a, b], acl: {enabled: true}, tls: {cert_file: /k, key_file: /k, client_ca_file: /t}}",
    );
    let text = yaml("listeners=SSL://:9093").unwrap();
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

fn of_variables(variables: &[(&str, &str)], hints: NodeHints<'_>) -> Result<Translation, String> {
    let env = Vec::from_iter(variables.iter().map(|(name, value)| (name.to_string(), value.to_string())));
    let prefixed = read_variables(&env);
    let all = [read_debezium_variables(&env, &prefixed), prefixed].concat();
    translate(all, NodeHints { env: &env, ..hints }).map_err(|problems| problems.to_string())
}

const TLS: &str = "listeners=A://a:1,B://a:2\nlistener.security.protocol.map=A:SSL,B:SSL\nssl.client.auth=required\n\
                   ssl.keystore.type=PEM\nssl.keystore.location=/k\nssl.truststore.type=PEM\nssl.truststore.location=/t\n";
const SASL: &str =
    "listeners=A://a:1,B://a:2\nlistener.security.protocol.map=A:SASL_PLAINTEXT,B:SASL_PLAINTEXT\n";

#[test]
fn what_bears_on_records_or_access_and_has_no_key_is_refused_by_line() {
    for (before, line) in [
        ("", "log.cleanup.policy="),
        ("", "log.retention.ms="),
        ("", "log.cleaner.enable=false"),
        ("", "log.message.timestamp.type=LogAppendTime"),
        ("", "allow.everyone.if.no.acl.found=yes"),
        ("", "authorizer.class.name=com.example.Own"),
        ("", "super.users=admin"),
        ("", "broker.rack=${env:ZONE}"),
        ("", "broker.rack=none"),
        ("", "max.connections.per.ip=0"),
        ("", "process.roles=broker"),
        ("", "listeners=PLAINTEXT://:0"),
        ("broker.id=2\n", "zookeeper.connect=z:2181"),
        ("offsets.topic.replication.factor=3\n", "zookeeper.connect=z:2181"),
        (TLS, "ssl.enabled.protocols=TLSv1.3"),
        (TLS, "listener.name.a.ssl.truststore.certificates=x"),
        (TLS, "listener.name.a.ssl.principal.mapping.rules=RULE:^CN=(.*)$/$1/"),
        (
            &format!("{TLS}listener.name.a.ssl.truststore.type=JKS\n"),
            "listener.name.a.ssl.truststore.location=/j",
        ),
        (SASL, "listener.name.a.sasl.enabled.mechanisms=SCRAM-SHA-512"),
        (SASL, "listener.name.a.plain.sasl.jaas.config=M required user_a=\"swordfish\";"),
    ] {
        let text = format!("{before}{line}");
        let why = yaml(&text).err().unwrap_or_else(|| panic!("{line} is taken"));
        assert!(why.starts_with(&format!("f, line {}:", text.lines().count())), "{line}: {why}");
        assert!(!why.contains("swordfish"), "{why}");
        let first = NodeHints { rules: Rules::First, ..NodeHints::default() };
        assert!(line.ends_with(":0") || translate(read_properties("f", &text), first).is_ok(), "{line}");
    }
    for line in ["log.cleaner.enable=true", "ssl.cipher.suites=x", "zookeeper.connect=z:1\nbroker.id=1"] {
        yaml(line).unwrap();
    }
}

#[test]
fn a_key_of_the_user_takes_the_place_of_a_store_of_the_broker_but_not_of_a_listener() {
    let own = NodeHints { own_keys: &["security.tls.client_ca_file"], ..NodeHints::default() };
    let takes = |more: &str, hints| translate(read_properties("f", &format!("{TLS}{more}")), hints).is_ok();
    assert!(!takes("ssl.truststore.type=JKS", NodeHints::default()));
    assert!(takes("ssl.truststore.type=JKS", own));
    assert!(!takes("ssl.truststore.type=JKS\nlistener.name.a.ssl.truststore.location=/j", own));
}

#[test]
fn a_listener_keeps_its_own_stores_and_its_logins() {
    let own = "listener.name.a.ssl.truststore.location=/own\nlistener.name.b.ssl.keystore.location=/b";
    let found = config(&yaml(&format!("{TLS}{own}")).unwrap());
    let [a, b] = [0, 1].map(|at| found.kafka.listeners[at].tls(&found.security.tls).files);
    assert_eq!([a.client_ca_file, b.client_ca_file], [Some("/own".into()), Some("/t".into())]);
    assert_eq!([a.key_file, b.key_file], [Some("/k".into()), Some("/b".into())]);

    let each = |line: &str| format!("listener.name.a.{line}\nlistener.name.b.{line}\n");
    let text = [
        SASL,
        &each("sasl.enabled.mechanisms=PLAIN,OAUTHBEARER"),
        &each("oauthbearer.sasl.oauthbearer.expected.issuer=i"),
    ];
    let found = translate(read_properties("f", &text.concat()), NodeHints::default()).unwrap();
    let keys = ["security.sasl.mechanisms", "security.sasl.plain_without_tls", "security.oauth.issuer"];
    assert_eq!(keys.map(|path| found.value(path)), [Some("PLAIN,OAUTHBEARER"), Some("true"), Some("i")]);
}

#[test]
fn the_settings_from_before_listeners_give_the_addresses() {
    means(
        "host.name=127.0.0.1\nport=9192",
        "cluster: {client_addr: '127.0.0.1:9192', client_addr_advertised: '127.0.0.1:9192'}",
    );
    means(
        "advertised.host.name=k\nadvertised.port=1",
        "cluster: {client_addr: ':9092', client_addr_advertised: 'k:1'}",
    );
    means("listeners=PLAINTEXT://:1\nport=2", "cluster: {client_addr: ':1'}");
}

#[test]
fn brokers_with_zookeeper_form_a_cluster_with_what_the_refusal_advises() {
    let broker = "broker.id=2\nzookeeper.connect=z:1\nlisteners=PLAINTEXT://:9092\n";
    assert!(yaml(broker).unwrap_err().contains("controller.quorum.voters="));
    means(
        &format!("{broker}controller.quorum.voters=1@a:9099,2@b:9099"),
        "cluster: {node_id: 2, mode: cluster, seeds: ['a:9099', 'b:9099'], client_addr: ':9092', cluster_addr: ':9099', \
         cluster_addr_advertised: 'b:9099'}",
    );
    assert!(
        translate(read_properties("f", broker), NodeHints { has_data: true, ..NodeHints::default() }).is_ok()
    );
}

#[test]
fn variables_have_escapes_and_references_but_not_under_the_first_rules() {
    let variables = [
        ("KAFKA_CONFIG_PROVIDERS", "env"),
        ("KAFKA_CONFIG_PROVIDERS_ENV_CLASS", "org.apache.kafka.common.config.provider.EnvVarConfigProvider"),
        ("KAFKA_BROKER_RACK", "r-${env:ZONE}"),
        ("KAFKA_SSL_PRINCIPAL_MAPPING_RULES", "RULE:^CN=(\\\\w+)$/$1/\n"),
        ("KAFKA_LISTENERS", "PLAINTEXT://:9092"),
        ("NODE_ID", "7"),
        ("ZONE", "east"),
    ];
    let keys = ["cluster.rack", "security.principal_mapping_rules", "cluster.client_addr", "cluster.node_id"];
    for (rules, expected) in [
        (Rules::Second, [Some("r-east"), Some("RULE:^CN=(\\w+)$/$1/"), Some("[::]:9092"), Some("7")]),
        (Rules::First, [Some("r-${env:ZONE}"), Some("RULE:^CN=(\\\\w+)$/$1/"), Some("0.0.0.0:9092"), None]),
    ] {
        let found =
            of_variables(&variables, NodeHints { rules, has_dual_stack: true, ..NodeHints::default() })
                .unwrap();
        assert_eq!(keys.map(|path| found.value(path)), expected);
    }
    let why = of_variables(&[("KAFKA_SUPER_USERS", "User:a;\nUser:b")], NodeHints::default()).err();
    assert!(why.is_some_and(|why| why.contains("several lines")));
}

#[test]
fn each_line_counts_in_a_variable_for_the_scripts_of_an_image() {
    let sasl = ("KAFKA_LISTENERS", "SASL_PLAINTEXT://:9092");
    for variable @ (name, _) in [
        ("KAFKA_CREATE_TOPICS", "a:1:1\nb:1:1:compact\n"),
        ("KAFKA_OPTS", "-Xmx1g\n-Djava.security.auth.login.config=/jaas.conf\n"),
    ] {
        let why = of_variables(&[sasl, variable], NodeHints::default()).err();
        assert!(why.is_some_and(|why| why.contains(name) && why.contains("cannot be translated")), "{name}");
    }
}

#[test]
fn voters_without_roles_have_a_controller_listener() {
    let text = "node.id=1\ncontroller.quorum.voters=1@k:9093\nlisteners=PLAINTEXT://:9092,CONTROLLER://:9093";
    means(text, "cluster: {client_addr: ':9092'}");
}

#[test]
fn no_setting_has_two_classes() {
    for name in classes::harmless() {
        assert!(matches!(classes::of(name), classes::Class::Harmless), "{name}");
    }
}
