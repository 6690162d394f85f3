//! Checks the `cluster` and `security` sections of the configuration for contradictory settings.

use std::net::{IpAddr, SocketAddr};

use super::{Config, Mode, Routing, SECRET_BYTES_MIN, SHARDS_MAX, overlap_ip};

/// Minimum number of Raft heartbeat intervals per election timeout. With fewer, a single late heartbeat could
/// trigger an election and depose the leader.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 3;

/// The paths of keys that contradict each other, and a message that says how to fix the conflict.
type Contradiction = (&'static [&'static str], String);
pub(super) type Contradictions = Vec<Contradiction>;

/// The keys that contradict each other if a node of a cluster has no secret.
pub(super) const NO_SECRET: &[&str] =
    &["cluster.mode", "security.cluster_secret", "security.cluster_secret_file"];

impl Config {
    /// Checks the `cluster` and `security` sections for keys that contradict each other. Adds each contradiction
    /// to `out`, with the names of the keys and what to do.
    pub(super) fn cluster_conflicts(&self, out: &mut Contradictions) {
        let (cluster, raft) = (&self.cluster, &self.cluster.raft);
        if raft.heartbeat_interval * HEARTBEATS_PER_ELECTION_MIN > raft.election_timeout {
            out.push((
                &["cluster.raft.election_timeout_ms", "cluster.raft.heartbeat_interval_ms"],
                format!(
                    "`cluster.raft.election_timeout_ms` must be at least {HEARTBEATS_PER_ELECTION_MIN} times \
                     `cluster.raft.heartbeat_interval_ms`, or one late heartbeat would depose a leader"
                ),
            ));
        }
        if cluster.groups.session_timeout_min > cluster.client_limits.session_timeout_max {
            out.push((
                &["cluster.groups.session_timeout_min_ms", "cluster.groups.session_timeout_max_ms"],
                "`cluster.groups.session_timeout_min_ms` must not exceed `cluster.groups.session_timeout_max_ms`, or no \
                 member could join a group"
                    .into(),
            ));
        }
        if cluster.swim.ping_timeout >= cluster.swim.ping_interval {
            out.push((
                &["cluster.swim.ping_timeout_ms", "cluster.swim.ping_interval_ms"],
                "`cluster.swim.ping_timeout_ms` must be less than `cluster.swim.ping_interval_ms`: the rest \
                 of the interval is for indirect probes through other nodes"
                    .into(),
            ));
        }
        if let Some(addr) = cluster.swim.addr_advertised.filter(|addr| !can_be_told(addr.ip())) {
            out.push((
                &["cluster.swim.addr_advertised"],
                format!(
                    "`cluster.swim.addr_advertised: {addr}` means nothing on other hosts: give the address at which they \
                     reach this node"
                ),
            ));
        }
        if self.security.cluster_secret.is_some() && self.security.cluster_secret_file.is_some() {
            out.push((
                &["security.cluster_secret", "security.cluster_secret_file"],
                "`security.cluster_secret` and `security.cluster_secret_file` are two ways to say the same: keep one \
                 of them"
                    .into(),
            ));
        }
        match cluster.mode {
            Mode::Standalone if !cluster.seeds.is_empty() => out.push((
                &["cluster.seeds", "cluster.mode"],
                "a standalone node asks no seeds: set `cluster.mode: cluster`, or leave `cluster.seeds` out"
                    .into(),
            )),
            Mode::Standalone => {}
            Mode::Cluster => self.contradictions_among_nodes(out),
        }
    }

