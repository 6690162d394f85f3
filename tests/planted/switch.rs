
/// Whether the deliberately injected bug `$name` is enabled. To enable a bug, set the environment variable `PLANTED` to
/// its name, or to several names that are separated by commas.
///
/// Each call site reads the variable only once, so the check is cheap on hot paths. `tests/planted/run.py` copies the
/// source tree, and appends this file to `shards/src/lib.rs` in the copy.
#[macro_export]
macro_rules! planted {
    ($name:literal) => {{
        static IS_ON: ::std::sync::LazyLock<bool> = ::std::sync::LazyLock::new(|| {
            ::std::env::var("PLANTED").is_ok_and(|names| names.split(',').any(|name| name == $name))
        });
        *IS_ON
    }};
}
