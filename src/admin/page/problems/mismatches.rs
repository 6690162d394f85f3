//! Describes nodes whose files or programs differ from what the cluster uses.

use super::{ClusterProblem, Critical, DiagnosisInput, Notice, Warning};
use crate::runtime::mismatches::{Mismatch, MismatchKind, mismatches};

impl DiagnosisInput<'_> {
    pub(super) fn of_mismatches(&self) -> impl Iterator<Item = ClusterProblem> {
        mismatches(self.image).into_iter().map(|Mismatch { kind, title, detail, command, .. }| {
            let severity = match kind {
                MismatchKind::LeadsUnserved => Critical,
                MismatchKind::HoldsUnserved | MismatchKind::Differs | MismatchKind::NotAgreed => Warning,
                MismatchKind::Outranked | MismatchKind::Undeclared => Notice,
            };
            let problem = ClusterProblem::new(severity, title.replace('`', ""), detail.replace('`', ""));
            match command {
                Some(command) => problem.remedy("Let the files count again", command),
                None => problem
                    .remedy("See what a restart of each node would change", self.by_admin("config diff")),
            }
        })
    }
}
