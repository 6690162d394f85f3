//! The state and the result of a translation.

use super::Rules;
use super::properties::Property;
use highwater_config::Config;
use highwater_config::keys::{ConfigKey, KEYS};
use highwater_config::layers::{PROBLEMS_MAX, Problem};
use highwater_config::shape::{RawSetting, shorten};

/// One of our keys, with the value that a Kafka setting gives it.
pub struct TranslatedKey {
    /// The key, such as `storage.data_dir`.
    pub path: &'static str,
    /// The value, as `--set` takes it.
    pub value: String,
    /// The setting that it comes from.
    pub source: Property,
    /// How the effect differs from Kafka's.
    pub note: Option<String>,
}

/// What a broker's settings mean here. Each setting has led to a key, or is in `ignored`.
#[derive(Default)]
pub struct Translation {
    /// Our keys. No key occurs twice.
    pub keys: Vec<TranslatedKey>,
    /// The settings without effect, each with the reason.
    pub ignored: Vec<(Property, String)>,
    /// Whether some listener has TLS or SASL, that of the controller included, or ACLs are on.
    pub is_protected: bool,
    /// The ports of the listeners for clients and for other nodes.
    pub ports: Vec<u16>,
    /// The settings that no step has taken yet.
    pub(super) rest: Vec<Property>,
    pub(super) problems: Vec<Problem>,
    pub(super) rules: Rules,
    /// The keys that the user has set.
    pub(super) own_keys: Vec<&'static str>,
}

impl Translation {
    /// Returns the value of one of our keys.
    pub fn value(&self, path: &str) -> Option<&str> {
        self.keys.iter().find(|key| key.path == path).map(|key| &*key.value)
    }

    /// Takes back the keys in `paths`, and counts their settings as ignored.
    pub fn withdraw(&mut self, paths: &[&str], why: &str) {
        for TranslatedKey { source, .. } in self.keys.extract_if(.., |key| paths.contains(&key.path)) {
            if self.ignored.iter().all(|(other, _)| other.origin != source.origin) {
                self.ignored.push((source, why.into()));
            }
        }
    }

    /// Returns the setting `name` without taking it.
    pub(super) fn last(&self, name: &str) -> Option<&Property> {
        self.rest.iter().rfind(|property| property.name == name)
    }

    /// Takes the setting `name`. As in Java, the last of several wins.
    pub(super) fn take(&mut self, name: &str) -> Option<Property> {
        let mut all: Vec<Property> = self.rest.extract_if(.., |property| property.name == name).collect();
        let last = all.pop()?;
        let why = format!("it is set again ({})", last.origin);
        self.ignored.extend(all.into_iter().map(|earlier| (earlier, why.clone())));
        if last.value.is_empty() {
            self.ignored.push((last, "it has no value".into()));
            return None;
        }
        Some(last)
    }

    /// Takes the first of `names` that is set. It outranks the others, as it does in Kafka.
    pub(super) fn take_first(&mut self, names: &[&str]) -> Option<Property> {
        let mut all: Vec<_> = names.iter().filter_map(|name| self.take(name)).collect();
        let why = format!("{} outranks it", all.first()?.label());
        self.ignored.extend(all.drain(1..).map(|other| (other, why.clone())));
        all.pop()
    }

    /// Gives a key its value, or refuses the setting if the key does not take that value.
    pub(super) fn set(&mut self, path: &'static str, value: &str, source: &Property) {
        self.set_with_note(path, value, source, None);
    }

    pub(super) fn set_with_note(
        &mut self,
        path: &'static str,
        value: &str,
        source: &Property,
        note: Option<String>,
    ) {
        let (key, raw) = (key_of(path), RawSetting::of_text(value));
        if !(key.set)(&mut Config::default(), &raw) {
            let (expected, found) = ((key.expected)(), (key.found)(&raw));
            return self.refuse(source, &format!("sets `{path}`, which must be {expected}, found {found}"));
        }
        self.keys.retain(|earlier| earlier.path != path);
        self.keys.push(TranslatedKey { path, value: value.into(), source: source.clone(), note });
    }

    pub(super) fn refuse(&mut self, source: &Property, why: &str) {
        if self.problems.len() < PROBLEMS_MAX {
            let message = format!("`{}` {why}", source.name.replace(char::is_control, " "));
            self.problems.push(Problem { origin: source.origin.clone(), message });
        }
    }

    /// Refuses a setting, unless the user has set the key `path` in its place.
    pub(super) fn refuse_unless(&mut self, path: &str, source: &Property, why: &str) {
        match self.own_keys.contains(&path) {
            true => self.ignored.push((source.clone(), format!("outranked by `{path}`"))),
            false => self.refuse(source, why),
        }
    }

    pub(super) fn refuse_value(&mut self, source: &Property, expected: &str, found: &str) {
        self.refuse(source, &format!("must be {expected}, found `{}`", shorten(found)));
    }
}

pub(super) fn key_of(path: &str) -> &'static ConfigKey {
    KEYS.iter().find(|key| key.path == path).expect("the table has it")
}
