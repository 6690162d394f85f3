import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.*;
import java.util.function.Function;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import kafka.docker.KafkaDockerWrapper$;
import kafka.server.KafkaConfig;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.metadata.authorizer.StandardAuthorizer;
import org.yaml.snakeyaml.Yaml;
import scala.jdk.javaapi.CollectionConverters;

/**
 * Gives Kafka's parser and Highwater the same settings, as files and as the variables of Apache's image:
 * Settings.java HIGHWATER FOLDER [CASES [SEED]], with the variable ZONE set. Where Kafka takes them, a node must get
 * Kafka's effective values, or refuse a line that was varied. Each of Kafka's settings must also have a class.
 */
public class Settings {
    static final List<String> BASE = List.of(
        "node.id=1", "process.roles=broker,controller", "controller.quorum.voters=1@localhost:9093",
        "controller.listener.names=CONTROLLER", "inter.broker.listener.name=IN", "num.partitions=2", "log.dir=/d",
        "listeners=IN://127.0.0.1:1,OUT://127.0.0.1:2,WEB://127.0.0.1:3,APP://127.0.0.1:4,CONTROLLER://127.0.0.1:9093",
        "listener.security.protocol.map=IN:SASL_PLAINTEXT,OUT:SSL,WEB:SSL,APP:SASL_SSL,CONTROLLER:PLAINTEXT",
        "sasl.enabled.mechanisms=SCRAM-SHA-256", "sasl.mechanism.inter.broker.protocol=SCRAM-SHA-256",
        "ssl.keystore.type=PEM", "ssl.keystore.location=/k", "ssl.truststore.type=PEM", "ssl.truststore.location=/t",
        "ssl.client.auth=required", "authorizer.class.name=" + StandardAuthorizer.class.getName(), "super.users=User:root",
        "config.providers=env", "config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider");

    /** Each row has the names of some settings, and then values for them. A line break in a value separates settings. */
    static final String[][] CHOICES = {
        {"log.cleanup.policy", "delete", "compact", "compact, delete", "delete,delete", "Compact", ","},
        {"log.retention.ms log.retention.minutes log.retention.hours log.retention.bytes", "-1", "-2", "0", "5", "+7", "010", "2147483647"},
        {"log.roll.ms log.roll.hours log.cleaner.delete.retention.ms log.cleaner.min.compaction.lag.ms offsets.retention.minutes", "1", "90"},
        {"num.partitions default.replication.factor min.insync.replicas", "1", "3", "4"},
        {"auto.create.topics.enable allow.everyone.if.no.acl.found", "true", "TRUE", "False", "yes", "1", "on"},
        {"delete.topic.enable unclean.leader.election.enable log.cleaner.enable", "true", "false", "FALSE"},
        {"log.message.timestamp.type", "CreateTime", "LogAppendTime"},
        {"broker.rack", "a", "none", "a b", "a\\\\b", "a\\b", "a#b", "z\\u00fcrich", "z\u00fcrich", "${env:ZONE}", "r-${env:ZONE}",
            "${env:UNSET}", "${file:/nowhere:key}", "${ZONE}", "\"a\"", "null", "a\\"},
        {"log.dirs log.dir", "/a", "/a b,/c", "/${env:ZONE}", "/a\\tb"},
        {"super.users", "User:a;User:b", "User:a;", " User:a ; User:b", ";", "User:a,User:b", "User:CN=a,OU=b", "user:a", "Group:a;User:b",
            "User:CN=a\\\\,b", "User:${env:ZONE}", "User: a"},
        {"authorizer.class.name", StandardAuthorizer.class.getName()},
        {"ssl.principal.mapping.rules listener.name.out.ssl.principal.mapping.rules", "DEFAULT", "RULE:^CN=(\\\\w+)$/$1/",
            "RULE:^CN=(\\w+)$/$1/L,DEFAULT"},
        {"ssl.client.auth listener.name.out.ssl.client.auth listener.name.app.ssl.client.auth listener.name.OUT.ssl.client.auth",
            "none", "requested", "required", "REQUIRED"},
        {"ssl.truststore.location ssl.keystore.location listener.name.out.ssl.truststore.location listener.name.app.ssl.truststore.location "
            + "listener.name.web.ssl.keystore.location listener.name.controller.ssl.truststore.location", "/own", "/it's own", "/${env:ZONE}"},
        {"ssl.truststore.type ssl.keystore.type", "PEM", "JKS"},
        {"listener.name.out.ssl.truststore.type", "JKS\nlistener.name.out.ssl.truststore.location=/own.jks"},
        {"listener.name.out.ssl.truststore.certificates listener.name.web.ssl.keystore.key", "-----BEGIN"},
        {"sasl.enabled.mechanisms listener.name.app.sasl.enabled.mechanisms", "SCRAM-SHA-256", "SCRAM-SHA-512, SCRAM-SHA-256", "PLAIN,SCRAM-SHA-256"},
        {"listener.name.in.sasl.enabled.mechanisms", "PLAIN,SCRAM-SHA-256\nlistener.name.app.sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256"},
        {"connections.max.reauth.ms listener.name.app.connections.max.reauth.ms", "0", "60000"},
        {"listeners", "in://:1, Out://[::1]:2,CONTROLLER://:9093", "IN://localhost:1,WEB://:3,CONTROLLER://:9093", "IN://:0,CONTROLLER://:9093"},
        {"advertised.listeners", "IN://a:11,out://[::1]:12", "IN://a:1, APP://b:14"},
        {"listener.security.protocol.map", "in:sasl_ssl, OUT:plaintext,WEB:SSL,APP:SSL,CONTROLLER:PLAINTEXT",
            "IN:SSL,OUT:PLAINTEXT,OUT:SSL,WEB:SSL,APP:SSL,CONTROLLER:PLAINTEXT"},
        {"host.name advertised.host.name", "192.0.2.1"},
        {"Log.Retention.Ms log_retention_ms port", "1000"},
    };
    static final List<Function<String, String>> SPELLINGS = List.of(
        value -> "", value -> " " + value + "\t ", value -> value + "\u00a0", value -> value + "\\u00a0", value -> "\\ " + value,
        value -> value.isEmpty() ? "" : String.format("\\u%04x", (int) value.charAt(0)) + value.substring(1));

