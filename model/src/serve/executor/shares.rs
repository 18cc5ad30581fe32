//! Connects an engine to [shared matmuls](crate::nn::shares): as a home, which also shares routed experts, and as a
//! helper.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use coel_common::{codec::RowFormat, sums::ExpertSums};
use coel_kernels::{DeviceWork, cpu::rows::RowPool};
use coel_weights::layout::ExpertId;

use super::Executor;
use crate::{
    nn::{
        batch::Batch,
        expert_call::{ExpertCall, Pair, by_expert},
        outputs::{LayerOutputs, Weighted, add},
        shares::{
            call::{
                CALL_BYTES_MAX, CopyDigests, HelpRefusal, MatmulPart, NO_EXPERTS, PART_ROWS_MAX, PartCall, PartOutputs,
                PartReply, WeightSet,
            },
            product::{MatrixCatalog, free_team},
            team::{Matmul, MatmulKind, Pieces, Team},
        },
    },
    serve::{
        error::EngineError,
        lineage::{handle, kernels_name},
    },
};

/// A model whose matrices are all smaller takes less time for each than a call, so its engine seeks no helpers.
const SHARED_BYTES_MIN: usize = 2 << 20;
/// A helper polls for the next call this long, which spans the gaps within a reply. A core that has slept wakes too late.
const POLL_AFTER_PART: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct ShareState {
    /// Computed when first needed after a change of the weights.
    digests: Option<Arc<CopyDigests>>,
    /// When the engine last computed for another node.
    helped_at: Option<Instant>,
    /// Set while it computes some of a layer's experts, and helpers the others.
    pub(super) is_computing_share: bool,
}

impl Executor {
    fn catalog(&self) -> Option<&MatrixCatalog> {
        self.trunk.as_ref()?.0.catalog()
    }

    fn team(&self) -> Option<Arc<Mutex<Team>>> {
        self.catalog().map(|catalog| catalog.team().clone())
    }

    /// Must be called whenever the trunk or an expert changes.
    pub(super) fn forget_digests(&mut self) {
        self.shares.digests = None;
        if let Some(mut team) = self.catalog().and_then(|catalog| free_team(catalog.team())) {
            team.forget_digests();
        }
    }

    /// `None` unless the engine has a complete copy in memory, on the tuned CPU kernels.
    pub(crate) fn digests(&mut self) -> Option<Arc<CopyDigests>> {
        if self.shares.digests.is_none() && self.state.has_resident_experts() {
            self.shares.digests = self.compute_digests().map(Arc::new);
        }
        self.shares.digests.clone()
    }

