//! Translates the listeners and the controller quorum.

use std::marker::PhantomData;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::properties::Property;
use super::translation::Translation;
use super::{NodeHints, Rules, logins};
use highwater_config::layers::Origin;
use highwater_config::listeners::{Listener, ListenersShape};
use highwater_config::shape::{HostPort, Keywords, OneOf, RawSetting, ValueShape, shorten};
use highwater_kafka::SecurityProtocol;
use highwater_metadata::listeners::DEFAULT_LISTENER;

const CLIENT_PORT: u16 = 9092;
const PEER_PORT: u16 = 9093;
const ADMIN_PORT: u16 = 9094;
const QUORUM_NAMES: [&str; 2] = ["controller.quorum.voters", "controller.quorum.bootstrap.servers"];
/// More items than any list of listeners or voters has. The rest of a longer list would not be valid either.
const ITEMS_MAX: usize = 64;

/// One item of `listeners` or `advertised.listeners`.
#[derive(Clone)]
struct Endpoint {
    name: String,
    /// `None` stands for every address of the host, or for its name.
    host: Option<String>,
    port: u16,
}

impl Endpoint {
    fn parse(text: &str) -> Option<Self> {
        let (name, address) = text.split_once("://")?;
        let (host, port) = match address.strip_prefix(':') {
            Some(port) => (None, port.parse().ok().filter(|port| *port != 0)?),
            None => HostPort::parse(address).map(|at| (Some(at.host), at.port))?,
        };
        Some(Self { name: name.to_ascii_uppercase(), host, port })
    }

    /// Returns the address to bind, or `None` for a host name, which a node does not resolve.
    fn addr(&self) -> Option<SocketAddr> {
        let ip = match self.host.as_deref() {
            None => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            Some("localhost") => Ipv4Addr::LOCALHOST.into(),
            Some(host) => host.parse().ok()?,
        };
        Some((ip, self.port).into())
    }

    fn addr_or_any(&self) -> SocketAddr {
        self.addr().unwrap_or((Ipv4Addr::UNSPECIFIED, self.port).into())
    }

    /// Like [`Self::addr_or_any`]. Without a host, Kafka takes the clients of both families.
    fn addr_in(&self, has_ipv6: bool) -> SocketAddr {
        match self.host {
            None if has_ipv6 => (Ipv6Addr::UNSPECIFIED, self.port).into(),
            _ => self.addr_or_any(),
        }
    }

    /// Returns the address to advertise. `own_host` takes the place of a missing host or a wildcard.
    fn advertised(&self, own_host: Option<&str>) -> Option<HostPort> {
        let is_wildcard = self.addr().is_some_and(|addr| addr.ip().is_unspecified());
        let host = if is_wildcard { own_host } else { self.host.as_deref() };
        Some(HostPort { host: host?.into(), port: self.port })
    }
}

fn endpoints(out: &mut Translation, source: Option<&Property>) -> Vec<Endpoint> {
    let Some(source) = source else { return Vec::new() };
    let mut all: Vec<Endpoint> = Vec::new();
    for item in source.items().take(ITEMS_MAX) {
        match Endpoint::parse(item) {
            Some(one) if all.iter().any(|other| other.name == one.name) => {
                out.refuse(source, &format!("names the listener `{}` twice", shorten(&one.name)));
            }
            Some(one) => all.push(one),
            None if item.ends_with(":0") => {
                out.refuse(source, "has port 0; choose a free port from 1 to 65535")
            }
            None => out.refuse_value(source, "a list such as PLAINTEXT://:9092,OUTSIDE://host:9095", item),
        }
    }
    all
}

