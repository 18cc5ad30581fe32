//! `coel key`, and the key that other commands send to the API.

use std::io::{self, Write};
use std::path::Path;

use clap::Subcommand;
use coel_api::http::keys::KEY_PREFIX;
use coel_base::text::single_line;
use coel_store::TokenHash;
use data_encoding::HEXLOWER;
use serde_json::json;

use super::console::note;
use super::{ClientArgs, Failure, print};
use crate::config::Flags;
use crate::control::keys::{KeyInfo, KeyListing, KeyRemoval};
use crate::control::{ControlRequest, Scope};
use crate::mesh::now_ms;

/// The random bytes of a key. The log has its hash, so it must withstand guessing offline.
const KEY_BYTES: usize = 24;

#[derive(Debug, Subcommand)]
pub(super) enum Key {
    /// Create an API key that every node of the mesh accepts, and print it. It cannot be shown again.
    Add {
        /// A name for the key, such as that of the app that gets it; up to 64 bytes.
        name: String,
        /// Limit the key to running requests and listing models and nodes: no metrics, warnings, pulls or unloading.
        #[arg(long)]
        inference_only: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the keys, and roughly when each was last used on any member.
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a key from every node, without a restart.
    ///
    /// A node that has no API key of its own and no --require-key still serves any client on its machine.
    Rm {
        /// The key's name, as shown by `coel key ls`.
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl Key {
    pub(super) async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Add { name, inference_only, client } => add(name, inference_only, client).await,
            Self::Ls { client } => list(client).await,
            Self::Rm { name, client } => remove(name, client).await,
        }
    }
}

/// The key for a request to the node on `data`: the given one, that in `coel.toml`, or else the owner's. Unlike the
/// owner's, the first two outlast a restart.
pub(super) async fn for_requests(data: &Path, given: Option<String>) -> Option<String> {
    let configured = given.or_else(|| Flags::in_file(data).ok()?.api_key);
    match configured.map(|key| key.trim().to_owned()).filter(|key| !key.is_empty()) {
        None => Scope::from(data).ask::<Option<String>>(ControlRequest::OwnerKey).await.ok().flatten(),
        key => key,
    }
}

async fn add(name: String, inference_only: bool, client: ClientArgs) -> Result<(), Failure> {
    let key = format!("{KEY_PREFIX}{}", HEXLOWER.encode(&rand::random::<[u8; KEY_BYTES]>()));
    let hash = TokenHash::of(key.as_bytes());
    let request = ControlRequest::KeyAdd { name: name.clone(), hash, inference_only };
    Scope::from(&*client.data.dir).ask::<()>(request).await?;
    if client.output.json {
        return print::json(&json!({ "name": name, "key": key, "inference_only": inference_only }));
    }
    writeln!(io::stdout(), "{key}")?;
    note(format_args!("Added the key '{}'. Copy it now: the mesh keeps only its hash.", single_line(&name)));
    Ok(())
}

async fn list(client: ClientArgs) -> Result<(), Failure> {
    let listing: KeyListing = Scope::from(&*client.data.dir).ask(ControlRequest::KeyList).await?;
    if client.output.json {
        return print::json(&listing);
    }
    if listing.keys.is_empty() {
        note("The mesh has no named keys. `coel key add NAME` creates one.");
        return Ok(());
    }
    let now = now_ms() / 1000;
    let row = |key: KeyInfo| {
        let allows = if key.inference_only { "inference" } else { "everything" };
        let last_used = key.last_used_at.map_or("never".into(), |at| roughly_ago(now.saturating_sub(at)));
        vec![key.name, allows.into(), roughly_ago(now.saturating_sub(key.created_at)), last_used]
    };
    let table = print::table(&["key", "allows", "created", "last used"], 2, listing.keys.into_iter().map(row));
    writeln!(io::stdout(), "{}", super::listing::text(table))?;
    if !listing.absent.is_empty() {
        note(format_args!("{} did not reply, so uses there are not counted.", names(&listing.absent)));
    }
    Ok(())
}

async fn remove(name: String, client: ClientArgs) -> Result<(), Failure> {
    let removal: KeyRemoval =
        Scope::from(&*client.data.dir).ask(ControlRequest::KeyRemove { name: name.clone() }).await?;
    if client.output.json {
        print::json(&removal)?;
    } else {
        note(format_args!("Removed the key '{}'.", single_line(&name)));
    }
    if !removal.open.is_empty() {
        note(format_args!(
            "On {}, the API refuses this key, but still serves programs on that machine with a placeholder or no key. \
             To lock the app out there too, restart the node with --require-key.",
            names(&removal.open)
        ));
    }
    if !removal.pending.is_empty() {
        note(format_args!(
            "The removal is not confirmed on {}. A node accepts the key until it has caught up with the mesh.",
            names(&removal.pending)
        ));
    }
    Ok(())
}

fn names(members: &[String]) -> String {
    single_line(&members.join(", ")).into_owned()
}

/// No finer than the minute to which a node saves a use.
pub(super) fn roughly_ago(seconds: u64) -> String {
    match seconds {
        ..60 => "just now".into(),
        60..7_200 => format!("{} min ago", seconds / 60),
        7_200..172_800 => format!("{} h ago", seconds / 3_600),
        _ => format!("{} days ago", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_rounded_down_to_a_suitable_unit() {
        let expected = ["just now", "1 min ago", "119 min ago", "47 h ago", "2 days ago"];
        assert_eq!([59, 60, 7_199, 172_799, 172_800].map(roughly_ago), expected);
    }
}
