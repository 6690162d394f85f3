//! Names every public item, method, field and variant of each release. The test is that this compiles.
//!
//! `names.py` writes the included files. Each leaves out what an earlier one has, and what its release's `broken.txt` lists.

#![allow(warnings, clippy::all, clippy::disallowed_methods, clippy::disallowed_types, reason = "generated")]

mod raft;

/// Stands for an argument whose type a program cannot name.
fn any<T>() -> T {
    unreachable!("nothing here is called")
}

/// No release has a macro, so a program may import its own under the name of a module.
mod beside_a_macro {
    use highwater::error;
    use tracing::error;
}

mod release_4281d30 {
    use super::any;
    include!("4281d30/names.rs");
}

mod release_d425cae {
    use super::any;
    include!("d425cae/names.rs");
}

mod release_af744654 {
    use super::any;
    include!("af744654/names.rs");
}

mod release_dd2c0d76 {
    use super::any;
    include!("dd2c0d76/names.rs");
}

mod release_8d684e0f {
    use super::any;
    include!("8d684e0f/names.rs");
}

mod release_412f3175 {
    use super::any;
    include!("412f3175/names.rs");
}

mod release_f722126c {
    use super::any;
    include!("f722126c/names.rs");
}
