//! Derives the fingerprints of an engine's layers from their weights and kernels.
//!
//! A fingerprint depends on each expert's precision and on the kernels that compute it. It does not depend on the
//! expert's host, because sums are in fixed point and so have the same bits wherever they are computed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use coel_common::router::GateBias;
use coel_kernels::kv::KvPrecision;
use coel_weights::{
    config::ModelSpec,
    layout::{EMBED, ExpertId},
    slices::Precision,
    tensors::Tensors,
};

use super::{
    digest,
    fingerprint::{Fingerprint, expert_bit, trunk_bit},
};
use crate::serve::options::EngineSettings;

/// Raise these with any change to the bits of a layer's rows or to the layout of its pages: the second for the tuned GPU
/// kernels, and the first for all others. Pages that earlier revisions stored are then misses.
const ARITHMETIC_REVISION: u32 = 1;
const GPU_ARITHMETIC_REVISION: u32 = 3;

/// The maximum ratio of the predicted loss of reused pages to that of the current plan.
const LOSS_RATIO_MAX: f64 = 1.25;

/// The name of this build's kernels of `class`. Kernels with equal names compute equal bits.
pub fn kernels_name(class: &str) -> String {
    // The tuned CPU kernels give the same bits with every instruction set.
    let class = if class.starts_with("cpu-") { "cpu" } else { class };
    let is_gpu = ["cuda", "vulkan", "metal"].iter().any(|api| class.starts_with(api));
    let revision = if is_gpu { GPU_ARITHMETIC_REVISION } else { ARITHMETIC_REVISION };
    format!("{class}#{revision}")
}

/// How other nodes compute an expert.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RemoteExpert {
    pub precision: Precision,
    /// The distinct [names](kernels_name) of its hosts' kernels, sorted.
    pub kernels: Vec<Arc<str>>,
    /// The ids of the expert's hosts that have not reported which kernels they use.
    pub unnamed_hosts: Vec<u64>,
}

/// How other nodes compute the experts of an engine's layers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteExperts {
    pub experts: BTreeMap<ExpertId, RemoteExpert>,
    /// The rounding of rows on the wire; `None` if they are exact.
    pub rounding: Option<String>,
}

/// The conditions for reusing pages that were computed under other precision plans. Losses are proportional to the
/// predicted KL divergence, and all nodes use the same unit. Arrays of losses are in the order of [`Precision::ALL`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tolerance {
    /// Only pages of the present plan are reused.
    pub is_strict: bool,
    /// For a model with a precision ladder, identifies the weights (rung) that each precision refers to.
    pub rungs: String,
    pub expert_bounds: RangeInclusive<Precision>,
    pub trunk_bounds: RangeInclusive<Precision>,
    pub expert_losses: BTreeMap<ExpertId, [u64; 3]>,
    /// The losses of one layer's trunk.
    pub trunk_losses: [u64; 3],
    /// The predicted loss of the layers after this engine's, under their current plans.
    pub later_loss: u64,
}

impl Tolerance {
    /// Whether rows with the fingerprint `earlier` may be reused in place of rows with the fingerprint `present`. A
    /// precision outside the bounds is allowed as long as the current plan uses it too.
    pub(super) fn accepts(&self, earlier: &Fingerprint, present: &Fingerprint) -> bool {
        let experts = Precision::ALL.into_iter().filter(|it| self.expert_bounds.contains(it)).map(expert_bit);
        let trunks = Precision::ALL.into_iter().filter(|it| self.trunk_bounds.contains(it)).map(trunk_bit);
        let allowed = experts.chain(trunks).fold(present.precisions, |all, bit| all | bit);
        let whole_loss = |fingerprint: &Fingerprint| fingerprint.loss.saturating_add(self.later_loss) as f64;
        earlier.basis == present.basis
            && earlier.precisions & !allowed == 0
            && whole_loss(earlier) <= LOSS_RATIO_MAX * whole_loss(present)
    }
}

