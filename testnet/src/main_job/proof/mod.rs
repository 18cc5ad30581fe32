//! Proves the main job's reply: one engine in this process, with the weights that the mesh used, must choose the same
//! tokens.
//!
//! The engine is loaded before the request, because a finished request can make the mesh change precisions.

mod precisions;
mod replay;
mod stored;

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use coel_common::rounding::WireMode;
use coel_model::nn::wire_costs::WireCosts;
use coel_model::serve::setup::ExecutorKind;
use coel_model::text::chat::Message;
use coel_model::tools::local::LocalModel;
use coel_node::control::models::locate_model;
use coel_store::Precision;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use self::precisions::Precisions;
use self::replay::{Agreement, Difference, Tolerance, replay};
use crate::ask::scored::ScoredAnswer;
use crate::checkpoint::budget::Budget;
use crate::checkpoint::reference::TIE_NATS;
use crate::cluster::mesh::Mesh;
use crate::cluster::stages::{self, Goal};
use crate::main_job::job::Job;
use crate::progress::Progress;

/// The KL divergence allowed for burn's or a GPU's last bits, which now and then change a rounding in the F16 KV cache.
/// On its own, it gives near-ties a width of [`TIE_NATS`]: this is the inverse of the formula in
/// [`Noise::tolerance`].
const KERNELS_KL: f32 = TIE_NATS * TIE_NATS / (8.0 * TIE_DEVIATIONS * TIE_DEVIATIONS);
/// The same with quantized weights, whose input is rounded to int8. It is the cost of an int8 wire on Granite.
const QUANTIZED_KERNELS_KL: f32 = 1e-3;
/// The KL divergence allowed for tied embeddings that two stages hold at different precisions, which one engine cannot
/// do. A guess: a tenth of the cost of all of Granite at Q4.
const EMBEDDINGS_KL: f32 = 1e-2;
/// The width of a near-tie, in standard deviations of the error.
const TIE_DEVIATIONS: f32 = 6.0;
/// The limit on repeated requests. Trunks cannot be frozen, so one may change during the first repetition.
const REPEATS_MAX: usize = 2;

/// A local engine with the weights that the mesh is about to use.
pub(crate) struct LocalEngine {
    model: LocalModel,
    precisions: Precisions,
    prompt: Vec<u32>,
}

/// The result of comparing a reply with a [`LocalEngine`].
#[derive(Debug)]
pub(crate) struct Proof {
    outcome: Result<Agreement, Difference>,
    tolerance: Tolerance,
    precisions: BTreeSet<Precision>,
    /// Whether the reply differs, and the mesh may have had other weights or another prompt than the local engine.
    is_inconclusive: bool,
    /// The text of the repeated request that was compared instead of the first.
    repeated: Option<String>,
}

impl LocalEngine {
    /// Loads the model as a request to the last node would use it now.
    pub async fn load(mesh: &Mesh, job: &Job, kv_tokens: usize) -> Result<Self> {
        let mut statuses = Vec::new();
        let mut last_node_route = None;
        for node in mesh.nodes() {
            let (status, layout) = stages::view(node).await?;
            statuses.push(status);
            last_node_route = Some(layout.route);
        }
        let precisions = Precisions::along(&last_node_route.unwrap_or_default(), &statuses)?;
        let mut stored = Vec::new();
        for node in mesh.nodes() {
            let located = locate_model(&node.data(), &job.model_name).await;
            stored.push(located.with_context(|| format!("asking {} for its files", node.name()))?);
        }
        let model = block_in_place(|| stored::load(&stored, &precisions, kv_tokens));
        let model = model.context("cannot load the model that the reply is checked with")?;
        Ok(Self { prompt: prompt(&model, job)?, model, precisions })
    }

    /// Compares `reply`. If that is inconclusive, freezes the mesh's precisions and compares a new reply.
    pub async fn prove(
        self,
        mesh: &mut Mesh,
        job: &Job,
        reply: &ScoredAnswer,
        progress: &mut Progress,
    ) -> Result<Proof> {
        let kv_tokens = self.model.engine.kv_tokens();
        let can_freeze = self.precisions.has_experts();
        let mut proof = self.compare(mesh, job, reply)?;
        for _ in 0..REPEATS_MAX {
            if !proof.is_inconclusive {
                break;
            }
            progress.step("precisions may have changed during the reply; freezing them and asking again");
            if can_freeze {
                mesh.nodes()[0].run(&["model", "precision", "--freeze"]).await?;
            }
            stages::wait_for(mesh, Goal::SERVING).await?;
            let local = Self::load(mesh, job, kv_tokens).await?;
            let reply = job.ask_scored(mesh, |_| ()).await?;
            if can_freeze {
                mesh.nodes()[0].run(&["model", "precision", "--unfreeze"]).await?;
            }
            proof = local.compare(mesh, job, &reply)?;
            proof.repeated = Some(reply.answer.text);
        }
        Ok(proof)
    }

