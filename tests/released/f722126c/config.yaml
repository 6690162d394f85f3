# The configuration of a Highwater node: every key, at its default.
#
# A file needs only the keys it changes; an unknown key is an error. Later layers win: defaults, the profile,
# this file, environment variables, flags. Each key has a variable (HIGHWATER_CLUSTER_NODE_ID) and a flag
# (--set cluster.node_id=2). Sizes take units (64MiB), durations too (10min).

# Settings for a kind of host, in place of the defaults below:
# `latency` (dedicated cores), `throughput` (large batches), `dev` (small, beside other work).
profile: none

# The node's total memory budget. Recent records, requests and responses share it, and clients are slowed down when
# it runs out. `auto`: the limit of the container or host; set less if other programs share that.
memory_bytes: auto

# Who this node is and what it serves.
cluster:
  # The broker id. It must not change once the node has data. A name that ends in a number stands for that number:
  # `node-1` is 1. `auto` takes it from the host name, which suits the pods of a StatefulSet.
  node_id: 1
  # `standalone`: one node, which is its own cluster. `cluster`: a node among others, found by `seeds`.
  mode: standalone
  # The failure domain of this node. Replicas are spread over racks, and consumers that name theirs (client.rack)
  # read from a replica there that is in sync.
  rack: none
  # IP address and port for Kafka clients.
  client_addr: 127.0.0.1:9092
  # HOST:PORT that clients are told to connect to. `auto`: the same as client_addr, or the name of this host when that
  # is 0.0.0.0 or [::]. Needed when clients know the host by another name, or behind address translation.
  client_addr_advertised: auto
  # With `mode: cluster`: IP address and port for the other nodes.
  cluster_addr: 127.0.0.1:9093
  # HOST:PORT that other nodes are told to connect to. `auto`: the same as cluster_addr, or the name of this host when
  # that is 0.0.0.0 or [::]. Needed when they know the host by another name, or behind address translation.
  cluster_addr_advertised: auto
  # The first nodes, such as [n1.example:9093, n2.example:9093, n3.example:9093]; the same on all nodes, but each may
  # leave itself out. They form the cluster once all of them run. Later nodes join through any of them.
  seeds: []
  # What this node may become: `voter` (agrees on metadata), `replica-eligible` (keeps partitions),
  # `leader-eligible` (leads partitions that it keeps).
  roles: [voter, leader-eligible, replica-eligible]
  # `on`: the controller evens out the nodes, relieves full disks and replaces the replicas of dead nodes. `advise`:
  # it only shows its plan. `auto`: `on` in a new cluster, `advise` in an upgraded one. The same on all nodes.
  balance: auto
  # Keeps the cluster at this feature level or below, and so keeps the way back to an older release open. Set it
  # when you upgrade. A node does not start with less than its cluster's level. `none`: all of this release.
  feature_level_max: none
  # `tcp`, or `quic` for calls to nodes that have it too, on the UDP port of gossip. Records always use TCP.
  transport: tcp

  # Connections between nodes. The times apply to QUIC as well.
  tcp:
    # Connections for calls (RPCs) to each node. With 1, all calls share it. With 2, Raft snapshots have their own. With
    # 3, so do Raft log entries. Records use separate connections.
    connections_per_peer: 2
    # Time limit for resolving a name, connecting and authenticating.
    connect_timeout_ms: 3000
    # A pooled connection is closed after this time without calls.
    idle_timeout_ms: 60000
    # Silence after which the other end is probed.
    keepalive_ms: 2000
    # Silence after which a connection is closed and opened again.
    keepalive_timeout_ms: 6000
    # `cubic`, `bbr`, or `auto` for the host's default. Choose `bbr` for long links that lose packets.
    congestion: auto

  # Calls between nodes with `transport: quic`.
  quic:
    # `cubic` or `bbr`.
    congestion: cubic

  # The Raft group that holds the metadata: nodes, topics and settings.
  raft:
    # How many nodes vote on metadata, if the cluster has that many. A majority of them must be up. `auto`: 3 in
    # clusters of up to 4 nodes, 5 in larger ones unless that gives one of three racks a majority.
    voters: auto
    # How often the Raft leader sends heartbeats.
    heartbeat_interval_ms: 75
    # How long the Raft leader must be silent, at least, before a voter starts an election. Each wait is random, up to
    # twice this value, and an election starts within four times this value. The same on all nodes.
    election_timeout_ms: 300
    # Entries of the metadata log between two snapshots. Older entries are deleted after a snapshot.
    snapshot_threshold: 10000

  # How records get from the leader of a partition to its other replicas.
  replication:
    # How long a follower may lag before it is removed from the ISR (Kafka: `replica.lag.time.max.ms`). A produce with
    # `acks=all` waits up to this long for a silent follower.
    lag_max_ms: 10000
    # How long a node that is elected after a crash waits for a second replica to compare its log with. After that it
    # leads unless it knows of damage, and records that its disk has lost unnoticed are lost.
    # Also how long nodes that start wait for a missing voter before they elect a metadata leader without it.
    election_wait_ms: 30000
    # Record bytes in flight from a leading shard to a following shard. Raise it for links with a long round trip. A
    # shard may need this much memory for each shard that it follows. A node with little memory lowers it.
    stream_credit_bytes: 16MiB
    # How fast replicas that are not in sync may read from this node, shared by the shards. `none`: they get the
    # capacity that in-sync replicas leave, and more while their lag is not shrinking.
    catch_up_bytes_per_second: none

  # Consumer groups.
  groups:
    # How long an empty group waits for more members before its first rebalance. Each new member restarts the wait
    # (Kafka: `group.initial.rebalance.delay.ms`).
    first_rebalance_delay_ms: 3000
    # The shortest `session.timeout.ms` that a member may ask for (Kafka: `group.min.session.timeout.ms`).
    session_timeout_min_ms: 6000
    # The longest `session.timeout.ms` that a member may ask for (Kafka: `group.max.session.timeout.ms`).
    session_timeout_max_ms: 1800000
    # How long a group's offsets are kept after its last member has left, such as `40d` (Kafka:
    # `offsets.retention.minutes`).
    offsets_retention_ms: 604800000
    # How long a silent member with `group.protocol=consumer` keeps its partitions (Kafka:
    # `group.consumer.session.timeout.ms`). Members send heartbeats nine times as often, and at least every 5 s.
    consumer_session_timeout_ms: 45000

  # Failure detection by gossip over UDP. The times should be the same on all nodes.
  swim:
    # The UDP port of gossip, at the IP address of cluster_addr. `auto`: the port number of each node's cluster_addr.
    # Any other value must be the same on all nodes.
    port: auto
    # IP address and UDP port that other nodes are told to send to. `auto`: that of cluster_addr_advertised, whose host
    # name is resolved again while its address is not local. Set it if other nodes resolve that name differently.
    addr_advertised: auto
    # How often each node probes one other node. In a small cluster, all know of a crash after about five intervals.
    ping_interval_ms: 100
    # How long a node waits for the answer to a probe before it asks others to try. A far node's round trip is added.
    # Keep it below ping_interval_ms.
    ping_timeout_ms: 50
    # How many other nodes are asked to probe a node that did not answer.
    indirect_probes: 3
    # How long a silent node is suspected, and can object, before it counts as dead: this many intervals when others
    # confirm it, times the logarithm to base 10 of the number of nodes; longer when nobody does.
    suspicion_multiplier: 3

  # What a topic has unless it sets its own. A change takes effect once all nodes run with it.
  topic_defaults:
    # Partitions of a topic.
    partitions: 4
    # Replicas of each partition. The cluster needs at least that many nodes.
    replication_factor: 1
    # The fewest in-sync replicas with which acks=all is accepted.
    min_insync_replicas: 1
    # `fsync`: a record is acknowledged when it is on disk.
    # `replicated`: when it is in memory. A power cut or `kill -9` of all replicas loses what is not flushed yet.
    durability: fsync
    # The largest record batch a producer may send.
    batch_bytes_max: 4MiB
    # What happens to old records (Kafka's cleanup.policy): `delete` removes them by age and size, `compact` keeps
    # the last record of each key, `compact,delete` does both.
    cleanup_policy: delete
    # How long records are kept, such as 7d (retention.ms). `none`: for ever.
    retention_ms: 604800000
    # How many bytes each partition keeps (retention.bytes). `none`: all.
    retention_bytes: none
    # The size of a segment file (segment.bytes). Retention deletes whole segments.
    segment_bytes: 1GiB
    # The age at which a segment is rolled, however small it is (segment.ms).
    segment_ms: 604800000
    # How long a compacted topic keeps tombstones (delete.retention.ms).
    tombstone_ms: 86400000
    # How long records of a compacted topic stay as they are (min.compaction.lag.ms).
    compaction_lag_ms: 0
    # How much of a compacted log, in thousandths, must be new before it is compacted again
    # (min.cleanable.dirty.ratio).
    dirty_permille: 500

  # Where the replicas of new partitions go.
  placement:
    # `round_robin`: each topic evenly over all nodes. `least_loaded`: on the nodes with the fewest replicas.
    # `consistent_hash`: near a partition's point on a hash ring, with loads kept near the mean.
    strategy: round_robin
    # Points of each node on the ring of `consistent_hash`.
    virtual_nodes: 150
    # Whether the replicas of a partition are spread over racks (cluster.rack), with any strategy.
    rack_aware: true

  # How replicas move between nodes with `cluster.balance`; the same on all nodes.
  balancer:
    # How often the controller measures the nodes. Traffic is averaged over 360 intervals.
    interval_ms: 10000
    # How long a node may be down before its replicas are rebuilt elsewhere, unless it is drained. `none`: for ever.
    dead_after_ms: 900000
    # Replicas move off a disk that is fuller than this, until it is 5 percentage points below. They move to disks that
    # stay 10 points below.
    disk_percent_max: 85
    # How many replicas a node receives at a time, and how many partitions it sends.
    moves_max: 2
    # How fast a node receives the replicas that the balancer moves. Each move gets this divided by `moves_max`, plus
    # 1.5 times its partition's produce rate. `none`: as fast as any replica that catches up.
    bytes_per_second: 64MiB