    static String highwater;
    static Path folder;

    record Run(int status, String out, String err) {}

    static Run run(Map<String, String> env, String... words) throws Exception {
        var builder = new ProcessBuilder(Stream.concat(Stream.of(highwater), Stream.of(words)).toList());
        builder.environment().keySet().removeIf(name -> !name.equals("ZONE"));
        // The shell passes the bytes on, whatever Java's locale is.
        var script = new StringBuilder();
        env.forEach((name, value) -> script.append("export " + name + "='" + value.replace("'", "'\\''") + "'\n"));
        Files.writeString(folder.resolve("run.sh"), script + "exec \"$@\"\n");
        builder.command(Stream.concat(Stream.of("/bin/sh", folder + "/run.sh"), builder.command().stream()).toList());
        var process = builder.redirectError(folder.resolve("err").toFile()).start();
        var out = new String(process.getInputStream().readAllBytes(), "UTF-8");
        return new Run(process.waitFor(), out, Files.readString(folder.resolve("err")));
    }

    static Object authorizers(String method, KafkaConfig config) throws Exception {
        var found = StandardAuthorizer.class.getDeclaredMethod(method, Map.class);
        found.setAccessible(true);
        return found.invoke(null, config.originals());
    }

    /** Returns Kafka's effective values under the names of our keys, or null if Kafka refuses the file. */
    static Map<String, String> kafkas(Path file) {
        var all = new TreeMap<String, Object>();
        try {
            var config = KafkaConfig.fromProps(Utils.loadProps(file.toString()), false);
            var topic = config.extractLogConfigMap();
            var ours = Map.of("retention.ms", "retention_ms", "retention.bytes", "retention_bytes", "segment.ms", "segment_ms",
                "delete.retention.ms", "tombstone_ms", "min.compaction.lag.ms", "compaction_lag_ms", "min.insync.replicas", "min_insync_replicas");
            ours.forEach((name, key) -> {
                long value = ((Number) topic.get(name)).longValue();
                // A century stands for no limit.
                all.put("cluster.topic_defaults." + key, value < 0 || value > 3_155_760_000_000L ? "none" : value);
            });
            all.put("cluster.topic_defaults.cleanup_policy", String.join(",", new TreeSet<>(config.getList("log.cleanup.policy"))));
            all.put("cluster.topic_defaults.partitions", config.getInt("num.partitions"));
            all.put("cluster.topic_defaults.replication_factor", config.getInt("default.replication.factor"));
            all.put("cluster.groups.offsets_retention_ms", config.getInt("offsets.retention.minutes") * 60_000L);
            all.put("cluster.rack", config.rack().filter(rack -> !rack.isEmpty()).map(rack -> "in " + rack).orElse("in none "));
            all.put("kafka.auto_create_topics", config.getBoolean("auto.create.topics.enable"));
            all.put("storage.data_dir", config.logDirs().get(0));
            all.put("security.acl.enabled", !config.getString("authorizer.class.name").isEmpty());
            all.put("security.acl.allow_if_no_acl", authorizers("getDefaultResult", config).toString().equals("ALLOWED"));
            all.put("security.superusers", new TreeSet<>((Set<?>) authorizers("getConfiguredSuperUsers", config)));
            all.put("without a key", Stream.of("delete.topic.enable", "log.cleaner.enable", "unclean.leader.election.enable",
                "log.message.timestamp.type").map(config.values()::get).toList());
            for (var listener : CollectionConverters.asJava(config.dataPlaneListeners())) {
                var name = new ListenerName(listener.listener());
                var own = config.valuesWithPrefixOverride(name.configPrefix());
                var protocol = listener.securityProtocol().name;
                var at = name.value() + ".";
                all.put(at + "protocol", protocol);
                all.put(at + "addr", address(listener.host() == null ? everyAddress() : listener.host(), listener.port()));
                if (protocol.endsWith("SSL")) {
                    // A listener with SASL has only its own setting.
                    var isOwn = config.originals().containsKey(name.configPrefix() + "ssl.client.auth");
                    var auth = protocol.equals("SSL") || isOwn ? own.get("ssl.client.auth").toString() : "none";
                    all.put(at + "client_auth", auth);
                    all.put(at + "cert_file", store(own, "keystore", "key"));
                    if (!auth.equals("none")) all.put(at + "client_ca_file", store(own, "truststore", "certificates"));
                }
                if (protocol.equals("SSL")) all.put(at + "rules", own.get("ssl.principal.mapping.rules"));
                if (protocol.startsWith("SASL")) {
                    all.put(at + "mechanisms", new TreeSet<>((List<?>) own.get("sasl.enabled.mechanisms")));
                    all.put(at + "reauthentication", own.get("connections.max.reauth.ms"));
                }
            }
            if (config.getList("advertised.listeners") != null) {
                for (var told : CollectionConverters.asJava(config.effectiveAdvertisedBrokerListeners())) {
                    all.put(told.listener() + ".advertised", (told.host().contains(":") ? "[" + told.host() + "]" : told.host()) + ":" + told.port());
                }
            }
        } catch (java.lang.reflect.InvocationTargetException | org.apache.kafka.common.KafkaException | IllegalArgumentException refusal) {
            return null;
        } catch (Exception other) {
            throw new IllegalStateException(other);
        }
        return texts(all);
    }

