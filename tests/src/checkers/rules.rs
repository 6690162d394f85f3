//! Which checker guards which rule of `shards/README.md`. A violation names the rules that may be broken.

use super::{
    causes, committed, deletions, flushed, histories, maximal_isr, survivors, tables, transactions,
    truncation,
};

const GUARDS: [(&str, &[u32]); 15] = [
    (causes::JOINED, &[36]),
    (causes::ALL_CRASHED, &[34, 35, 47, 48, 49, 51, 64, 69]),
    (causes::EPOCHS, &[33, 37, 50, 61, 63, 67]),
    (committed::NAME, &[38, 42, 74]),
    (committed::AGREEMENT, &[42, 62]),
    (maximal_isr::NAME, &[45, 46, 47, 48, 52, 53, 76, 77]),
    (truncation::NAME, &[43, 50, 56]),
    (tables::NAME, &[39, 40, 57, 58]),
    (transactions::NAME, &[38, 41, 70]),
    (deletions::NAME, &[42, 44]),
    (survivors::NAME, &[56, 58, 59, 60]),
    (flushed::NAME, &[68]),
    (histories::NAME, &[54, 55]),
    ("equal copy", &[71, 72, 73]),
    ("committed", &[65, 66]),
];

/// Returns the end of a violation's message.
pub(super) fn guarded_by(checker: &str) -> String {
    let Some((_, rules)) = GUARDS.iter().find(|(name, _)| *name == checker) else { return String::new() };
    format!(" (see {})", Vec::from_iter(rules.iter().map(|rule| format!("R{rule}"))).join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This refuses new records, and decides nothing about those that are stored.
    const UNGUARDED: [u32; 1] = [75];

    #[test]
    fn each_rule_beyond_kafkas_has_a_checker() {
        let readme = include_str!("../../../shards/README.md");
        let rules =
            readme.lines().filter_map(|line| line.strip_prefix("| R")?.split(' ').next()?.parse().ok());
        let own = Vec::from_iter(rules.filter(|rule: &u32| *rule > 32 && !UNGUARDED.contains(rule)));
        assert!(own.len() > 40, "the rules are not found");
        for rule in own {
            assert!(GUARDS.iter().any(|(_, rules)| rules.contains(&rule)), "no checker guards R{rule}");
        }
    }
}
