//! Small vectors with known answers, and frequencies under a fixed seed.

use super::*;

fn kept(scores: &[f32], params: SamplingParams) -> Vec<u32> {
    let mut tokens: Vec<_> =
        weigh(&Scores::new(blocks(scores)), &params).iter().map(|candidate| candidate.token).collect();
    tokens.sort_unstable();
    tokens
}

/// Logits of the given probabilities.
fn logits(probabilities: &[f32]) -> Vec<f32> {
    probabilities.iter().map(|p| p.ln()).collect()
}

fn shares(params: SamplingParams, logits: &[f32], history: &[u32], draws: usize) -> Vec<f64> {
    let mut sampler = Sampler::new(params);
    let mut counts = vec![0usize; logits.len()];
    for _ in 0..draws {
        counts[sampler.pick(logits, history, &[], None, None).unwrap().token as usize] += 1;
    }
    counts.iter().map(|count| *count as f64 / draws as f64).collect()
}

#[track_caller]
fn assert_shares(params: SamplingParams, history: &[u32], expected: &[f64]) {
    let got = shares(params, &logits(&[0.5, 0.25, 0.15, 0.1]), history, 20_000);
    for (token, (got, expected)) in got.iter().zip(expected).enumerate() {
        assert!((got - expected).abs() < 0.015, "token {token}: {got} instead of {expected}");
    }
}

#[test]
fn greedy_takes_the_largest_logit_and_breaks_ties_by_lowest_id() {
    let mut sampler = Sampler::new(SamplingParams::greedy());
    assert_eq!(sampler.pick(&[1.0, 3.0, 2.0, 3.0], &[], &[], None, None).unwrap().token, 1);
    assert_eq!(sampler.pick(&[-0.0, 0.0], &[], &[], None, None).unwrap().token, 0);
}

#[test]
fn repetition_penalty_divides_positive_and_multiplies_negative_logits_once() {
    let params = SamplingParams { repetition_penalty: 2.0, ..SamplingParams::greedy() };
    let sampler = Sampler::new(params.clone());
    let scores = sampler.adjust(&[4.0, -1.0, 3.0], &[0, 1, 0], &[0, 99]).concat();
    assert_eq!(scores, [2.0, -2.0, 3.0]);
    assert_eq!(Sampler::new(params).pick(&[4.0, -1.0, 3.0], &[0], &[], None, None).unwrap().token, 2);
}

#[test]
fn frequency_and_presence_penalties_count_only_the_completion() {
    let params = SamplingParams { frequency_penalty: 0.5, presence_penalty: 0.25, ..SamplingParams::greedy() };
    let sampler = Sampler::new(params);
    assert_eq!(sampler.adjust(&[4.0, -1.0, 3.0], &[2, 2, 2], &[0, 1, 0, 99]).concat(), [2.75, -1.75, 3.0]);
    assert_eq!(sampler.adjust(&[4.0, -1.0, 3.0], &[2, 2, 2], &[]).concat(), [4.0, -1.0, 3.0]);
}

#[test]
fn a_penalty_window_covers_the_last_tokens_of_prompt_and_completion() {
    let params = SamplingParams {
        repetition_penalty: 2.0,
        frequency_penalty: 0.5,
        presence_penalty: 0.25,
        ..SamplingParams::greedy()
    };
    let adjust =
        |tokens| Sampler::new(params.clone()).with_penalty_window(Some(tokens)).adjust(&[4.0; 3], &[0, 1, 2], &[2]);
    assert_eq!(adjust(0).concat(), [4.0; 3]);
    assert_eq!(adjust(1).concat(), [4.0, 4.0, 1.25]);
    assert_eq!(adjust(3).concat(), [4.0, 1.25, 0.75]);
    assert_eq!(adjust(usize::MAX).concat(), [1.25, 1.25, 0.75]);
}

#[test]
fn logit_bias_can_ban_or_force_a_token() {
    let biased = |token, bias| {
        let params = SamplingParams { logit_bias: [(token, bias), (99, 1.0)].into(), ..SamplingParams::greedy() };
        params.validate().unwrap();
        Sampler::new(params).pick(&[4.0, -1.0, 3.0], &[], &[], None, None).unwrap().token
    };
    assert_eq!((biased(0, -100.0), biased(1, 100.0), biased(2, 0.5)), (2, 1, 0));
    let params = SamplingParams { logit_bias: [(0, 101.0)].into(), ..SamplingParams::default() };
    assert!(params.validate().unwrap_err().to_string().contains("`logit_bias` is 101"));
}