# How nodes prove to each other that they belong together, and how clients are protected.
security:
  # Users to whom ACLs do not apply, and who may use the admin port. The same on all nodes.
  superusers: []
  # A file with one line NAME:PASSWORD. The user is created at start if the cluster has no users,
  # or if it is a superuser and no superuser has a password.
  first_user_file: none
  # Maps the subject of a client's certificate to a user, as Kafka's ssl.principal.mapping.rules does.
  # `DEFAULT` is the whole subject; `RULE:^CN=([^,]+).*$/$1/` is its common name.
  principal_mapping_rules: DEFAULT
  # The secret that all nodes share, 16 bytes or more. It is never shown. Prefer cluster_secret_file, because other
  # users of the host may see a flag or a variable.
  cluster_secret: none
  # A file that holds the secret and nothing else, such as `head -c 32 /dev/urandom | base64` prints.
  cluster_secret_file: none
  # A secret that is accepted as well, if this file exists. To replace the secret, finish each step on all nodes:
  # put the new secret here, swap the two files, remove this file. `auto`: cluster_secret_file with `.next` appended.
  cluster_secret_next_file: auto
  # `on`: encrypt all traffic with nodes that can. `required`: also refuse nodes that cannot, such as older
  # releases. `off`: encrypt only if the other node asks for it.
  peer_encryption: on
  # Optional: the CAs that sign the nodes' certificates. Nodes without a certificate are refused only with
  # `peer_encryption: required`.
  peer_ca_file: none
  # This node's certificate for other nodes, with a URI SAN such as highwater://CLUSTER/node/ID.
  peer_cert_file: none
  # The private key of peer_cert_file, not encrypted.
  peer_key_file: none

  # The certificate for clients and the admin port. All files are PEM, and are reloaded when they change.
  tls:
    # This node's certificate, followed by the intermediate CAs.
    cert_file: none
    # The certificate's private key, not encrypted. P-256 makes the fastest handshakes.
    key_file: none
    # The CAs that sign clients' certificates. Removing a CA closes its clients' connections.
    client_ca_file: none
    # Whether clients of SSL listeners show a certificate: `none`, `requested` or `required`.
    client_auth: none
    # How often the contents of these files are compared with those in use.
    reload_interval_ms: 10000

  # How clients log in at listeners with SASL_PLAINTEXT or SASL_SSL.
  sasl:
    # `auto`: SCRAM-SHA-256, SCRAM-SHA-512, PLAIN, and OAUTHBEARER if it has a JWKS. PLAIN works only over TLS.
    mechanisms: auto
    # Whether SASL_PLAINTEXT offers PLAIN too. Whoever can read the network's traffic then reads the passwords.
    plain_without_tls: false
    # How long a login is valid. Clients renew it on the same connection, which a deleted user cannot.
    reauthenticate_after_ms: never

  # What clients may do. `highwater acl` edits the ACLs.
  acl:
    # Whether clients other than superusers need ACLs. The same on all nodes.
    enabled: false
    # Whether everybody may use a resource that no ACL covers. The cluster is such a resource, too.
    allow_if_no_acl: false

  # The JSON Web Tokens that OAUTHBEARER accepts.
  oauth:
    # Where the issuer publishes its keys.
    jwks_url: none
    # A file with the issuer's keys, in place of jwks_url.
    jwks_file: none
    # The CAs that jwks_url is verified with. `none`: those of the system.
    ca_file: none
    # The `iss` claim that tokens must have.
    issuer: none
    # A value that the `aud` claim of tokens must contain.
    audience: none
    # The claim in which `audience` is looked for, such as `client_id` for Cognito's access tokens. `none`: no
    # audience is checked, so the issuer's tokens for any other service are accepted too.
    audience_claim: aud
    # The claim that names the user.
    user_claim: sub
    # How far the issuer's clock may differ from this node's.
    clock_skew_ms: 30000
    # How often the keys are loaded. A token with an unknown key loads them at once.
    refresh_interval_ms: 300000

