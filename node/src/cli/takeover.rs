//! Makes a temporary node permanent: `coel up` waits beside it, and starts its own node once that one has stopped.
//!
//! A temporary node runs in the process of its command, so it cannot outlive that command or its terminal.

use std::path::Path;
use std::time::Duration;

use coel_weights::input::fault;
use tokio::time::sleep;

use super::console::note;
use super::detach::{self, Role};
use super::{Failure, interruptible, restart, stop};
use crate::config::NodeConfig;
use crate::control::{NodeFile, Scope, Successor};
use crate::runtime::check_owner;

const POLL_PERIOD: Duration = Duration::from_millis(100);

/// Whether a temporary node runs on `data`.
pub(super) fn is_due(data: &Path) -> bool {
    NodeFile::read(data).is_some_and(|node| node.is_temporary) && stop::is_in_use(data)
}

/// Checks that a node could start with `config`, and opens the temporary one to the network. A launcher also starts the
/// background process that takes over.
pub(super) async fn arrange(config: &NodeConfig, role: Role) -> Result<(), Failure> {
    let data = config.data.as_path();
    check_owner(data)?;
    if Successor::is_waiting(data) {
        note(format_args!(
            "An earlier `coel up` takes over the node on {}, with its own settings. `coel restart` applies others.",
            data.display()
        ));
        return Ok(());
    }
    restart::check_api(config)?;
    Scope::from(data).open_to_network().await?;
    if role == Role::Launcher {
        detach::start_successor(data).await?;
    }
    let place = if role == Role::Launcher { "in the background" } else { "here" };
    note(format_args!(
        "Another command's node is running on {}. It keeps its settings until the commands that use it have ended. \
         Then it restarts {place} with those of this command, and runs until `coel stop`.",
        data.display()
    ));
    Ok(())
}

/// Waits until the temporary node has stopped. `None` if `coel stop` has stopped it.
pub(super) async fn wait(data: &Path) -> Result<Option<Successor>, Failure> {
    let Some(successor) = Successor::register(data).await.map_err(fault::at(data))? else {
        return Err(Failure::new(format!("another `coel up` is already waiting for the node on {}", data.display())));
    };
    // A node that is stopping has no file. Another permanent node ends the wait, and makes this one's start fail.
    let is_in_the_way = || stop::is_in_use(data) && NodeFile::read(data).is_none_or(|node| node.is_temporary);
    interruptible(async {
        while is_in_the_way() && !successor.is_dismissed() {
            sleep(POLL_PERIOD).await;
        }
        Ok(())
    })
    .await?;
    Ok((!successor.is_dismissed()).then_some(successor))
}
