//! The main job's checks that depend on `--executor`.

use anyhow::Result;
use coel_model::kernels::is_batch_invariant;
use coel_model::serve::setup::ExecutorKind;
use coel_store::Split;
use serde_json::Value;

use crate::ask::Answer;
use crate::checkpoint::budget::Budget;
use crate::checkpoint::reference::{Comparison, Reference};
use crate::cluster::mesh::Mesh;
use crate::main_job::job::Job;

/// The executor and kernels that computed the main job's reply.
#[derive(Debug)]
pub(crate) struct Execution {
    executor: ExecutorKind,
    /// Each node's name and kernel class.
    classes: Vec<(String, Option<String>)>,
    /// From the reply's usage record.
    batch_invariant: Option<bool>,
    /// The comparison of the reply with tuned kernels in one process, or the reason that it was skipped. `None` with
    /// the tuned executor and `--split experts`.
    reference: Option<Result<Comparison, &'static str>>,
}

impl Execution {
    /// Queries the nodes' kernel classes. Also computes the reference reply if the executor is burn or the model may be
    /// split by layers. `is_local` says whether the job's folder has the weights.
    pub async fn of(mesh: &Mesh, job: &Job, budget: &Budget, answer: &Answer, is_local: bool) -> Result<Self> {
        let executor = mesh.launcher().executor();
        let mut classes = Vec::new();
        for node in mesh.nodes() {
            classes.push((node.name().to_owned(), node.status().await?.device));
        }
        let usage = &answer.usage["coel"];
        let reference = if executor == ExecutorKind::Tuned && mesh.launcher().split() == Split::Experts {
            None
        } else if !is_local {
            Some(Err("the checkpoint is not in a local folder"))
        } else if usage["precisions"] != serde_json::json!(["exact"]) || !usage["quality"].is_null() {
            Some(Err("weights or activations were quantized"))
        } else {
            let max_tokens = answer.usage["completion_tokens"].as_u64().unwrap_or(1) as usize;
            // An in-process engine blocks the calling thread.
            let compare = || {
                Reference::open(&job.model, budget.kv_tokens)?.compare(&job.question, true, max_tokens, &answer.text)
            };
            Some(Ok(tokio::task::block_in_place(compare)?))
        };
        Ok(Self { executor, classes, batch_invariant: usage["batch_invariant"].as_bool(), reference })
    }

    pub fn failures(&self) -> Vec<String> {
        let (executor, is_tuned) = (self.executor, self.executor == ExecutorKind::Tuned);
        let wrong = self.classes.iter().filter(|(_, class)| class.as_deref().map(is_batch_invariant) != Some(is_tuned));
        let mut failures: Vec<_> = wrong
            .map(|(name, class)| {
                format!(
                    "{name} computes with {}, not with the {executor} executor",
                    class.as_deref().unwrap_or("nothing")
                )
            })
            .collect();
        if self.batch_invariant != Some(is_tuned) {
            failures.push(format!("usage.coel.batch_invariant should be {is_tuned} with the {executor} executor"));
        }
        match &self.reference {
            Some(Ok(Comparison::Different { expected })) => {
                failures
                    .push(format!("the reply differs from that of tuned kernels, {expected:?}, and not at a near-tie"));
            }
            Some(Ok(Comparison::NearTie { token })) if is_tuned => {
                failures.push(format!("the reply differs from that of one process at token {token}"));
            }
            _ => {}
        }
        failures
    }

    /// Adds the findings to the report's JSON document.
    pub fn add_to(&self, report: &mut Value) {
        report["executor"] = self.executor.name().into();
        report["batch_invariant"] = self.batch_invariant.into();
        report["reference"] = serde_json::json!(self.reference.as_ref().and_then(|compared| compared.as_ref().ok()));
        for (index, (_, class)) in self.classes.iter().enumerate() {
            report["nodes"][index]["kernel_class"] = class.clone().into();
        }
    }

    /// A line that describes the comparison with the reference, or `None` if the run needs no comparison.
    pub fn text(&self) -> Option<String> {
        const REFERENCE: &str = "greedy decoding on tuned kernels in one process";
        let finding = match self.reference.as_ref()? {
            Ok(Comparison::Equal) => format!("equals {REFERENCE}"),
            Ok(Comparison::NearTie { token }) => format!("equals {REFERENCE} up to a near-tie at token {token}"),
            Ok(Comparison::Different { .. }) => format!("differs from {REFERENCE}"),
            Err(why) => format!("was not compared with tuned kernels, because {why}"),
        };
        if self.executor == ExecutorKind::Tuned {
            return Some(format!("The reply's text {finding}."));
        }
        Some(format!(
            "The nodes computed with {}, which is not batch-invariant. The reply's text {finding}.",
            self.executor
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn burn() -> Execution {
        let classes = vec![("a".into(), Some("burn-cpu".into()))];
        let reference = Some(Ok(Comparison::NearTie { token: 3 }));
        Execution { executor: ExecutorKind::Burn, classes, batch_invariant: Some(false), reference }
    }

    #[test]
    fn a_wrong_class_usage_record_or_reply_fails_the_run() {
        assert_eq!(burn().failures(), [""; 0]);
        let different = Some(Ok(Comparison::Different { expected: "Paris.".into() }));
        for (execution, named) in [
            (Execution { classes: vec![("b".into(), Some("cpu-avx2".into()))], ..burn() }, "b computes with cpu-avx2"),
            (Execution { batch_invariant: Some(true), ..burn() }, "should be false"),
            (Execution { batch_invariant: None, ..burn() }, "should be false"),
            (Execution { reference: different, ..burn() }, "\"Paris.\""),
        ] {
            let failures = execution.failures();
            assert!(failures.len() == 1 && failures[0].contains(named), "{named}: {failures:?}");
        }
        assert_eq!(Execution { executor: ExecutorKind::Tuned, ..burn() }.failures().len(), 3);
    }
}
