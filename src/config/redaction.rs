//! Hides the credentials in a text that is about to be shown, whichever key it was given for.

const HIDDEN: &str = "(hidden)";

/// Returns `text` without the user, the password and the query of a URL in it. A password may hold any character, so
/// in doubt more is hidden.
pub fn redact(text: &str) -> String {
    let Some(start) = text.find("://").map(|at| at + 3) else {
        let login = text.rsplit_once('@').and_then(|(login, host)| Some((login.split_once(':')?.0, host)));
        return login.map_or(text.into(), |(user, host)| format!("{user}:{HIDDEN}@{host}"));
    };
    let (scheme, rest) = text.split_at(start);
    match (rest.rfind('@'), rest.find(['?', '#', ';'])) {
        (None, None) => text.into(),
        (Some(at), None) => format!("{scheme}{HIDDEN}{}", &rest[at..]),
        (None, Some(query)) => format!("{scheme}{}{HIDDEN}", &rest[..=query]),
        (Some(_), Some(_)) => format!("{scheme}{HIDDEN}"),
    }
}

/// Returns the value of a key as it may be printed. `yaml` is that value in full.
pub(super) fn shown(yaml: String) -> String {
    let bare = yaml.trim_matches('\'');
    if bare.contains("://") && redact(bare) != bare { super::shape::quote(&redact(bare)) } else { yaml }
}

#[cfg(test)]
mod tests {
    use crate::keys::{KEYS, SECTIONS};
    use crate::reload::{differences, effective};
    use crate::{Config, Setting, Sources, layers};

    /// Returns all that is said of a value, whether it is accepted or refused.
    fn said(path: &str, value: &str) -> String {
        let flags =
            vec![Setting { path: path.into(), value: value.into(), flag: format!("--set {path}={value}") }];
        let text = path.rsplit('.').fold(format!("'{value}'"), |inner, name| format!("{{{name}: {inner}}}"));
        let all = [
            Sources { flags, ..Sources::default() },
            Sources { file: Some(("f".into(), text)), ..Sources::default() },
        ];
        let words = all.map(|sources| match layers::load(&sources) {
            Ok(loaded) => format!(
                "{:?}",
                (
                    Vec::from_iter(effective(&loaded)),
                    differences(&Config::default(), &loaded.config),
                    &loaded.warnings
                )
            ),
            Err(problems) => problems.to_string(),
        });
        words.concat()
    }

    #[test]
    fn no_key_shows_the_credentials_of_a_url() {
        let paths = KEYS.iter().map(|key| key.path).chain(SECTIONS.iter().map(|(name, _)| *name));
        for path in paths.chain(["storage.remote.uri"]) {
            for url in ["s3://me:hunter2@b/p", "https://h/?sig=hunter2", "https://me:a/?@hunter2@h"] {
                assert!(!said(path, url).contains("hunter2"), "{path}={url}");
            }
        }
    }

    #[test]
    fn a_secret_under_a_wrong_key_is_not_shown() {
        for path in [
            "storage.remote.url",
            "storage.remote.endpoint",
            "storage.remote.account",
            "admin.password",
            "security",
        ] {
            assert!(!said(path, "hunter2").contains("hunter2"), "{path}");
        }
        let mut config = Config::default();
        config.storage.remote.url = Some("s3://me:hunter2@b".into());
        assert!(!layers::check(&config).err().unwrap().to_string().contains("hunter2"));
    }
}
