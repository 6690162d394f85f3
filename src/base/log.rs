//! The macros with which the drivers log.
//!
//! Users filter the log by paths of the `highwater` crate, such as `highwater::raft=debug`, also in subscribers of their
//! own. So a line's target is the path under which that crate shows the module, and not the name of the crate beneath.

/// The path of a module in the `highwater` crate.
pub struct Target {
    bytes: [u8; 96],
    len: usize,
}

impl Target {
    /// Takes the result of `module_path!`.
    pub const fn of(module: &str) -> Self {
        let mut target = Self { bytes: [0; 96], len: 0 };
        target.push("highwater");
        let (_, rest) = module.split_at("highwater_".len());
        if let Some(rest) = strip_prefix(rest, "node::runtime::admin::") {
            // Released versions have these modules directly in `runtime`.
            target.push("::runtime::");
            target.push(rest);
        } else if let (Some(rest), _) | (_, Some(rest)) =
            (strip_prefix(rest, "base"), strip_prefix(rest, "node"))
        {
            // The modules of these two crates stand at the top.
            target.push(rest);
        } else {
            target.push("::");
            target.push(rest);
        }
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
            ("highwater_node::runtime::boot", "highwater::runtime::boot"),
            ("highwater_node::runtime::admin::http::guard", "highwater::runtime::http::guard"),
            ("highwater_base::descriptors", "highwater::descriptors"),
        ] {
            assert_eq!(Target::of(module).as_str(), path);
        }
    }
}
