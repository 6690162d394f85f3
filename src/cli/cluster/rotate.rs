//! `highwater cluster rotate-secret`: replaces the nodes' shared secret, by running each `rotation::Step` on all nodes.

use std::io::Write;
use std::path::PathBuf;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Args;

use super::members::secret_text;
use crate::AdminArgs;
use crate::admin::report;
use crate::output::{count, refused};
use crate::progress::step;
use crate::rotation::{RotationStep, SecretFingerprint, fingerprint};
use crate::supervisor_command::SupervisorCommand;
use highwater_base::entropy::entropy;
use highwater_base::error::Failure;

/// Maximum number of random secrets to try. Each secret determines a gossip key id, and nodes refuse a new secret whose
/// id collides with the old secret's. The chance of a collision is 1 in 256.
const SECRET_ATTEMPTS_MAX: usize = 4;

/// The arguments of `highwater cluster rotate-secret`.
#[derive(Debug, Args)]
pub struct RotateArgs {
    /// A file with the new secret [default: a random secret]
    #[arg(long)]
    file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

impl RotateArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let nodes = self.rotate().map_err(|failure| {
            Failure::new(
                failure.status,
                format!("{failure}\nThe cluster goes on working; fix that and run this again"),
            )
        })?;
        let done = format!(
            "rotated the secret of {}; it is in their `security.cluster_secret_file`",
            count(nodes, "node")
        );
        report(out, &self.admin, &done)
    }

    fn rotate(&self) -> Result<usize, Failure> {
        let given = self.file.as_deref().map(secret_text).transpose()?;
        // After an interrupted rotation both secrets are in use. One of them has to be free before it is replaced.
        let old = self.run_on_all_nodes(RotationStep::Check)?[0];
        self.run_on_all_nodes(RotationStep::Use(old))?;
        let new = match given {
            Some(secret) if fingerprint(secret.as_bytes()) == old => old,
            Some(secret) => self.offer(&secret)?,
            None => (1..SECRET_ATTEMPTS_MAX)
                .fold(self.offer_random(), |offered, _| offered.or_else(|_| self.offer_random()))?,
        };
        step("1 of 3: all nodes accept the new secret");
        self.run_on_all_nodes(RotationStep::Use(new))?;
        step("2 of 3: all nodes use the new secret");
        let nodes = self.run_on_all_nodes(RotationStep::Retire)?.len();
        step("3 of 3: all nodes refuse the old secret");
        Ok(nodes)
    }

    fn offer_random(&self) -> Result<SecretFingerprint, Failure> {
        self.offer(&BASE64_STANDARD.encode(entropy::<32>().map_err(|error| refused(error.to_string()))?))
    }

    fn offer(&self, secret: &str) -> Result<SecretFingerprint, Failure> {
        self.run_on_all_nodes(RotationStep::Accept(secret.into())).map(|_| fingerprint(secret.as_bytes()))
    }

    /// Runs `step` on every node. Returns the fingerprint of the secret that each node then uses; the list is never
    /// empty.
    fn run_on_all_nodes(&self, step: RotationStep) -> Result<Vec<SecretFingerprint>, Failure> {
        SupervisorCommand::Rotate(step).send_to_all(&self.admin)?.into_values().collect()
    }
}