    static String store(Map<String, Object> own, String store, String inline) {
        var prefix = "ssl." + store + ".";
        return own.get(prefix + inline) != null ? "inline" : own.get(prefix + "type") + " " + own.get(prefix + "location");
    }

    static String everyAddress() throws Exception {
        var setting = Path.of("/proc/sys/net/ipv6/bindv6only");
        return Files.exists(setting) && Files.readAllLines(setting).get(0).equals("0") ? "::" : "0.0.0.0";
    }

    static String address(String host, Object port) throws Exception {
        return InetAddress.getByName(host.equals("localhost") ? "127.0.0.1" : host).getHostAddress() + " " + port;
    }

    static Map<String, String> texts(Map<String, Object> all) {
        return all.entrySet().stream().collect(Collectors.toMap(Map.Entry::getKey, entry -> String.valueOf(entry.getValue())));
    }

    static void flatten(String path, Object value, Map<String, Object> out) {
        out.put(path, value);
        if (value instanceof Map<?, ?> map) map.forEach((key, inner) -> flatten(path.isEmpty() ? "" + key : path + "." + key, inner, out));
    }

    /** Returns the values that `highwater config check` has printed, in the form of {@link #kafkas}. */
    static Map<String, String> ours(String yaml) throws Exception {
        var all = new HashMap<String, Object>();
        flatten("", new Yaml().load(yaml), all);
        var isDefault = Pattern.compile("(?m)^  rack: none +# default$").matcher(yaml).find();
        all.put("cluster.rack", "in " + all.get("cluster.rack") + (isDefault ? " " : ""));
        all.put("security.superusers", new TreeSet<>((List<?>) all.get("security.superusers")));
        all.put("without a key", List.of(true, true, false, "CreateTime"));
        for (var name : ((Map<?, ?>) all.get("kafka.listeners")).keySet()) {
            Function<String, Object> own = key -> all.get("kafka.listeners." + name + "." + key);
            Function<String, Object> tls = key -> own.apply(key) != null ? own.apply(key) : all.get("security.tls." + key);
            var addr = own.apply("addr").toString();
            int colon = addr.lastIndexOf(':');
            all.put(name + ".addr", address(addr.substring(0, colon), addr.substring(colon + 1)));
            for (var key : List.of("protocol", "advertised")) all.put(name + "." + key, own.apply(key));
            for (var key : List.of("cert_file", "client_ca_file")) all.put(name + "." + key, "PEM " + tls.apply(key));
            var inherits = own.apply("protocol").equals("SSL") || own.apply("client_auth") != null;
            all.put(name + ".client_auth", inherits ? tls.apply("client_auth") : "none");
            all.put(name + ".rules", all.get("security.principal_mapping_rules"));
            all.put(name + ".mechanisms", all.get("security.sasl.mechanisms") instanceof List<?> list ? new TreeSet<>(list) : "auto");
            all.put(name + ".reauthentication", all.get("security.sasl.reauthenticate_after_ms").toString().replace("never", "0"));
        }
        return texts(all);
    }

