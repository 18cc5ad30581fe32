//! Records which experts a text needs, token by token. Placements are planned and evaluated from such a [`RouteTrace`].

pub use coel_common::trace::{RouteRecorder, RouteTrace, TraceError};

use super::popularity::WINDOW_TOKENS;
use crate::{
    nn::batch::Want,
    serve::engine::{Engine, EngineError},
};

impl RouteRecorder for Engine {
    type Error = EngineError;

    /// Runs `tokens` in windows of [`WINDOW_TOKENS`].
    async fn record_routes(&self, tokens: &[u32]) -> Result<RouteTrace, EngineError> {
        let config = self.config();
        let layers: Vec<u16> = config.sparse_layers().map(|layer| layer as u16).collect();
        let mut trace = RouteTrace {
            layers,
            num_experts: config.num_experts,
            num_experts_per_tok: config.num_experts_per_tok,
            experts: Vec::new(),
            weights: Vec::new(),
        };
        let window = WINDOW_TOKENS.min(config.max_position_embeddings);
        let mut session = self.open_session(window.min(tokens.len()))?;
        for tokens in tokens.chunks(window) {
            session.truncate(0)?;
            let (_, routes) = session.advance_watched(tokens, Want::Nothing).await?;
            for (row, _) in tokens.iter().enumerate() {
                for route in trace.layers.iter().flat_map(|&layer| &routes[usize::from(layer)][row]) {
                    trace.experts.push(route.expert);
                    trace.weights.push(route.weight);
                }
            }
        }
        Ok(trace)
    }
}