# Threads and CPU cores. `cores: 0-3` puts the control thread on 0 and shards on 1-3; `cores: auto` lets the node choose.
cores:
  # The core of the control thread. `auto`: the first one this process may use.
  control: auto
  # The cores of the shards, such as [1, 2]: one shard runs on each. `auto`: all the others.
  shards: auto
  # How many shards, when cores.shards does not name them. `auto`: one per core, as far as memory and open files allow.
  # A new node leaves one core in nine to the control thread and to background work.
  shard_count: auto
  # Whether threads are pinned to their cores. `auto`: when cores are named, or when each thread has a core to itself,
  # no CPU quota applies and no other node is pinned there. A node in a container cannot see other nodes: set `true`
  # if the cores are for it alone.
  pin: auto
  # Microseconds an idle shard looks for work before it sleeps. 0 never spins; `auto` spins only while that
  # recently found work.
  spin_us: auto
  # What runs a shard: `uring`, the built-in loop (also on epoll), or `glommio` (in a build with that feature).
  runtime: uring
  # How shards do their I/O: by io_uring, or by epoll and threads for files. `auto`: by io_uring where the host
  # allows it.
  io: auto
  # Whether hot partitions move to idle shards, and Kafka clients to their partitions. `auto`: yes, but
  # partitions stay where they are in a program that has residents or protocols of its own.
  balance: auto
  # Shards that only one topic or partition uses, counted from 0, such as ["orders=2-3", "quotes:0=4"].
  reserved: []
  # Cores on which the node runs no thread, such as [4, 5], for the threads of a program that embeds it.
  program: none
  # The core of the thread through which an embedding program reaches other nodes. `auto`: it runs beside the
  # other helper threads.
  client: auto
  # Whether shards poll without end instead of sleeping. Each then keeps a core busy.
  poll_shards: false
  # Whether the thread through which an embedding program reaches other nodes polls without end.
  poll_client: false

