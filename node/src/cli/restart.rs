//! `coel restart`: stops the node on a data folder, and starts it in the background with new flags.
//!
//! Invariant: the node is stopped only after the flags have been checked.

use clap::Args;

use super::console::note;
use super::detach::{self, DetachArgs, Role};
use super::up::{self, Lifetime};
use super::{Failure, logs, stop};
use crate::config::{DataArgs, StartArgs, Startup};
use crate::mesh::membership::former_member::FormerMember;
use crate::runtime::{self, Origin, RunError};

/// `coel restart`.
#[derive(Debug, Args)]
pub(super) struct Restart {
    /// Accepted so that the flags of `coel up` can be reused. The node always runs in the background.
    #[arg(long = "detach", short = 'd', hide = true)]
    _detach: bool,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    node: StartArgs,
}

impl Restart {
    pub(super) fn run(self) -> Result<(), Failure> {
        let detached = DetachArgs { detach: true, verbose: false };
        let role = detached.take_role()?;
        let startup = self.node.resolve(&self.data.dir).map_err(Failure::usage)?;
        let data = &startup.config.data;
        up::block_on(async {
            if role == Role::Background {
                return up::with_node(&startup, Origin::Existing, Lifetime::UntilStopped, async { Ok(()) }).await;
            }
            check(&startup)?;
            if stop::stop(data).await?.is_none() {
                note("No node was running.");
            }
            coel_model::serve::self_check::verdicts::forget_failed_verdicts();
            detach::launch(data, "", detached, async { Ok(()) }).await.map_err(|failure| {
                let advice = "The node is stopped. `coel up --detach` starts it with its earlier settings";
                Failure { message: format!("{}\n{advice}", failure.message), ..failure }
            })
        })
    }
}

/// Refuses a restart that cannot work, or that would take the node from its service.
fn check(startup: &Startup) -> Result<(), Failure> {
    let data = &startup.config.data;
    if !runtime::has_mesh(data) {
        return Err(RunError::NoMesh(data.clone()).into());
    }
    runtime::check_owner(data)?;
    if !stop::is_in_use(data) {
        return match FormerMember::of(data) {
            Some(FormerMember::Removed(removed)) => Err(Failure::lasting(removed)),
            _ => Ok(()),
        };
    }
    if let Some(definition) = logs::service_of(data) {
        return Err(Failure::new(format!(
            "the service {} runs this node; `coel service install -- FLAGS` restarts it with new flags. To run it \
             outside the service, use `coel stop` and `coel up`",
            definition.display()
        )));
    }
    Ok(())
}
