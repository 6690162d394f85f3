//! Writes the manual's list of keys from the table of keys.

use super::Config;
use super::keys::{KEYS, SECTIONS};
use super::reload::is_live;

#[test]
fn the_manual_lists_every_key() {
    let defaults = Config::default();
    let (mut text, mut section) = (String::new(), None);
    for key in KEYS.iter() {
        let parent = key.path.rsplit_once('.').map_or("", |(parent, _)| parent);
        if section.replace(parent) != Some(parent) {
            if let Some((name, about)) = SECTIONS.iter().find(|(name, _)| *name == parent) {
                text += &format!("\n## {name}\n\n{about}\n");
            }
            text += "\n| key | default | meaning | values |\n|---|---|---|---|\n";
        }
        let live = if is_live(key.path) { " It changes without a restart." } else { "" };
        let cells = [
            format!("`{}`", key.path),
            format!("`{}`", (key.show)(&defaults)),
            key.doc.join(" ") + live,
            (key.expected)(),
        ];
        text += &format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
    }
    highwater_base::manual::assert_up_to_date("docs/configuration.md", &text);
}
