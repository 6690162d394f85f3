//! Translates the settings of TLS and SASL that Kafka lets each listener have for itself.

use std::path::PathBuf;

use super::properties::Property;
use super::translation::Translation;
use super::values::{LOGIN_KEYS, OAUTH_KEYS, Row, convert};
use highwater_config::listeners::Listener;
use highwater_kafka::SecurityProtocol;

pub(super) fn prefix(listener: &Listener) -> String {
    format!("listener.name.{}.", listener.name.to_ascii_lowercase())
}

/// Gives a listener with TLS its own stores, if they are PEM files. Others are left, and so are refused.
pub(super) fn own_files(out: &mut Translation, listener: &mut Listener) {
    let prefix = prefix(listener);
    let [keys, trusted] = ["keystore", "truststore"].map(|store| {
        let shared = ["type", "location"].map(|field| format!("ssl.{store}.{field}"));
        let own = shared.each_ref().map(|name| format!("{prefix}{name}"));
        own.iter().find_map(|name| out.last(name))?;
        let [kind, location] = [0, 1].map(|at| out.last(&own[at]).or_else(|| out.last(&shared[at])));
        let path = PathBuf::from(&location.filter(|it| !it.value.is_empty())?.value);
        if let Some(other) = kind.filter(|it| !it.value.eq_ignore_ascii_case("PEM")).cloned() {
            // A location of the listener's own is refused in its place.
            if out.last(&own[1]).is_none() && other.name == own[0] {
                out.refuse_unless("kafka.listeners", &other, "must be PEM, since Java's stores are not read");
            }
            return None;
        }
        kind?;
        own.iter().for_each(|name| drop(out.take(name)));
        Some(path)
    });
    listener.files.cert_file.clone_from(&keys);
    listener.files.key_file = keys;
    listener.files.client_ca_file = trusted;
}

/// Sets the keys for logins, which all `listeners` share here.
pub(super) fn translate(out: &mut Translation, listeners: &[Listener]) {
    let with =
        |has: fn(SecurityProtocol) -> bool| Vec::from_iter(listeners.iter().filter(|it| has(it.protocol)));
    let (with_sasl, with_names) = (with(|it| it.has_sasl()), with(|it| it == SecurityProtocol::Ssl));
    for row @ (_, names, _) in LOGIN_KEYS {
        share(out, row, "", if names[0].starts_with("ssl.") { &with_names } else { &with_sasl });
    }
    let mechanisms = out.last("sasl.enabled.mechanisms").filter(|_| !with_sasl.is_empty()).cloned();
    let offers = |name| mechanisms.as_ref().filter(|all| all.items().any(|it| it.eq_ignore_ascii_case(name)));
    convert(out, LOGIN_KEYS);
    if let Some(source) = offers("PLAIN").filter(|_| with_sasl.iter().any(|it| !it.protocol.has_tls())) {
        let note = "as in Kafka, whoever can read the network's traffic reads the passwords";
        out.set_with_note("security.sasl.plain_without_tls", "true", source, Some(note.into()));
    }
    if offers("OAUTHBEARER").is_some() {
        OAUTH_KEYS.iter().for_each(|row| share(out, row, "oauthbearer.", &with_sasl));
        convert(out, OAUTH_KEYS);
    } else {
        let is_of_tokens =
            |it: &mut Property| OAUTH_KEYS.iter().any(|(_, names, _)| it.name.ends_with(names[0]));
        let unused = out.rest.extract_if(.., is_of_tokens);
        out.ignored.extend(unused.map(|it| (it, "no listener offers OAUTHBEARER".into())));
    }
}

/// Makes the value that all `listeners` have for a setting the broker's, or refuses the setting if they differ.
fn share(out: &mut Translation, &(path, names, _): &Row, mechanism: &str, listeners: &[&Listener]) {
    let name = names[0];
    let own_names =
        |it: &Listener| [mechanism, ""].map(|mechanism| format!("{}{mechanism}{name}", prefix(it)));
    let effective = |it: &&Listener| {
        own_names(it).iter().find_map(|own| out.last(own)).or_else(|| out.last(name)).cloned()
    };
    let all = Vec::from_iter(listeners.iter().map(effective));
    if let Some(empty) = all.iter().flatten().find(|it| it.value.is_empty()) {
        out.refuse_unless(path, empty, "has no value; give it one, or remove it");
    }
    let Some(own) = all.iter().flatten().find(|it| it.name != name) else { return };
    listeners.iter().flat_map(|it| own_names(it)).for_each(|own| drop(out.take(&own)));
    if all.iter().any(|other| other.as_ref().is_none_or(|other| other.value != own.value)) {
        let why =
            format!("differs between the listeners, which share `{path}` here; give them the same value");
        return out.refuse_unless(path, own, &why);
    }
    out.rest.push(Property { name: name.into(), ..own.clone() });
}
