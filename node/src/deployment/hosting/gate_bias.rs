//! Biases the routers towards the experts that this node holds, if the user has enabled that.
//!
//! It passes the held set to the engines whenever that changes. See docs/design/placement.md for the cost in quality.

use coel_common::router::GateBias;
use tokio::select;

use super::Loaded;

/// Updates the engines until the node stops. `strengths` is indexed by layer, and its last value applies to all later
/// layers.
pub async fn follow(loaded: Loaded, strengths: Vec<f32>) {
    let mut models = loaded.model_changes();
    let mut held = loaded.batches();
    loop {
        held.mark_unchanged();
        models.mark_unchanged();
        for (_, model) in loaded.stages() {
            let spec = model.meta.spec();
            let mut near = vec![vec![false; spec.num_experts()]; spec.num_hidden_layers()];
            for expert in loaded.held().keys() {
                let layer = near.get_mut(usize::from(expert.layer));
                layer
                    .into_iter()
                    .flat_map(|layer| layer.get_mut(usize::from(expert.index)))
                    .for_each(|near| *near = true);
            }
            model.engine.set_gate_bias(Some(GateBias { strengths: strengths.clone(), near }));
        }
        let changed = select! { changed = models.changed() => changed, changed = held.changed() => changed };
        if changed.is_err() {
            return;
        }
    }
}
