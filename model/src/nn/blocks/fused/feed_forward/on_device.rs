//! An MoE block with routing and reduction on the device. Nothing here waits for the device.

use coel_common::sums::{FINER_BITS, NORMED_MARGIN_BITS, SumStep};
use coel_kernels::{
    DeviceExpert, DeviceRows, DynKernels,
    low_rank::AdaptedRows,
    routing::{RoutedOutputs, Router, Routes, Routing, Scored, Scoring},
};
use coel_weights::config;

use super::{Connection, FeedForward, Join, Projection, SharedExpert, Sparse, Stream};
use crate::nn::blocks::ADAPTS;

const SUMS: &str = "a device that supports streams can sum expert outputs separately";

/// The outputs of a layer's experts, on the device.
pub(crate) struct DeviceOutputs {
    pub(crate) routed: RoutedOutputs,
    /// The shared expert's output, if it has its own input. Otherwise its rows are among the routed outputs.
    shared: Option<DeviceRows>,
}

fn routing(kernels: &mut dyn DynKernels) -> &mut dyn Routing {
    kernels.routing().expect("the device routes")
}

impl FeedForward {
    pub(crate) fn shared(&self) -> Option<&SharedExpert> {
        self.sparse()?.shared.as_ref()
    }

    /// Adds the mixer's `output` to `stream`, and computes this block's input together with its logits. `None` if the
    /// router does not read a plain norm of that sum, or the device has no such operation for these rows.
    pub(in super::super) fn add_and_score(
        &self,
        kernels: &mut dyn DynKernels,
        stream: &Stream,
        output: &DeviceRows,
    ) -> Option<Stream> {
        let device = kernels.routing()?;
        let Connection::Single(norm) = &self.input else { return None };
        let Sparse { router, router_norm: None, latent: None, .. } = self.sparse()? else { return None };
        let mut matrices = vec![(&router.matrix, router.bias.as_ref())];
        if let Some(SharedExpert { join: Join::Gated(gate), .. }) = self.shared() {
            matrices.push((gate, None));
        }
        let Scored { rows, logits } =
            device.norm_and_score([&stream.residual, output], &norm.weight, norm.eps, &matrices)?;
        Some(Stream { logits: Some(logits), ..Stream::from(rows) })
    }

    /// Routes the rows on the device. `None` if the device does not support this router, or cannot finish this kind of
    /// layer itself. For a hashed router, `chosen` must hold each row's experts, `[n, top_k]`.
    pub(crate) fn route_on(
        &self,
        kernels: &mut dyn DynKernels,
        Stream { residual, input: x, logits, .. }: &Stream,
        chosen: Option<&[u16]>,
    ) -> Option<Routes> {
        kernels.routing()?;
        let Sparse { spec, router_norm, router, selection_bias, expert_scales, shared, latent } = self.sparse()?;
        let Projection { matrix, bias, .. } = router;
        let mut router = Router {
            matrix,
            shared_gate: None,
            top_k: spec.top_k,
            norm_topk_prob: spec.normalize,
            finer_bits: FINER_BITS,
        };
        let mut scoring = Scoring::default();
        // The rows from which the device chooses the fixed-point step of each sum.
        let mut step_rows = residual;
        match shared.as_ref().map(|shared| &shared.join) {
            Some(Join::Normed { routed, .. }) if self.output_norm.is_some() => {
                step_rows = x;
                router.finer_bits = FINER_BITS + NORMED_MARGIN_BITS;
                scoring.square_step_min = Some(SumStep::below_normed(&[0.0], routed.eps).exponent());
            }
            // The device supports a normed join only with an output norm. With any other join, it supports neither an
            // output norm nor a layer scale.
            Some(Join::Normed { .. }) => return None,
            _ if self.output_norm.is_some() || self.scale.is_some() => return None,
            Some(Join::Gated(gate)) => router.shared_gate = Some(gate),
            Some(Join::Added) => scoring.ungated_shared = latent.is_none(),
            None => {}
        }
        scoring.logits = logits.as_deref();
        scoring.logit_bias = bias.as_ref();
        scoring.selection_bias = selection_bias.as_ref();
        scoring.expert_scales = expert_scales.as_ref();
        (scoring.groups, scoring.top_groups) = spec.groups.map_or((1, 1), |groups| (groups.count, groups.kept));
        scoring.scale = spec.scale;
        scoring.sigmoid = spec.scoring == config::Scoring::Sigmoid;
        scoring.sqrt_softplus = spec.scoring == config::Scoring::SqrtSoftplus;
        scoring.chosen = if spec.hashed { Some(chosen?) } else { None };
        let is_top_softmax = spec.scoring == config::Scoring::Softmax && !spec.hashed;
        let has_options = !is_top_softmax || scoring.ungated_shared || spec.groups.is_some() || spec.scale != 1.0;
        let has_vectors = bias.is_some() || selection_bias.is_some() || expert_scales.is_some();
        if !has_options && !has_vectors && router_norm.is_none() && logits.is_none() {
            return routing(kernels).route(x, residual, router);
        }
        let normed = router_norm.as_ref().map(|norm| norm.apply(kernels, residual));
        routing(kernels).scored_route(normed.as_ref().unwrap_or(x), step_rows, router, scoring)
    }