/// Returns the listeners for clients. `sign` is a setting which shows that the broker is one of several.
pub(super) fn translate(out: &mut Translation, hints: NodeHints<'_>, sign: Option<&str>) -> Vec<Listener> {
    let (bound, told) = (out.take("listeners"), out.take("advertised.listeners"));
    let (mut listeners, advertised) = (endpoints(out, bound.as_ref()), endpoints(out, told.as_ref()));
    match &told {
        _ if bound.is_some() => {}
        // Apache's image binds what it advertises. Kafka itself and Bitnami's image have one listener by default.
        Some(told) if matches!(told.origin, Origin::Environment(_)) && !told.is_bitnamis() => {
            listeners.extend(advertised.iter().map(|it| Endpoint { host: None, ..it.clone() }));
        }
        Some(_) => listeners.push(Endpoint { name: DEFAULT_LISTENER.into(), host: None, port: CLIENT_PORT }),
        None => {}
    }
    let names = out.take("controller.listener.names");
    // Debezium's image has the roles in its own file.
    let is_of_quorum = |name: &str| out.rules == Rules::Second && QUORUM_NAMES.contains(&name);
    let has_roles = out.rest.iter().any(|it| it.name == "process.roles" || is_of_quorum(&it.name));
    let controller_names: Vec<String> = match &names {
        Some(names) => names.items().take(ITEMS_MAX).map(str::to_ascii_uppercase).collect(),
        None => Vec::from_iter(has_roles.then(|| "CONTROLLER".into())),
    };
    let is_controller = |it: &Endpoint| controller_names.contains(&it.name);
    if let Some(told) = &told {
        let is_missing = |it: &&Endpoint| listeners.iter().all(|own| own.name != it.name);
        for Endpoint { name, .. } in advertised.iter().filter(|it| !is_controller(it)).filter(is_missing) {
            out.refuse(told, &format!("names `{}`, which is not in `listeners`", shorten(name)));
        }
    }
    let map = out.take("listener.security.protocol.map");
    if let Some(map) = map.as_ref().filter(|map| out.rules == Rules::Second && maps_twice(map)) {
        out.refuse(map, "gives one listener two protocols");
    }
    let mut protocols = controller_names.iter().filter_map(|name| protocol_of(name, map.as_ref()));
    out.is_protected |= protocols.any(|protocol| protocol != SecurityProtocol::Plaintext);
    let with_advertised = |own: &Endpoint| {
        (own.clone(), advertised.iter().find(|it| it.name == own.name).unwrap_or(own).clone())
    };
    let (controllers, clients): (Vec<_>, Vec<_>) =
        listeners.iter().map(with_advertised).partition(|(own, _)| is_controller(own));
    out.ports.extend(clients.iter().map(|(own, _)| own.port));
    let mut translated = Vec::new();
    if let Some(source) = bound.as_ref().or(told.as_ref()) {
        translated =
            client_listeners(out, [source, told.as_ref().unwrap_or(source)], &clients, map.as_ref(), hints);
    } else {
        out.ports.push(CLIENT_PORT);
        out.ignored.extend(map.map(|map| (map, "there are no `listeners`".into())));
    }
    let hosts = Vec::from_iter(listeners.iter().chain(&advertised).filter_map(|it| it.host.as_deref()));
    quorum(out, controllers.into_iter().next(), &hosts, hints.is_member, sign);
    translated
}

fn maps_twice(map: &Property) -> bool {
    let mut pairs = map.items().take(ITEMS_MAX).filter_map(|pair| pair.split_once(':'));
    pairs.any(|(name, protocol)| protocol_of(name.trim(), Some(map)) != word(protocol))
}

/// Returns the protocol that `map` gives the listener `name`, or else the one that it is named after.
fn protocol_of(name: &str, map: Option<&Property>) -> Option<SecurityProtocol> {
    let mut pairs = map.into_iter().flat_map(Property::items).filter_map(|pair| pair.split_once(':'));
    let mapped = pairs.find(|(other, _)| other.trim().eq_ignore_ascii_case(name));
    word(mapped.map_or(name, |(_, protocol)| protocol))
}

fn word<T: Keywords>(text: &str) -> Option<T> {
    OneOf(PhantomData).read(&RawSetting::of_text(text))
}