    static String variable(String name) {
        return "KAFKA_" + name.replace("_", "__").replace("-", "___").replace('.', '_').toUpperCase(Locale.ROOT);
    }

    /** Returns how the case with these lines beside the usual ones has ended. */
    static String compare(List<String> varied, boolean asVariables) throws Exception {
        var lines = Stream.concat(BASE.stream(), varied.stream()).toList();
        var file = folder.resolve("server.properties");
        var env = new LinkedHashMap<String, String>();
        if (asVariables) {
            lines.forEach(line -> env.put(variable(line.split("=", 2)[0]), line.split("=", 2)[1]));
            Files.deleteIfExists(file);
            var nowhere = folder.resolve("nowhere");
            var variables = scala.collection.immutable.Map.from(CollectionConverters.asScala(env));
            KafkaDockerWrapper$.MODULE$.prepareServerConfigs(nowhere, nowhere, folder, variables);
        } else {
            Files.writeString(file, String.join("\n", lines) + "\n");
        }
        var expected = kafkas(file);
        if (expected == null) return "refused by Kafka";
        var run = asVariables ? run(env, "config", "check", "--any-host", "--in-image") : run(env, "config", "from-kafka", file.toString());
        if (run.status == 0 && !asVariables) {
            Files.writeString(folder.resolve("node.yaml"), run.out);
            run = run(env, "config", "check", "--any-host", folder + "/node.yaml");
        }
        if (run.status != 0) {
            for (int at = 0; at < lines.size(); at++) {
                var name = lines.get(at).split("=", 2)[0];
                // A store is refused at its location, also for its type.
                var isBlamed = at >= BASE.size() || varied.stream().anyMatch(line -> line.startsWith(name.replace(".location", ".type=")));
                if (isBlamed && run.err.contains(asVariables ? variable(name) + ":" : "server.properties, line " + (at + 1) + ":")) return "refused by line";
            }
            // What a node lacks has no line to blame.
            var lacks = Map.of("ssl\\.\\w+\\.location=", "security.tls.", "super\\.users=.*", "nobody could create an ACL");
            for (var lack : lacks.entrySet()) {
                if (varied.stream().anyMatch(line -> line.matches(lack.getKey())) && run.err.contains(lack.getValue())) return "refused for a lack";
            }
            System.out.println("FAILED  " + (asVariables ? "variables " : "file ") + varied + " refused without its line: " + run.err);
            return "FAILED";
        }
        var found = ours(run.out);
        expected.entrySet().removeIf(entry -> entry.getValue().equals(found.get(entry.getKey())));
        expected.forEach((key, value) -> System.out.println(
            "FAILED  " + (asVariables ? "variables " : "file ") + varied + ": " + key + " is " + found.get(key) + ", and in Kafka " + value));
        return expected.isEmpty() ? "equal" : "FAILED";
    }

