//! Makes a configuration independent of the working directory, which the program may change while its node runs.

use super::Config;

impl Config {
    /// Returns the configuration with absolute paths. If the working directory is gone, they stay, and fail when opened.
    #[doc(hidden)]
    #[must_use]
    pub fn with_absolute_paths(mut self) -> Self {
        let Self { security, storage, mirror, kafka, .. } = &mut self;
        let optional = [
            &mut security.cluster_secret_file,
            &mut security.cluster_secret_next_file,
            &mut security.peer.ca_file,
            &mut security.peer.cert_file,
            &mut security.peer.key_file,
            &mut security.clients.first_user_file,
            &mut security.clients.oauth.jwks_file,
            &mut security.clients.oauth.ca_file,
            &mut storage.remote.credentials_file,
            &mut storage.remote.ca_file,
            &mut mirror.sources_dir,
        ];
        let of_listeners = kafka.listeners.iter_mut().map(|listener| &mut listener.files);
        let pem = of_listeners
            .chain([&mut security.tls.files])
            .flat_map(|files| [&mut files.cert_file, &mut files.key_file, &mut files.client_ca_file]);
        for path in optional.into_iter().chain(pem).flatten().chain([&mut storage.data_dir]) {
            if let Ok(absolute) = std::path::absolute(&path) {
                *path = absolute;
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::KEYS;
    use crate::shape::RawSetting;

    #[test]
    fn each_key_that_is_a_path_becomes_absolute() {
        let paths = Vec::from_iter(KEYS.iter().filter(|key| (key.expected)().ends_with("a path")));
        assert!(paths.len() > 10);
        for key in paths {
            let mut config = Config::default();
            assert!((key.set)(&mut config, &RawSetting::of_text("./name")));
            let shown = (key.show)(&config.with_absolute_paths());
            assert!(shown.trim_matches(['"', '\'']).starts_with('/'), "{}: {shown}", key.path);
        }
    }
}
