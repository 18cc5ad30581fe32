//! `coel kick`.

use std::io::{self, IsTerminal};
use std::path::Path;

use coel_base::text::single_line;

use super::Failure;
use super::console::{note, note_part};
use super::print::note_report;
use crate::config::DataArgs;
use crate::control::losses::KickPreview;
use crate::control::{ControlRequest, Scope};

#[derive(Debug, clap::Args)]
pub(super) struct Kick {
    /// Node id, name or NAME#ID, as shown by `coel status`.
    node: String,
    /// Do not ask, even if the mesh loses the last copy of some weights.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    data: DataArgs,
}

impl Kick {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let data = &self.data.dir;
        // A script that was started on a terminal inherits its streams, but usually redirects one of them.
        let is_attended = io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal();
        let node = if is_attended && !self.yes { confirmed(data, &self.node).await? } else { self.node.clone() };
        Scope::from(data.as_path()).follow::<()>(ControlRequest::Kick { node }, note_report).await?;
        note(format_args!(
            "Removed node {}. All open invites were revoked, since it may have known them; `coel invite` makes new ones.",
            single_line(&self.node)
        ));
        Ok(())
    }
}

/// Asks the user if the member `name` has a last copy. Returns its id, so that the answer cannot apply to another.
async fn confirmed(data: &Path, name: &str) -> Result<String, Failure> {
    let request = ControlRequest::KickPreview { node: name.to_owned() };
    let preview: KickPreview = Scope::from(data).ask(request).await?;
    if preview.losses.is_empty() {
        return Ok(preview.node.to_string());
    }
    let name = single_line(name);
    note(format_args!("{name} has the last copy of some weights. Without it:"));
    for loss in &preview.losses {
        note(format_args!("  {}", single_line(loss)));
    }
    note_part("`coel leave` on that machine would hand them over first. Kick it anyway? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if !["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str()) {
        return Err(Failure::new(format!("{name} was not removed")));
    }
    Ok(preview.node.to_string())
}