#[test]
fn a_request_overrides_the_model_which_overrides_the_defaults() {
    let request = SamplingPreferences { temperature: Some(0.2), ..Default::default() };
    let model = SamplingPreferences { temperature: Some(0.7), top_k: Some(20), ..Default::default() };
    let params = request.or(model).over(SamplingParams { seed: 5, ..SamplingParams::default() });
    assert_eq!(params, SamplingParams { temperature: 0.2, top_k: 20, seed: 5, ..SamplingParams::default() });
}

#[test]
fn top_k_keeps_the_likeliest_and_breaks_ties_by_lowest_id() {
    let params = |top_k| SamplingParams { top_k, ..SamplingParams::default() };
    assert_eq!(kept(&[1.0, 5.0, 2.0, 5.0], params(1)), [1]);
    assert_eq!(kept(&[1.0, 5.0, 2.0, 5.0], params(3)), [1, 2, 3]);
    assert_eq!(kept(&[1.0, 5.0, 2.0, 5.0], params(0)), [0, 1, 2, 3]);
    assert_eq!(kept(&[1.0, 5.0], params(50)), [0, 1]);
}

#[test]
fn top_p_keeps_the_token_that_crosses_the_sum() {
    let scores = logits(&[0.15, 0.5, 0.1, 0.25]);
    let params = |top_p| SamplingParams { top_p, ..SamplingParams::default() };
    assert_eq!(kept(&scores, params(0.0)), [1]);
    assert_eq!(kept(&scores, params(0.4)), [1]);
    assert_eq!(kept(&scores, params(0.6)), [1, 3]);
    assert_eq!(kept(&scores, params(0.8)), [0, 1, 3]);
    assert_eq!(kept(&scores, params(1.0)), [0, 1, 2, 3]);
}

#[test]
fn top_p_of_many_tokens_matches_a_full_sort() {
    let scores: Vec<f32> =
        (0..20_000u32).map(|token| (token.wrapping_mul(2_654_435_761) >> 22) as f32 / 100.0).collect();
    let mut order: Vec<u32> = (0..scores.len() as u32).collect();
    order.sort_by(|a, b| scores[*b as usize].total_cmp(&scores[*a as usize]).then(a.cmp(b)));
    let counts = [0.0, 0.001, 0.3, 0.9, 0.999].map(|top_p| {
        let kept = kept(&scores, SamplingParams { top_p, ..SamplingParams::default() });
        let mut likeliest = order[..kept.len()].to_vec();
        likeliest.sort_unstable();
        assert_eq!(kept, likeliest, "{top_p}");
        kept.len()
    });
    assert!(counts[0] == 1 && counts.is_sorted() && counts[4] > 2 * BLOCK && counts[4] < 20_000, "{counts:?}");
}

#[test]
fn top_p_applies_to_what_top_k_left() {
    // The two likeliest tokens have probabilities of 0.5 and 0.25, so after top-k the first has two thirds.
    let scores = logits(&[0.15, 0.5, 0.1, 0.25]);
    let params = |top_p| SamplingParams { top_k: 2, top_p, ..SamplingParams::default() };
    assert_eq!(kept(&scores, params(0.6)), [1]);
    assert_eq!(kept(&scores, params(0.7)), [1, 3]);
}

#[test]
fn top_p_applies_after_the_temperature() {
    // Temperature 0.5 squares the probabilities (0.25, 0.0625, ...), so the first token has 0.72 after normalization.
    let scores = logits(&[0.5, 0.25, 0.15, 0.1]);
    let params = |temperature| SamplingParams { temperature, top_p: 0.7, ..SamplingParams::default() };
    assert_eq!(kept(&scores, params(1.0)), [0, 1]);
    assert_eq!(kept(&scores, params(0.5)), [0]);
}

#[test]
fn min_p_is_relative_to_the_likeliest() {
    let scores = logits(&[0.5, 0.25, 0.15, 0.1]);
    let params = |min_p| SamplingParams { min_p, ..SamplingParams::default() };
    assert_eq!(kept(&scores, params(0.25)), [0, 1, 2]);
    assert_eq!(kept(&scores, params(0.4)), [0, 1]);
    assert_eq!(kept(&scores, params(1.0)), [0]);
}

#[test]
fn draws_follow_the_probabilities() {
    let default = SamplingParams { seed: 7, ..SamplingParams::default() };
    assert_shares(default.clone(), &[], &[0.5, 0.25, 0.15, 0.1]);
    // Temperature 0.5 squares the probabilities, which are then normalized.
    let cold = SamplingParams { temperature: 0.5, ..default.clone() };
    assert_shares(cold, &[], &[0.7246, 0.1812, 0.0652, 0.0290]);
    let two = SamplingParams { top_k: 2, ..default.clone() };
    assert_shares(two, &[], &[2.0 / 3.0, 1.0 / 3.0, 0.0, 0.0]);
    let nucleus = SamplingParams { top_p: 0.8, ..default.clone() };
    assert_shares(nucleus, &[], &[0.5556, 0.2778, 0.1667, 0.0]);
    // The penalty doubles the logit ln 0.5 to ln 0.25, so the repeated token becomes as likely as the second token.
    let penalised = SamplingParams { repetition_penalty: 2.0, ..default };
    assert_shares(penalised, &[0], &[1.0 / 3.0, 1.0 / 3.0, 0.2, 0.1333]);
}