    fn contradictions_among_nodes(&self, out: &mut Contradictions) {
        let (cluster, peers) = (&self.cluster, self.cluster.cluster_addr);
        if self.security.cluster_secret.is_none() && self.security.cluster_secret_file.is_none() {
            out.push((
                NO_SECRET,
                format!(
                    "`cluster.mode: cluster` needs a secret that all nodes share, {SECRET_BYTES_MIN} bytes or more: set \
                     `security.cluster_secret_file: PATH` (make one with `head -c 32 /dev/urandom | base64 > PATH`)"
                ),
            ));
        }
        if cluster.seeds.is_empty() {
            out.push((
                &["cluster.mode", "cluster.seeds"],
                format!(
                    "`cluster.mode: cluster` needs the addresses of the first nodes, the same list on all nodes: \
                     `cluster.seeds: [{}, ...]`",
                    cluster.cluster_advertised()
                ),
            ));
        }
        if !cluster.roles.voter && cluster.seeds.contains(&cluster.cluster_advertised()) {
            out.push((
                &["cluster.roles", "cluster.seeds"],
                format!(
                    "the seeds found the cluster and vote: give this node the role `voter`, or take {} from the seeds \
                     of all nodes",
                    cluster.cluster_advertised()
                ),
            ));
        }
        if peers.ip().is_unspecified() && cluster.cluster_addr_advertised.is_none() {
            out.push((
                &["cluster.cluster_addr", "cluster.cluster_addr_advertised"],
                format!(
                    "`cluster.cluster_addr: {peers}` listens on every address of this host, so say which one other nodes \
                     should connect to: `cluster.cluster_addr_advertised: HOST:{}`",
                    peers.port()
                ),
            ));
        }
        let gossip_advertised = cluster.swim_advertised();
        // A wildcard without an advertised address was reported above.
        let is_reported = peers.ip().is_unspecified() && cluster.cluster_addr_advertised.is_none();
        if !is_reported
            && cluster.swim.addr_advertised.is_none()
            && gossip_advertised.host.parse::<IpAddr>().is_ok_and(|ip| !can_be_told(ip))
        {
            out.push((
                &["cluster.cluster_addr_advertised", "cluster.cluster_addr"],
                format!(
                    "{} means nothing on other hosts: set `cluster.cluster_addr_advertised: HOST:PORT` to where they reach \
                     this node",
                    cluster.cluster_advertised()
                ),
            ));
        }
        let elsewhere = cluster.seeds.iter().find(|seed| !is_loopback(&seed.host));
        if let Some(seed) =
            elsewhere.filter(|_| peers.ip().is_loopback() && cluster.cluster_addr_advertised.is_none())
        {
            out.push((
                &["cluster.cluster_addr", "cluster.seeds"],
                format!(
                    "`cluster.cluster_addr: {peers}` is reached from this host alone, but the seed {seed} is elsewhere: \
                     set it to an address that the other nodes reach, or to 0.0.0.0:{0} together with \
                     `cluster.cluster_addr_advertised: HOST:{0}`",
                    peers.port()
                ),
            ));
        }
        out.extend(port_conflict(
            &["cluster.cluster_addr", "cluster.client_addr"],
            peers,
            cluster.client_addr,
        ));
        if let Some(admin) = self.admin.addr {
            out.extend(port_conflict(&["cluster.cluster_addr", "admin.addr"], peers, admin));
        }
        out.extend(self.core_port_conflict(&["kafka.core_port_first", "cluster.cluster_addr"], peers));
    }

    /// Reports a contradiction if the port of `addr` is in the range of per-shard Kafka ports. That range is in
    /// use only with the setting `routing: core`.
    ///
    /// `keys` holds the setting names for the message: `[start of the range, addr]`.
    pub(super) fn core_port_conflict(
        &self,
        keys: &'static [&str; 2],
        addr: SocketAddr,
    ) -> Option<Contradiction> {
        let ([of_first, of_addr], first) = (keys, self.kafka.core_port_first);
        let is_taken = (first..first + SHARDS_MAX).contains(&u32::from(addr.port()));
        let why =
            format!("the {SHARDS_MAX} ports from `{of_first}: {first}` contain that of `{of_addr}` ({addr})");
        (self.kafka.routing == Routing::Core && is_taken).then_some((keys, why))
    }
}

/// Returns a configuration error if the addresses `a` and `b` would bind the same port. `keys` names the
/// configuration keys that set `a` and `b`.
pub(super) fn port_conflict(keys: &'static [&str; 2], a: SocketAddr, b: SocketAddr) -> Option<Contradiction> {
    let why = format!("`{}` and `{}` both take port {}", keys[0], keys[1], a.port());
    (overlap_ip(a.ip(), b.ip()) && a.port() == b.port()).then_some((keys, why))
}

