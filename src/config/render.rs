//! Renders two YAML documents:
//!
//! - The effective configuration shows each value and where it came from.
//! - The reference file documents every key.
//!
//! Both are generated from the table of all keys, so neither can miss a key. Passing either document to `load`
//! gives back the same values.

use std::fmt::Write as _;

use super::Config;
use super::keys::{KEYS, SECTIONS};
use super::layers::{LoadedConfig, env_name};

/// Column at which [`render_effective`] aligns its comments. A long value pushes its comment further right.
const COMMENT_COLUMN: usize = 44;

/// Renders every key with its value, and a comment that says where the value came from.
pub fn render_effective(loaded: &LoadedConfig) -> String {
    let mut out = String::new();
    let mut section = "";
    for (key, origin) in KEYS.iter().zip(&loaded.origins) {
        let parent = key.path.rsplit_once('.').map_or("", |(parent, _)| parent);
        let depth = key.path.matches('.').count();
        if parent != section {
            section = parent;
            let name = parent.rsplit('.').next().unwrap_or(parent);
            let _ = writeln!(out, "{}{name}:", "  ".repeat(depth - 1));
        }
        let line = format!("{}{}: {}", "  ".repeat(depth), key.name(), key.shown(&loaded.config));
        let _ = writeln!(out, "{line:<COMMENT_COLUMN$}  # {origin}");
    }
    out
}

/// Renders the reference file, which has every key with its documentation and its default.
pub fn render_reference() -> String {
    let defaults = Config::default();
    let mut out = format!(
        "# The configuration of a Highwater node: every key, at its default.\n\
         #\n\
         # A file needs only the keys it changes; an unknown key is an error. Later layers win: defaults, the profile,\n\
         # this file, environment variables, flags. Each key has a variable ({}) and a flag\n\
         # (--set cluster.node_id=2). Sizes take units (64MiB), durations too (10min).\n",
        env_name("cluster.node_id")
    );
    let mut section = None;
    for key in KEYS.iter() {
        let parent = key.path.rsplit_once('.').map(|(parent, _)| parent);
        let indent = "  ".repeat(key.path.matches('.').count());
        if parent != section {
            section = parent;
            let parent = parent.unwrap_or_default();
            let outer = "  ".repeat(parent.matches('.').count());
            let about = SECTIONS.iter().find(|(name, _)| *name == parent).map_or("", |(_, about)| about);
            let name = parent.rsplit('.').next().unwrap_or(parent);
            let _ = writeln!(out, "\n{outer}# {about}\n{outer}{name}:");
        } else if parent.is_none() {
            out.push('\n');
        }
        for line in key.doc {
            let _ = writeln!(out, "{indent}# {line}");
        }
        let _ = writeln!(out, "{indent}{}: {}", key.name(), (key.show)(&defaults));
    }
    out
}
