//! Lets a test make a host return wrong sums, to show that a check notices. The released binaries never enable it.

use std::sync::OnceLock;

use coel_model::nn::expert_call::ExpertCall;

static FACTOR: OnceLock<f32> = OnceLock::new();

/// Multiplies every sum that this process computes for a peer by `factor`.
pub fn plant_wrong_sums(factor: f32) {
    FACTOR.get_or_init(|| factor);
}

/// Applies the planted factor, if there is one, to the gate weights of a call.
pub(super) fn apply(mut call: ExpertCall) -> ExpertCall {
    if let Some(factor) = FACTOR.get() {
        call.routes.iter_mut().flatten().for_each(|route| route.weight *= factor);
    }
    call
}
