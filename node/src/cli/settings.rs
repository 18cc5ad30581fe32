//! `coel model precision`, `context` and `replicas`, which show or change settings in the mesh's log.

use std::convert::Infallible;
use std::io::Write;

use anyhow::anyhow;
use coel_base::text::single_line;
use coel_store::{Bounds, Preference, REPLICAS_MAX};
use serde::Serialize;
use serde_json::json;

use super::console::note;
use super::{ClientArgs, Failure, ScopedArgs, print};
use crate::config::spelling;
use crate::control::request::Plan;
use crate::control::settings::SettingsReply;
use crate::control::{ControlRequest, Scope};
use crate::monitor::status::PlanDocument;
use crate::util::rung_names::RungNames;

/// The arguments of `coel model precision`.
#[derive(Debug, clap::Args)]
pub struct Precision {
    /// `auto`, `q4`, `q8`, `exact`, or a range such as `q8..` (at least) or `..q8` (at most).
    ///
    /// For a ladder, use the types of its files: `Q4_K_M`, `Q4_K_M..` or `..Q4_K_M`.
    #[arg(value_parser = |text: &str| Ok::<_, Infallible>(BoundsText(text.into())))]
    bounds: Option<BoundsText>,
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

/// Precision bounds as the user typed them. They are parsed later, once the model's rung names are known.
#[derive(Debug, Clone)]
struct BoundsText(String);

/// The output of `coel model precision --json`.
#[derive(Serialize)]
struct PrecisionSettings<'a> {
    bounds: Bounds,
    preference: Preference,
    frozen: bool,
    #[serde(skip_serializing_if = "RungNames::is_empty")]
    rungs: &'a RungNames,
}

impl Precision {
    pub async fn run(self) -> Result<(), Failure> {
        let scope = self.client.scope();
        let status = scope.status().await?;
        let current_bounds = status.precisions;
        let preference = status.preference;
        let rungs = &status.planning.rungs;
        let bounds =
            self.bounds.as_ref().map(|BoundsText(text)| rungs.parse(text)).transpose().map_err(Failure::usage)?;
        let sets_bounds = bounds.is_some() || self.prefer.is_some();
        let frozen = if self.freeze || self.unfreeze {
            send(scope, ControlRequest::Freeze { frozen: self.freeze }).await?.frozen
        } else if sets_bounds && !self.client.output.json {
            // Skip the query: `frozen` is not printed in this case, and a node that is still catching up does not know
            // it.
            false
        } else {
            send(scope, ControlRequest::Settings).await?.frozen
        };
        let mut settings = PrecisionSettings { bounds: current_bounds, preference, frozen, rungs };
        if sets_bounds {
            let bounds = bounds.unwrap_or(current_bounds);
            let preference = self.prefer.unwrap_or_default();
            scope.follow::<()>(ControlRequest::Precision { bounds, preference }, print::note_report).await?;
            settings = PrecisionSettings { bounds, preference, frozen, rungs };
        }
        if self.client.output.json {
            return print::json(&settings);
        }
        if !sets_bounds {
            let suffix = if frozen { " (frozen)" } else { "" };
            writeln!(std::io::stdout(), "{}{suffix}", print::precisions(current_bounds, preference, rungs))?;
            if !frozen {
                note("Not frozen: within these bounds, precision follows traffic and available memory.");
            }
        }
        if let Some(list) = rungs.list() {
            // `q8` means the middle rung whatever its type, so show how the argument was interpreted.
            let set = bounds.map(|bounds| format!("Precision is set to '{}'. ", rungs.bounds_text(bounds)));
            note(single_line(&format!("{}The model's rungs are {list}.", set.unwrap_or_default())));
        } else if sets_bounds {
            note(format!("Precision is set to '{}'.", print::precisions(settings.bounds, settings.preference, rungs)));
        }
        Ok(())
    }
}

