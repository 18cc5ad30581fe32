//! Compares queries with local sampling, and tests their decoding on corrupt bytes.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;

const VOCAB: usize = 301;

fn logits(random: &mut ChaCha8Rng, rows: usize) -> Advanced {
    Advanced { logits: (0..rows * VOCAB).map(|_| random.random_range(-3.0..3.0)).collect(), ..Advanced::default() }
}

/// Allows token 7 and about this share of the others.
fn mask(random: &mut ChaCha8Rng, share: f64) -> Allowed {
    let mut mask = Allowed::uniform(VOCAB, false);
    (0..VOCAB).for_each(|token| mask.set(token, token == 7 || random.random_bool(share)));
    mask
}

fn each_option() -> Vec<SamplingParams> {
    let base = SamplingParams { seed: u64::MAX - 5, ..SamplingParams::default() };
    vec![
        base.clone(),
        SamplingParams::greedy(),
        SamplingParams { temperature: 0.7, top_k: 12, ..base.clone() },
        SamplingParams { top_p: 0.6, min_p: 0.2, ..base.clone() },
        SamplingParams { repetition_penalty: 3.0, ..SamplingParams::greedy() },
        SamplingParams { frequency_penalty: -2.0, presence_penalty: -1.5, ..base.clone() },
        SamplingParams { temperature: 5.0, repetition_penalty: 20.0, presence_penalty: 3.0, ..base.clone() },
        SamplingParams { logit_bias: [(7, 5.0), (300, 4.5), (u32::MAX, 1.0)].into(), ..base },
    ]
}

/// Runs a query as the entry node does, encoding and decoding both the query and its answer.
fn ask(query: &Query, tokens: &[u32], advanced: &Advanced, rows: usize) -> Answer {
    let received = Query::decode(&query.encode()).unwrap();
    assert_eq!(&received, query);
    received.check(rows, VOCAB).unwrap();
    let answer = Answer::decode(&received.answer(tokens, advanced).unwrap().encode()).unwrap();
    query.check_answer(&answer, VOCAB).unwrap();
    answer
}

#[test]
fn a_query_chooses_what_a_local_sampler_chooses_at_every_step() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for (params, window) in each_option().into_iter().flat_map(|params| [(params.clone(), None), (params, Some(9))]) {
        let mut local = Sampler::new(params.clone()).with_penalty_window(window);
        let mut tokens: Vec<u32> = (0..150).collect();
        // Enough draws to exhaust one buffer of the random stream.
        for step in 0..40 {
            let allowed = [None, Some(0.02), Some(0.5), Some(0.98)][step % 4].map(|share| mask(&mut random, share));
            let (advanced, logprobs) = (logits(&mut random, 1), [None, Some(0), Some(20)][step % 3]);
            let expected = local.pick(&advanced.logits, &tokens[..150], &tokens[150..], allowed.as_ref(), logprobs);
            let (expected, query) = (expected.unwrap(), Query::sample_with(&local, 150, vec![allowed], logprobs, 0));
            assert_eq!(ask(&query, &tokens, &advanced, 1), Answer::Token(expected.clone()), "{params:?} at {step}");
            tokens.push(expected.token);
        }
    }
}

