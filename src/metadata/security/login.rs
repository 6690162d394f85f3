//! Request and result types for the login steps that a shard delegates to other threads. These steps are too slow for a
//! shard, or need a clock or the network.

use std::fmt;
use std::time::Duration;

/// A login step that a client session delegates to the control core.
#[derive(Clone, PartialEq, Eq)]
pub enum LoginCheck {
    /// Waits until this node has applied all acknowledged changes to the cluster's users.
    CatchUp,
    /// Verifies a password against the user's SCRAM credentials.
    Password {
        /// The user's name.
        user: String,
        /// The password as the client sent it.
        password: String,
    },
    /// Verifies a JSON Web Token.
    Token(String),
}

impl fmt::Debug for LoginCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LoginCheck(hidden)")
    }
}

/// The result of a [`LoginCheck`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The reply to `LoginCheck::CatchUp`. The requesting shard now sees every credential change that was acknowledged
    /// before it asked.
    CaughtUp,
    /// The password or token is valid.
    Accepted {
        /// The authenticated user.
        user: String,
        /// The time until the token expires; `None` for a password.
        valid_for: Option<Duration>,
    },
    /// The password or token is not valid. The reason is sent to the client.
    Rejected(String),
    /// The node cannot decide at the moment, for the given reason. The client should try again.
    Unavailable(String),
}
