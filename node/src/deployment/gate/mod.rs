//! Implements `--gate-kl`: fits a routing bias (the *gate*) to this node's recent requests and to the latency of its
//! expert hosts. See docs/design/placement.md.

mod samples;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use coel_model::gate::{CostGate, ExpertCosts, Fit, Fitter, Pause};
use tokio::time::sleep;
use tracing::{info, warn};

use self::samples::Samples;
use super::experts::caller::Caller;
use super::hosting::Loaded;
use crate::base::metrics::Metrics;
use crate::base::{beat, scale};

const PERIOD: Duration = Duration::from_secs(1);
/// The delay after a fit, as a multiple of the fit's duration excluding pauses.
const REST_FACTOR: u32 = 10;
/// The longest pause between two chunks of a fit, so that the fit progresses on a node that is never idle.
const PAUSE_MAX: Duration = Duration::from_secs(5);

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
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
    pub async fn follow(
        self,
        loaded: Loaded,
        caller: Arc<Caller>,
        metrics: Arc<Metrics>,
        is_serving: impl Fn() -> bool + Send + Sync,
    ) {
        let Some(shared) = self.0 else { return };
        let mut fitted: Option<ExpertCosts> = None;
        loop {
            beat::sleep(scale::period(PERIOD, loaded.whole().map_or(0, |it| it.meta.manifest.experts.len()))).await;
            let due = loaded.whole().and_then(|model| {
                let costs = caller.expert_costs(&loaded, model.engine.spec())?;
                let samples = shared.state().samples.take_if_due(fitted.as_ref(), &costs)?;
                Some((model.engine, samples, costs))
            });
            let Some((engine, samples, costs)) = due else { continue };
            let (since, paused) = (Instant::now(), Mutex::default());
            let fit = async {
                let current = shared.state().gate.clone();
                let idle = Idle { is_serving: &is_serving, paused: &paused };
                let fitter = Fitter::new(&engine, &samples, costs.clone(), idle).await?;
                fitter.refit(shared.kl_max, current).await
            };
            match fit.await {
                Ok(fit) => {
                    shared.state().gate = fit.gate.clone();
                    report(&fit, &metrics);
                    fitted = Some(costs);
                }
                Err(error) => {
                    warn!(%error, "fitting the gate failed; it will be tried again");
                    fitted = None;
                }
            }
            drop(engine);
            let paused = paused.into_inner().unwrap_or_else(PoisonError::into_inner);
            sleep(since.elapsed().saturating_sub(paused) * REST_FACTOR).await;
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

/// Pauses a fit while requests run.
struct Idle<'a> {
    is_serving: &'a (dyn Fn() -> bool + Sync),
    /// The total time waited.
    paused: &'a Mutex<Duration>,
}

impl Pause for Idle<'_> {
    async fn wait(&self) {
        let since = Instant::now();
        while (self.is_serving)() && since.elapsed() < PAUSE_MAX {
            sleep(Duration::from_millis(50)).await;
        }
        *self.paused.lock().unwrap_or_else(PoisonError::into_inner) += since.elapsed();
    }
}
