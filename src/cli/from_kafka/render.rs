//! Prints a translation as a configuration file.

use std::fmt::Write as _;

use super::translation::{TranslatedKey, Translation};
use highwater_config::Config;
use highwater_config::keys::{ConfigKey, KEYS};
use highwater_config::layers::{Sources, load_on};
use highwater_config::listeners::ListenersShape;
use highwater_config::shape::{RawSetting, ValueShape as _};

/// Returns the keys as YAML. Comments name the ignored settings, and what a node needs besides. The values of ignored
/// settings are left out, because some are passwords.
pub fn render(translation: &Translation) -> String {
    let mut out = String::from(
        "# Translated from the settings of a Kafka broker. Check it with `highwater config check`.\n",
    );
    let mut open: Vec<&str> = Vec::new();
    for key in KEYS.iter() {
        let Some(translated) = translation.keys.iter().find(|it| it.path == key.path) else { continue };
        let mut sections: Vec<&str> = key.path.split('.').collect();
        sections.pop();
        let shared = open.iter().zip(&sections).take_while(|(a, b)| a == b).count();
        for (depth, section) in sections.iter().enumerate().skip(shared) {
            let _ = writeln!(out, "{}{section}:", "  ".repeat(depth));
        }
        out += &render_key(key, translated, &"  ".repeat(sections.len()));
        open = sections;
    }
    // The result may be meant for another host, so the name of this one must not matter.
    let sources = Sources { file: Some((String::new(), out.clone())), ..Sources::default() };
    if let Err(problems) = load_on(Some("host".into()), &sources) {
        out += "\n# A node does not start with this file yet:\n";
        problems.0.iter().for_each(|problem| out += &format!("# - {}\n", problem.message));
    }
    if !translation.ignored.is_empty() {
        out += "\n# These settings have no counterpart above:\n";
    }
    for (property, why) in &translation.ignored {
        let _ = writeln!(out, "# {}: {}", property.label(), why.replace(char::is_control, " "));
    }
    out
}

fn render_key(key: &ConfigKey, translated: &TranslatedKey, indent: &str) -> String {
    let TranslatedKey { path, value, source, note } = translated;
    let mut comment = source.label();
    comment.extend(note.iter().map(|note| format!(": {note}")));
    if *path == "storage.data_dir" {
        comment += "; it must be empty, because Kafka's files are not read";
    }
    let mut config = Config::default();
    (key.set)(&mut config, &RawSetting::of_text(value));
    let name = key.name();
    if *path == "kafka.listeners" {
        let lines = config.kafka.listeners.iter().map(|listener| {
            let section = ListenersShape.show(&vec![listener.clone()]);
            format!("{indent}  {}\n", &section[1..section.len() - 1])
        });
        return format!("{indent}{name}:  # {comment}\n{}", String::from_iter(lines));
    }
    // A duration is easier to read in the unit that the user chose.
    let has_unit = path.ends_with("_ms") && value.ends_with(['h', 'n']);
    let shown = if has_unit { value.clone() } else { (key.show)(&config) };
    format!("{indent}{name}: {shown}  # {comment}\n")
}
