//! Reads a context: a YAML file that says how to reach a cluster. Commands and mirrors have them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use super::CONTEXT_KEYS;
use super::yaml::{self, YamlNode, YamlValue};

/// The context file's keys that hold paths. A relative path is resolved against the file's folder, and `~/`
/// is the home directory.
const PATHS: [&str; 5] = ["tls_ca", "tls_cert", "tls_key", "tls_pin", "password_file"];

/// Returns the values in the `text` of the file at `path`. Paths in it are relative to that file, or with `~/` to `home`.
pub fn parse(path: &Path, text: &str, home: Option<OsString>) -> Result<BTreeMap<String, OsString>, String> {
    parse_with(path, text, home, &[])
}

/// Like [`parse`], for a file that may have `more_keys`.
pub fn parse_with(
    path: &Path,
    text: &str,
    home: Option<OsString>,
    more_keys: &[&str],
) -> Result<BTreeMap<String, OsString>, String> {
    let (name, keys) = (path.display(), [&CONTEXT_KEYS, more_keys].concat());
    let root = yaml::parse(text).map_err(|error| format!("{name}, line {}: {error}", error.line))?;
    let expected =
        |line| format!("{name}, line {line}: expected one of the keys {}, and a value", keys.join(", "));
    let YamlValue::Section(entries) = root.value else { return Err(expected(root.line)) };
    let mut values = BTreeMap::new();
    for entry in entries {
        let value = text_of(&entry.value).filter(|_| keys.contains(&&*entry.key));
        let value = value.ok_or_else(|| expected(entry.line))?;
        let value = match value.strip_prefix("~/").zip(home.as_ref()) {
            _ if !PATHS.contains(&&*entry.key) => value.into(),
            Some((rest, home)) => Path::new(home).join(rest).into(),
            None => path.with_file_name(value).into(),
        };
        values.insert(entry.key, value);
    }
    Ok(values)
}

/// Formats a YAML value as a flag argument. List items are joined with commas.
fn text_of(node: &YamlNode) -> Option<String> {
    match &node.value {
        YamlValue::Text(text) => Some(text.clone()),
        YamlValue::List(items) => Some(items.iter().map(text_of).collect::<Option<Vec<_>>>()?.join(",")),
        YamlValue::Empty | YamlValue::Section(_) => None,
    }
}