#[test]
fn a_window_chooses_what_single_steps_choose_up_to_its_first_wrong_draft() {
    let mut random = ChaCha8Rng::seed_from_u64(5);
    for (index, params) in each_option().into_iter().enumerate() {
        let mut local = Sampler::new(params).with_penalty_window([None, Some(3)][index % 2]);
        let rows: Vec<_> = (0..6).map(|_| logits(&mut random, 1)).collect();
        let masks: Vec<_> = (0..6).map(|row| (row != 2).then(|| mask(&mut random, 0.01))).collect();
        let (mut tokens, mut expected) = (vec![7, 8], Vec::new());
        for (row, mask) in rows.iter().zip(&masks) {
            expected.push(local.pick(&row.logits, &tokens[..2], &tokens[2..], mask.as_ref(), Some(2)).unwrap());
            tokens.extend(expected.last().map(|choice| choice.token));
        }
        let query = Query::sample_with(&local, 2, masks, Some(2), 1);
        assert_eq!(Query::decode(&query.encode()).unwrap(), query);
        for kept in 1..=6 {
            let mut drafted = tokens.clone();
            drafted[1 + kept] += 1;
            let verdict = query.answer_rows(&drafted[..7], &rows).unwrap().into_verdict().unwrap();
            assert_eq!(verdict.choices, expected[..kept]);
            assert_eq!(query.proposal_point(7, &verdict), Some((1 + kept, tokens[1 + kept])));
            let proposing = Duration::from_millis(3);
            let answer = Answer::Window(Verdict { proposed: vec![(300, 0.5)], proposing, ..verdict });
            assert_eq!(Answer::decode(&answer.encode()).unwrap(), answer);
            query.check_answer(&answer, VOCAB).unwrap();
        }
    }
}

#[test]
fn bad_windows_and_verdicts_are_refused_by_name() {
    let window = |masks, drafts| Query::sample_with(&Sampler::new(SamplingParams::greedy()), 1, masks, None, drafts);
    check_refused(Query::decode(&window(vec![None; 17], 0).encode()), "further rows is 16");
    check_refused(Query::decode(&window(vec![None], 17).encode()), "number of drafts is 17");
    check_refused(Query::decode(&[4, 0, 0, 0]), "no sampling parameters");
    check_refused(window(vec![None; 9], 0).check(9, 1 << 20), "the limit is 8");

    let mut random = ChaCha8Rng::seed_from_u64(6);
    let query = window(vec![None, Some(mask(&mut random, 0.0))], 1);
    check_refused(query.check(1, VOCAB), "a window of 2 in a run of 1");
    check_refused(query.answer(&[1, 2], &logits(&mut random, 1)), "1 rows of logits");
    let check = |tokens: &[u32], proposed: &[(u32, f32)]| {
        let choices = tokens.iter().map(|&token| Choice { token, logprobs: None }).collect();
        query.check_answer(&Answer::Window(Verdict { choices, proposed: proposed.into(), ..Verdict::default() }), VOCAB)
    };
    check_refused(check(&[], &[]), "0 tokens for a window of 2");
    check_refused(check(&[7; 3], &[]), "3 tokens for a window of 2");
    check_refused(check(&[7, 8], &[]), "token 8 is not allowed");
    check_refused(check(&[8, 7], &[(301, 0.5)]), "token 301 is outside");
    check_refused(check(&[8, 7], &[(1, 0.5); 2]), "kind or length");
}

#[test]
fn shortlisted_logits_are_refused_if_the_query_needs_all_logits() {
    let shortlisted = Advanced { logits: vec![0.0, 1.0], shortlist: Some(vec![4, 9]), ..Advanced::default() };
    let query = |logprobs| Query::sample(SamplingParams::greedy(), 1, None, logprobs);
    assert_eq!([query(None).want(), query(Some(0)).want()], [Want::Top(1), Want::Last]);
    assert_eq!(ask(&query(None), &[1], &shortlisted, 1), Answer::Token(Choice { token: 9, logprobs: None }));
    assert!(query(Some(0)).answer(&[1], &shortlisted).is_err());
}

#[test]
fn scores_are_the_logprobs_of_each_row() {
    let (advanced, targets) = (logits(&mut ChaCha8Rng::seed_from_u64(2), 3), vec![5, 300, 0]);
    let rows = advanced.logits.chunks(VOCAB).zip(&targets);
    let expected = rows.map(|(row, target)| sampling::logprobs(row, *target, 2).unwrap()).collect();
    assert_eq!(ask(&Query::Score { targets, top: 2 }, &[], &advanced, 3), Answer::Scores(expected));
}

