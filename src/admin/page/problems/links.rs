//! Describes links between nodes that are too long for the settings, or that carry no records.

use super::super::links::ClusterLinks;
use super::{ClusterProblem, Critical, Warning};

pub(in super::super) fn link_problems(links: &ClusterLinks) -> [Option<ClusterProblem>; 2] {
    let sentence = |words: &str| {
        let (first, rest) = words.split_at_checked(1).unwrap_or(("", words));
        format!("{}{}.", first.to_uppercase(), rest.replace('`', ""))
    };
    let silent = links.silent_streams().next().map(|detail| {
        ClusterProblem::new(Critical, "A replication stream carries nothing", sentence(&detail))
            .remedy("On both hosts, look up the MTU", "ip link")
    });
    let far = links
        .too_far()
        .map(|detail| ClusterProblem::new(Warning, "A round trip is too long", sentence(detail)));
    [silent, far]
}
