//! [`Adapter`], its metadata, and the shape signature of its base model.

use std::{collections::BTreeMap, ops::Range};

use coel_weights::config::{Family, ModelSpec};
use serde::{Deserialize, Serialize};

use crate::{AdapterError, LayerAdapter, Target, error::invalid, target::trunk_targets};

/// The shapes of the model that an adapter was made for.
///
/// Weights and precision are not part of it, so an adapter fits every quantization of its model. It also fits another
/// model with the same shapes, as it would in PEFT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseModel {
    /// The name under `architectures` in `config.json`.
    pub architecture: String,
    pub layers: usize,
    pub hidden_size: usize,
    /// Routed experts in a layer that has them.
    pub experts: usize,
    /// A hash of the shapes of every layer's targets.
    pub shapes: String,
}

impl BaseModel {
    pub fn of(spec: &ModelSpec) -> Self {
        let mut hasher = blake3::Hasher::new();
        for layer in 0..spec.layers().len() {
            let mut trunk = BTreeMap::from_iter(trunk_targets(spec, layer));
            // These seven targets and the two of an expert are hashed as zeros if the layer lacks them. The others are
            // hashed only if present, so that adding a kind of target does not change the hash of existing models.
            let always_hashed = Target::ATTENTION.into_iter().chain(Target::BLOCK);
            let mut sizes: Vec<_> =
                always_hashed.flat_map(|target| trunk.remove(&target).map_or(vec![0; 2], |it| it.shape)).collect();
            sizes.extend(Target::of_expert(0).into_iter().flat_map(|it| it.shape(spec, layer).unwrap_or_default()));
            for size in sizes.into_iter().chain(trunk.into_values().flat_map(|tensor| tensor.shape)) {
                hasher.update(&(size as u64).to_le_bytes());
            }
        }
        Self {
            architecture: spec.family().name().into(),
            layers: spec.layers().len(),
            hidden_size: spec.hidden_size(),
            experts: spec.num_experts(),
            shapes: hasher.finalize().to_hex()[..16].into(),
        }
    }

    /// Like `==`, but treats families that share a GGUF architecture as equal.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        let alike = [Family::DeepseekV3, Family::Glm4MoeLite, Family::KimiK2].map(Family::name);
        let are_alike = alike.contains(&self.architecture.as_str()) && alike.contains(&other.architecture.as_str());
        let equal_otherwise = || *other == Self { architecture: other.architecture.clone(), ..self.clone() };
        self == other || (are_alike && equal_otherwise())
    }

    /// Checks that this describes the model.
    pub fn check(&self, spec: &ModelSpec) -> Result<(), AdapterError> {
        let model = Self::of(spec);
        if self.matches(&model) {
            return Ok(());
        }
        // The description leaves out the hash of the shapes, so it may be the same for both.
        let why = if self.to_string() == model.to_string() {
            format!("both are {model}, but their attention or feed-forward widths differ")
        } else {
            format!("it needs {self}, not {model}")
        };
        Err(AdapterError::WrongModel(why))
    }
}

impl std::fmt::Display for BaseModel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { architecture, layers, hidden_size, experts, .. } = self;
        write!(f, "{architecture} ({layers} layers, hidden size {hidden_size}")?;
        if *experts > 0 {
            write!(f, ", {experts} experts")?;
        }
        f.write_str(")")
    }
}

/// An adapter's training and provenance metadata. Only `chat_format` affects the model's output.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Metadata {
    /// The rank and alpha that training was configured with. Each update has its own rank and scale.
    pub rank: usize,
    pub alpha: f32,
    /// The name or path of the base model, for PEFT's `base_model_name_or_path`.
    pub base_model_name: Option<String>,
    /// Tokens that the adapter was trained on; 0 if unknown.
    pub tokens: u64,
    /// By layer: how many of those tokens were routed to each expert. Empty if unknown.
    pub expert_tokens: BTreeMap<usize, Vec<u64>>,
    /// Figures from training, such as `validation_loss`. Values that are not finite are not stored.
    pub figures: BTreeMap<String, f64>,
    /// Replaces the model's chat templates in requests for the adapter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chat_format: Option<ChatFormat>,
}

/// The chat templates that an adapter was trained with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChatFormat {
    /// Jinja sources by name. One is called `default`.
    pub templates: BTreeMap<String, String>,
    /// The special tokens that the trainer saved, such as `bos_token`.
    pub special_tokens: BTreeMap<String, String>,
}

impl ChatFormat {
    pub(crate) const DEFAULT: &str = "default";

    /// One template, with the model's special tokens.
    pub fn new(template: String) -> Self {
        Self { templates: [(Self::DEFAULT.into(), template)].into(), ..Self::default() }
    }
}

/// A LoRA adapter for one model. A pipeline stage may hold only some of its layers.
#[derive(Clone, Debug, PartialEq)]
pub struct Adapter {
    pub base: BaseModel,
    pub metadata: Metadata,
    /// The layers that were loaded: all of the model's, unless this is a stage's part of a stored adapter.
    pub range: Range<usize>,
    /// By the layer's index in the model. A layer without updates need not be listed.
    pub layers: BTreeMap<usize, LayerAdapter>,
}

impl Adapter {
    /// An adapter for the model, without any updates.
    pub fn new(spec: &ModelSpec) -> Self {
        Self {
            base: BaseModel::of(spec),
            range: 0..spec.layers().len(),
            metadata: Metadata::default(),
            layers: BTreeMap::new(),
        }
    }

    pub fn layer(&self, index: usize) -> Option<&LayerAdapter> {
        self.layers.get(&index)
    }

    /// Checks that the adapter was made for this model, that every update fits it, and that all values are finite.
    pub fn check(&self, spec: &ModelSpec) -> Result<(), AdapterError> {
        self.base.check(spec)?;
        self.layers.iter().try_for_each(|(index, layer)| layer.check(spec, *index))
    }

    pub(crate) fn check_whole(&self) -> Result<(), AdapterError> {
        if self.range != (0..self.base.layers) {
            return Err(invalid(format!("only layers {:?} of {} were loaded", self.range, self.base.layers)));
        }
        Ok(())
    }

    /// Removes the updates that have no effect, and the layers that this leaves empty.
    pub fn prune(&mut self) {
        self.layers.values_mut().for_each(LayerAdapter::prune);
        self.layers.retain(|_, layer| !layer.is_empty());
    }

    pub fn parameters(&self) -> usize {
        self.layers.values().map(LayerAdapter::parameters).sum()
    }

    /// The memory that the weights occupy.
    pub fn bytes(&self) -> u64 {
        self.layers.values().map(LayerAdapter::bytes).sum()
    }

    /// The highest rank of any update; 0 if there is none.
    pub fn rank(&self) -> usize {
        self.layers.values().flat_map(LayerAdapter::pairs).map(|(_, lora)| lora.rank()).max().unwrap_or(0)
    }
}