# Where and how records are kept.
storage:
  # The folder with everything this node stores. Created when missing; only one node may use it.
  data_dir: ./highwater-data
  # The size of one file of the journal, a shard's write-ahead log. Each shard fills two with zeros in advance. The
  # default shrinks until all of those take at most 1GiB, and a 16th of the disk.
  journal_file_bytes: 64MiB
  # Memory for recent records, which consumers read without touching the disk; shared by the shards. A node with
  # little memory lowers it.
  tail_bytes: 256MiB
  # Memory in which acknowledged records of `durability: replicated` may wait for the disk, shared by the
  # shards. If all their replicas crash at once, these records are lost. `none`: 64MiB for each shard.
  burst_bytes: none
  # Bytes of bulk and background I/O in flight while there are small `fsync` appends. Less lowers the latency of those
  # appends; more raises throughput. `auto`: the node learns it; `highwater tune disk` measures it.
  disk_window_bytes: auto
  # The longest time until the flush of records with `durability: replicated` begins.
  flush_interval_ms: 50
  # What to do when acknowledged bytes of the journal are damaged at start. `repair` keeps all that can be read and
  # fetches the rest from other replicas. `stop` does not start. `truncate` gives up all that follows the damage.
  recovery: repair
  # The time in which the scrubber reads every segment once, to find damage before a consumer does.
  scrub_interval_ms: 604800000
  # How much is written to the journal between two checkpoints, which release its files; shared by the shards.
  # More costs disk and a longer start after a crash; less makes more, smaller flushes of partition files.
  # A node with little memory lowers it, because a start after a crash may hold all of it in memory.
  checkpoint_bytes: 512MiB
  # The most disk that the journal takes, shared by the shards; each has room for 4 files at least.
  # From half of it on producers are slowed down, at the bound they are refused until the disk catches up.
  journal_bytes_max: 2GiB
  # The floor: with less free disk space, producers are refused, while deletions, retention and internal topics
  # go on. `auto`: what the node needs to free space, which is a journal file for each shard, one more and 4MiB,
  # but at most an eighth of the disk.
  free_bytes_min: auto
  # Files of partitions that are kept open, shared by the shards. More partitions than that work: files are
  # closed and opened again as needed.
  open_files_max: 16384
  # How fast the compaction of topics may read and write, shared by the shards.
  compaction_bytes_per_second: 64MiB

  # The bucket for the history of topics with remote.storage.enable; the same on all nodes.
  remote:
    # The bucket and a prefix for this cluster alone, such as s3://bucket/prefix, or a folder that all nodes share.
    url: none
    # The server of the bucket. `auto`: the provider's own.
    endpoint: auto
    # The region of an S3 bucket. `auto`: AWS_REGION, or else us-east-1.
    region: auto
    # Lines such as AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=..., or the JSON key of a Google service account.
    # `none`: the variables of those names. The file is read again when the bucket refuses the node.
    credentials_file: none
    # The certificates of a private CA, in PEM, which are trusted for the endpoint beside those of the system.
    ca_file: none
    # Whether a node without credentials takes the role of its host or pod, from the cloud's metadata service.
    host_identity: false
    # How long records wait for an object to fill, and how often retention runs and the metadata is saved in the
    # bucket. It is about what a restore loses. Less costs more requests.
    interval_ms: 60000
    # How long objects stay in the bucket after their records were deleted, and how far a restore can go back.
    delete_delay_ms: 3600000
    # How fast the controller downloads the bucket to find damage. 0: it only looks for missing objects.
    scrub_bytes_per_second: 1MiB
    # The size of a full object; at most a quarter of storage.remote.memory_bytes.
    object_bytes: 16MiB
    # Memory for uploads and for the cache of reads, half each; at most an eighth of the node's.
    memory_bytes: 256MiB

