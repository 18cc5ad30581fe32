//! `coel cache`.

use std::io::{self, Write};
use std::path::Path;

use clap::Subcommand;
use coel_base::text::single_line;
use coel_placement::size::Size;
use coel_store::Log;

use super::console::note;
use super::{ClientArgs, Failure, print};
use crate::config::stored_formats;
use crate::control::cache::{CacheListing, NodeCache};
use crate::control::{ControlError, ControlRequest, Scope};
use crate::mesh::prompt_cache::clear_folder;
use crate::runtime;

#[derive(Debug, Subcommand)]
pub(super) enum Cache {
    /// List the cached prompts on each member's disk, by model.
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete the cached prompts of all members. Absent members do so when they return.
    ///
    /// If this node is stopped, deletes those in its data folder. The other members follow when it starts.
    Clear {
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl Cache {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let clears = matches!(self, Self::Clear { .. });
        let (request, client) = match self {
            Self::Ls { client } => (ControlRequest::CacheList, client),
            Self::Clear { client } => (ControlRequest::CacheClear, client),
        };
        let data = &client.data.dir;
        let listing = match Scope::from(data.as_path()).ask(request).await {
            Err(ControlError::NotRunning(_)) if clears && runtime::had_mesh(data) => {
                clear_stopped(data).await?;
                CacheListing::default()
            }
            listing => listing?,
        };
        if client.output.json {
            print::json(&listing)?;
        } else if !clears {
            list(&mut io::stdout(), &listing.nodes)?;
        } else if !listing.nodes.is_empty() {
            let names = Vec::from_iter(listing.nodes.iter().map(|node| node.name.as_str())).join(", ");
            note(format_args!("Cleared the prompt cache on {}.", single_line(&names)));
        }
        let outlook = if clears { "; if it has a cache, it clears it when it returns" } else { "" };
        for name in &listing.absent {
            note(format_args!("{} did not reply{outlook}.", single_line(name)));
        }
        if listing.problems.is_empty() { Ok(()) } else { Err(Failure::new(single_line(&listing.problems.join("; ")))) }
    }
}

async fn clear_stopped(data: &Path) -> Result<(), Failure> {
    stored_formats::check(data).map_err(Failure::new)?;
    let _lock = runtime::lock(data)?;
    // A lost or damaged log must not keep prompts on the disk.
    let mesh = if Log::exists(data) { Log::membership(data).await.ok().map(|(_, mesh)| mesh) } else { None };
    clear_folder(data, mesh).map_err(|error| Failure::new(format!("cannot delete {error}")))?;
    let others = if mesh.is_some() { " Any other members clear theirs when it starts." } else { "" };
    note(format_args!("Cleared the prompt cache of the stopped node in {}.{others}", data.display()));
    Ok(())
}

fn list(out: &mut impl Write, nodes: &[NodeCache]) -> io::Result<()> {
    let models = nodes.iter().flat_map(|node| node.models.iter().map(move |model| (node, model)));
    let rows = Vec::from_iter(models.map(|(node, model)| {
        vec![
            node.name.clone(),
            model.name.clone().unwrap_or_else(|| print::models::short_id(&model.id)),
            model.entries.to_string(),
            model.tokens.to_string(),
            Size(model.bytes).to_string(),
            print::ago(Some(model.idle_seconds as f64)),
        ]
    }));
    if !rows.is_empty() {
        let table = print::table(&["node", "model", "entries", "tokens", "size", "last used"], 2, rows);
        writeln!(out, "{}", super::listing::text(table))?;
    }
    for node in nodes {
        let name = single_line(&node.name);
        let used = Size(node.bytes);
        let budget = Size(node.budget_bytes);
        let written = Size(node.written_today_bytes);
        let cap = Size(node.daily_cap_bytes);
        match node.budget_bytes {
            0 => writeln!(out, "{name}: turned off (--cache-disk 0)")?,
            _ => writeln!(out, "{name}: {used} of {budget} used; {written} of {cap} written today")?,
        }
    }
    Ok(())
}
