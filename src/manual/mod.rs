//! Makes doc tests of the Rust in the manual, and holds its references against the code. Only tests compile this module.

#[cfg(test)]
pub(crate) mod generated;

#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../../README.md")]
struct Readme;

#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../../docs/embed.md")]
struct Embed;

#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../../docs/services.md")]
struct Services;
