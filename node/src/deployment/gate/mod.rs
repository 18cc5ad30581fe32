//! Implements `--gate-kl`: fits a routing bias (the *gate*) to this node's recent requests and to the latency of its
//! expert hosts. See docs/design/placement.md.

mod samples;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use coel_base::metrics::Metrics;
use coel_model::gate::{Fit, Fitter, Pause};
use coel_model::nn::cost_gate::{CostGate, ExpertCosts};
use coel_os::sync::lock;
use coel_placement::encoders::pace::Pace;
use tokio::time::sleep;
use tracing::{info, warn};

use self::samples::Samples;
use super::experts::caller::ModelCaller;
use super::hosting::Loaded;
use crate::mesh::view::serving::ServingSignal;
use crate::util::{beat, scale};

const PERIOD: Duration = Duration::from_secs(1);

/// The gate for new requests, and the token samples that it is fitted on. The default is off. Cloning is cheap.
#[derive(Clone, Default)]
pub(crate) struct OwnGate(Option<Arc<Shared>>);

struct Shared {
    kl_max: f64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    gate: Option<Arc<CostGate>>,
    samples: Samples,
    is_fitting: bool,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl OwnGate {
    /// A gate with this KL budget; `None` is off.
    pub fn new(kl_max: Option<f64>) -> Self {
        Self(kl_max.map(|kl_max| Arc::new(Shared { kl_max, state: Mutex::default() })))
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    pub fn is_fitting(&self) -> bool {
        self.0.as_ref().is_some_and(|shared| shared.state().is_fitting)
    }

    /// The gate for a request that starts now. The request keeps it until it ends.
    pub fn current(&self) -> Option<Arc<CostGate>> {
        self.0.as_ref()?.state().gate.clone()
    }

    /// Records the tokens of a finished completion as a sample for the next fit.
    pub fn record(&self, tokens: &[u32]) {
        if let Some(shared) = &self.0 {
            shared.state().samples.add(tokens);
        }
    }

    /// Fits the gate whenever that is due, until the node stops.
    pub async fn follow(self, loaded: Loaded, caller: Arc<ModelCaller>, metrics: Arc<Metrics>, serving: ServingSignal) {
        let Some(shared) = self.0 else { return };
        let mut fitted_costs: Option<ExpertCosts> = None;
        loop {
            beat::sleep(scale::period(PERIOD, loaded.whole().map_or(0, |it| it.meta.manifest.experts.len()))).await;
            let due = loaded.whole().and_then(|model| {
                let costs = caller.expert_costs(&loaded, model.engine.spec())?;
                let samples = shared.state().samples.take_if_due(fitted_costs.as_ref(), &costs)?;
                Some((model.engine, samples, costs))
            });
            let Some((engine, samples, costs)) = due else { continue };
            let clock = Mutex::new(WorkClock { resumed: Instant::now(), worked: Duration::ZERO });
            shared.state().is_fitting = true;
            let fit = async {
                let current = shared.state().gate.clone();
                let idle = Idle { serving: &serving, clock: &clock };
                let fitter = Fitter::new(&engine, &samples, costs.clone(), idle).await?;
                fitter.refit(shared.kl_max, current).await
            };
            match fit.await {
                Ok(fit) => {
                    shared.state().gate = fit.gate.clone();
                    report(&fit, &metrics);
                    fitted_costs = Some(costs);
                }
                Err(error) => {
                    warn!(%error, "fitting the gate failed; it will be tried again");
                    fitted_costs = None;
                }
            }
            drop(engine);
            shared.state().is_fitting = false;
            // Pause in any case. Unsteady costs or a lasting error make the next fit due at once, which would keep an
            // idle node busy.
            let WorkClock { resumed, worked } = *lock(&clock);
            sleep(Pace::pause_after(worked + resumed.elapsed())).await;
        }
    }
}

fn report(Fit { gate, effect, baseline, .. }: &Fit, metrics: &Metrics) {
    let own = &metrics.gate;
    own.kl.set(effect.kl);
    own.remote_rounds.set(effect.remote_rounds);
    own.remote_rounds_unbiased.set(baseline.remote_rounds);
    own.fits.inc();
    if gate.is_none() {
        return info!("no gate within --gate-kl saves time on recent requests; routing is unchanged");
    }
    info!(
        "fitted the gate: {:.1} remote rounds per token instead of {:.1}, a predicted wait of {:.1} ms instead of {:.1}, KL {:.1e}",
        effect.remote_rounds,
        baseline.remote_rounds,
        effect.wait_s * 1e3,
        baseline.wait_s * 1e3,
        effect.kl,
    );
}

/// Pauses a fit while the node is serving.
struct Idle<'a> {
    serving: &'a ServingSignal,
    clock: &'a Mutex<WorkClock>,
}

#[derive(Clone, Copy)]
struct WorkClock {
    /// The end of the latest pause.
    resumed: Instant,
    /// The time that the fit had computed by then.
    worked: Duration,
}

impl Pause for Idle<'_> {
    async fn wait(&self) {
        let WorkClock { resumed, worked } = *lock(self.clock);
        let step = resumed.elapsed();
        self.serving.pause_after(step).await;
        *lock(self.clock) = WorkClock { resumed: Instant::now(), worked: worked + step };
    }
}
