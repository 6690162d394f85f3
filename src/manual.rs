//! Makes doc tests of the Rust in the manual, and holds its references against the code. Only tests compile this module.

#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../README.md")]
struct ReadmeDoctests;

#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../docs/embed.md")]
struct EmbedDoctests;

#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../docs/tokio.md")]
struct TokioDoctests;

#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../docs/services.md")]
struct ServicesDoctests;

#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../docs/queues.md")]
struct QueuesDoctests;

#[cfg(all(doctest, feature = "cli"))]
#[doc = include_str!("../docs/protocols.md")]
struct ProtocolsPage;

#[cfg(test)]
#[test]
fn the_manual_lists_every_setting_of_groups() {
    let mut table = "| setting | default | values | meaning |\n|---|---|---|---|".to_owned();
    for setting in &crate::metadata::group_config::SETTINGS {
        table += &format!(
            "\n| `{}` | {} | {} | {} |",
            setting.name,
            setting.default,
            setting.values(),
            setting.doc
        );
    }
    highwater_base::manual::assert_up_to_date("docs/queues.md", &table);
}