/// A loaded trunk, and the kernels that run it.
#[derive(Clone, Debug)]
pub(crate) struct TrunkIdentity {
    pub(super) kernels: String,
    /// The kernels of the engine's experts. Their name does not depend on how attention is computed.
    pub(super) expert_kernels: String,
    pub(super) precision: Precision,
    /// The size of each layer's tensors, which distinguishes two quantizations with the same precision label. The
    /// embedding table is included in layer 0.
    pub(super) bytes: BTreeMap<usize, u64>,
}

impl TrunkIdentity {
    pub(crate) fn new(class: &str, expert_class: &str, trunk: &Tensors) -> Self {
        let layer_of = |name: &str| -> Option<usize> {
            if name == EMBED {
                return Some(0);
            }
            let (_, rest) = name.split_once("layers.")?;
            let (number, _) = rest.split_once('.')?;
            number.parse().ok()
        };
        let mut bytes = BTreeMap::<usize, u64>::new();
        for (layer, view) in trunk.iter().filter_map(|(name, view)| Some((layer_of(name)?, view))) {
            *bytes.entry(layer).or_default() += view.data_bytes();
        }
        Self {
            kernels: kernels_name(class),
            expert_kernels: kernels_name(expert_class),
            precision: trunk.precision(),
            bytes,
        }
    }
}

/// The inputs of a [`Plan`] that come from outside the engine. Comparing them is cheap while the `Arc`s are unchanged,
/// since equal pointers skip the comparison of contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sources {
    pub(crate) tolerance: Option<Arc<Tolerance>>,
    pub(crate) remote: Option<Arc<RemoteExperts>>,
    /// The arrangement of an expert source that does not describe its experts.
    pub(crate) opaque: Option<u64>,
}

impl Sources {
    /// Whether the expert's hosts compute the same bits as an engine with this `trunk` that holds it at `precision`.
    pub(crate) fn equals_local(&self, id: ExpertId, precision: Precision, trunk: &TrunkIdentity) -> bool {
        let Some(remote) = &self.remote else { return false };
        let Some(expert) = remote.experts.get(&id) else { return false };
        remote.rounding.is_none()
            && expert.precision == precision
            && expert.unnamed_hosts.is_empty()
            && expert.kernels.iter().all(|name| **name == *trunk.expert_kernels)
    }
}

/// Everything that an engine's rows depend on, besides a request's tokens and [input](super::Input).
pub(crate) struct Plan<'a> {
    pub(crate) spec: &'a ModelSpec,
    pub(crate) settings: &'a EngineSettings,
    pub(crate) trunk: &'a TrunkIdentity,
    /// The precision and size of an expert that the engine holds.
    pub(crate) held: &'a dyn Fn(ExpertId) -> Option<(Precision, u64)>,
    pub(crate) bias: Option<&'a GateBias>,
    pub(crate) sources: &'a Sources,
}

/// The properties of one expert that its layer's fingerprint covers.
#[derive(Default)]
struct ExpertIdentity<'a> {
    /// `None` if neither the engine nor another node is known to hold the expert.
    precision: Option<Precision>,
    /// The size of a local expert outside a mesh, and otherwise 0.
    bytes: u64,
    /// Whether its rows are rounded on the wire.
    is_rounded: bool,
    /// See [`RemoteExpert::unnamed_hosts`]. Empty for a local expert.
    unnamed_hosts: &'a [u64],
    /// See [`RemoteExpert::kernels`]. Empty for a local expert.
    kernels: &'a [Arc<str>],
}

