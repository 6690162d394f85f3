//! The macros with which the drivers log.
//!
//! Users filter the log by paths of the `highwater` crate, such as `highwater::raft=debug`, also in subscribers of their
//! own. So a line's target is the path under which that crate shows the module, and not the name of the crate beneath.

/// The released paths of the modules that do not log under their crate's name. The first match counts.
const PATHS: [(&str, &str); 9] = [
    ("admin", "highwater::runtime"),
    ("base::core_mask", "highwater::runtime::core_mask"),
    ("base", "highwater"),
    ("gossip_udp::swim", "highwater::runtime::swim"),
    ("gossip_udp", "highwater::runtime::swim"),
    ("handles", "highwater::api"),
    ("node::api", "highwater::api"),
    ("node", "highwater::runtime"),
    ("runtime::cluster::formation", "highwater::runtime::cluster"),
];

/// The path of a module in the `highwater` crate.
pub struct Target {
    bytes: [u8; 96],
    len: usize,
}

impl Target {
    /// Takes the result of `module_path!`.
    pub const fn of(module: &str) -> Self {
        let mut target = Self { bytes: [0; 96], len: 0 };
        let (_, mut rest) = module.split_at("highwater_".len());
        let (mut path, mut index) = ("highwater::", 0);
        while index < PATHS.len() {
            if let Some(inner) = strip_prefix(rest, PATHS[index].0) {
                (path, rest) = (PATHS[index].1, inner);
                break;
            }
            index += 1;
        }
        target.push(path);
        target.push(rest);
        target
    }

    const fn push(&mut self, text: &str) {
        let (_, free) = self.bytes.split_at_mut(self.len);
        free.split_at_mut(text.len()).0.copy_from_slice(text.as_bytes());
        self.len += text.len();
    }

    /// Returns the path.
    pub const fn as_str(&self) -> &str {
        match str::from_utf8(self.bytes.split_at(self.len).0) {
            Ok(path) => path,
            Err(_) => panic!("it is made of whole strings"),
        }
    }
}

/// `str::strip_prefix` is not `const`.
const fn strip_prefix<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    match text.split_at_checked(prefix.len()) {
        Some((head, rest)) if head.eq_ignore_ascii_case(prefix) => Some(rest),
        _ => None,
    }
}

/// Logs with the given macro of `tracing`, under the calling module's [`Target`].
#[macro_export]
macro_rules! log_with {
    ($level:ident, $($line:tt)*) => {{
        const TARGET: &$crate::log::Target = &$crate::log::Target::of(module_path!());
        ::tracing::$level!(target: TARGET.as_str(), $($line)*)
    }};
}

/// Works like `tracing::debug!`.
#[macro_export]
macro_rules! debug {
    ($($line:tt)*) => { $crate::log_with!(debug, $($line)*) };
}

/// Works like `tracing::info!`.
#[macro_export]
macro_rules! info {
    ($($line:tt)*) => { $crate::log_with!(info, $($line)*) };
}

/// Works like `tracing::warn!`.
#[macro_export]
macro_rules! warn {
    ($($line:tt)*) => { $crate::log_with!(warn, $($line)*) };
}

/// Works like `tracing::error!`.
#[macro_export]
macro_rules! error {
    ($($line:tt)*) => { $crate::log_with!(error, $($line)*) };
}

#[cfg(test)]
mod tests {
    use super::Target;

    #[test]
    fn a_target_is_the_path_in_the_highwater_crate() {
        for (module, path) in [
            ("highwater_raft", "highwater::raft"),
            ("highwater_raft::log::db", "highwater::raft::log::db"),
            ("highwater_node::boot", "highwater::runtime::boot"),
            ("highwater_admin::http::guard", "highwater::runtime::http::guard"),
            ("highwater_runtime::cluster::formation", "highwater::runtime::cluster"),
            ("highwater_node::api::running", "highwater::api::running"),
            ("highwater_handles::group::member", "highwater::api::group::member"),
            ("highwater_gossip_udp::swim", "highwater::runtime::swim"),
            ("highwater_gossip_udp::resolver", "highwater::runtime::swim::resolver"),
            ("highwater_base::core_mask", "highwater::runtime::core_mask"),
            ("highwater_base::descriptors", "highwater::descriptors"),
        ] {
            assert_eq!(Target::of(module).as_str(), path);
        }
    }
}
