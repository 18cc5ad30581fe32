//! The GPUs that this node avoids, or uses with simpler kernels.

use std::fmt;

use coel_model::speculation::draft_model::DraftModel;
use serde::{Deserialize, Serialize};

use crate::deployment::LocalDeployments;

/// A fault of one of this node's GPUs, and the node's reaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuFallback {
    /// As in `--device`.
    pub device: String,
    /// The name of the model that is affected, "the draft model", or `None` for all.
    pub model: Option<String>,
    /// The device that computes now: the same one if simpler kernels work, and `None` while no such model is loaded.
    pub uses: Option<String>,
    pub reason: String,
}

impl GpuFallback {
    pub(super) fn all(deployments: &LocalDeployments) -> Vec<Self> {
        let devices = deployments.broker().devices();
        let models = deployments.all();
        let state = deployments.view().mesh();
        let name = |id| Some(state.registration(id)?.name.clone());

        // Each item is a device, the model that avoids it (`None` for all), and the reason.
        let unusable = devices.unusable.iter().map(|(device, why)| (*device, None, why));
        let rejected = devices.faults.rejections().iter().map(|it| (it.device, it.scope(), &it.why));
        let avoided = unusable.chain(rejected).filter(|(_, scope, _)| scope.is_none_or(|id| name(id).is_some()));
        let avoided = avoided.map(|(device, scope, why)| {
            let affected = models.iter().filter(|deployment| scope.is_none_or(|id| deployment.model == id));
            let mut in_use = affected.filter_map(|deployment| Some(deployment.loaded.model()?.engine.device()));
            let uses = in_use.find(|other| *other != device).map(|other| other.to_string());
            Self { device: device.to_string(), model: scope.and_then(name), uses, reason: why.clone() }
        });

        let simpler = models.iter().flat_map(|deployment| deployment.loaded.engines()).filter_map(|model| {
            let reason = model.engine.simpler_kernels()?;
            let device = model.engine.device().to_string();
            Some(Self { uses: Some(device.clone()), device, model: name(model.meta.id), reason })
        });

        let (draft_device, abandoned) = deployments.draft().map(DraftModel::devices).unwrap_or_default();
        let draft = abandoned.into_iter().map(|(device, reason)| {
            let model = Some("the draft model".into());
            let uses = draft_device.map(|it| it.to_string());
            Self { device: device.to_string(), model, uses, reason }
        });
        avoided.chain(simpler).chain(draft).collect()
    }

    pub(crate) fn keeps_gpu(&self) -> bool {
        self.uses.as_ref() == Some(&self.device)
    }
}

impl fmt::Display for GpuFallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { device, model, uses, reason } = self;
        let subject = model.as_deref().unwrap_or("this node");
        match uses {
            Some(_) if self.keeps_gpu() => write!(f, "{subject} runs on {device} {reason}"),
            Some(other) => write!(f, "{subject} runs on {other} instead of {device}: {reason}"),
            None => write!(f, "{subject} does not use {device}: {reason}"),
        }
    }
}
