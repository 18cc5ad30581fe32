//! Checks that the nodes computed with the main job's `--executor` and `--device`.

use anyhow::Result;
use coel_kernels::is_batch_invariant;
use coel_model::serve::device_name::Device;
use coel_model::serve::setup::ExecutorKind;
use serde_json::Value;

use crate::ask::Answer;
use crate::cluster::mesh::Mesh;

/// The executor and kernels that computed the main job's reply.
#[derive(Debug)]
pub(crate) struct Execution {
    executor: ExecutorKind,
    device: Device,
    /// Each node's name and kernel class.
    classes: Vec<(String, Option<String>)>,
    /// From the reply's usage record.
    batch_invariant: Option<bool>,
}

impl Execution {
    /// Queries the nodes' kernel classes.
    pub async fn of(mesh: &Mesh, answer: &Answer) -> Result<Self> {
        let mut classes = Vec::new();
        for node in mesh.nodes() {
            classes.push((node.name().to_owned(), node.status().await?.device));
        }
        Ok(Self {
            executor: mesh.launcher().executor(),
            device: mesh.gpu().map_or(Device::Cpu, |gpu| gpu.device),
            classes,
            batch_invariant: answer.usage["coel"]["batch_invariant"].as_bool(),
        })
    }

    pub fn failures(&self) -> Vec<String> {
        let Self { executor, device, .. } = self;
        let is_tuned = *executor == ExecutorKind::Tuned;
        let is_right = |class: &str| {
            let is_cpu = class.trim_start_matches("burn-").starts_with("cpu");
            is_batch_invariant(class) == is_tuned && is_cpu == (*device == Device::Cpu)
        };
        let mut failures = Vec::new();
        for (name, class) in &self.classes {
            if class.as_deref().is_some_and(is_right) {
                continue;
            }
            let class = class.as_deref().unwrap_or("nothing");
            failures.push(format!("{name} computes with {class}, not with the {executor} executor on {device}"));
        }
        if self.batch_invariant != Some(is_tuned) {
            failures.push(format!("usage.coel.batch_invariant should be {is_tuned} with the {executor} executor"));
        }
        failures
    }

    /// Adds the findings to the report's JSON document.
    pub fn add_to(&self, report: &mut Value) {
        report["executor"] = self.executor.name().into();
        report["device"] = self.device.to_string().into();
        report["batch_invariant"] = self.batch_invariant.into();
        for (index, (_, class)) in self.classes.iter().enumerate() {
            report["nodes"][index]["kernel_class"] = class.clone().into();
        }
    }

    /// A sentence below the table.
    pub fn text(&self) -> String {
        format!("The nodes computed with the {} executor on {}.", self.executor, self.device)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn burn() -> Execution {
        let classes = vec![("a".into(), Some("burn-cpu".into()))];
        Execution { executor: ExecutorKind::Burn, device: Device::Cpu, classes, batch_invariant: Some(false) }
    }

    #[test]
    fn a_wrong_class_or_usage_record_fails_the_run() {
        assert_eq!(burn().failures(), [""; 0]);
        for (execution, named) in [
            (Execution { classes: vec![("b".into(), Some("cpu-avx2".into()))], ..burn() }, "b computes with cpu-avx2"),
            (Execution { batch_invariant: Some(true), ..burn() }, "should be false"),
            (Execution { batch_invariant: None, ..burn() }, "should be false"),
            (Execution { device: Device::Cuda(0), ..burn() }, "on cuda:0"),
        ] {
            let failures = execution.failures();
            assert!(failures.len() == 1 && failures[0].contains(named), "{named}: {failures:?}");
        }
        assert_eq!(Execution { executor: ExecutorKind::Tuned, ..burn() }.failures().len(), 2);
    }
}
