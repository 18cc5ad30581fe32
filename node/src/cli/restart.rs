//! `coel restart`: stops the node on a data folder, and starts it in the background with new flags.
//!
//! Invariants: the node is stopped only after the flags have been checked; and if it fails with them all the same, it
//! is started with its earlier settings.

use std::net::TcpListener;
use std::path::Path;

use clap::Args;

use super::console::note;
use super::detach::{Background, DetachArgs, NotStarted, Role, Start};
use super::node_use::NodeUse;
use super::up::{self, Lifetime};
use super::{Failure, logs, stop};
use crate::config::{DataArgs, NodeConfig, StartArgs, Startup};
use crate::control::NodeFile;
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
            let _turn = NodeUse::replace(data).await;
            check(&startup)?;
            check_api(&startup.config)?;
            let was_running = stop::stop(data).await?.is_some();
            if !was_running {
                note("No node was running.");
            }
            coel_model::serve::self_check::verdicts::forget_failed_verdicts();
            match Background::start(data, Start::Rerun { input: "" }, detached).await {
                Ok(node) => {
                    node.announce();
                    Ok(())
                }
                Err(NotStarted::Failed(failure)) if was_running => Err(revert(data, detached, failure).await),
                Err(why) => Err(why.into()),
            }
        })
    }
}

/// Starts the node with its earlier settings, and adds the outcome to the `failure` of the new ones.
async fn revert(data: &Path, detached: DetachArgs, failure: Failure) -> Failure {
    note("The node did not start. Returning to its earlier settings.");
    let outcome = match Background::start(data, Start::Remembered, detached).await.map_err(Failure::from) {
        Ok(_) => "The node runs in the background with its earlier settings".to_owned(),
        Err(again) => format!("The node is stopped, because its earlier settings failed too: {}", again.message),
    };
    Failure { message: format!("{}\n{outcome}", failure.message), ..failure }
}

/// Refuses a certificate or an address with which the API cannot start.
pub(super) fn check_api(config: &NodeConfig) -> Result<(), Failure> {
    if let Some(files) = config.tls.as_ref().filter(|files| !files.has_pipe()) {
        files.load()?;
    }
    let address = config.api;
    let may_be_own_port = match NodeFile::read(&config.data) {
        Some(node) => node.api.ends_with(&format!(":{}", address.port())),
        // A node that is starting holds its port before it writes the file.
        None => stop::is_in_use(&config.data),
    };
    if !may_be_own_port && let Err(source) = TcpListener::bind(address) {
        return Err(RunError::Api { address, source }.into());
    }
    Ok(())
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