    fn compute_digests(&self) -> Option<CopyDigests> {
        let (trunk, _) = self.trunk.as_ref()?;
        let shapes = trunk.catalog()?.shapes();
        let kernels = kernels_name(&self.first_class);
        let tolerance = self.state.source().and_then(|source| source.tolerance());
        let rungs = tolerance.as_ref().map_or("", |tolerance| &tolerance.rungs);
        let digest = |words: &[u64]| {
            let bytes = Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes()));
            handle(&[kernels.as_bytes(), rungs.as_bytes(), &bytes])
        };
        let mut trunk_words = vec![trunk.precision() as u64];
        trunk_words.extend(shapes.as_flattened().iter().map(|&size| size as u64));
        let mut expert_words = vec![Vec::new(); self.state.layers().end];
        self.state.accounts(|accounts| {
            for (id, &(precision, bytes)) in &accounts.in_memory {
                expert_words[usize::from(id.layer)].extend([precision as u64, bytes]);
            }
        });
        let experts =
            expert_words.iter().map(|words| if words.is_empty() { NO_EXPERTS } else { digest(words) }).collect();
        Some(CopyDigests { trunk: digest(&trunk_words), experts })
    }

    /// Adopts new helpers at the start of a batch, and thereby tells their source that some are wanted.
    pub(super) fn gather_helpers(&mut self) {
        let Some(catalog) = self.catalog() else { return };
        let Some(source) = self.state.source().and_then(|source| source.helpers()) else { return };
        let seed = source.random_shares();
        let is_large = catalog.largest_bytes() >= SHARED_BYTES_MIN || seed.is_some();
        let team = catalog.team().clone();
        let Some(mut team) = free_team(&team).filter(|_| is_large) else { return };
        let new = if self.state.has_resident_experts() { source.take_helpers() } else { Vec::new() };
        let digests = if team.has_helpers() || !new.is_empty() { self.digests() } else { None };
        team.begin_batch(digests, new, seed);
    }

    /// Whether a helper has computed some of the latest batch.
    pub(crate) fn was_helped(&self) -> bool {
        self.catalog().and_then(|catalog| free_team(catalog.team())).is_some_and(|team| team.was_helped())
    }

    /// Like [`run_held`](Self::run_held), with helpers. `None` if there are none that could gain.
    pub(super) fn run_shared(&mut self, batch: &Batch) -> Option<Result<LayerOutputs, EngineError>> {
        let team = self.team()?;
        let mut team = free_team(&team).filter(|team| team.has_helpers())?;
        let layer = batch.layer();
        let rows = batch.routes().len();
        let experts = Vec::from_iter(BTreeSet::from_iter(batch.routes().iter().flatten().map(|route| route.expert)));
        let id = |index: u16| ExpertId { layer, index };
        let first = id(*experts.first()?);
        let (_, expert_bytes) = self.state.accounts(|accounts| accounts.in_memory.get(&first).copied())?;
        let reads_int8 = experts.iter().all(|&index| self.needs_floats.get(&id(index)) == Some(&false));
        let row_bytes =
            if reads_int8 { RowFormat::Quantized } else { RowFormat::F32 }.bytes(self.state.spec.expert_row_width());
        if rows > PART_ROWS_MAX || rows * row_bytes > CALL_BYTES_MAX || batch.adapters.iter().next().is_some() {
            return None;
        }
        let shared_bytes = self.trunk.as_ref()?.0.shared_expert(layer).map_or(0, |(_, bytes)| bytes);
        let shared_pieces = ((shared_bytes + expert_bytes / 2) / expert_bytes.max(1)) as usize;
        let matmul = Matmul {
            kind: MatmulKind::Experts { rows, expert_bytes },
            weights: WeightSet::Experts { layer },
            pieces: shared_pieces + experts.len(),
            kept: shared_pieces.max(1),
        };
        if !team.may_share(&matmul) {
            return None;
        }
        Some(self.compute(|executor| {
            let call = executor.context()?.call(batch);
            let parts = Vec::new();
            let mut work = ExpertPieces { executor, batch, call, reads_int8, experts, shared_pieces, parts };
            team.run(&matmul, &mut work);
            work.joined()
        }))
    }

    /// Computes part of another node's matmul.
    pub(crate) fn compute_part(&mut self, call: &PartCall) -> Result<Result<PartReply, HelpRefusal>, EngineError> {
        let Some(digests) = self.digests() else { return Ok(Err(HelpRefusal::NoCopy)) };
        let weights = match &call.part {
            MatmulPart::Product(_) => WeightSet::Trunk,
            MatmulPart::Experts(experts) => WeightSet::Experts { layer: experts.layer },
        };
        if digests.of(weights) != Some(call.digest) {
            return Ok(Err(HelpRefusal::OtherWeights));
        }
        let since = Instant::now();
        let outputs = self.compute_in_spare_time(|executor| Ok(executor.part_outputs(&call.part)))?;
        let now = Instant::now();
        self.shares.helped_at = Some(now);
        Ok(outputs.map(|outputs| PartReply { outputs, took: now - since }).ok_or(HelpRefusal::Invalid))
    }

    fn part_outputs(&mut self, part: &MatmulPart) -> Option<PartOutputs> {
        match part {
            MatmulPart::Product(product) => {
                let catalog = self.trunk.as_ref()?.0.catalog()?;
                catalog.compute(self.kernels.cpu()?, product).map(PartOutputs::Values)
            }
            MatmulPart::Experts(call) => self.sum_experts(call).map(PartOutputs::Sums),
        }
    }

    /// `None` if the call does not fit the resident experts.
    fn sum_experts(&mut self, call: &ExpertCall) -> Option<Vec<f64>> {
        let rows = call.routes.len();
        let has_shape = call.hidden == self.state.spec.expert_row_width()
            && call.rows.len() == rows * call.hidden
            && call.steps.len() == rows;
        if !has_shape || rows > PART_ROWS_MAX || call.slots() == 0 {
            return None;
        }
        let pairs = by_expert(&call.routes);
        let rows_of = |pairs: &Vec<Pair>| Vec::from_iter(pairs.iter().map(|pair| pair.row));
        let expert_rows = Vec::from_iter(pairs.values().map(rows_of));
        let mut work = Vec::new();
        for (&index, rows) in pairs.keys().zip(&expert_rows) {
            let (expert, _) = self.experts.get(&ExpertId { layer: call.layer, index })?;
            work.push(DeviceWork { expert, rows });
        }
        let kernels = &mut *self.kernels;
        let x = kernels.upload(call.rows.clone(), call.hidden);
        let outputs = kernels.experts(&x, &work);
        let outputs = kernels.download(outputs);
        let weighted = pairs.values().flatten().map(|pair| Weighted { row: pair.row, weight: pair.weight });
        let mut sums = ExpertSums::new(call.steps.clone(), call.hidden);
        add(RowPool::of(kernels), &mut sums, &Vec::from_iter(weighted), &outputs);
        Some(sums.multiples().to_vec())
    }

    /// Until when the thread should poll for a further part, if it has just computed one.
    pub(crate) fn expects_part_until(&self) -> Option<Instant> {
        self.shares.helped_at.map(|at| at + POLL_AFTER_PART).filter(|until| Instant::now() < *until)
    }
}

