//! The background tasks of a [`LocalDeployment`].

use std::sync::Arc;

use coel_transfer::uploads::Uploads;
use tokio_util::sync::CancellationToken;

use super::hosting::budget::Request;
use super::hosting::{self, Settings};
use super::{LocalDeployment, served};
use crate::mesh::prompt_cache::Caches;
use crate::mesh::rpc::server::BoxTask;

impl LocalDeployment {
    /// Passes the tasks that run for as long as the model is registered to `spawn`, with their names. None ends by
    /// itself.
    pub(super) fn start_tasks(&self, uploads: Uploads, mut spawn: impl FnMut(&'static str, BoxTask)) {
        let Self { view, loaded, requests, .. } = self;
        let config = &self.wiring.config;
        let caller = &self.wiring.caller;
        spawn("serving", Box::pin(served::run(self.clone(), uploads)));
        spawn("serving signal", self.signal_serving());
        spawn("files", Box::pin(self.hosting().keep()));
        let devices = config.devices().to_vec();
        let broker = self.wiring.broker.clone();
        spawn("adapters", Box::pin(hosting::keep(self.hosting(), Request::of(config), devices, broker)));
        if config.is_gate_biased() {
            spawn("gate bias", Box::pin(hosting::gate_bias::follow(loaded.clone(), config.gate_bias.clone())));
        }
        let gate = requests.node().gate.clone();
        if gate.is_on() {
            let metrics = requests.node().metrics.clone();
            spawn(
                "gate",
                Box::pin(gate.follow(loaded.clone(), caller.clone(), metrics, view.serving_signal().clone())),
            );
        }
        let predictor = hosting::predictor::follow(loaded.clone(), config.data.clone(), view.whole().clone());
        spawn("predictor", Box::pin(predictor));
        spawn("claims", Box::pin(hosting::claims::report(view.clone(), loaded.clone())));
    }

    /// A task that makes background work yield to this model's requests, and to its computing for peers.
    fn signal_serving(&self) -> BoxTask {
        let requests = self.requests.clone();
        let probe = self.view.serving_signal().include(move || {
            let node = requests.node();
            // A fit of the gate keeps the engine busy, but is background work itself.
            requests.is_serving()
                || (!node.gate.is_fitting() && node.loaded.engines().iter().any(|model| model.engine.is_busy()))
        });
        Box::pin(async move {
            let _probe = probe;
            std::future::pending::<()>().await;
        })
    }

    /// A task that loads what the log assigns to this node. Once `stop` is cancelled, it frees that memory and ends.
    pub(super) fn host_until(&self, stop: CancellationToken) -> BoxTask {
        let config = &self.wiring.config;
        let caller = self.wiring.caller.clone();
        let shares_matmuls = config.shares_matmuls;
        let settings = Settings {
            request: Request::of(config),
            engine: config.engine.clone(),
            devices: config.devices().to_vec(),
            split: config.split,
            loads_mtp: config.speculates,
            source_for: Box::new(move |engine| {
                let caller = caller.for_engine(engine);
                Arc::new(if shares_matmuls { caller.with_helpers() } else { caller })
            }),
            broker: self.wiring.broker.clone(),
            caches: Caches { view: self.view.whole().clone(), data: config.data.clone() },
        };
        Box::pin(hosting::run_until(self.hosting(), settings, stop))
    }
}
