//! `highwater cluster balance`: shows what the controller's balancer does, and pauses it.

use std::io::Write;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::AdminArgs;
use crate::admin::report;
use crate::moves::noting_level;
use crate::output::{TextTable, list, printable, refused, show, size};
use highwater_base::error::Failure;
use highwater_control::balancing::BalancerStatus;

/// The arguments of `highwater cluster balance`.
#[derive(Debug, Args)]
pub struct BalanceArgs {
    /// Without this, the state and the plan are shown
    action: Option<BalanceAction>,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum BalanceAction {
    /// Cancel the balancer's moves, and begin none until `resume`
    Pause,
    /// End a pause
    Resume,
}

impl BalanceArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let (route, done) = match self.action {
            None => return self.show(out),
            Some(BalanceAction::Pause) => {
                ("/cluster/balance/pause", "balancing is paused until `highwater cluster balance resume`")
            }
            Some(BalanceAction::Resume) => ("/cluster/balance/resume", "balancing is not paused any more"),
        };
        noting_level(&self.admin, || self.admin.post::<Value>(route, &json!({})))?;
        report(out, &self.admin, done)
    }

    fn show(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let status = self.admin.get::<Option<BalancerStatus>>("/cluster/balance")?.ok_or_else(|| {
            refused("the node is standalone, or the controller is away or of an older release; see `highwater cluster status`")
        })?;
        let mut text = render(&status);
        for (title, moves) in [("PLANNED", &status.next), ("BEGUN LATELY", &status.latest)] {
            let mut table = TextTable::text(&[title, "FROM", "TO", "SIZE", "REASON"]);
            for it in moves {
                let name = printable(&format!("{}:{}", it.topic, it.partition));
                table.row([name, list(&it.from), list(&it.to), size(it.size_bytes), printable(&it.reason)]);
            }
            text.extend((!moves.is_empty()).then(|| table.render("")));
        }
        show(out, self.admin.json, &text, &json!(status))
    }
}

pub(super) fn render(status: &BalancerStatus) -> String {
    let notes = status.notes.iter().map(|note| format!("  {}\n", printable(note)));
    format!("{}\n{}", status.summary(), String::from_iter(notes))
}