/// The home's state of a layer's experts. The first pieces stand for the shared expert, and each other is a routed one.
struct ExpertPieces<'a> {
    executor: &'a mut Executor,
    batch: &'a Batch,
    /// For all routed experts.
    call: ExpertCall,
    reads_int8: bool,
    /// Ascending.
    experts: Vec<u16>,
    shared_pieces: usize,
    /// The outputs so far, each with its first piece.
    parts: Vec<(usize, Result<LayerOutputs, EngineError>)>,
}

impl ExpertPieces<'_> {
    fn experts_of(&self, pieces: &Range<usize>) -> &[u16] {
        &self.experts[pieces.start.saturating_sub(self.shared_pieces)..pieces.end.saturating_sub(self.shared_pieces)]
    }

    fn joined(self) -> Result<LayerOutputs, EngineError> {
        let mut parts = self.parts.into_iter().map(|(_, outputs)| outputs);
        let mut joined = parts.next().expect("the home computes a part")?;
        for outputs in parts {
            joined.join(outputs?);
        }
        Ok(joined)
    }
}

impl Pieces for ExpertPieces<'_> {
    fn call(&self, pieces: Range<usize>, digest: u64) -> PartCall {
        let mut call = self.call.clone();
        let experts = self.experts_of(&pieces);
        call.retain(|index| experts.contains(&index));
        let format = if self.reads_int8 { RowFormat::for_sliced(&call.rows, call.hidden) } else { RowFormat::F32 };
        PartCall { digest, format, part: MatmulPart::Experts(call) }
    }

    fn compute(&mut self, pieces: Range<usize>) {
        let experts = self.experts_of(&pieces).to_vec();
        self.executor.shares.is_computing_share = experts.len() < self.experts.len();
        let outputs = self.executor.run_now(self.batch, |id| experts.contains(&id.index), pieces.start == 0);
        self.executor.shares.is_computing_share = false;
        self.parts.push((pieces.start, outputs));
    }

    fn accept(&mut self, pieces: Range<usize>, outputs: PartOutputs) -> bool {
        let PartOutputs::Sums(multiples) = outputs else { return false };
        if !multiples.iter().fold(true, |all, sum| all & sum.is_finite()) {
            return false;
        }
        let experts = self.experts_of(&pieces);
        let added = self.call.routes.iter().flatten().filter(|route| experts.contains(&route.expert)).count();
        let Some(sums) = ExpertSums::from_multiples(self.call.steps.clone(), self.call.hidden, multiples, added) else {
            return false;
        };
        self.parts.retain(|(first, _)| !pieces.contains(first));
        self.parts.push((pieces.start, Ok(sums.into())));
        true
    }
}
