//! Translates the settings of Kafkas with ZooKeeper, and finds the signs that a broker is one of several.

use super::properties::Property;
use super::translation::Translation;
use highwater_config::layers::Origin;
use highwater_config::shape::shorten;

pub(super) const ADDRESS_NAMES: [&str; 4] = ["host.name", "port", "advertised.host.name", "advertised.port"];

/// The numbers that are at most 1 where a broker is the only one.
const SIGNS_OF_SEVERAL: [&str; 7] = [
    "node.id",
    "broker.id",
    "default.replication.factor",
    "min.insync.replicas",
    "offsets.topic.replication.factor",
    "transaction.state.log.replication.factor",
    "transaction.state.log.min.isr",
];

/// Replaces the settings that came before `listeners` and `advertised.listeners` with these.
pub(super) fn addresses(out: &mut Translation) {
    let has = |name| out.last(name).is_some_and(|it| !it.value.is_empty() && it.origin != Origin::Default);
    let (has_listeners, has_advertised) = (has("listeners"), has("advertised.listeners"));
    // Debezium's image reads them in any version of Kafka.
    let is_kraft = out.last("process.roles").is_some_and(|it| !it.value.is_empty() && !it.is_debeziums());
    let [host, port, told_host, told_port] = ADDRESS_NAMES.map(|name| out.take(name));
    let bound = host.as_ref().or(port.as_ref());
    let told = told_host.as_ref().or(told_port.as_ref());
    let (mut used, mut lists) = ([false; 2], Vec::new());
    if let Some(source) = bound.or(told.filter(|_| !has_advertised)).filter(|_| !is_kraft && !has_listeners) {
        used[0] = true;
        lists.push(list("listeners", host.as_ref(), port.as_ref(), source));
    }
    if let Some(source) = told.filter(|_| !is_kraft && !has_advertised) {
        used[1] = true;
        let (host, port) = (told_host.as_ref().or(host.as_ref()), told_port.as_ref().or(port.as_ref()));
        lists.push(list("advertised.listeners", host, port, source));
    }
    if used[0] {
        out.rest.retain(|it| it.origin != Origin::Default);
    }
    out.rest.extend(lists);
    let why = "as in Kafka, it counts only without `process.roles` and without a list of such listeners";
    for (pair, is_used) in [[host, port], [told_host, told_port]].into_iter().zip(used) {
        out.ignored.extend(pair.into_iter().flatten().filter(|_| !is_used).map(|it| (it, why.into())));
    }
}

fn list(name: &str, host: Option<&Property>, port: Option<&Property>, source: &Property) -> Property {
    let (host, port) = (host.map_or("", |it| &it.value), port.map_or("9092", |it| &it.value));
    let is_bare_ipv6 = host.contains(':') && !host.starts_with('[');
    let host = if is_bare_ipv6 { format!("[{host}]") } else { host.into() };
    Property { name: name.into(), value: format!("PLAINTEXT://{host}:{port}"), ..source.clone() }
}

/// Returns a setting, with its value, which shows that the broker is one of several.
pub(super) fn sign_of_several(out: &Translation) -> Option<String> {
    let is_above_one = |it: &&Property| it.value.parse::<i64>().is_ok_and(|number| number > 1);
    let sign = SIGNS_OF_SEVERAL.iter().filter_map(|name| out.last(name)).find(is_above_one)?;
    Some(format!("{}={}", sign.label(), shorten(&sign.value)))
}

/// Refuses a broker with ZooKeeper that shows the `sign` of being one of several, and has no quorum to join.
pub(super) fn zookeeper(out: &mut Translation, sign: Option<&str>) {
    let Some(source) = out.take("zookeeper.connect") else { return };
    if out.value("cluster.mode").is_some() {
        return out.ignored.push((source, "there is no ZooKeeper; the controllers take its place".into()));
    }
    let advice = "for one cluster, add `controller.quorum.voters=1@HOST1:9099,2@HOST2:9099,3@HOST3:9099` \
                  (KAFKA_CONTROLLER_QUORUM_VOTERS) to every broker, with their ids, their hosts and a free port. \
                  Of those that have run alone, only one can keep its data directory";
    match sign {
        Some(sign) => out.refuse_unless(
            "cluster.mode",
            &source,
            &format!(
                "is set, and {sign} shows that this broker is one of several. There is no ZooKeeper here, so each \
                 would be a cluster of its own, with other records: {advice}. If it is the only broker, remove this \
                 setting"
            ),
        ),
        None => out.ignored.push((source, format!("there is no ZooKeeper, so the node runs alone; {advice}"))),
    }
}