#[test]
fn the_same_seed_gives_the_same_tokens_and_another_seed_differs() {
    let scores = logits(&[0.2; 5]);
    let run = |seed| {
        let mut sampler = Sampler::new(SamplingParams { seed, ..SamplingParams::default() });
        (0..32).map(|_| sampler.pick(&scores, &[], &[], None, None).unwrap().token).collect::<Vec<_>>()
    };
    assert_eq!(run(42), run(42));
    assert_ne!(run(42), run(43));
    // The tokens are pinned, so that a dependency update cannot change the random stream unnoticed.
    assert_eq!(run(42)[..8], PINNED);
}

const PINNED: [u32; 8] = [3, 4, 2, 3, 1, 0, 1, 4];

#[test]
fn logprobs_ignore_penalties_and_filters() {
    let params = SamplingParams { top_k: 1, repetition_penalty: 5.0, ..SamplingParams::default() };
    let scores = logits(&[0.1, 0.5, 0.25, 0.15]);
    let choice = Sampler::new(params).pick(&scores, &[1], &[], None, Some(2)).unwrap();
    assert_eq!(choice.token, 3 - 1);
    let logprobs = choice.logprobs.unwrap();
    assert!((logprobs.chosen - 0.25f32.ln()).abs() < 1e-6);
    assert_eq!(logprobs.top.iter().map(|(token, _)| *token).collect::<Vec<_>>(), [1, 2]);
    assert!((logprobs.top[0].1 - 0.5f32.ln()).abs() < 1e-6);

    let mut greedy = Sampler::new(SamplingParams::greedy());
    assert_eq!(greedy.pick(&[0.0, 0.0], &[], &[], None, Some(0)).unwrap().logprobs.unwrap().top, []);
    assert_eq!(greedy.pick(&[0.0, 0.0], &[], &[], None, Some(9)).unwrap().logprobs.unwrap().top.len(), 2);
    assert_eq!(greedy.pick(&[0.0, 0.0], &[], &[], None, None).unwrap().logprobs, None);
}

#[test]
fn extreme_but_valid_values_still_yield_a_token() {
    let mut cold = Sampler::new(SamplingParams { temperature: f32::MIN_POSITIVE, ..SamplingParams::default() });
    assert_eq!(cold.pick(&[-1e30, 3.0, f32::MIN], &[], &[], None, None).unwrap().token, 1);
    let penalty = SamplingParams { repetition_penalty: 10.0, ..SamplingParams::default() };
    // The penalized logit overflows to -inf. That excludes the token, and is not an error.
    assert_eq!(Sampler::new(penalty).pick(&[f32::MIN, -1.0], &[0], &[], None, None).unwrap().token, 1);
}

#[test]
fn non_finite_logits_are_refused_with_advice() {
    let mut sampler = Sampler::new(SamplingParams::greedy());
    for value in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
        let refused = sampler.pick(&[0.0, value, 1.0], &[], &[], None, None).unwrap_err().to_string();
        assert!(refused.contains("token 1") && refused.contains(&format!("is {value}")), "{refused}");
        assert!(refused.contains("coel model slice"), "{refused}");
    }
    assert_eq!(sampler.pick(&[], &[], &[], None, None), Err(SamplingError::Empty));
}

#[test]
fn parameters_outside_their_range_are_named() {
    let refused = |params: SamplingParams| params.validate().unwrap_err();
    let default = SamplingParams::default;
    assert_eq!(default().validate(), Ok(()));
    assert_eq!(SamplingParams::greedy().validate(), Ok(()));
    assert_eq!(
        refused(SamplingParams { temperature: 2.5, ..default() }).to_string(),
        "`temperature` is 2.5, but must be between 0 and 2"
    );
    assert_eq!(refused(SamplingParams { temperature: f32::NAN, ..default() }).field, "temperature");
    assert_eq!(refused(SamplingParams { top_p: -0.1, ..default() }).field, "top_p");
    assert_eq!(refused(SamplingParams { top_p: f32::INFINITY, ..default() }).field, "top_p");
    assert_eq!(refused(SamplingParams { min_p: 1.1, ..default() }).field, "min_p");
    assert_eq!(
        refused(SamplingParams { repetition_penalty: 0.0, ..default() }).to_string(),
        "`repetition_penalty` is 0, but must be above 0 and at most 10"
    );
}
