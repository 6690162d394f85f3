//! What stands in a survey of the cluster for a node that gave no report.

use serde::{Deserialize, Serialize};

/// Why a node gave no report.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(hidden)]
pub enum NoReportReason {
    /// It is fenced.
    Down,
    NoAnswer,
    NotReady,
    /// It refuses the query: its release is older, or it was built without the admin port.
    TooOld,
}
