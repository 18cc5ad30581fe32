//! The resources that a completion keeps from being reclaimed for another model.

use crate::deployment::Hold;
use crate::deployment::hosting::{KvHold, Loaded};

/// While this guard lives, the model stays loaded, and this node's KV pool stays large enough for the completion.
pub(super) struct Holds {
    _model: Hold,
    _kv: KvHold,
}

impl Holds {
    pub fn new(model: Hold, loaded: &Loaded, tokens_max: usize) -> Self {
        let kv = loaded.hold_kv();
        kv.set(tokens_max);
        Self { _model: model, _kv: kv }
    }
}