#[test]
fn encodings_are_small_and_the_largest_fit_their_limits() {
    let size = |allowed| Query::sample(SamplingParams::default(), 100, allowed, None).encode().len();
    assert_eq!(size(None), 31);
    for allows_most in [false, true] {
        let mut mask = Allowed::uniform(150_000, allows_most);
        [3, 149_999].into_iter().for_each(|token| mask.set(token, !allows_most));
        assert_eq!(size(Some(mask)), 39);
    }
    let longest = Logprobs { chosen: -1.0, top: vec![(u32::MAX, -1.0); LOGPROBS_MAX] };
    assert!(Answer::Scores(vec![longest; score_rows_max(1)]).encode().len() <= wire::ANSWER_BYTES_MAX);
}

#[track_caller]
fn check_refused<T: std::fmt::Debug>(result: Result<T, QueryError>, cause: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(cause), "{error}");
}

#[test]
fn bad_queries_and_answers_are_refused_by_name() {
    let hot = Query::sample(SamplingParams { temperature: 9000.0, ..SamplingParams::default() }, 1, None, None);
    check_refused(Query::decode(&hot.encode()), "`temperature` is 9000");
    let score = |targets: &[u32], top| Query::Score { targets: targets.into(), top };
    check_refused(Query::decode(&score(&[1], 21).encode()), "`top_logprobs` is 21");
    check_refused(Query::decode(&score(&[1; 257], 0).encode()), "number of targets is 257");
    check_refused(Query::decode(&score(&[], 0).encode()), "no targets");
    check_refused(Query::decode(&[0, 0]), "1 trailing bytes");
    check_refused(Query::decode(&[0xff; 10]), "exceeds 64 bits");
    check_refused(score(&[1, 2], 0).check(3, VOCAB), "2 targets for 3 rows");
    check_refused(score(&[1; 9], 0).check(9, 1 << 20), "the limit is 8");
    check_refused(score(&[301], 0).check(1, VOCAB), "token 301 is outside");

    let mut random = ChaCha8Rng::seed_from_u64(3);
    let query = Query::sample(SamplingParams::default(), 2, Some(mask(&mut random, 0.0)), None);
    check_refused(query.answer(&[1], &logits(&mut random, 1)), "a prompt of 2 tokens in a sequence of 1");
    let token = |token| Answer::Token(Choice { token, logprobs: None });
    check_refused(query.check_answer(&token(301), VOCAB), "outside the vocabulary");
    check_refused(query.check_answer(&token(8), VOCAB), "not allowed");
    check_refused(query.check_answer(&Answer::Nothing, VOCAB), "not of the query's kind");
}

#[test]
fn damaged_bytes_never_panic() {
    let mut random = ChaCha8Rng::seed_from_u64(4);
    let advanced = logits(&mut random, 1);
    let mut queries = vec![Query::Score { targets: vec![200], top: 3 }];
    for (params, share) in each_option().into_iter().zip([0.0, 0.02, 0.5, 0.98].into_iter().cycle()) {
        queries.push(Query::sample(params, 1, Some(mask(&mut random, share)), Some(2)));
    }
    queries.push(Query::sample_with(&Sampler::new(SamplingParams::default()), 1, vec![None], Some(1), 2));
    for query in queries {
        for bytes in [query.encode(), query.answer(&[1, 2], &advanced).unwrap().encode()] {
            for _ in 0..300 {
                let mut bytes = bytes.clone();
                let at = random.random_range(0..bytes.len());
                bytes[at] = random.random();
                if let Ok(damaged) = Query::decode(&bytes) {
                    let _ = damaged.answer(&[1, 2], &advanced);
                }
                if let Ok(damaged) = Answer::decode(&bytes) {
                    let _ = query.check_answer(&damaged, VOCAB);
                }
            }
        }
        let bytes = query.encode();
        assert!((0..bytes.len()).all(|length| Query::decode(&bytes[..length]).is_err()));
    }
}
