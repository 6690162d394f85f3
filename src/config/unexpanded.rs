//! Finds values that their author expects a shell to expand. This module is pure.
//!
//! Nothing is expanded: a node that has its data in a folder named `~` must find it there again.

use super::shape::RawSetting;

/// Returns a warning for the value of the key `path`, or for each value below it. The value is not shown, because it
/// may be a secret.
pub(super) fn warnings(path: &str, raw: &RawSetting) -> Vec<String> {
    let texts = match raw {
        RawSetting::Section(entries) => {
            return entries.iter().flat_map(|(key, raw)| warnings(&format!("{path}.{key}"), raw)).collect();
        }
        RawSetting::Text(text) => std::slice::from_ref(text),
        RawSetting::List(items) => items,
        RawSetting::Empty | RawSetting::Nested(_) => &[],
    };
    let is_path = path.ends_with("_file") || path.ends_with("_dir");
    let what = |text: &String| match text.trim() {
        // In a rule, `${name}` is a group of the pattern.
        _ if path == "security.principal_mapping_rules" => None,
        text if is_path && text.starts_with('~') => Some("begins with `~`"),
        text if text.contains("${") || text.contains("$(") || (is_path && text.contains('$')) => {
            Some("names a variable")
        }
        _ => None,
    };
    let warning = |what| {
        format!(
            "`{path}` {what}, which is not expanded but used as it is written: write the value out, or set the key by \
             its HIGHWATER_ variable"
        )
    };
    texts.iter().find_map(what).map(warning).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use crate::{Sources, load};

    #[test]
    fn a_value_that_a_shell_would_expand_stays_and_gets_a_warning() {
        let loaded = |text: &str| {
            load(&Sources { file: Some(("f".into(), text.into())), ..Sources::default() }).unwrap()
        };
        for (text, start) in [
            ("storage: {data_dir: ~/data}", "`storage.data_dir` begins with `~`"),
            ("storage: {data_dir: $HOME/data}", "`storage.data_dir` names a variable"),
            (
                "security: {cluster_secret: '${SECRET_OF_THE_CLUSTER}'}",
                "`security.cluster_secret` names a variable",
            ),
            ("security: {superusers: [a, '$(ADMIN)']}", "`security.superusers` names a variable"),
            (
                "kafka: {listeners: {SSL: {addr: '127.0.0.1:1', cert_file: '${TLS}/c', key_file: k}}}",
                "`kafka.listeners.SSL.cert_file` names a variable",
            ),
        ] {
            let warnings = loaded(text).warnings;
            assert!(
                matches!(&warnings[..], [one] if one.starts_with(start) && !one.contains("OF_THE")),
                "{warnings:?}"
            );
        }
        assert_eq!(loaded("storage: {data_dir: ~/data}").config.storage.data_dir.to_str(), Some("~/data"));
        let plain = "storage: {data_dir: a~}\nsecurity: {principal_mapping_rules: 'RULE:(?<n>.*)/${n}/'}";
        assert_eq!(loaded(plain).warnings, [""; 0]);
    }
}