# The listeners for Kafka clients.
kafka:
  # Named listeners in place of cluster.client_addr, with the same names on all nodes, such as
  # {OUTSIDE: {addr: '0.0.0.0:9095', advertised: 'b1.example:9095', protocol: SASL_SSL}}. The protocols are PLAINTEXT,
  # SSL, SASL_PLAINTEXT and SASL_SSL. A listener may have its own cert_file, key_file, client_ca_file and client_auth.
  listeners: {}
  # Whether a topic is created when a client first asks for it.
  auto_create_topics: true
  # Partitions of such a topic. `auto`: 1, as in Kafka, so that its records are read in order; but
  # cluster.topic_defaults.partitions if that differs from its default.
  auto_create_partitions: auto
  # `node`: one address for the node. `core`: every shard listens on a port of its own and clients connect
  # straight to the core that owns a partition.
  routing: node
  # With `routing: core`, shard 0 listens on this port, shard 1 on the next, and so on.
  # Each further listener begins 1024 ports higher.
  core_port_first: 19092
  # The largest request. A connection that announces a longer one is closed.
  # A node with little memory lowers it, and logs that at its start.
  request_bytes_max: 100MiB
  # The most record bytes in one fetch response; a single larger batch is sent whole. A node with little memory lowers
  # it.
  fetch_bytes_max: 55MiB
  # The largest transaction.timeout.ms of a producer (Kafka's transaction.max.timeout.ms).
  transaction_timeout_ms_max: 900000
  # How long an idle transactional id is kept (Kafka's transactional.id.expiration.ms).
  transactional_id_expiration_ms: 604800000
  # How long a partition remembers an idle producer (Kafka's producer.id.expiration.ms). Below a producer's
  # delivery.timeout.ms, its retries may be stored twice.
  producer_id_expiration_ms: 86400000
  # The longest metadata of a committed offset (Kafka's offset.metadata.max.bytes).
  offset_metadata_bytes_max: 4096
  # Connections per shard. Further ones are closed at once. A node with little memory takes fewer.
  connections_max: 10000
  # A connection on which no byte moved for so long, in either direction, is closed.
  connection_idle_ms: 600000
  # Response bytes that may be queued for one slow client. At this limit its requests are no longer read. A node with
  # little memory lowers it.
  unsent_bytes_max: 16MiB

