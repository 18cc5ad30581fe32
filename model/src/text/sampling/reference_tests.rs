//! Compares the sampler with a simple reference implementation, which defines the tokens of every seed.

use super::*;

/// The kept tokens and their weights, in the order of the draw.
fn weights(scores: &[f32], params: &SamplingParams) -> Vec<(usize, f64)> {
    let best = f64::from(scores.iter().copied().fold(f32::NEG_INFINITY, f32::max));
    let weight = |score: &f32| ((f64::from(*score) - best) / f64::from(params.temperature)).exp();
    let sort = |kept: &mut [(usize, f64)]| kept.sort_by(|a, b| scores[b.0].partial_cmp(&scores[a.0]).unwrap());
    let mut kept: Vec<_> = scores.iter().map(weight).enumerate().collect();
    if params.top_k > 0 {
        sort(&mut kept);
        kept.truncate(params.top_k);
    }
    if params.top_p < 1.0 {
        let (enough, mut sum) = (f64::from(params.top_p) * total(&kept), 0.0);
        sort(&mut kept);
        kept.retain(|(_, weight)| {
            let is_needed = sum < enough || sum == 0.0;
            sum += weight;
            is_needed
        });
    }
    kept.retain(|(_, weight)| *weight >= f64::from(params.min_p));
    kept
}

fn total(kept: &[(usize, f64)]) -> f64 {
    kept.iter().map(|(_, weight)| weight).sum()
}

fn drawn(kept: &[(usize, f64)], uniform: f64) -> u32 {
    let mut left = uniform * total(kept);
    let found = kept.iter().find(|(_, weight)| {
        left -= weight;
        left < 0.0
    });
    found.or_else(|| kept.iter().rfind(|(_, weight)| *weight > 0.0)).unwrap().0 as u32
}

fn penalized(logit: f32, token: u32, params: &SamplingParams, prompt: &[u32], answer: &[u32]) -> f32 {
    let (mut score, count) = (logit, answer.iter().filter(|other| **other == token).count());
    if count > 0 || prompt.contains(&token) {
        score = if score > 0.0 { score / params.repetition_penalty } else { score * params.repetition_penalty };
    }
    if count > 0 {
        score = score - params.frequency_penalty * count as f32 - params.presence_penalty;
    }
    score + params.logit_bias.get(&token).unwrap_or(&0.0)
}

fn one_of<T: Copy>(random: &mut ChaCha8Rng, values: &[T]) -> T {
    values[random.next_u32() as usize % values.len()]
}

fn bell(random: &mut ChaCha8Rng, vocab: usize, spread: f64) -> Vec<f32> {
    (0..vocab).map(|_| ((0..3).map(|_| 2.0 * uniform(random) - 1.0).sum::<f64>() * spread) as f32).collect()
}

/// A random test case: logits that range from uniform to peaked, some with many ties, and any mix of settings.
fn case(seed: u64) -> (Vec<f32>, SamplingParams, ChaCha8Rng) {
    let mut stream = ChaCha8Rng::seed_from_u64(!seed);
    let random = &mut stream;
    let vocab = one_of(random, &[1, 5, BLOCK, BLOCK + 1, 1000, 5003]);
    let spread = one_of(random, &[0.0, 1e-40, 1e-4, 0.3, 1.0, 4.0, 30.0, 1e37]);
    let mut logits = bell(random, vocab, spread);
    match seed % 5 {
        0 => logits.iter_mut().for_each(|logit| *logit = logit.round()),
        1 => logits.sort_by(f32::total_cmp),
        _ => {}
    }
    let params = SamplingParams {
        temperature: one_of(random, &[1e-40, 0.05, 0.7, 1.0, 1.0, 1000.0]),
        top_p: one_of(random, &[0.0, 0.1, 0.5, 0.95, 0.999_999_9, 1.0, 1.0]),
        top_k: one_of(random, &[0, 0, 0, 0, 0, 1, 20, 300, usize::MAX]),
        min_p: one_of(random, &[0.0, 0.0, 0.0, 1e-30, 0.05, 0.9, 1.0]),
        repetition_penalty: one_of(random, &[1.0, 1.0, 0.5, 1.1]),
        frequency_penalty: one_of(random, &[0.0, 0.0, 0.3]),
        presence_penalty: one_of(random, &[0.0, 0.0, -1.5]),
        logit_bias: [(3, one_of(random, &[0.0, -100.0, 5.0]))].into(),
        seed,
    };
    (logits, params, stream)
}

#[test]
fn seeded_tokens_match_the_reference_sampler() {
    for seed in 0..600 {
        let (logits, params, mut random) = case(seed);
        let prompt: Vec<_> = (0..20).map(|_| random.next_u32() % 1100).collect();
        let (mut allowed, every) = (Allowed::uniform(logits.len(), false), one_of(&mut random, &[1, 1, 2, 700]));
        (0..logits.len()).rev().step_by(every).for_each(|token| allowed.set(token, true));
        let (mut sampler, mut stream) = (Sampler::new(params.clone()), ChaCha8Rng::seed_from_u64(seed));
        let mut answer = Vec::new();
        for _ in 0..4 {
            let each = (0..).zip(&logits).map(|(token, logit)| penalized(*logit, token, &params, &prompt, &answer));
            let mut scores: Vec<_> = each.collect();
            allowed.apply(&mut scores);
            let token = sampler.pick(&logits, &prompt, &answer, (every > 1).then_some(&allowed), None).unwrap().token;
            assert_eq!(token, drawn(&weights(&scores, &params), uniform(&mut stream)), "{params:?}");
            answer.push(token);
        }
    }
}

#[test]
fn draws_at_the_boundary_between_two_tokens_match_the_reference() {
    for seed in 0..400 {
        let (logits, params, mut random) = case(seed);
        let (scores, kept) = (Scores::new(blocks(&logits)), weights(&logits, &params));
        let edge = total(&kept[..random.next_u32() as usize % (kept.len() + 1)]) / total(&kept);
        for offset in [-1e-9, -1e-12, -2e-16, 0.0, 2e-16, 1e-12, 1e-9] {
            let uniform = (edge + offset).clamp(0.0, 1f64.next_down());
            assert_eq!(draw(&scores, &params, uniform), drawn(&kept, uniform), "{offset} {params:?}");
        }
    }
}

#[test]
fn draws_from_a_full_vocabulary_need_no_exact_pass() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for (spread, top_p, min_p) in [(0.01, 0.95, 0.0), (1.0, 1.0, 0.0), (1.0, 1.0, 0.05), (4.0, 0.9, 0.1)] {
        let logits = bell(&mut random, 248_320, spread);
        let kept = weights(&logits, &SamplingParams { top_p, min_p, ..SamplingParams::default() });
        let scores = Scores::new(blocks(&logits));
        for uniform in [(); 10].map(|()| uniform(&mut random)) {
            assert_eq!(grouped::draw(&scores, 1.0, top_p, min_p, uniform), Some(drawn(&kept, uniform)));
        }
    }
}