impl Plan<'_> {
    pub(super) fn fingerprints(&self, layers: Range<usize>) -> Vec<Fingerprint> {
        layers.map(|layer| self.fingerprint(layer)).collect()
    }

    fn expert(&self, id: ExpertId) -> ExpertIdentity<'_> {
        if let Some((precision, bytes)) = (self.held)(id) {
            // Outside a mesh there is no `Tolerance::rungs`, so use the expert's size to distinguish quantizations.
            let bytes = if self.sources.tolerance.is_none() { bytes } else { 0 };
            return ExpertIdentity { precision: Some(precision), bytes, ..ExpertIdentity::default() };
        }
        let Some(remote) = &self.sources.remote else { return ExpertIdentity::default() };
        let Some(expert) = remote.experts.get(&id) else { return ExpertIdentity::default() };
        ExpertIdentity {
            precision: Some(expert.precision),
            bytes: 0,
            is_rounded: remote.rounding.is_some(),
            unnamed_hosts: &expert.unnamed_hosts,
            kernels: &expert.kernels,
        }
    }

    /// The predicted loss of an expert at `precision`, or 0 if there is no prediction.
    fn expert_loss(&self, id: ExpertId, precision: Precision) -> u64 {
        let Some(tolerance) = &self.sources.tolerance else { return 0 };
        tolerance.expert_losses.get(&id).map_or(0, |losses| losses[precision as usize])
    }

    fn fingerprint(&self, layer: usize) -> Fingerprint {
        let trunk = self.trunk;
        let trunk_bytes = trunk.bytes.get(&layer).copied().unwrap_or(0);
        let mut precisions = trunk_bit(trunk.precision);
        let mut loss = self.sources.tolerance.as_ref().map_or(0, |it| it.trunk_losses[trunk.precision as usize]);

        // The inputs of the hashes. Stored pages depend on their order and encoding.
        let mut identity_words = vec![u64::from(precisions), trunk_bytes];
        let mut kernel_names = BTreeSet::from([trunk.expert_kernels.as_bytes()]);
        // The index and kernel digest of each expert that may run on kernels other than the engine's.
        let mut other_kernels = Vec::<u8>::new();

        let count = if self.spec.is_sparse(layer) { self.spec.num_experts() } else { 0 };
        for id in (0..count).map(|index| ExpertId { layer: layer as u16, index: index as u16 }) {
            let ExpertIdentity { precision, bytes, is_rounded, unnamed_hosts, kernels } = self.expert(id);
            if let Some(precision) = precision {
                precisions |= expert_bit(precision);
                loss = loss.saturating_add(self.expert_loss(id, precision));
            }
            let precision_bit = u64::from(precision.map_or(0, expert_bit));
            identity_words.extend([precision_bit, bytes, is_rounded.into(), unnamed_hosts.len() as u64]);
            identity_words.extend(unnamed_hosts);
            if kernels.iter().any(|name| **name != *trunk.expert_kernels) {
                let names: Vec<&[u8]> = kernels.iter().map(|name| name.as_bytes()).collect();
                kernel_names.extend(names.iter().copied());
                other_kernels.extend(id.index.to_le_bytes());
                other_kernels.extend(digest(&names));
            }
        }

        let kernels_digest = digest(&Vec::from_iter(kernel_names));
        let basis = self.basis(layer, &kernels_digest);
        let identity_bytes: Vec<u8> = identity_words.into_iter().flat_map(u64::to_le_bytes).collect();
        let id = digest(&[&basis, &identity_bytes, &other_kernels]);
        Fingerprint { id, basis, loss, precisions }
    }

    fn basis(&self, layer: usize, kernels_digest: &[u8]) -> [u8; 32] {
        let Sources { tolerance, remote, opaque } = self.sources;
        let kv = match self.settings.kv {
            KvPrecision::F32 => "f32",
            KvPrecision::F16 => "f16",
            KvPrecision::Q8 => "q8",
        };
        let bias: Vec<u8> = self.bias.and_then(|bias| bias.of(layer)).map_or_else(Vec::new, |(strength, near)| {
            strength.to_le_bytes().into_iter().chain(near.iter().copied().map(u8::from)).collect()
        });
        digest(&[
            &(layer as u64).to_le_bytes(),
            self.trunk.kernels.as_bytes(),
            kernels_digest,
            kv.as_bytes(),
            &(self.settings.page_tokens as u64).to_le_bytes(),
            &bias,
            tolerance.as_ref().map_or("", |it| it.rungs.as_str()).as_bytes(),
            remote.as_ref().and_then(|it| it.rounding.as_deref()).unwrap_or("").as_bytes(),
            &opaque.map_or_else(Vec::new, |id| id.to_le_bytes().to_vec()),
        ])
    }
}