/// Sets the keys for the listeners in `all`, each of which is given as bound and as advertised.
fn client_listeners(
    out: &mut Translation,
    [source, advertised_source]: [&Property; 2],
    all: &[(Endpoint, Endpoint)],
    map: Option<&Property>,
    hints: NodeHints<'_>,
) -> Vec<Listener> {
    let has_ipv6 = hints.has_dual_stack && out.rules == Rules::Second;
    let mut listeners = Vec::new();
    for (own, told) in all {
        let name = shorten(&own.name);
        let Some(protocol) = protocol_of(&own.name, map) else {
            let protocols = OneOf::<SecurityProtocol>(PhantomData).expected();
            out.refuse(
                source,
                &format!("has `{name}`, which `listener.security.protocol.map` must map to {protocols}"),
            );
            continue;
        };
        let mut listener = Listener::new(&own.name, own.addr_in(has_ipv6), protocol);
        listener.advertised = told
            .advertised(hints.own_host)
            .or_else(|| own.advertised(None).map(|at| HostPort { port: told.port, ..at }));
        if listener.advertised.is_none() && told.port != own.port {
            out.refuse(
                source,
                &format!("has `{name}`, which is advertised with another port, and so needs a host there"),
            );
        }
        let client_auth = logins::prefix(&listener) + "ssl.client.auth";
        if let Some(auth) = protocol.has_tls().then(|| out.take(&client_auth)).flatten() {
            listener.client_auth = word(&auth.value);
            if listener.client_auth.is_none() {
                out.refuse_value(&auth, "none, requested or required", &auth.value);
            }
        }
        if protocol.has_tls() && out.rules == Rules::Second {
            logins::own_files(out, &mut listener);
        }
        out.is_protected |= protocol != SecurityProtocol::Plaintext;
        listeners.push(listener);
    }
    let named = all.iter().find(|(own, _)| own.addr().is_none());
    let note = named.map(|(own, _)| binds_every_address(own));
    match &listeners[..] {
        // A node needs a listener, but the default one would bypass the brokers' logins. No client's has this name.
        [] => {
            let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, CLIENT_PORT));
            let local = vec![Listener::new("CONTROLLER", addr, SecurityProtocol::Plaintext)];
            let note = format!("no listener is for clients, so they connect only at {addr}, without a login");
            out.set_with_note("kafka.listeners", &ListenersShape.show(&local), source, Some(note));
        }
        [only] if only.name == DEFAULT_LISTENER && only.protocol == SecurityProtocol::Plaintext => {
            out.set_with_note("cluster.client_addr", &only.addr.to_string(), source, note);
            if let Some(advertised) = &only.advertised {
                out.set("cluster.client_addr_advertised", &advertised.to_string(), advertised_source);
            }
        }
        _ => out.set_with_note("kafka.listeners", &ListenersShape.show(&listeners), source, note),
    }
    listeners
}

fn binds_every_address(listener: &Endpoint) -> String {
    format!("listener {} binds every address, because host names are not resolved", shorten(&listener.name))
}