/// Whether this address can be advertised to other hosts. A wildcard address cannot. Neither can a link-local IPv6
/// address: it needs an interface name, which differs between hosts.
pub fn can_be_told(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::{Config, Mode, Roles, Sources, load, render_effective, render_reference};

    const SECRET: &str = "0123456789abcdef0123";

    fn try_load(text: &str) -> Result<crate::LoadedConfig, String> {
        let file = Some(("highwater.yaml".to_owned(), text.to_owned()));
        load(&Sources { file, ..Sources::default() }).map_err(|problems| problems.to_string())
    }

    fn node(cluster: &str, rest: &str) -> String {
        format!(
            "cluster:\n  mode: cluster\n  seeds: [localhost:9093]\n{cluster}security:\n  cluster_secret: {SECRET}\n{rest}"
        )
    }

    #[test]
    fn a_node_of_a_cluster_needs_a_secret_and_seeds() {
        let why = try_load("cluster:\n  mode: cluster\n").unwrap_err();
        assert!(
            why.contains("line 2: `cluster.mode: cluster` needs a secret")
                && why.contains("seeds: [127.0.0.1:9093"),
            "{why}"
        );
        let loaded =
            try_load(&node("  roles: [replica-eligible]\n  cluster_addr: 127.0.0.1:7000\n", "")).unwrap();
        assert_eq!(loaded.config.cluster.mode, Mode::Cluster);
        assert_eq!(loaded.config.cluster.roles, Roles { voter: false, leader: false, replica: true });
        assert_eq!(loaded.config.cluster.cluster_advertised().to_string(), "127.0.0.1:7000");
        assert_eq!(loaded.config.security.secret().unwrap().unwrap().bytes(), SECRET.as_bytes());
    }

    #[test]
    fn cluster_keys_that_contradict_each_other_are_refused_with_what_to_do() {
        for (cluster, rest, want) in [
            ("  cluster_addr: 127.0.0.1:9092\n", "", "both take port 9092"),
            (
                "  cluster_addr: 127.0.0.1:9094\n",
                "",
                "`cluster.cluster_addr` and `admin.addr` both take port 9094",
            ),
            ("  raft: {heartbeat_interval_ms: 101}\n", "", "must be at least 3 times"),
            (
                "  raft: {election_timeout_ms: 200}\n",
                "",
                "line 4: `cluster.raft.election_timeout_ms` must be",
            ),
            (
                "",
                "kafka: {routing: core, core_port_first: 9093}\nadmin: {addr: none}\n",
                "that of `cluster.cluster_addr`",
            ),
            ("", "  cluster_secret_file: /x\n", "keep one of them"),
            (
                "  swim: {ping_timeout_ms: 100}\n",
                "",
                "line 4: `cluster.swim.ping_timeout_ms` must be less than",
            ),
            ("  swim: {addr_advertised: '0.0.0.0:1'}\n", "", "means nothing on other hosts"),
            ("  swim: {addr_advertised: '[fe80::1]:1'}\n", "", "means nothing on other hosts"),
            ("  cluster_addr_advertised: 0.0.0.0:9093\n", "", "0.0.0.0:9093 means nothing on other hosts"),
            ("  cluster_addr: '[fe80::1]:9093'\n", "", "[fe80::1]:9093 means nothing on other hosts"),
            (
                "  roles: [replica-eligible]\n  cluster_addr_advertised: localhost:9093\n",
                "",
                "the seeds found the cluster",
            ),
        ] {
            let why = try_load(&node(cluster, rest)).unwrap_err();
            assert!(why.starts_with("highwater.yaml, line ") && why.contains(want), "{why}");
        }
        let why = try_load(&node("", "").replace("localhost:", "n2.example:")).unwrap_err();
        assert!(why.contains("reached from this host alone, but the seed n2.example:9093"), "{why}");
        let why = try_load("cluster:\n  seeds: [a:1]\n").unwrap_err();
        assert!(why.contains("line 2: a standalone node asks no seeds"), "{why}");
        try_load(&node("  raft: {heartbeat_interval_ms: 100, voters: 3}\n", "")).unwrap();
    }

    #[test]
    fn gossip_takes_the_place_of_the_tcp_port_unless_it_is_given_one() {
        let swim = |cluster: &str| {
            let cluster = try_load(&node(cluster, "")).unwrap().config.cluster;
            let of_seed = cluster.swim_of(&cluster.seeds[0]).to_string();
            (cluster.swim_addr().to_string(), cluster.swim_advertised().to_string(), of_seed)
        };
        let of = |bound: &str, gossip_advertised: &str, seed: &str| {
            (bound.to_owned(), gossip_advertised.to_owned(), seed.to_owned())
        };
        assert_eq!(swim(""), of("127.0.0.1:9093", "127.0.0.1:9093", "localhost:9093"));
        let behind = "  cluster_addr: 0.0.0.0:9093\n  cluster_addr_advertised: n1.example:7000\n";
        assert_eq!(swim(behind), of("0.0.0.0:9093", "n1.example:7000", "localhost:9093"));
        let apart = format!("{behind}  swim: {{port: 7001}}\n");
        assert_eq!(swim(&apart), of("0.0.0.0:7001", "n1.example:7001", "localhost:7001"));
        let gossip_advertised = "  swim: {addr_advertised: 10.0.0.9:7002}\n";
        assert_eq!(swim(gossip_advertised), of("127.0.0.1:9093", "10.0.0.9:7002", "localhost:9093"));
    }

    #[test]
    fn seeds_are_hosts_with_ports_each_once() {
        let seeds = |text: &str| try_load(&node("", "").replace("[localhost:9093]", text));
        let many: Vec<String> = (0..10).map(|n| format!("localhost:{}", 9000 + n)).collect();
        for bad in [
            "[localhost]",
            "[localhost:1, localhost:1]",
            "[localhost:1, LOCALHOST:1]",
            "[a:0]",
            "x",
            &format!("[{}]", many.join(", ")),
        ] {
            let why = seeds(bad).unwrap_err();
            assert!(
                why.contains("line 3: `cluster.seeds` must be a list of up to 9 different hosts"),
                "{bad}: {why}"
            );
        }
        let loaded = seeds("localhost:2,[::1]:3").unwrap();
        let shown: Vec<String> = loaded.config.cluster.seeds.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["localhost:2", "[::1]:3"]);
        let again = render_effective(&loaded).replace("(hidden)", SECRET);
        assert_eq!(try_load(&again).unwrap().config, loaded.config);
    }

    #[test]
    fn roles_are_named_once_each() {
        let roles =
            |text: &str| try_load(&format!("cluster: {{roles: {text}}}\n")).map(|l| l.config.cluster.roles);
        assert_eq!(roles("[voter, leader-eligible, replica-eligible]"), Ok(Roles::ALL));
        assert_eq!(roles("[voter]"), Ok(Roles { voter: true, leader: false, replica: false }));
        for bad in ["[]", "[boss]", "[voter, voter]", "[leader-eligible]"] {
            assert!(roles(bad).unwrap_err().contains("`cluster.roles` must be"), "{bad}");
        }
    }

    #[test]
    fn the_secret_is_not_repeated_anywhere() {
        const WRONG: &str = "tooshort-XYZ";
        let flag = |path: &str, value: &str| crate::Setting {
            path: path.into(),
            value: value.into(),
            flag: format!("--set {path}={value}"),
        };
        let with = |flags| load(&Sources { flags, ..Sources::default() });
        for path in ["security.cluster_secret", "security.cluster_secrt", "cluster_secret"] {
            let why = with(vec![flag(path, WRONG)]).unwrap_err().to_string();
            assert!(!why.contains(WRONG) && why.contains(path), "{why}");
        }
        let file = format!("security: {{cluster_secret: {WRONG}}}\n");
        let why = try_load(&file).unwrap_err();
        assert!(
            !why.contains(WRONG)
                && why.contains("`security.cluster_secret` must be `none` or a text of 16 to 1024 bytes"),
            "{why}"
        );
        let loaded = with(vec![flag("security.cluster_secret", SECRET)]).unwrap();
        let shown = format!("{}{:?}{loaded:?}", render_effective(&loaded), loaded.config);
        assert!(!shown.contains(SECRET), "{shown}");
        assert!(render_effective(&loaded).contains("cluster_secret: (hidden)"), "{shown}");
        assert!(render_reference().contains("cluster_secret: none"));
    }

    #[test]
    fn by_default_a_new_leader_stands_within_a_second_and_a_half() {
        // The old leader's lease ends after the longest timeout, and
        // the next leader may take as long again to stand for election.
        let raft = Config::default().cluster.raft;
        assert!(raft.election_timeout * 4 <= Duration::from_millis(1250));
    }
}