    fn compare(self, mesh: &Mesh, job: &Job, reply: &ScoredAnswer) -> Result<Proof> {
        let usage = &reply.answer.usage["coel"];
        let precisions = self.precisions.all();
        let mesh_precisions =
            BTreeSet::<Precision>::deserialize(&usage["precisions"]).context("the reply lists no precisions")?;
        let tolerance = Noise {
            has_other_kernels: mesh.launcher().executor() != ExecutorKind::Tuned || mesh.gpu().is_some(),
            is_quantized: precisions != [Precision::Exact].into() || !usage["source_type"].is_null(),
            has_unequal_embeddings: self.model.engine.spec().tie_word_embeddings() && self.precisions.ends_differ(),
            wire: usage["quality"].as_str().map_or(Ok(WireMode::EXACT), str::parse)?,
        }
        .tolerance();
        let outcome = block_in_place(|| replay(&self.model, &self.prompt, reply, tolerance))?;
        // A new plan, or a slow host's replica, changes the weights only if there is more than one precision.
        let has_same_weights = precisions.union(&mesh_precisions).count() == 1;
        // Chat templates may have today's date.
        let has_same_prompt = prompt(&self.model, job)? == self.prompt;
        let is_inconclusive = outcome.is_err() && !(has_same_weights && has_same_prompt);
        Ok(Proof { outcome, tolerance, precisions, is_inconclusive, repeated: None })
    }
}

fn prompt(model: &LocalModel, job: &Job) -> Result<Vec<u32>> {
    Ok(model.text.chat_prompt(&vec![Message::user(job.question.as_str())].into())?)
}

/// The ways in which the mesh's arithmetic differs from the local engine's.
#[derive(Debug, Clone, Copy, Default)]
struct Noise {
    has_other_kernels: bool,
    is_quantized: bool,
    has_unequal_embeddings: bool,
    wire: WireMode,
}

impl Noise {
    fn tolerance(self) -> Tolerance {
        if !self.has_other_kernels && !self.has_unequal_embeddings && self.wire == WireMode::EXACT {
            return Tolerance::None;
        }
        let kernels = if self.is_quantized { QUANTIZED_KERNELS_KL } else { KERNELS_KL };
        let embeddings = if self.has_unequal_embeddings { EMBEDDINGS_KL } else { 0.0 };
        let divergence = kernels + embeddings + WireCosts::assumed().nats(self.wire);
        // An error of e nats between two tied tokens is a KL divergence of e² / 8.
        Tolerance::Ties(TIE_DEVIATIONS * (8.0 * divergence).sqrt())
    }
}

impl Proof {
    pub fn failures(&self) -> Vec<String> {
        match &self.outcome {
            Ok(_) => Vec::new(),
            Err(difference) => vec![difference.to_string()],
        }
    }

    /// The report's `reference` field.
    pub fn json(&self) -> Value {
        let Ok(agreement) = &self.outcome else { return json!({"result": "different"}) };
        json!({
            "result": if agreement.near_ties.is_empty() { "equal" } else { "near_tie" },
            "token": agreement.near_ties.first(),
            "tokens": agreement.tokens,
            "near_ties": agreement.near_ties.len(),
            "tie_nats": if let Tolerance::Ties(nats) = self.tolerance { nats } else { 0.0 },
            "difference_nats": agreement.difference_nats,
            "precisions": self.precisions,
            "repeated_answer": self.repeated,
        })
    }

    /// A sentence below the table.
    pub fn text(&self) -> String {
        let Ok(Agreement { tokens, near_ties, .. }) = &self.outcome else {
            return "The reply differs from one local engine's.".into();
        };
        let names: Vec<_> = self.precisions.iter().map(|precision| precision.name()).collect();
        let reply = self.repeated.as_ref().map(|text| format!(" of the repeated reply, {text:?},")).unwrap_or_default();
        let detail = match self.tolerance {
            Tolerance::None => ", and so do their log-probabilities".into(),
            Tolerance::Ties(_) if near_ties.is_empty() => String::new(),
            Tolerance::Ties(nats) => format!(", except at {} near-tie(s) within {nats:.2} nats", near_ties.len()),
        };
        format!("All {tokens} tokens{reply} equal one local engine's on the same {} weights{detail}.", names.join("+"))
    }
}

/// Runs the main job's check of the reply, and returns the report's `reference` field. `disturb` runs between the load
/// of the local engine and the request.
///
/// # Errors
/// A request fails, or the weights cannot be read.
pub async fn prove_reply(
    mesh: &mut Mesh,
    job: &Job,
    budget: &Budget,
    disturb: impl AsyncFnOnce(&mut Mesh),
) -> Result<Value> {
    let local = LocalEngine::load(mesh, job, budget.kv_tokens).await?;
    disturb(mesh).await;
    let reply = job.ask_scored(mesh, |_| ()).await?;
    Ok(local.prove(mesh, job, &reply, &mut Progress::new()).await?.json())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_ties_have_the_documented_widths() {
        let width = |noise: Noise| match noise.tolerance() {
            Tolerance::None => "none".to_owned(),
            Tolerance::Ties(nats) if nats < 0.1 => format!("{nats:.2}"),
            Tolerance::Ties(nats) => format!("{nats:.1}"),
        };
        let exact = Noise::default();
        let quantized = Noise { is_quantized: true, ..exact };
        assert_eq!([exact, quantized].map(width), ["none", "none"]);
        assert_eq!([exact, quantized].map(|noise| width(Noise { has_other_kernels: true, ..noise })), ["0.02", "0.5"]);
        assert_eq!(["bf16", "int4"].map(|wire| width(Noise { wire: wire.parse().unwrap(), ..exact })), ["0.3", "3.2"]);
        assert_eq!(width(Noise { has_unequal_embeddings: true, ..quantized }), "1.8");
    }
}