/// Makes the node a member of a cluster whose seeds are Kafka's controllers, unless it is its own only controller.
/// `hosts` are those of the node's listeners.
fn quorum(
    out: &mut Translation,
    listener: Option<(Endpoint, Endpoint)>,
    hosts: &[&str],
    is_member: bool,
    sign: Option<&str>,
) {
    let Some(source) = out.take_first(&QUORUM_NAMES) else { return roles_without_quorum(out) };
    let roles = out.take("process.roles");
    let has = |role| roles.as_ref().is_none_or(|roles| roles.items().any(|it| it.eq_ignore_ascii_case(role)));
    let (is_broker, is_controller) = (has("broker"), has("controller"));
    if let Some(roles) = roles.as_ref().filter(|_| !is_broker && !is_controller) {
        return out.refuse_value(roles, "broker, controller or both", &roles.value);
    }
    let voters: Vec<(&str, &str)> =
        source.items().take(ITEMS_MAX).map(|voter| voter.split_once('@').unwrap_or(("", voter))).collect();
    let own = voters.iter().find(|(id, _)| Some(*id) == out.value("cluster.node_id"));
    let advice = "for a cluster, set `cluster.mode: cluster` (HIGHWATER_CLUSTER_MODE)";
    if let [(_, at)] = voters[..]
        && is_broker
        && is_controller
        && !is_member
    {
        // In a dynamic quorum, every controller may name just the first one.
        let is_own_host = |host: &str| ["localhost", "127.0.0.1"].iter().chain(hosts).any(|it| *it == host);
        let is_own = own.is_some() || HostPort::parse(at).is_some_and(|at| is_own_host(&at.host));
        if let Some(sign) = sign.filter(|_| !is_own) {
            let why = format!(
                "names only {}, which may be another node, and {sign} shows that there are several. Each would be a \
                 cluster of its own: name all controllers, or, {advice} on each. If this is the only node, remove this \
                 setting",
                shorten(at)
            );
            return out.refuse_unless("cluster.mode", &source, &why);
        }
        let note = format!("the node runs alone, even if {} is another node; {advice} on each", shorten(at));
        return out.set_with_note("cluster.mode", "standalone", &source, (!is_own).then_some(note));
    }
    let note = (voters.len() == 1 && !is_controller && !is_member)
        .then(|| format!("if the only controller is a broker too, it runs alone; {advice} there"));
    out.set_with_note("cluster.mode", "cluster", &source, note);
    out.set("cluster.seeds", &Vec::from_iter(voters.iter().map(|(_, at)| *at)).join(","), &source);
    if let Some(roles) = roles.as_ref().filter(|_| is_broker != is_controller) {
        out.set("cluster.roles", if is_broker { "leader-eligible,replica-eligible" } else { "voter" }, roles);
    }
    let free_port = (PEER_PORT..u16::MAX)
        .find(|port| *port != ADMIN_PORT && !out.ports.contains(port))
        .unwrap_or(PEER_PORT);
    let voter = own.and_then(|(_, at)| HostPort::parse(at)).filter(|_| out.rules == Rules::Second);
    let unlisted = Endpoint { name: String::new(), host: None, port: voter.map_or(free_port, |at| at.port) };
    // A node that binds IPv6 may tell others such an address for gossip, which they must be able to reach.
    let has_ipv6 = out.rules == Rules::Second && voters.iter().any(|(_, at)| at.starts_with('['));
    let addr = listener.as_ref().map_or(&unlisted, |(own, _)| own).addr_in(has_ipv6);
    out.ports.push(addr.port());
    let note = match &listener {
        None => Some(format!("other nodes connect to {addr}, which Kafka does not open")),
        Some((own, _)) => own.addr().is_none().then(|| binds_every_address(own)),
    };
    out.set_with_note("cluster.cluster_addr", &addr.to_string(), &source, note);
    let own = own.map(|(_, at)| at.to_string()).or_else(|| Some(listener?.1.advertised(None)?.to_string()));
    // A dynamic quorum has no ids, and a node founds the cluster only if it advertises one of the seeds.
    let is_own_seed = |seed: &&str| {
        is_controller
            && HostPort::parse(seed)
                .is_some_and(|at| at.port == addr.port() && hosts.contains(&at.host.as_str()))
    };
    let own_seed = voters.iter().map(|(_, at)| *at).find(is_own_seed).map(str::to_owned);
    if let Some(own) = own.or_else(|| initial_controller(out)).or(own_seed) {
        out.set("cluster.cluster_addr_advertised", &own, &source);
    }
}

fn roles_without_quorum(out: &mut Translation) {
    let Some(roles) = (out.rules == Rules::Second).then(|| out.take("process.roles")).flatten() else {
        return;
    };
    if ["broker", "controller"].iter().all(|role| roles.items().any(|it| it.eq_ignore_ascii_case(role))) {
        return out.ignored.push((roles, "no other controller is named, so the node runs alone".into()));
    }
    let why = "needs other nodes, and none is named; add `controller.quorum.voters`";
    out.refuse_unless("cluster.mode", &roles, why);
}

/// Takes this node's address from Bitnami's `KAFKA_INITIAL_CONTROLLERS`, whose items are `id@host:port:directory`.
fn initial_controller(out: &mut Translation) -> Option<String> {
    const NAME: &str = "initial.controllers";
    let prefix = format!("{}@", out.value("cluster.node_id")?);
    let all = out.rest.iter().rfind(|it| it.name == NAME)?;
    let item = all.items().find_map(|item| item.strip_prefix(prefix.as_str()))?;
    let address = HostPort::parse(item.rsplit_once(':')?.0)?;
    out.take(NAME);
    Some(address.to_string())
}
