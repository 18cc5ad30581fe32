//! Compares expert placements by remote rounds per token: `coel-testnet bench placement`.
//!
//! A remote round is a layer in which a token needs an expert that its home lacks. No node runs: three homes with
//! different workloads and budgets are simulated on routing traces of five kinds of text. All placements use the same
//! memory. Each is planned on the first half of each text and evaluated on the second, and one text is held out
//! entirely.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use coel_common::router::GateBias;
use coel_common::trace::RouteTrace;
use coel_model::serve::block_on::block_on;
use coel_model::tools::eval::{TextReport, WINDOW_TOKENS, eval_text_against};
use coel_model::tools::gate_bias;
use coel_placement::budget::{ExpertSizes, SizeByPrecision};
use coel_placement::{
    Candidate, Current, Evidence, ExpectedLoss, Load, Plan, Popularity, RecentTraffic, Speeds, Traffic, arrange, plan,
    submodel_plan,
};
use coel_store::{Bounds, ExpertId, NodeId, Replica, cbor};
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, Table};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::bench::eplb;
use crate::checkpoint::reference::load_on_cpu;

/// Each home's workload: texts and their token counts.
const WORKLOADS: [[(&str, usize); 2]; 3] =
    [[("chat", 1600), ("plays", 400)], [("code", 1600), ("chat", 400)], [("speeches", 1600), ("plays", 400)]];
const UNSEEN: &str = "encyclopedia";
/// The percentage of the experts that fits on each home.
const BUDGETS: [usize; 3] = [40, 55, 70];
/// Tokens in a home's routing sample.
const SAMPLE: usize = 256;
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The decode rate of a home whose workload shifts, and the simulated duration.
const TOKENS_S: usize = 10;
const MINUTES: usize = 4;
/// Gate bias strengths in standard deviations of the router's logits, and the texts they are evaluated on.
const GATE_BIASES: [f32; 6] = [0.0, 0.05, 0.1, 0.2, 0.4, 0.8];
const GATE_TEXTS: [&str; 2] = ["code", UNSEEN];
/// The home whose gate is biased: the second.
const GATE_HOME: usize = 1;
/// KL bounds for fitted per-layer strengths, and the separate text they are fitted on.
const GATE_KL: [f64; 3] = [5e-4, 1e-3, 2e-3];
const FITTED_TEXT: &str = "chat";
const FITTED_TOKENS: usize = 2048;
/// The number of random placements that are averaged.
const DRAWS: u64 = 5;
/// Bytes of an expert; all are equal.
const EXPERT_BYTES: u64 = 1000;

/// The experts of one token, `[layers, experts per token]`.
type Token = Vec<u16>;
/// Each home's experts, by layer and index.
type Held = Vec<BTreeSet<(usize, u16)>>;

/// A half of a text. Placements are planned on the first and evaluated on the second.
enum Half {
    First,
    Second,
}

/// Runs the comparison and prints the tables.
///
/// # Errors
/// If the model cannot be opened.
pub fn measure(model: &Path) -> Result<()> {
    let traces = Traces::record(model)?;
    let planned = compare(&traces)?;
    traces.gate(model, &planned)?;
    writeln!(std::io::stdout(), "{}", traces.report_bytes())?;
    let [unsampled_s, sampled_s] = [false, true].map(large_plan_s);
    writeln!(
        std::io::stdout(),
        "A plan for 48 layers of 128 experts on 12 nodes took {unsampled_s:.2} s, and {sampled_s:.2} s with sampled tokens from every home."
    )?;
    Ok(())
}

/// Prints the comparison of placements for another model. `folder` has a `coel model trace` output for each text, as
/// `NAME.safetensors`.
///
/// # Errors
/// A trace that cannot be read, is too short, or comes from another model than the rest.
pub fn measure_traces(folder: &Path) -> Result<()> {
    let traces = Traces::collect(|text| Ok(RouteTrace::read(&folder.join(text).with_extension("safetensors"))?))?;
    compare(&traces)?;
    Ok(())
}

