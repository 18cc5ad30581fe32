//! Prints the remote rounds that `--gate-kl` saves for their KL divergence, on text that the gate was not fitted on.
//!
//! Usage: `gate MODEL TEXT [SAMPLES]`. The text is cut into samples, which alternate between fitting and evaluation.
//! The home holds the most used experts of each layer. The others are on one host, or alternate between a fast host and
//! a slow one.

use std::{error::Error, path::Path};

use coel_model::{
    gate::{Fitter, SAMPLE_TOKENS, evaluate},
    nn::{batch::Want, cost_gate::ExpertCosts},
    serve::block_on::block_on,
    tools::local::{
        LocalModel,
        settings::{LocalSettings, Purpose},
    },
};
use coel_weights::slices::Precision;

const BUDGETS: [f64; 3] = [0.01, 0.03, 0.1];
/// The percentage of the experts that the home holds, and the seconds that its hosts take.
const MESHES: [(usize, &[f32]); 2] = [(75, &[0.002]), (50, &[0.002, 0.02])];

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [model, text, rest @ ..] = &args[..] else { return Err("usage: gate MODEL TEXT [SAMPLES]".into()) };
    let count: usize = rest.first().map_or(Ok(4), |count| count.parse())?;
    let settings = LocalSettings { trunk: Precision::Q8, experts: Precision::Q8, ..LocalSettings::default() };
    let LocalModel { engine, text: words } = LocalModel::load(Path::new(model), &settings, Purpose::Any)?;
    let tokens = words.tokenizer.encode(&coel_weights::input::text::read(Path::new(text))?, false)?;
    let samples = |first| tokens.chunks(SAMPLE_TOKENS).skip(first).step_by(2).take(count).map(<[u32]>::to_vec);
    let [fitted_on, unseen]: [Vec<_>; 2] = [0, 1].map(|first| samples(first).collect());

    let experts = engine.spec().layers().iter().map(|layer| layer.experts().map_or(0, |experts| experts.count));
    let mut uses: Vec<Vec<usize>> = experts.map(|count| vec![0; count]).collect();
    for sample in &fitted_on {
        let (_, routes) = block_on(engine.open_session(sample.len())?.advance_watched(sample, Want::All))?;
        for (uses, rows) in uses.iter_mut().zip(routes) {
            rows.iter().flatten().for_each(|route| uses[usize::from(route.expert)] += 1);
        }
    }

    println!(
        "| Held | Hosts | Budget | KL, fitted | KL, unseen | Remote rounds | Wait |\n|---|---|---|---|---|---|---|"
    );
    for (percent, hosts) in MESHES {
        let costs: ExpertCosts = uses.iter().map(|uses| costs(uses, percent, hosts)).collect();
        let fitter = block_on(Fitter::new(&engine, &fitted_on, costs.clone(), ()))?;
        let mut fits = vec![(0.0, 0.0, None)];
        for budget in BUDGETS {
            let fit = block_on(fitter.fit(budget))?;
            fits.push((budget, fit.effect.kl, fit.gate));
        }
        let gates: Vec<_> = fits.iter().map(|(_, _, gate)| gate.clone()).collect();
        for ((budget, kl, _), effect) in fits.iter().zip(block_on(evaluate(&engine, &unseen, &costs, &gates))?) {
            let rounds = effect.remote_rounds;
            let wait_ms = effect.wait_s * 1e3;
            println!(
                "| {percent} % | {hosts:?} s | {budget} | {kl:.4} | {:.4} | {rounds:.2} | {wait_ms:.1} ms |",
                effect.kl
            );
        }
    }
    Ok(())
}

fn costs(uses: &[usize], percent: usize, hosts: &[f32]) -> Vec<f32> {
    let mut ranked: Vec<usize> = (0..uses.len()).collect();
    ranked.sort_by_key(|&expert| std::cmp::Reverse(uses[expert]));
    let mut costs = vec![0.0; uses.len()];
    for (expert, cost) in ranked.into_iter().skip(uses.len() * percent / 100).zip(hosts.iter().cycle()) {
        costs[expert] = *cost;
    }
    costs
}
