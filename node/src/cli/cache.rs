//! `coel cache`.

use std::io::{self, Write};

use clap::Subcommand;

use super::console::{note, single_line};
use super::{ClientArgs, Failure, print};
use crate::config::Size;
use crate::control::cache::{CacheRequest, NodeCache};

#[derive(Debug, Subcommand)]
pub(super) enum Cache {
    /// List the cached prompts on each member's disk, by model.
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete the cached prompts of all members. Absent members do so when they return.
    Clear {
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl Cache {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let (request, client) = match self {
            Self::Ls { client } => (CacheRequest::List, client),
            Self::Clear { client } => (CacheRequest::Clear, client),
        };
        let listing = request.ask(&client.data.dir).await?;
        if client.output.json {
            print::json(&listing)?;
        } else if request == CacheRequest::List {
            list(&mut io::stdout(), &listing.nodes)?;
        } else if !listing.nodes.is_empty() {
            let names = Vec::from_iter(listing.nodes.iter().map(|node| node.name.as_str())).join(", ");
            note(format_args!("Cleared the prompt cache on {}.", single_line(&names)));
        }
        let outlook =
            if request == CacheRequest::Clear { "; if it has a cache, it clears it when it returns" } else { "" };
        for name in &listing.absent {
            note(format_args!("{} did not reply{outlook}.", single_line(name)));
        }
        if listing.problems.is_empty() { Ok(()) } else { Err(Failure::new(single_line(&listing.problems.join("; ")))) }
    }
}

fn list(out: &mut impl Write, nodes: &[NodeCache]) -> io::Result<()> {
    let models = nodes.iter().flat_map(|node| node.models.iter().map(move |model| (node, model)));
    let rows = Vec::from_iter(models.map(|(node, model)| {
        vec![
            node.name.clone(),
            model.name.as_ref().unwrap_or(&model.id).clone(),
            model.entries.to_string(),
            model.tokens.to_string(),
            Size(model.bytes).to_string(),
            print::ago(Some(model.idle_seconds as f64)),
        ]
    }));
    if !rows.is_empty() {
        writeln!(out, "{}", print::table(&["node", "model", "entries", "tokens", "size", "last used"], 2, rows))?;
    }
    for node in nodes {
        let name = single_line(&node.name);
        let [used, budget, written, cap] =
            [node.bytes, node.budget_bytes, node.written_today_bytes, node.daily_cap_bytes].map(Size);
        match node.budget_bytes {
            0 => writeln!(out, "{name}: turned off (--cache-disk 0)")?,
            _ => writeln!(out, "{name}: {used} of {budget} used; {written} of {cap} written today")?,
        }
    }
    Ok(())
}