    /** Returns those of `names` that a node neither translates, nor refuses, nor knows as harmless. */
    static List<String> withoutClass(Collection<String> names) throws Exception {
        var lines = new ArrayList<>(names.stream().map(name -> name + "=1").toList());
        while (true) {
            var run = run(Map.of(), "config", "from-kafka", Files.write(folder.resolve("server.properties"), lines).toString());
            if (run.status == 0) return names.stream().filter(name -> run.out.contains("# " + name + ": Kafka has no such setting")).toList();
            var refused = Pattern.compile(", line (\\d+):").matcher(run.err).results().map(it -> lines.get(Integer.parseInt(it.group(1)) - 1)).toList();
            if (!lines.removeAll(refused)) throw new IllegalStateException(run.err);
        }
    }

    public static void main(String[] words) throws Exception {
        highwater = words[0];
        folder = Files.createDirectories(Path.of(words[1]));
        var random = new Random(words.length > 3 ? Long.parseLong(words[3]) : 1);
        var ends = new TreeMap<String, Integer>();
        var names = new TreeSet<>(KafkaConfig.configDef().names());
        System.out.println("Kafka has " + names.size() + " settings");
        names.add("made.up");
        var unclassed = withoutClass(names);
        if (!unclassed.equals(List.of("made.up"))) {
            System.out.println("FAILED  only made.up may lack a class in src/cli/from_kafka/classes.rs, and these do: " + unclassed);
            ends.put("FAILED", 1);
        }
        var singles = new ArrayList<String[]>();
        var cases = new ArrayList<>(List.of("node.id=1"));
        for (var row : CHOICES) {
            for (var name : row[0].split(" ")) {
                cases.add(name + "=");
                for (var value : Arrays.asList(row).subList(1, row.length)) singles.add(new String[] {name, value});
            }
        }
        singles.forEach(single -> cases.add(single[0] + "=" + single[1]));
        for (int left = words.length > 2 ? Integer.parseInt(words[2]) : 60; left > 0; left--) {
            var lines = new ArrayList<String>();
            for (int count = 1 + random.nextInt(3); count > 0; count--) {
                var single = singles.get(random.nextInt(singles.size()));
                int spelling = random.nextInt(2 * SPELLINGS.size());
                lines.add(single[0] + "=" + (spelling < SPELLINGS.size() ? SPELLINGS.get(spelling).apply(single[1]) : single[1]));
            }
            cases.add(String.join("\n", lines));
        }
        for (var text : cases) {
            for (var asVariables : List.of(false, true)) ends.merge(compare(List.of(text.split("\n")), asVariables), 1, Integer::sum);
        }
        System.out.println("settings: " + ends);
        // A node that refused everything would pass otherwise.
        if (ends.containsKey("FAILED") || ends.getOrDefault("equal", 0) < 2 * ends.getOrDefault("refused by line", 0)) System.exit(1);
    }
}
