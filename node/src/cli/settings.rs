//! `coel model precision` and `coel model replicas`, which show or change settings in the mesh's log.

use std::io::Write;

use coel_store::internal::REPLICAS_MAX;
use coel_store::{Bounds, Preference};
use serde::Serialize;
use serde_json::json;

use super::console::note;
use super::{ClientArgs, Failure, ScopedArgs, print};
use crate::control::settings::{MeshSettings, SettingsRequest};
use crate::control::{Request, Scope, ask_settings};
use crate::monitor::status::Status;

/// The arguments of `coel model precision`.
#[derive(Debug, clap::Args)]
pub struct Precision {
    /// `auto`, `q4`, `q8`, `exact`, or a range such as `q8..` (at least) or `..q8` (at most).
    bounds: Option<Bounds>,
    /// `speed` lowers the precision if that makes decoding at least 10 % faster [default: exact].
    #[arg(long, value_name = "exact|speed")]
    prefer: Option<Preference>,
    /// Keep each expert at its current precision, for repeatable output.
    ///
    /// Experts still move between nodes, but traffic and memory pressure no longer change their precision, even if that leaves
    /// some unplaced. New bounds are refused until --unfreeze. Trunks are not frozen; pin them with `coel up --trunk`.
    #[arg(long, conflicts_with_all = ["bounds", "prefer", "unfreeze"])]
    freeze: bool,
    /// Let the mesh choose each expert's precision again.
    #[arg(long, conflicts_with_all = ["bounds", "prefer"])]
    unfreeze: bool,
    #[command(flatten)]
    client: ScopedArgs,
}

/// What `coel model precision --json` prints.
#[derive(Serialize)]
struct PrecisionSettings {
    bounds: Bounds,
    preference: Preference,
    frozen: bool,
}

impl Precision {
    pub async fn run(self) -> Result<(), Failure> {
        let scope = self.client.scope();
        let Status { precisions, preference, .. } = scope.status().await?.base;
        let sets_bounds = self.bounds.is_some() || self.prefer.is_some();
        let frozen = match self.freeze || self.unfreeze {
            true => send(scope, SettingsRequest::Freeze { frozen: self.freeze }).await?.frozen,
            // It is not printed then, and a node that is still catching up cannot tell.
            false if sets_bounds && !self.client.output.json => false,
            // A node of an older release cannot be frozen.
            false => ask_settings(scope, SettingsRequest::Settings).await?.is_some_and(|settings| settings.frozen),
        };
        let mut settings = PrecisionSettings { bounds: precisions, preference, frozen };
        if sets_bounds {
            let (bounds, preference) = (self.bounds.unwrap_or(precisions), self.prefer.unwrap_or_default());
            scope.converse::<()>(&Request::Precision { bounds, preference }, drop).await?;
            settings = PrecisionSettings { bounds, preference, frozen };
        }
        if self.client.output.json {
            return print::json(&settings);
        }
        if !sets_bounds {
            let suffix = if frozen { " (frozen)" } else { "" };
            writeln!(std::io::stdout(), "{}{suffix}", print::precisions(precisions, preference))?;
            if !frozen {
                note("Not frozen: within these bounds, precision follows traffic and available memory.");
            }
        }
        Ok(())
    }
}

/// The arguments of `coel model replicas`.
#[derive(Debug, clap::Args)]
pub struct Replicas {
    /// Copies of each expert and stage of every model, in memory and on disk, from 1 to 16. A new mesh has 2.
    #[arg(value_name = "N", value_parser = replica_count, allow_negative_numbers = true)]
    count: Option<u8>,
    #[command(flatten)]
    client: ClientArgs,
}

impl Replicas {
    pub async fn run(self) -> Result<(), Failure> {
        let request = self.count.map_or(SettingsRequest::Settings, |count| SettingsRequest::Replicas { count });
        let MeshSettings { replicas, nodes, .. } = send(self.client.data.dir.as_path().into(), request).await?;
        if self.client.output.json {
            print::json(&json!({ "replicas": replicas, "nodes": nodes }))?;
        } else {
            writeln!(std::io::stdout(), "{replicas}")?;
        }
        if replicas > nodes {
            let plural = if nodes == 1 { "" } else { "s" };
            note(format_args!(
                "Only {nodes} node{plural} can compute, and each holds at most one replica. More replicas are added as nodes join."
            ));
        }
        Ok(())
    }
}

async fn send(scope: Scope<'_>, request: SettingsRequest) -> Result<MeshSettings, Failure> {
    let settings = ask_settings(scope, request).await?;
    settings.ok_or_else(|| Failure::new("the node runs an older release without this setting; restart it to upgrade"))
}

fn replica_count(text: &str) -> Result<u8, String> {
    let count = text.parse().ok().filter(|count| (1..=REPLICAS_MAX).contains(count));
    count.ok_or_else(|| format!("the number of replicas must be between 1 and {}", REPLICAS_MAX))
}
