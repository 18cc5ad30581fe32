//! Reads ahead for a peer's prompt, whose layers each arrive as several calls.
//!
//! The first experts that are read for a layer stay in memory for its later calls. The first absent experts of the next
//! layer are read while the peer computes its trunk.

use coel_common::TILE_ROWS;
use coel_weights::layout::ExpertId;

use super::Executor;
use crate::{offload::disk::ClaimId, serve::requests::RemoteCall};

pub(super) struct CallWindow {
    claim: ClaimId,
    layer: u16,
    /// The experts that are read ahead for the next layer.
    ahead: Vec<ExpertId>,
}

impl Executor {
    /// Whether a call has so many rows that it needs most experts, whichever of them decode will use.
    pub(super) fn is_prompt_call(&self, call: &RemoteCall) -> bool {
        call.rows.len() >= TILE_ROWS * self.state.spec.expert_row_width()
    }

    /// Moves the window to the layer of a call whose experts `from_disk` are pinned. Decode closes it.
    pub(super) fn move_call_window(&mut self, call: &RemoteCall, from_disk: &[ExpertId]) {
        if self.call_window.as_ref().is_some_and(|window| window.layer == call.layer) {
            return;
        }
        let read_ahead = self.call_window.as_ref().map(|window| window.ahead.clone()).unwrap_or_default();
        self.close_call_window();
        if !self.is_prompt_call(call) {
            return;
        }
        let Some(claim) = self.claim() else { return };
        let per_layer = self.window_experts() / 2;
        let spec = &self.state.spec;
        let next = spec.sparse_layers().find(|layer| *layer > usize::from(call.layer));
        let next_experts =
            (0..spec.num_experts() as u16).filter_map(|index| Some(ExpertId { layer: next? as u16, index }));
        let absent = next_experts.filter(|id| self.comes_from_disk(*id) && !self.is_in_memory(*id));
        let ahead = Vec::from_iter(absent.take(per_layer));
        let read_for_layer = from_disk.iter().filter(|id| read_ahead.contains(*id) || !self.is_in_memory(**id));
        let window = Vec::from_iter(read_for_layer.take(per_layer).chain(&ahead).copied());
        self.prefetch_from_disk(claim, &window);
        self.call_window = Some(CallWindow { claim, layer: call.layer, ahead });
    }

    pub(super) fn close_call_window(&mut self) {
        if let Some(window) = self.call_window.take() {
            self.release(window.claim);
        }
    }
}
