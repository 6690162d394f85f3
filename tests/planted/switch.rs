
/// Whether the planted bug `$name` is switched on, which it is if the environment variable `PLANTED` holds its name.
///
/// Each call site reads the variable once, so that the switch is cheap on hot paths. `tests/planted/run.sh` appends
/// this file to `shards/src/lib.rs` of its copy of the source.
#[macro_export]
macro_rules! planted {
    ($name:literal) => {{
        static IS_ON: ::std::sync::LazyLock<bool> =
            ::std::sync::LazyLock::new(|| ::std::env::var_os("PLANTED").is_some_and(|name| name == $name));
        *IS_ON
    }};
}