/// Prints the table of placements. Returns the one that coel plans from sampled tokens.
fn compare(traces: &Traces) -> Result<Held> {
    let workloads = |of: &dyn Fn(&str, usize) -> Vec<Token>| -> Vec<Vec<Token>> {
        WORKLOADS.iter().map(|parts| parts.iter().flat_map(|&(text, tokens)| of(text, tokens)).collect()).collect()
    };
    // Placements are planned on `seen`, and evaluated on `later` and on the held-out text.
    let seen = workloads(&|text, tokens| traces.half(text, Half::First, tokens));
    let later = workloads(&|text, tokens| traces.half(text, Half::Second, tokens));
    let unseen = vec![traces.half(UNSEEN, Half::Second, usize::MAX); WORKLOADS.len()];
    let shuffled: Vec<_> = seen.iter().map(|tokens| traces.shuffled(tokens)).collect();

    let paired: Vec<_> = seen.iter().map(|tokens| traces.by_pairs(tokens)).collect();
    let random = (0..DRAWS).map(|seed| traces.random(seed)).collect::<Vec<_>>();
    // Each row is the mean over its draws. Only the random placement has more than one.
    let rounds = |draws: &[Held], tokens: &[Vec<Token>]| {
        draws.iter().map(|held| traces.remote_rounds(held, tokens)).sum::<f64>() / draws.len() as f64
    };
    let planned = traces.planned(Some(&seen));
    let eplb = vec![traces.eplb(&seen)];
    let best = vec![traces.planned(Some(&later))];
    let eplb_rounds = rounds(&eplb, &later);
    let best_rounds = rounds(&best, &later);
    let placements = [
        ("random, mean of 5", random),
        ("round-robin", vec![traces.round_robin()]),
        ("EPLB: by load alone", eplb),
        ("CoEL paper: sub-models, with replicas", vec![traces.submodels(&seen)?]),
        ("coel, from expert frequencies", vec![traces.planned(None)]),
        ("coel, from 256 tokens of each home", vec![planned.clone()]),
        ("the same, each expert's choices shuffled", vec![traces.planned(Some(&shuffled))]),
        ("coel, from expert pair counts", vec![traces.planned(Some(&paired))]),
        ("coel, from the evaluation tokens", best),
    ];
    let mut table = Table::new();
    table.load_style(UTF8_HORIZONTAL_ONLY).set_header([
        "placement",
        "remote rounds per token",
        "gap closed",
        "unseen text",
        "transitions within a node",
    ]);
    for (name, draws) in &placements {
        let later_rounds = rounds(draws, &later);
        let closed = format!("{:.0} %", (eplb_rounds - later_rounds) / (eplb_rounds - best_rounds) * 100.0);
        let within = draws.iter().map(|held| traces.transitions_within(held, &later)).sum::<f64>() / draws.len() as f64;
        let unseen_rounds = format!("{:.2}", rounds(draws, &unseen));
        let within = format!("{:.0} %", within * 100.0);
        table.add_row([(*name).into(), format!("{later_rounds:.2}"), closed, unseen_rounds, within]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(std::io::stdout(), "{table}")?;
    writeln!(
        std::io::stdout(),
        "{} layers; three homes with memory for {BUDGETS:?} % of the experts; the gap is that between EPLB and the last row.",
        traces.layers
    )?;
    writeln!(std::io::stdout(), "{}", traces.swapped(&seen, &later))?;
    Ok(planned)
}

/// The routing traces of the five texts.
struct Traces {
    layers: usize,
    experts: usize,
    /// Experts per token in each layer.
    chosen: usize,
    tokens: BTreeMap<String, Vec<Token>>,
}

impl Traces {
    fn record(model: &Path) -> Result<Self> {
        let local = load_on_cpu(model)?;
        Self::collect(|text| {
            let path = model.join("golden").join(text).with_extension("txt");
            let content = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
            Ok(block_on(RouteTrace::record(&local.engine, &local.text.tokenizer.encode(&content, false)?))?)
        })
    }

    /// Loads each text's trace by calling `trace_of` with the text's name.
    fn collect(trace_of: impl Fn(&str) -> Result<RouteTrace>) -> Result<Self> {
        let mut traces = Self { layers: 0, experts: 0, chosen: 0, tokens: BTreeMap::new() };
        for text in WORKLOADS.iter().flatten().map(|(text, _)| *text).chain([UNSEEN]).collect::<BTreeSet<_>>() {
            let trace = trace_of(text)?;
            let shape = (trace.layers.len(), trace.num_experts, trace.num_experts_per_tok);
            ensure!(
                traces.tokens.is_empty() || shape == (traces.layers, traces.experts, traces.chosen),
                "the trace of {text} is from another model than the others: its layers or experts differ"
            );
            ensure!(
                trace.tokens() >= 2 * SAMPLE,
                "the trace of {text} has {} tokens, but at least {} are needed",
                trace.tokens(),
                2 * SAMPLE
            );
            (traces.layers, traces.experts, traces.chosen) = shape;
            let tokens = trace.experts.chunks_exact(traces.layers * traces.chosen).map(<[u16]>::to_vec);
            traces.tokens.insert(text.to_owned(), tokens.collect());
        }
        Ok(traces)
    }

    /// Up to `wanted` evenly spaced tokens from the first or the second half of a text.
    fn half(&self, text: &str, which: Half, wanted: usize) -> Vec<Token> {
        let tokens = &self.tokens[text];
        let (first, second) = tokens.split_at(tokens.len() / 2);
        let half = match which {
            Half::First => first,
            Half::Second => second,
        };
        half.iter().step_by((half.len() / wanted).max(1)).take(wanted).cloned().collect()
    }

    /// Shuffles each routing slot across tokens, which keeps expert frequencies but removes co-occurrence.
    fn shuffled(&self, tokens: &[Token]) -> Vec<Token> {
        let mut random = StdRng::seed_from_u64(1);
        let mut shuffled = tokens.to_vec();
        for slot in 0..self.layers * self.chosen {
            let mut column: Vec<u16> = tokens.iter().map(|token| token[slot]).collect();
            column.shuffle(&mut random);
            shuffled.iter_mut().zip(column).for_each(|(token, expert)| token[slot] = expert);
        }
        shuffled
    }

    /// Synthesizes tokens from pairwise counts: each expert is drawn by its co-occurrence with those already chosen.
    fn by_pairs(&self, tokens: &[Token]) -> Vec<Token> {
        let mut random = StdRng::seed_from_u64(3);
        let mut drawn = vec![Token::new(); SAMPLE];
        for layer in 0..self.layers {
            // How often two experts are chosen together. The diagonal is how often each is chosen at all.
            let mut pairs = vec![vec![0.0f64; self.experts]; self.experts];
            for token in tokens {
                let chosen = &token[layer * self.chosen..][..self.chosen];
                for &a in chosen {
                    for &b in chosen {
                        pairs[usize::from(a)][usize::from(b)] += 1.0;
                    }
                }
            }
            let uses = |expert: usize| pairs[expert][expert];
            for token in &mut drawn {
                let mut chosen: Vec<u16> = Vec::new();
                while chosen.len() < self.chosen {
                    let probability_given = |expert: usize, other: u16| {
                        (pairs[expert][usize::from(other)] + 0.01) / (uses(usize::from(other)) + 1.0)
                    };
                    // Naive Bayes: the expert's prior, times its lift given each chosen expert.
                    let weight = |expert: usize| {
                        if chosen.contains(&(expert as u16)) {
                            return 0.0;
                        }
                        let prior = (uses(expert) + 0.01) / tokens.len() as f64;
                        prior * chosen.iter().map(|&other| probability_given(expert, other) / prior).product::<f64>()
                    };
                    let weights: Vec<f64> = (0..self.experts).map(weight).collect();
                    chosen.push(draw_weighted(&weights, &mut random) as u16);
                }
                token.extend(chosen);
            }
        }
        drawn
    }

    /// Mean remote rounds per token, averaged over homes.
    fn remote_rounds(&self, held: &Held, tokens: &[Vec<Token>]) -> f64 {
        let homes = held.iter().zip(tokens).map(|(held, tokens)| {
            let rounds = |token: &Token| {
                let layers = token.chunks_exact(self.chosen).enumerate();
                layers
                    .filter(|(layer, experts)| experts.iter().any(|expert| !held.contains(&(*layer, *expert))))
                    .count()
            };
            tokens.iter().map(rounds).sum::<usize>() as f64 / tokens.len() as f64
        });
        homes.sum::<f64>() / held.len() as f64
    }

    /// The fraction of expert-to-expert transitions between adjacent layers for which one node holds both experts. The
    /// CoEL paper's sub-model placement maximizes this fraction.
    fn transitions_within(&self, held: &Held, tokens: &[Vec<Token>]) -> f64 {
        // A bitmask of the nodes that hold an expert.
        let holders = |layer: usize, expert: u16| {
            held.iter().fold(0u32, |mask, held| mask << 1 | u32::from(held.contains(&(layer, expert))))
        };
        let mut within = 0;
        let mut all = 0;
        for token in tokens.iter().flatten() {
            let masks: Vec<u32> = (0..).zip(token).map(|(slot, &expert)| holders(slot / self.chosen, expert)).collect();
            let layers = masks.chunks_exact(self.chosen);
            for (from, to) in layers.clone().zip(layers.skip(1)) {
                within += from.iter().map(|from| to.iter().filter(|to| from & **to != 0).count()).sum::<usize>();
                all += from.len() * to.len();
            }
        }
        within as f64 / all.max(1) as f64
    }

    /// Each home's capacity in experts.
    fn capacity(&self) -> [usize; 3] {
        BUDGETS.map(|percent| self.layers * self.experts * percent / 100)
    }

    fn all_experts(&self) -> Vec<(usize, u16)> {
        (0..self.layers).flat_map(|layer| (0..self.experts as u16).map(move |expert| (layer, expert))).collect()
    }

    /// Places each expert once at random, then fills the remaining capacity with random replicas.
    fn random(&self, seed: u64) -> Held {
        let mut random = StdRng::seed_from_u64(seed);
        let capacity = self.capacity();
        let mut held = vec![BTreeSet::new(); capacity.len()];
        let mut all = self.all_experts();
        all.shuffle(&mut random);
        for expert in &all {
            let free: Vec<usize> = (0..capacity.len()).filter(|&home| held[home].len() < capacity[home]).collect();
            held[free[random.random_range(0..free.len())]].insert(*expert);
        }
        for (held, capacity) in held.iter_mut().zip(capacity) {
            all.shuffle(&mut random);
            for expert in &all {
                if held.len() < capacity {
                    held.insert(*expert);
                }
            }
        }
        held
    }

    /// Assigns experts in order, each to the next home that has capacity and lacks it, until all are full.
    fn round_robin(&self) -> Held {
        let capacity = self.capacity();
        let mut held: Held = vec![BTreeSet::new(); capacity.len()];
        let mut next = 0;
        // A pass adds at most one replica of each expert, so it takes up to one pass per home.
        for expert in self.all_experts().into_iter().cycle().take(self.layers * self.experts * capacity.len()) {
            let mut homes = (0..capacity.len()).map(|step| (next + step) % capacity.len());
            let open = homes.find(|&home| held[home].len() < capacity[home] && !held[home].contains(&expert));
            if let Some(home) = open {
                held[home].insert(expert);
                next = home + 1;
            }
        }
        held
    }

    /// EPLB for each layer: replicates by load, then packs to balance load.
    fn eplb(&self, tokens: &[Vec<Token>]) -> Held {
        let capacity = self.capacity();
        let mut held = vec![BTreeSet::new(); capacity.len()];
        for layer in 0..self.layers {
            let mut load = vec![0.0; self.experts];
            for token in tokens.iter().flatten() {
                for &expert in &token[layer * self.chosen..][..self.chosen] {
                    load[usize::from(expert)] += 1.0;
                }
            }
            // Each home's capacity is spread evenly over the layers.
            let slots = capacity.map(|capacity| capacity * (layer + 1) / self.layers - capacity * layer / self.layers);
            let replicas = eplb::replicate(&load, slots.iter().sum(), capacity.len());
            let count = |expert: usize| replicas.iter().filter(|other| **other == expert).count() as f64;
            let shares: Vec<f64> = replicas.iter().map(|&expert| load[expert] / count(expert)).collect();
            let packs = eplb::pack(&shares, &slots, |pack, replica| {
                pack.iter().all(|&other| replicas[other] != replicas[replica])
            });
            for (held, pack) in held.iter_mut().zip(packs) {
                held.extend(pack.iter().map(|&replica| (layer, replicas[replica] as u16)));
            }
        }
        held
    }

    /// The planner's placement, from each home's tokens or else from overall popularity.
    fn planned(&self, tokens: Option<&[Vec<Token>]>) -> Held {
        let by_home = tokens.unwrap_or_default();
        let traffic = by_home.iter().zip(NODES).map(|(tokens, node)| (node, self.traffic(tokens)));
        held(&self.plan(traffic.collect(), &Current::new()))
    }

    /// The planner's plan, starting from the `current` replicas.
    fn plan(&self, traffic: BTreeMap<NodeId, Traffic>, current: &Current) -> Plan {
        let (covered, experts, candidates, evidence) = self.covered(traffic, current);
        arrange(covered, &experts, &candidates, current, &evidence)
    }

    /// The planner's sub-model candidate, from tokens of each home.
    fn submodels(&self, tokens: &[Vec<Token>]) -> Result<Held> {
        let traffic = tokens.iter().zip(NODES).map(|(tokens, node)| (node, self.traffic(tokens)));
        let (covered, experts, candidates, evidence) = self.covered(traffic.collect(), &Current::new());
        let plan = submodel_plan(&covered, &experts, &candidates, &evidence);
        Ok(held(&plan.context("the sub-models could not be completed with replicas")?))
    }

    /// A plan that is not yet optimized for speed, and the inputs for optimizing it.
    fn covered(
        &self,
        traffic: BTreeMap<NodeId, Traffic>,
        current: &Current,
    ) -> (Plan, ExpertSizes, Vec<Candidate>, Evidence) {
        let experts: ExpertSizes = self
            .all_experts()
            .into_iter()
            .map(|(layer, index)| {
                (ExpertId::new(layer as u16, index), SizeByPrecision::new([None, None, Some(EXPERT_BYTES)]))
            })
            .collect();
        let candidates = NODES.iter().zip(self.capacity()).map(|(&node, capacity)| Candidate {
            node,
            expert_bytes_max: capacity as u64 * EXPERT_BYTES,
            page_bytes_max: 0,
            accepts: Bounds::AUTO,
        });
        let candidates: Vec<_> = candidates.collect();
        let popularity = self.popularity();
        let evidence = Evidence {
            traffic,
            load: Load::default(),
            assumed: Traffic::assumed(&popularity, experts.keys().copied(), self.chosen),
            popularity: popularity.clone(),
            speeds: Speeds::default(),
        };
        let covered = plan(&experts, &candidates, current, &ExpectedLoss::new(popularity, Vec::new()));
        (covered.expect("165 % hold everything"), experts, candidates, evidence)
    }

    /// Expert frequencies in the first half of each text that is not held out.
    fn popularity(&self) -> Popularity {
        let mut counts = vec![vec![0u32; self.experts]; self.layers];
        let seen_texts = self.tokens.iter().filter(|(text, _)| *text != UNSEEN);
        for token in seen_texts.flat_map(|(_, tokens)| &tokens[..tokens.len() / 2]) {
            for (slot, &expert) in token.iter().enumerate() {
                counts[slot / self.chosen][usize::from(expert)] += 1;
            }
        }
        Popularity::new(counts)
    }

    /// Prints the effect of a gate bias on the second home's remote rounds and output quality.
    fn gate(&self, model: &Path, held: &Held) -> Result<()> {
        let biased = load_on_cpu(model)?;
        let exact = load_on_cpu(model)?;
        // An expert is near if the biased home holds it.
        let near_in =
            |layer: usize| (0..self.experts as u16).map(move |expert| held[GATE_HOME].contains(&(layer, expert)));
        let near: Vec<Vec<bool>> = (0..self.layers).map(|layer| near_in(layer).collect()).collect();
        let mut table = Table::new();
        let header = ["gate bias", "remote rounds per token", "KL divergence", "top-1 agreement"];
        table.load_style(UTF8_HORIZONTAL_ONLY).set_header(header);
        let mut tried: Vec<_> = GATE_BIASES.map(|strength| (strength.to_string(), vec![strength])).into();
        let text = std::fs::read_to_string(model.join("golden").join(FITTED_TEXT).with_extension("txt"))?;
        let mut fitted_on = biased.text.tokenizer.encode(&text, false)?;
        fitted_on.truncate(FITTED_TOKENS);
        for kl_max in GATE_KL {
            let fitted = gate_bias::fit(&biased.engine, &fitted_on, &near, kl_max)?;
            let strengths: Vec<_> = fitted.strengths.iter().map(f32::to_string).collect();
            tried.push((format!("{} (within {kl_max:.0e})", strengths.join(" ")), fitted.strengths));
        }
        for (name, strengths) in tried {
            biased.engine.set_gate_bias(Some(GateBias { strengths, near: near.clone() }));
            let mut reports = Vec::new();
            let mut rounds = Vec::new();
            for text in GATE_TEXTS {
                let file = model.join("golden").join(text).with_extension("txt");
                reports.push(eval_text_against(&biased, &exact, &file, WINDOW_TOKENS)?);
                let tokens = biased.text.tokenizer.encode(&std::fs::read_to_string(&file)?, false)?;
                let trace = block_on(RouteTrace::record(&biased.engine, &tokens))?;
                let tokens: Vec<Token> =
                    trace.experts.chunks_exact(self.layers * self.chosen).map(<[u16]>::to_vec).collect();
                rounds.push(self.remote_rounds(&vec![held[GATE_HOME].clone()], &[tokens]));
            }
            let closeness = TextReport::together(&reports).and_then(|report| report.closeness);
            let closeness = closeness.context("nothing was compared")?;
            table.add_row([
                name,
                format!("{:.2}", rounds.iter().sum::<f64>() / rounds.len() as f64),
                format!("{:.1e}", closeness.kl_divergence),
                format!("{:.1} %", closeness.same_top * 100.0),
            ]);
        }
        writeln!(std::io::stdout(), "{table}")?;
        writeln!(
            std::io::stdout(),
            "The second home, with memory for {} % of the experts; {}.",
            BUDGETS[GATE_HOME],
            GATE_TEXTS.join(" and ")
        )?;
        Ok(())
    }

    /// Describes how remote rounds compare with the best placement's after the first two homes swap workloads.
    fn swapped(&self, seen: &[Vec<Token>], later: &[Vec<Token>]) -> String {
        let swap = |tokens: &[Vec<Token>]| [tokens[1].clone(), tokens[0].clone(), tokens[2].clone()];
        let swapped_seen = swap(seen);
        let swapped_later = swap(later);
        let best = self.remote_rounds(&self.planned(Some(&swapped_seen)), &swapped_later);
        let mut recent: [RecentTraffic; 3] = Default::default();
        let note = |recent: &mut [RecentTraffic; 3], tokens: &[Vec<Token>], from: usize, count: usize| {
            for (recent, tokens) in recent.iter_mut().zip(tokens) {
                for token in tokens.iter().cycle().skip(from).take(count) {
                    recent.note(&self.by_layer(token));
                }
            }
        };
        note(&mut recent, seen, 0, seen[0].len());
        let mut placed = Current::new();
        // Replans, and returns the new remote rounds as a multiple of the best.
        let mut replan = |recent: &[RecentTraffic; 3]| {
            let traffic = NODES.iter().zip(recent).filter_map(|(&node, recent)| Some((node, recent.traffic()?)));
            let plan = self.plan(traffic.collect(), &placed);
            placed = current(&plan);
            self.remote_rounds(&held(&plan), &swapped_later) / best
        };
        let mut found = vec![format!("{:.2} times initially", replan(&recent))];
        for minute in 0..MINUTES {
            note(&mut recent, &swapped_seen, minute * 60 * TOKENS_S, 60 * TOKENS_S);
            found.push(format!("{:.2} after {} min", replan(&recent), minute + 1));
        }
        format!(
            "Remote rounds relative to the minimum, after two homes that decode {TOKENS_S} tokens/s swap workloads: {}.",
            found.join(", ")
        )
    }

    /// Describes the size of a home's routing report to the leader, and that of pair counts instead.
    fn report_bytes(&self) -> String {
        let sizes = [(self.layers, self.experts, self.chosen), (48, 128, 8)].map(|(layers, experts, chosen)| {
            let mut random = StdRng::seed_from_u64(4);
            let routes = |_| (0..SAMPLE * chosen).map(|_| random.random_range(0..experts as u16)).collect();
            let layers_routes = (0..layers as u16).zip((0..layers).map(routes)).collect();
            let sample = cbor::to_vec(&Traffic::seen(chosen, layers_routes)).map_or(0, |bytes| bytes.len());
            // A two-byte count for each pair within a layer, and for each pair across adjacent layers.
            let pairs = 2 * (layers * experts * (experts - 1) / 2 + (layers - 1) * experts * experts);
            format!("{layers} layers of {experts}: {} KB, {} KB as pair counts", sample / 1000, pairs / 1000)
        });
        format!("Size of a home's routing report, for {}.", sizes.join("; for "))
    }

    /// A token's experts by layer, in the form that homes record.
    fn by_layer(&self, token: &Token) -> BTreeMap<u16, Vec<u16>> {
        (0..).zip(token.chunks_exact(self.chosen).map(<[u16]>::to_vec)).collect()
    }

    fn traffic(&self, tokens: &[Token]) -> Traffic {
        let sample: Vec<&Token> = tokens.iter().step_by((tokens.len() / SAMPLE).max(1)).collect();
        let layer = |layer: usize| {
            sample.iter().flat_map(|token| &token[layer * self.chosen..][..self.chosen]).copied().collect()
        };
        Traffic::seen(self.chosen, (0..self.layers).map(|index| (index as u16, layer(index))).collect())
    }
}

/// Draws an index with a probability proportional to its weight.
fn draw_weighted(weights: &[f64], random: &mut StdRng) -> usize {
    let mut left = random.random::<f64>() * weights.iter().sum::<f64>();
    for (index, weight) in weights.iter().enumerate() {
        left -= weight;
        if left < 0.0 {
            return index;
        }
    }
    weights.len() - 1
}

/// Each home's experts in a plan.
fn held(plan: &Plan) -> Held {
    let of = |node: NodeId| {
        let held = plan.replicas.iter().filter(|(_, nodes)| nodes.contains_key(&node));
        held.map(|(expert, _)| (usize::from(expert.layer), expert.index)).collect()
    };
    NODES.map(of).to_vec()
}

/// A plan's replicas, all marked as ready.
fn current(plan: &Plan) -> Current {
    let ready = |precision| Replica { precision, ready: Some(precision) };
    let each = plan.replicas.iter();
    each.map(|(&expert, nodes)| (expert, nodes.iter().map(|(&node, &held)| (node, ready(held))).collect())).collect()
}

/// The time in seconds to plan a large model on many nodes. The planner tries sub-models only if `sampled` gives it
/// routing samples.
fn large_plan_s(sampled: bool) -> f64 {
    let experts: ExpertSizes = (0..48)
        .flat_map(|layer| (0..128).map(move |index| ExpertId::new(layer, index)))
        .map(|expert| (expert, SizeByPrecision::new([None, None, Some(EXPERT_BYTES)])))
        .collect();
    let candidate = |node| Candidate {
        node: NodeId(node),
        expert_bytes_max: 48 * 128 / 4 * EXPERT_BYTES,
        page_bytes_max: 0,
        accepts: Bounds::AUTO,
    };
    let candidates: Vec<_> = (1..=12).map(candidate).collect();
    let mut random = StdRng::seed_from_u64(2);
    let mut draw =
        || Popularity::new((0..48).map(|_| (0..128).map(|_| random.random_range(1..100)).collect()).collect());
    let popularity = draw();
    let mut traffic = BTreeMap::new();
    if sampled {
        for home in &candidates {
            traffic.insert(home.node, Traffic::assumed(&draw(), experts.keys().copied(), 8));
        }
    }
    let since = Instant::now();
    let covered = plan(&experts, &candidates, &Current::new(), &ExpectedLoss::new(popularity.clone(), Vec::new()));
    let evidence = Evidence {
        assumed: Traffic::assumed(&popularity, experts.keys().copied(), 8),
        popularity,
        traffic,
        load: Load::default(),
        speeds: Speeds::default(),
    };
    arrange(covered.expect("there is room for three of each"), &experts, &candidates, &Current::new(), &evidence);
    since.elapsed().as_secs_f64()
}