    /// Launches the shared expert and the (row, expert) pairs of resident experts. `held` has an entry for every expert
    /// of `layer`, by index.
    pub(crate) fn launch(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        stream @ Stream { input: x, .. }: &Stream,
        routes: &Routes,
        held: &[Option<&DeviceExpert>],
        adapted: &[AdaptedRows<'_>],
    ) -> DeviceOutputs {
        let shared_with_routed = self.shared().filter(|shared| shared.shares_input()).map(|shared| &shared.expert);
        let experts = [held, &[shared_with_routed]].concat();
        let separate = self.shared().filter(|shared| !shared.shares_input());
        let shared = separate.map(|shared| shared.apply(kernels, stream, adapted));
        let routed = match adapted {
            [] => routing(kernels).routed_experts(layer, x, routes, &experts),
            _ => routing(kernels).adapted_routed_experts(layer, x, routes, &experts, adapted).expect(ADAPTS),
        };
        DeviceOutputs { routed, shared }
    }

    /// The residual stream after the layer, with the input that the `next` connection computes from it. `others` are
    /// the sums of the non-resident experts.
    pub(in super::super) fn add_up(
        &self,
        kernels: &mut dyn DynKernels,
        stream: &Stream,
        outputs: &DeviceOutputs,
        others: Option<&[f64]>,
        adapted: &[AdaptedRows<'_>],
        next: &Connection,
    ) -> Stream {
        // Experts in a latent space: widen their sum, then add the shared expert.
        if let Some(Sparse { latent: Some([_, up]), router_norm: Some(norm), .. }) = self.sparse() {
            let narrow = routing(kernels).sum(&outputs.routed, others).expect(SUMS);
            let mut sum = up.apply(kernels, &narrow, adapted);
            if let Some(shared) = &outputs.shared {
                // Devices have no plain addition, so use the fused add and norm, and discard the normalized rows.
                [sum, _] = norm.of_sum(kernels, shared, sum);
            }
            return self.end(kernels, stream, sum, next);
        }
        // A normed join: the routed sum and the shared output are normed separately, and then their sum is.
        if let Some(SharedExpert { join: Join::Normed { output, routed }, .. }) = self.shared()
            && let Some(shared) = &outputs.shared
            && let Some(output_norm) = &self.output_norm
        {
            let sum = routing(kernels).normed_sum(&outputs.routed, others, &routed.weight, routed.eps);
            let shared = output.apply(kernels, shared);
            let sum = sum.expect("a device that routes this layer can norm its sum");
            let [_, both] = output_norm.of_sum(kernels, &shared, sum);
            return self.end(kernels, stream, both, next);
        }
        // With a single stream, one call sums the experts, adds the residual and norms the result.
        if let Connection::Single(norm) = next {
            return routing(kernels).mix(&stream.residual, &outputs.routed, others, &norm.weight, norm.eps).into();
        }
        let sum = routing(kernels).sum(&outputs.routed, others).expect(SUMS);
        self.end(kernels, stream, sum, next)
    }
}
