//! The public API as a program uses it: stops, errors, wakers and async runtimes. `slow/` has the tests with several
//! nodes.

mod conveniences;
mod findings;
mod in_place;
mod outcomes;
mod reasons;
pub mod rig;
mod send;
mod stop;
