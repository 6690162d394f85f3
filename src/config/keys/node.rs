//! The configuration keys for a node's CPU cores, storage, listeners and logging.

use super::*;

pub(super) const KEYS: &[ConfigKey] = &[
    key!(
        "cores.control",
        Or("auto", OneCore),
        |c| c.cores.control,
        ["The core of the control thread. `auto`: the first one this process may use.",]
    ),
    key!(
        "cores.shards",
        Or("auto", CoreList),
        |c| c.cores.shards,
        ["The cores of the shards, such as [1, 2]: one shard runs on each. `auto`: all the others.",]
    ),
    key!(
        "cores.shard_count",
        Or("auto", count("a number", 1, SHARDS_MAX)),
        |c| c.cores.shard_count,
        [
            "How many shards, when cores.shards does not name them. `auto`: one per core, as far as memory and open files allow.",
            "A new node leaves one core in nine to the control thread and to background work.",
        ]
    ),
    key!(
        "cores.pin",
        Or("auto", BoolShape),
        |c| c.cores.pin,
        [
            "Whether threads are pinned to their cores. `auto`: when cores are named, or when each thread has a core to itself,",
            "no CPU quota applies and no other node is pinned there. A node in a container cannot see other nodes: set `true`",
            "if the cores are for it alone.",
        ]
    ),
    key!(
        "cores.spin_us",
        Or("auto", us(0, 10_000)),
        |c| c.cores.spin,
        [
            "Microseconds an idle shard looks for work before it sleeps. 0 never spins; `auto` spins only while that",
            "recently found work.",
        ]
    ),
    key!(
        "cores.runtime",
        words::<Runtime>(),
        |c| c.cores.runtime,
        [
            "What runs a shard: `uring`, the built-in loop (also on epoll), or `glommio` (in a build with that feature).",
        ]
    ),
    key!(
        "cores.io",
        words::<Io>(),
        |c| c.cores.io,
        [
            "How shards do their I/O: by io_uring, or by epoll and threads for files. `auto`: by io_uring where the host",
            "allows it.",
        ]
    ),
    key!(
        "cores.balance",
        Or("auto", BoolShape),
        |c| c.cores.balance,
        [
            "Whether hot partitions move to idle shards, and Kafka clients to their partitions. `auto`: yes, but",
            "partitions stay where they are in a program that has residents or protocols of its own.",
        ]
    ),
    key!(
        "cores.reserved",
        ReservationsShape,
        |c| c.cores.reserved,
        [
            "Shards that only one topic or partition uses, counted from 0, such as [\"orders=2-3\", \"quotes:0=4\"].",
        ]
    ),
    key!(
        "cores.program",
        Or("none", CoreList),
        |c| c.cores.program,
        [
            "Cores on which the node runs no thread, such as [4, 5], for the threads of a program that embeds it.",
        ]
    ),
    key!(
        "cores.client",
        Or("auto", OneCore),
        |c| c.cores.client,
        [
            "The core of the thread through which an embedding program reaches other nodes. `auto`: it runs beside the",
            "other helper threads.",
        ]
    ),
    key!(
        "cores.poll_shards",
        BoolShape,
        |c| c.cores.poll_shards,
        ["Whether shards poll without end instead of sleeping. Each then keeps a core busy.",]
    ),
    key!(
        "cores.poll_client",
        BoolShape,
        |c| c.cores.poll_client,
        ["Whether the thread through which an embedding program reaches other nodes polls without end.",]
    ),
    key!(
        "storage.data_dir",
        FilePath,
        |c| c.storage.data_dir,
        ["The folder with everything this node stores. Created when missing; only one node may use it.",]
    ),
    key!(
        "storage.journal_file_bytes",
        size(MIB, 4 * GIB, 4096),
        |c| c.storage.journal_file_bytes,
        [
            "The size of one file of the journal, a shard's write-ahead log. Each shard fills two with zeros in advance. The",
            "default shrinks until all of those take at most 1GiB, and a 16th of the disk.",
        ]
    ),
    key!(
        "storage.tail_bytes",
        size(MIB, 1024 * GIB, 1),
        |c| c.storage.tail_bytes,
        [
            "Memory for recent records, which consumers read without touching the disk; shared by the shards. A node with",
            "little memory lowers it.",
        ]
    ),
    key!(
        "storage.burst_bytes",
        Or("none", size(MIB, 1024 * GIB, 1)),
        |c| c.storage.burst_bytes,
        [
            "Memory in which acknowledged records of `durability: replicated` may wait for the disk, shared by the",
            "shards. If all their replicas crash at once, these records are lost. `none`: 64MiB for each shard.",
        ]
    ),
    key!(
        "storage.disk_window_bytes",
        Or("auto", size(64 << 10, 64 * MIB, 4096)),
        |c| c.storage.disk_window_bytes,
        [
            "Bytes of bulk and background I/O in flight while there are small `fsync` appends. Less lowers the latency of those",
            "appends; more raises throughput. `auto`: the node learns it; `highwater tune disk` measures it.",
        ]
    ),
    key!(
        "storage.flush_interval_ms",
        ms(1, 60_000),
        |c| c.storage.flush_interval,
        ["The longest time until the flush of records with `durability: replicated` begins.",]
    ),
    key!(
        "storage.recovery",
        words::<OnDamage>(),
        |c| c.storage.recovery,
        [
            "What to do when acknowledged bytes of the journal are damaged at start. `repair` keeps all that can be read and",
            "fetches the rest from other replicas. `stop` does not start. `truncate` gives up all that follows the damage.",
        ]
    ),
    key!(
        "storage.scrub_interval_ms",
        Or("none", ms(1000, 366 * 24 * 3_600_000)),
        |c| c.storage.scrub_interval,
        ["The time in which the scrubber reads every segment once, to find damage before a consumer does.",]
    ),
    key!(
        "storage.checkpoint_bytes",
        size(MIB, 1024 * GIB, 1),
        |c| c.storage.checkpoint_bytes,
        [
            "How much is written to the journal between two checkpoints, which release its files; shared by the shards.",
            "More costs disk and a longer start after a crash; less makes more, smaller flushes of partition files.",
            "A node with little memory lowers it, because a start after a crash may hold all of it in memory.",
        ]
    ),
    key!(
        "storage.journal_bytes_max",
        size(4 * MIB, 16 * 1024 * GIB, 1),
        |c| c.storage.journal_bytes_max,
        [
            "The most disk that the journal takes, shared by the shards; each has room for 4 files at least.",
            "From half of it on producers are slowed down, at the bound they are refused until the disk catches up.",
        ]
    ),
    key!(
        "storage.free_bytes_min",
        Or("auto", size(0, 16384 * GIB, 1)),
        |c| c.storage.free_bytes_min,
        [
            "The floor: with less free disk space, producers are refused, while deletions, retention and internal topics",
            "go on. `auto`: what the node needs to free space, which is a journal file for each shard, one more and 4MiB,",
            "but at most an eighth of the disk.",
        ]
    ),
    key!(
        "storage.open_files_max",
        count("a number", 64, 1_000_000),
        |c| c.storage.open_files_max,
        [
            "Files of partitions that are kept open, shared by the shards. More partitions than that work: files are",
            "closed and opened again as needed.",
        ]
    ),
    key!(
        "storage.compaction_bytes_per_second",
        size(MIB, 1024 * GIB, 1),
        |c| c.storage.compaction_bytes_per_second,
        ["How fast the compaction of topics may read and write, shared by the shards.",]
    ),
    key!(
        "storage.remote.url",
        Or("none", Url(&["s3://", "gs://", "az://", "file:///"])),
        |c| c.storage.remote.url,
        [
            "The bucket and a prefix for this cluster alone, such as s3://bucket/prefix, or a folder that all nodes share."
        ]
    ),
    key!(
        "storage.remote.endpoint",
        Or("auto", Url(&["https://", "http://"])),
        |c| c.storage.remote.endpoint,
        ["The server of the bucket. `auto`: the provider's own."]
    ),
    key!(
        "storage.remote.region",
        Or("auto", TextShape { what: "a region", len_max: 64 }),
        |c| c.storage.remote.region,
        ["The region of an S3 bucket. `auto`: AWS_REGION, or else us-east-1."]
    ),
    key!(
        "storage.remote.credentials_file",
        Or("none", FilePath),
        |c| c.storage.remote.credentials_file,
        [
            "Lines such as AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=..., or the JSON key of a Google service account.",
            "`none`: the variables of those names. The file is read again when the bucket refuses the node.",
        ]
    ),
    key!(
        "storage.remote.ca_file",
        Or("none", FilePath),
        |c| c.storage.remote.ca_file,
        [
            "The certificates of a private CA, in PEM, which are trusted for the endpoint beside those of the system."
        ]
    ),
    key!(
        "storage.remote.host_identity",
        BoolShape,
        |c| c.storage.remote.host_identity,
        [
            "Whether a node without credentials takes the role of its host or pod, from the cloud's metadata service."
        ]
    ),
    key!(
        "storage.remote.interval_ms",
        ms(100, 86_400_000),
        |c| c.storage.remote.interval,
        [
            "How long records wait for an object to fill, and how often retention runs and the metadata is saved in the",
            "bucket. It is about what a restore loses. Less costs more requests.",
        ]
    ),
    key!(
        "storage.remote.delete_delay_ms",
        ms(0, 2_592_000_000),
        |c| c.storage.remote.delete_delay,
        [
            "How long objects stay in the bucket after their records were deleted, and how far a restore can go back."
        ]
    ),
    key!(
        "storage.remote.scrub_bytes_per_second",
        size(0, 1024 * GIB, 1),
        |c| c.storage.remote.scrub_bytes_per_second,
        [
            "How fast the controller downloads the bucket to find damage. 0: it only looks for missing objects."
        ]
    ),
    key!(
        "storage.remote.object_bytes",
        size(64 * KIB, GIB, 1),
        |c| c.storage.remote.object_bytes,
        ["The size of a full object; at most a quarter of storage.remote.memory_bytes."]
    ),
    key!(
        "storage.remote.memory_bytes",
        size(4 * MIB, 1024 * GIB, 1),
        |c| c.storage.remote.memory_bytes,
        ["Memory for uploads and for the cache of reads, half each; at most an eighth of the node's."]
    ),
    key!(
        "kafka.listeners",
        ListenersShape,
        |c| c.kafka.listeners,
        [
            "Named listeners in place of cluster.client_addr, with the same names on all nodes, such as",
            "{OUTSIDE: {addr: '0.0.0.0:9095', advertised: 'b1.example:9095', protocol: SASL_SSL}}. The protocols are PLAINTEXT,",
            "SSL, SASL_PLAINTEXT and SASL_SSL. A listener may have its own cert_file, key_file, client_ca_file and client_auth.",
        ]
    ),
    key!(
        "kafka.auto_create_topics",
        BoolShape,
        |c| c.kafka.auto_create_topics,
        ["Whether a topic is created when a client first asks for it.",]
    ),
    key!(
        "kafka.auto_create_partitions",
        Or("auto", count("a number", 1, 10_000)),
        |c| c.kafka.auto_create_partitions,
        [
            "Partitions of such a topic. `auto`: 1, as in Kafka, so that its records are read in order; but",
            "cluster.topic_defaults.partitions if that differs from its default.",
        ]
    ),
    key!(
        "kafka.routing",
        words::<Routing>(),
        |c| c.kafka.routing,
        [
            "`node`: one address for the node. `core`: every shard listens on a port of its own and clients connect",
            "straight to the core that owns a partition.",
        ]
    ),
    key!(
        "kafka.core_port_first",
        count("a port", 1, 65_535 - SHARDS_MAX),
        |c| c.kafka.core_port_first,
        [
            "With `routing: core`, shard 0 listens on this port, shard 1 on the next, and so on.",
            "Each further listener begins 1024 ports higher.",
        ]
    ),
    key!(
        "kafka.request_bytes_max",
        size(64 * KIB, GIB, 1),
        |c| c.kafka.request_bytes_max,
        [
            "The largest request. A connection that announces a longer one is closed.",
            "A node with little memory lowers it, and logs that at its start.",
        ]
    ),
    key!(
        "kafka.fetch_bytes_max",
        size(KIB, GIB, 1),
        |c| c.kafka.fetch_bytes_max,
        [
            "The most record bytes in one fetch response; a single larger batch is sent whole. A node with little memory lowers",
            "it.",
        ]
    ),
    key!(
        "kafka.transaction_timeout_ms_max",
        count("milliseconds", 1, 2_147_483_647),
        |c| c.kafka.transaction_timeout_ms_max,
        ["The largest transaction.timeout.ms of a producer (Kafka's transaction.max.timeout.ms).",]
    ),
    key!(
        "kafka.transactional_id_expiration_ms",
        ms(1_000, CENTURY_MS),
        |c| c.cluster.client_limits.transactional_id_expiration,
        ["How long an idle transactional id is kept (Kafka's transactional.id.expiration.ms).",]
    ),
    key!(
        "kafka.producer_id_expiration_ms",
        ms(1_000, CENTURY_MS),
        |c| c.cluster.client_limits.producer_id_expiration,
        [
            "How long a partition remembers an idle producer (Kafka's producer.id.expiration.ms). Below a producer's",
            "delivery.timeout.ms, its retries may be stored twice.",
        ]
    ),
    key!(
        "kafka.offset_metadata_bytes_max",
        count("a number", 0, 32_767),
        |c| c.cluster.client_limits.offset_metadata_bytes_max,
        ["The longest metadata of a committed offset (Kafka's offset.metadata.max.bytes).",]
    ),
    key!(
        "kafka.connections_max",
        count("a number", 1, 1_000_000),
        |c| c.kafka.connections_max,
        ["Connections per shard. Further ones are closed at once. A node with little memory takes fewer.",]
    ),
    key!(
        "kafka.connection_idle_ms",
        ms(1_000, 7 * 86_400_000),
        |c| c.kafka.connection_idle,
        ["A connection on which no byte moved for so long, in either direction, is closed.",]
    ),
    key!(
        "kafka.unsent_bytes_max",
        size(64 * KIB, GIB, 1),
        |c| c.kafka.unsent_bytes_max,
        [
            "Response bytes that may be queued for one slow client. At this limit its requests are no longer read. A node with",
            "little memory lowers it.",
        ]
    ),
    key!(
        "admin.addr",
        Or("none", Addr),
        |c| c.admin.addr,
        [
            "IP address and port for the admin page, the `highwater` commands, metrics and health checks. `none` closes it.",
        ]
    ),
    key!(
        "admin.access",
        words::<crate::AdminAccess>(),
        |c| c.admin.access,
        [
            "`login`: TLS (security.tls) and the password of a superuser. `open`: everybody may read. `auto`: on loopback,",
            "open unless the node has ACLs, or SASL and a superuser; elsewhere, login if clients have TLS, SASL or ACLs,",
            "and otherwise only /metrics, /cluster and /members.",
        ]
    ),
    key!(
        "admin.metrics_user",
        Or("none", TextShape { what: "a user's name", len_max: 255 }),
        |c| c.admin.metrics_user,
        ["With a login: a user who may read /metrics without being a superuser."]
    ),
    key!(
        "admin.hosts",
        HostNames,
        |c| c.admin.hosts,
        [
            "Host names under which browsers may open the page, besides `localhost`, IP addresses and advertised names."
        ]
    ),
    key!(
        "admin.messages",
        words::<AdminMessages>(),
        |c| c.admin.messages,
        [
            "Where the page shows messages, whatever the ACLs say: `loopback` (on this host), `anywhere` or `nowhere`."
        ]
    ),
    key!(
        "mirror.sources_dir",
        Or("none", FilePath),
        |c| c.mirror.sources_dir,
        ["The folder in which NAME.yaml says how to reach the source of the mirror NAME. All nodes need it."]
    ),
    key!(
        "mirror.memory_bytes",
        size(4 * MIB, 64 * GIB, 1),
        |c| c.mirror.memory_bytes,
        ["Memory for records on their way from the sources; at most an eighth of the node's."]
    ),
    key!("log.format", words::<LogFormat>(), |c| c.log.format, ["`human` or `json` (one object per line)."]),
    key!(
        "log.level",
        LogLevel,
        |c| c.log.level,
        [
            "error, warn, info, debug, trace or off; or per module, such as `info,highwater::kafka=debug`.",
            "The variable RUST_LOG sets it too.",
        ]
    ),
];