# The admin port, which speaks HTTP.
admin:
  # IP address and port for the admin page, the `highwater` commands, metrics and health checks. `none` closes it.
  addr: 127.0.0.1:9094
  # `login`: TLS (security.tls) and the password of a superuser. `open`: everybody may read. `auto`: on loopback,
  # open unless the node has ACLs, or SASL and a superuser; elsewhere, login if clients have TLS, SASL or ACLs,
  # and otherwise only /metrics, /cluster and /members.
  access: auto
  # With a login: a user who may read /metrics without being a superuser.
  metrics_user: none
  # Host names under which browsers may open the page, besides `localhost`, IP addresses and advertised names.
  hosts: []
  # Where the page shows messages, whatever the ACLs say: `loopback` (on this host), `anywhere` or `nowhere`.
  messages: loopback

# Copies of the topics of other clusters; see `highwater mirror`.
mirror:
  # The folder in which NAME.yaml says how to reach the source of the mirror NAME. All nodes need it.
  sources_dir: none
  # Memory for records on their way from the sources; at most an eighth of the node's.
  memory_bytes: 64MiB

# What the node prints about itself, on standard error.
log:
  # `human` or `json` (one object per line).
  format: human
  # error, warn, info, debug, trace or off; or per module, such as `info,highwater::kafka=debug`.
  # The variable RUST_LOG sets it too.
  level: info
