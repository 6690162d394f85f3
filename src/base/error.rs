//! How the process ends: each kind of failure has its own exit status, and a message says what happened.

use std::fmt;
use std::process::ExitCode;

/// The exit status of `highwater`. Scripts may rely on the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ExitStatus {
    /// The command succeeded, or the node stopped cleanly.
    Ok = 0,
    /// The configuration is invalid, or the node refused the command.
    Refused = 1,
    /// The command line is invalid.
    Usage = 2,
    /// The host lacks something that the node needs, such as a port, a permission, io_uring or a core.
    Environment = 3,
    /// No node answers at the bootstrap or admin address.
    Unreachable = 4,
    /// The storage failed or is damaged, or the node ended on an internal error.
    Storage = 5,
    /// `highwater log inspect` or `log verify` found damage, a backup or the bucket is damaged, or records are set aside.
    Damaged = 6,
}

impl ExitStatus {
    /// Every exit status, in numeric order.
    pub const ALL: [Self; 7] = [
        Self::Ok,
        Self::Refused,
        Self::Usage,
        Self::Environment,
        Self::Unreachable,
        Self::Storage,
        Self::Damaged,
    ];

    /// Returns what the status means, in one line for `--help`.
    pub fn meaning(self) -> &'static str {
        match self {
            Self::Ok => "done; a node stopped cleanly",
            Self::Refused => "the configuration is wrong, or the node refused the command",
            Self::Usage => "the command line is wrong",
            Self::Environment => {
                "this host does not let the node start: a port, a right, io_uring, a core, the disk"
            }
            Self::Unreachable => "no node answers at the bootstrap or admin address",
            Self::Storage => "the storage failed or is damaged; the message says what is safe and what to do",
            Self::Damaged => {
                "a command found damage in the log, a backup or the bucket, or records are set aside"
            }
        }
    }

    /// Lists all exit statuses for `--help`.
    pub fn table() -> String {
        let lines = Self::ALL.map(|status| format!("  {}  {}\n", status as u8, status.meaning()));
        lines.concat()
    }
}

impl From<ExitStatus> for ExitCode {
    fn from(status: ExitStatus) -> Self {
        Self::from(status as u8)
    }
}

/// A failed command: its exit status and a message for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The status with which the process exits.
    pub status: ExitStatus,
    /// What went wrong, in words for the user.
    pub message: String,
}

impl Failure {
    /// Creates a failure that is displayed as `message` and has the exit status `status`.
    pub fn new(status: ExitStatus, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_count_up_from_zero_so_that_none_is_listed_twice() {
        let numbers: Vec<u8> = ExitStatus::ALL.iter().map(|status| *status as u8).collect();
        assert_eq!(numbers, (0..ExitStatus::ALL.len() as u8).collect::<Vec<_>>());
        assert_eq!(ExitStatus::table().lines().count(), ExitStatus::ALL.len());
    }
}
