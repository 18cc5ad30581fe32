//! Validates and runs expert calls, which may come from peers.

use coel_common::{codec::RowFormat, sums::ExpertSums};
use coel_weights::layout::ExpertId;

use super::{Engine, Summed};
use crate::{
    nn::{
        adapter::{BatchAdapters, RowAdapter},
        expert_call::ExpertCall,
    },
    serve::{error::EngineError, jobs::Job, requests::RemoteCall, results::Computed},
};

impl Engine {
    /// Runs experts of one layer on `rows`, `[n, expert_row_width]`. Each call is `(expert, row indices)`, and yields
    /// one output row per index, in call order. All arguments are validated.
    pub async fn run_experts(
        &self,
        layer: u16,
        rows: Vec<f32>,
        calls: Vec<(u16, Vec<u32>)>,
    ) -> Result<Vec<f32>, EngineError> {
        Ok(self.compute_experts(layer, rows, RowFormat::F32, calls).await?.outputs)
    }

    /// Runs the experts of a call and sums their weighted outputs per row. `format` is the wire format that the rows
    /// arrived in. The call may come from a peer, so it is fully validated.
    pub async fn sum_experts(&self, call: ExpertCall, format: RowFormat) -> Result<Summed, EngineError> {
        self.sum_adapted_experts(call, format, &[]).await
    }

    /// Like [`sum_experts`](Self::sum_experts), with LoRA adapters. `adapters` has one entry per row, or is empty. An
    /// adapter needs only the call's layer.
    pub async fn sum_adapted_experts(
        &self,
        call: ExpertCall,
        format: RowFormat,
        adapters: &[RowAdapter],
    ) -> Result<Summed, EngineError> {
        let ExpertCall { layer, hidden, rows, routes, steps } = call;
        let expected = self.queue.state.spec.expert_row_width();
        if hidden != expected || routes.len() != rows.len() / hidden || steps.len() != routes.len() {
            let count = steps.len();
            return Err(EngineError::Call(format!(
                "got {count} rows of {hidden} values; each row needs {expected} values, a list of routes and a step"
            )));
        }
        if !adapters.is_empty() && adapters.len() != routes.len() {
            return Err(EngineError::Call(format!(
                "got {} adapters for {} rows; expected one per row",
                adapters.len(),
                routes.len()
            )));
        }
        let mut batch_adapters = BatchAdapters::default();
        adapters.iter().for_each(|adapter| batch_adapters.push(1, adapter));
        let only_layer = usize::from(layer)..usize::from(layer) + 1;
        batch_adapters.iter().try_for_each(|adapter| self.check_adapter(adapter, only_layer.clone()))?;
        let groups = batch_adapters.groups(layer, &routes);
        let (experts, terms) = groups.iter().map(|group| ((group.expert, group.rows()), group.terms.clone())).unzip();
        let Computed { outputs, cpu_class } = self.call(RemoteCall { layer, rows, format, experts, terms }).await?;
        let mut sums = ExpertSums::new(steps, hidden);
        for (pair, output) in groups.iter().flat_map(|group| &group.pairs).zip(outputs.chunks_exact(hidden)) {
            sums.add(pair.row as usize, pair.weight, output);
        }
        Ok(Summed { sums, cpu_class })
    }

    pub(crate) async fn compute_experts(
        &self,
        layer: u16,
        rows: Vec<f32>,
        format: RowFormat,
        calls: Vec<(u16, Vec<u32>)>,
    ) -> Result<Computed, EngineError> {
        self.call(RemoteCall { layer, rows, format, experts: calls, terms: Vec::new() }).await
    }

    async fn call(&self, call: RemoteCall) -> Result<Computed, EngineError> {
        self.check_call(call.layer, &call.rows, &call.experts)?;
        self.queue.ask(|reply| Job::RunExperts { call, reply }).await
    }

    fn check_call(&self, layer: u16, rows: &[f32], calls: &[(u16, Vec<u32>)]) -> Result<(), EngineError> {
        let spec = self.spec();
        let hidden = self.queue.state.spec.expert_row_width();
        let rows_max = self.queue.state.whole_rows_max();
        let malformed = |why: String| Err(EngineError::Call(why));
        if !rows.len().is_multiple_of(hidden) {
            return malformed(format!("{} values are not a whole number of rows of {hidden}", rows.len()));
        }
        let n = rows.len() / hidden;
        if n > rows_max {
            return malformed(format!("got {n} rows, but the limit per call is {rows_max}"));
        }
        let mut pairs = 0;
        for (index, indices) in calls {
            self.check_expert(ExpertId { layer, index: *index })?;
            if let Some(row) = indices.iter().find(|row| **row as usize >= n) {
                return malformed(format!("row {row} of {n} is out of range"));
            }
            pairs += indices.len();
        }
        // A row has at most top-k experts, which bounds the size of the reply.
        let pairs_max = n * spec.num_experts_per_tok();
        if pairs > pairs_max {
            return malformed(format!(
                "the call asks for {pairs} outputs for {n} rows, but top-k routing allows at most {pairs_max}"
            ));
        }
        Ok(())
    }
}