/// The arguments of `coel model context`.
#[derive(Debug, clap::Args)]
pub struct Context {
    /// The least number of tokens, such as 65536 or 64k, or `auto`.
    ///
    /// `auto` reserves 32768 tokens, as far as the model and a quarter of the memory allow. A node's --kv-tokens and precision
    /// bounds take priority.
    #[arg(value_name = "N", value_parser = context_floor, allow_negative_numbers = true)]
    floor: Option<Floor>,
    #[command(flatten)]
    client: ScopedArgs,
}

/// The minimum context length in tokens, or 0 for `auto`.
#[derive(Debug, Clone, Copy)]
struct Floor(u32);

fn context_floor(text: &str) -> anyhow::Result<Floor> {
    if text.eq_ignore_ascii_case("auto") {
        return Ok(Floor(0));
    }
    let tokens = spelling::tokens(text)?;
    u32::try_from(tokens).map(Floor).map_err(|_| anyhow!("no model has a context that long"))
}

impl Context {
    pub async fn run(self) -> Result<(), Failure> {
        let scope = self.client.scope();
        let request = self.floor.map_or(ControlRequest::Settings, |Floor(tokens)| ControlRequest::Context { tokens });
        let stored_floor = send(scope, request).await?.context_floor as usize;
        let floor = (stored_floor > 0).then_some(stored_floor);
        // The setting is already stored, so a failure to plan is not an error.
        let plan: Option<PlanDocument> = scope.ask(ControlRequest::Plan(Plan::default())).await.ok();
        let plan = plan.map(|plan| plan.pipeline).unwrap_or_default();
        if self.client.output.json {
            print::json(&json!({ "floor": floor, "context_tokens": plan.context_tokens }))?;
        } else {
            writeln!(std::io::stdout(), "{}", floor.map_or("auto".into(), |tokens| tokens.to_string()))?;
        }
        match plan.context_tokens {
            Some(tokens) if floor.is_some_and(|floor| tokens < floor) => {
                let advice = plan.context_advice.unwrap_or_default();
                note(format_args!("Warning: the nodes that are up can reserve only {tokens} tokens. {advice}"));
            }
            Some(tokens) if !self.client.output.json => note(format_args!("The plan reserves {tokens} tokens.")),
            _ => {}
        }
        Ok(())
    }
}

/// The arguments of `coel model replicas`.
#[derive(Debug, clap::Args)]
pub struct Replicas {
    /// Copies of each expert and stage of every model, in memory and on disk, from 1 to 16, or `auto`.
    ///
    /// A new mesh has `auto`: 2 copies, and more for distant users and queued requests. A number stays, whatever the load.
    #[arg(value_name = "N", value_parser = replica_count, allow_negative_numbers = true)]
    count: Option<ReplicaCount>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Clone, Copy)]
enum ReplicaCount {
    Auto,
    Fixed(u8),
}

impl Replicas {
    pub async fn run(self) -> Result<(), Failure> {
        let request = match self.count {
            None => ControlRequest::Settings,
            Some(ReplicaCount::Auto) => ControlRequest::AutoReplicas,
            Some(ReplicaCount::Fixed(count)) => ControlRequest::Replicas { count },
        };
        let SettingsReply { replicas, nodes, is_replication_auto, .. } =
            send(self.client.data.dir.as_path().into(), request).await?;
        if self.client.output.json {
            print::json(&json!({ "replicas": replicas, "nodes": nodes, "auto": is_replication_auto }))?;
        } else {
            writeln!(std::io::stdout(), "{replicas}")?;
            if is_replication_auto {
                note("The setting is `auto`: distant users and queued requests get more replicas.");
            }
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

async fn send(scope: Scope<'_>, request: ControlRequest) -> Result<SettingsReply, Failure> {
    Ok(scope.ask(request).await?)
}

fn replica_count(text: &str) -> anyhow::Result<ReplicaCount> {
    if text.eq_ignore_ascii_case("auto") {
        return Ok(ReplicaCount::Auto);
    }
    let count = text.parse().ok().filter(|count| (1..=REPLICAS_MAX).contains(count)).map(ReplicaCount::Fixed);
    count.ok_or_else(|| anyhow!("the number of replicas must be between 1 and {REPLICAS_MAX}, or `auto`"))
}
