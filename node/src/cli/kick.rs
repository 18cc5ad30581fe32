//! `coel kick` and `coel forget`.

use std::io::{self, IsTerminal};
use std::path::Path;

use coel_base::text::single_line;

use super::Failure;
use super::console::{note, note_part};
use super::key::roughly_ago;
use super::print::note_report;
use crate::config::DataArgs;
use crate::control::keys::KeyListing;
use crate::control::losses::RemovalPreview;
use crate::control::{ControlRequest, Scope};
use crate::mesh::now_ms;

#[derive(Debug, clap::Args)]
pub(super) struct Kick {
    /// Node id, name or NAME#ID, as shown by `coel status`.
    node: String,
    /// Do not ask, even if the mesh loses API keys or the last copy of some weights.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    data: DataArgs,
}

impl Kick {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let data = &self.data.dir;
        let (node, keep_keys) = if is_attended() && !self.yes {
            confirmed(data, &self.node, ControlRequest::KickPreview { node: self.node.clone() }).await?
        } else {
            (self.node.clone(), Vec::new())
        };
        Scope::from(data.as_path()).follow::<()>(ControlRequest::Kick { node, keep_keys }, note_report).await?;
        note(format_args!(
            "Removed node {}. All open invites were revoked, since it may have known them; `coel invite` makes new ones.",
            single_line(&self.node)
        ));
        Ok(())
    }
}

pub(super) async fn forget(name: String, data: DataArgs) -> Result<(), Failure> {
    let (node, keep_keys) = if is_attended() {
        confirmed(&data.dir, &name, ControlRequest::ForgetPreview { node: name.clone() }).await?
    } else {
        (name.clone(), Vec::new())
    };
    Scope::from(&*data.dir).follow::<()>(ControlRequest::Forget { node, keep_keys }, note_report).await?;
    note(format_args!("Removed node {}.", single_line(&name)));
    Ok(())
}

/// A script that was started on a terminal inherits its streams, but usually redirects one of them.
fn is_attended() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// Asks the user about the last copies and the API keys of the member `name`. Returns its id, so that the answers
/// cannot apply to another, and the keys to keep.
async fn confirmed(data: &Path, name: &str, preview: ControlRequest) -> Result<(String, Vec<String>), Failure> {
    let preview: RemovalPreview = Scope::from(data).ask(preview).await?;
    let name = single_line(name);
    let not_removed = || Failure::new(format!("{name} was not removed"));
    if !preview.losses.is_empty() {
        note(format_args!("{name} has the last copy of some weights. Without it:"));
        for loss in &preview.losses {
            note(format_args!("  {}", single_line(loss)));
        }
        if agrees("`coel leave` on that machine would hand them over first. Kick it anyway?")? != Some(true) {
            return Err(not_removed());
        }
    }
    let mut keep_keys = Vec::new();
    if !preview.keys.is_empty() {
        let listing: KeyListing = Scope::from(data).ask(ControlRequest::KeyList).await?;
        note(format_args!("{name} has added API keys, and may know them. Those that you do not keep are revoked."));
        for key in listing.keys.into_iter().filter(|key| preview.keys.contains(&key.name)) {
            let last_use = key.last_used_at.map_or("no known use".into(), |at| {
                format!("last used {}", roughly_ago((now_ms() / 1000).saturating_sub(at)))
            });
            if agrees(&format!("Keep '{}' ({last_use})?", single_line(&key.name)))?.ok_or_else(not_removed)? {
                keep_keys.push(key.name);
            }
        }
    }
    Ok((preview.node.to_string(), keep_keys))
}

/// Whether the user answers yes. `None` if the input has ended.
fn agrees(question: &str) -> io::Result<Option<bool>> {
    note_part(format_args!("{question} [y/N] "));
    let mut answer = String::new();
    let has_answered = io::stdin().read_line(&mut answer)? > 0;
    Ok(has_answered.then(|| ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str())))
}
