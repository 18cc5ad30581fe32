//! Tests generations with a scripted model, whose logits at each step select the next token of a list.

use std::assert_matches;

use proptest::prelude::*;

use super::*;
use crate::text::sampling::SamplingParams;
use crate::text::tokenizer::tests::fixture;

const CONTEXT: usize = 2048;
const EOS: u32 = 2;

/// Logits from which a greedy sampler picks `token`.
fn logits_of(token: u32) -> Vec<f32> {
    let mut logits = vec![0.0; 4096];
    logits[token as usize] = 9.0;
    logits
}

fn greedy() -> GenerateParams {
    GenerateParams { sampling: SamplingParams::greedy(), ..GenerateParams::default() }
}

fn stopping_at(stop: &[&str]) -> GenerateParams {
    GenerateParams { stop: stop.iter().map(|stop| stop.to_string()).collect(), ..greedy() }
}

fn sequence(params: GenerateParams) -> Sequence {
    Sequence::new(vec![10, 11, 12], params, CONTEXT, fixture()).unwrap()
}

/// Feeds tokens until the generation finishes or they are used up.
fn run(sequence: &mut Sequence, tokens: &[u32]) -> Vec<Emitted> {
    let mut steps = Vec::new();
    for token in tokens {
        steps.push(sequence.accept(&logits_of(*token)).unwrap());
        if sequence.finish().is_some() {
            break;
        }
    }
    steps
}

fn text_of(steps: &[Emitted]) -> String {
    steps.iter().map(|step| step.text.as_str()).collect()
}

/// Encodes each character separately, so that `text` is spread over as many tokens as possible.
fn spelled(text: &str) -> Vec<u32> {
    let tokenizer = fixture();
    let mut buffer = [0; 4];
    let spell = |character: char| tokenizer.encode(character.encode_utf8(&mut buffer), false).unwrap();
    text.chars().flat_map(spell).collect()
}

/// Cuts `text` before the stop string that ends first, or the longest if several end there. Also returns whether one
/// was found.
fn cut(text: &str, stops: &[String]) -> (String, bool) {
    for (index, character) in text.char_indices() {
        let before = &text[..index + character.len_utf8()];
        let longest = stops.iter().filter(|stop| before.ends_with(stop.as_str())).map(String::len).max();
        if let Some(longest) = longest {
            return (before[..before.len() - longest].to_owned(), true);
        }
    }
    (text.to_owned(), false)
}

#[track_caller]
fn check(params: GenerateParams, tokens: &[u32], text: &str, finish: Option<FinishReason>) {
    let mut sequence = sequence(params);
    let steps = run(&mut sequence, tokens);
    assert_eq!(text_of(&steps), text);
    assert_eq!(sequence.finish(), finish);
    let (last, before) = steps.split_last().unwrap();
    assert_eq!(last.finish, finish);
    assert!(before.iter().all(|step| step.finish.is_none()));
}

#[test]
fn input_is_the_prompt_and_then_one_token_at_a_time() {
    let mut sequence = sequence(greedy());
    assert_eq!(sequence.next_input(), [10, 11, 12]);
    assert_eq!((sequence.prompt(), sequence.completion()), ([10, 11, 12].as_slice(), [].as_slice()));
    sequence.accept(&logits_of(50)).unwrap();
    assert_eq!(sequence.next_input(), [50]);
    sequence.accept(&logits_of(51)).unwrap();
    assert_eq!(sequence.next_input(), [51]);
    sequence.forget_cache();
    assert_eq!(sequence.next_input(), [10, 11, 12, 50, 51]);
    assert_eq!((sequence.prompt(), sequence.completion()), ([10, 11, 12].as_slice(), [50, 51].as_slice()));
    let usage = sequence.usage();
    assert_eq!((usage.prompt_tokens, usage.completion_tokens), (3, 2));
}

#[test]
fn end_of_text_stops_and_is_counted_but_not_shown() {
    let mut sequence = sequence(GenerateParams { logprobs: Some(2), ..greedy() });
    let mut tokens = fixture().encode("Paris.", false).unwrap();
    tokens.push(EOS);
    let steps = run(&mut sequence, &tokens);
    assert_eq!(text_of(&steps), "Paris.");
    let last = steps.last().unwrap();
    assert_eq!((last.token, last.text.as_str(), last.finish), (EOS, "", Some(FinishReason::Stop)));
    assert_eq!(last.logprobs, None);
    assert!(steps[0].logprobs.as_ref().is_some_and(|logprobs| logprobs.top.len() == 2));
    assert_eq!(sequence.usage().completion_tokens, tokens.len());
    assert_eq!(sequence.accept(&logits_of(5)), Err(SequenceError::Finished));
}

#[test]
fn end_of_text_can_be_ignored() {
    let tokens = [spelled("a"), vec![EOS], spelled("b")].concat();
    check(GenerateParams { ignore_eos: true, ..greedy() }, &tokens, "ab", None);
    let limited = GenerateParams { ignore_eos: true, max_tokens: Some(2), ..greedy() };
    check(limited, &tokens, "a", Some(FinishReason::Length));
}

#[test]
fn length_ends_at_max_tokens_or_at_the_context() {
    let tokens = spelled("abcdef");
    check(GenerateParams { max_tokens: Some(4), ..greedy() }, &tokens, "abcd", Some(FinishReason::Length));
    for max_tokens in [None, Some(5), Some(1_000_000)] {
        let params = GenerateParams { max_tokens, ..greedy() };
        let mut sequence = Sequence::new(vec![10, 11, 12], params, 8, fixture()).unwrap();
        assert_eq!(sequence.tokens_max(), 8);
        assert_eq!(text_of(&run(&mut sequence, &tokens)), "abcde");
        assert_eq!(sequence.finish(), Some(FinishReason::Length));
    }
}

#[test]
fn end_of_text_on_the_last_token_is_a_stop() {
    let tokens = [spelled("a"), vec![EOS]].concat();
    check(GenerateParams { max_tokens: Some(2), ..greedy() }, &tokens, "a", Some(FinishReason::Stop));
}

#[test]
fn context_overflow_error_states_prompt_length_and_limit() {
    let new = |prompt: usize, context| Sequence::new(vec![7; prompt], greedy(), context, fixture());
    assert!(new(7, 8).is_ok());
    let error = new(8, 8).err().unwrap();
    assert_eq!(error, SequenceError::ContextOverflow { prompt_tokens: 8, context: 8 });
    let message = error.to_string();
    assert!(message.contains("8 tokens") && message.contains("at most 7"), "{message}");
    assert_eq!(new(0, 8).err(), Some(SequenceError::EmptyPrompt));
    assert_matches!(new(1, 0).err(), Some(SequenceError::ContextOverflow { .. }));
}

#[test]
fn a_stop_string_cuts_and_is_not_shown() {
    let stop = Some(FinishReason::Stop);
    check(stopping_at(&["END"]), &spelled("some textENDmore"), "some text", stop);
    check(stopping_at(&["\n\n", "é!"]), &spelled("un\nété!"), "un\nét", stop);
    check(stopping_at(&["日本"]), &spelled("日日日本語"), "日日", stop);
    // Text is held back as the prefix of a stop string, and shown when the match fails.
    check(stopping_at(&["aab"]), &[spelled("aaac"), vec![EOS]].concat(), "aaac", stop);
    // The whole stop string within one token, and text on both sides of it.
    let tokens = fixture().encode(" the", false).unwrap();
    assert_eq!(tokens.len(), 1);
    check(stopping_at(&["h"]), &tokens, " t", stop);
}

#[test]
fn a_prefix_of_a_stop_string_is_held_back() {
    let mut sequence = sequence(stopping_at(&["</s>"]));
    let shown: Vec<_> = run(&mut sequence, &spelled("a</s</s>")).into_iter().map(|step| step.text).collect();
    assert_eq!(shown, ["a", "", "", "", "</s", "", "", ""]);
}

#[test]
fn held_text_is_flushed_at_the_end() {
    check(stopping_at(&["END"]), &[spelled("the EN"), vec![EOS]].concat(), "the EN", Some(FinishReason::Stop));
    let limited = GenerateParams { max_tokens: Some(6), ..stopping_at(&["END"]) };
    check(limited, &spelled("the ENx"), "the EN", Some(FinishReason::Length));
    let whole = GenerateParams { max_tokens: Some(3), ..stopping_at(&["END"]) };
    check(whole, &spelled("ENDx"), "", Some(FinishReason::Stop));
}

#[test]
fn an_incomplete_final_character_becomes_the_replacement_character() {
    let crab = spelled("🦀");
    let tokens = [spelled("a"), crab[..1].to_vec(), vec![EOS]].concat();
    check(greedy(), &tokens, "a\u{fffd}", Some(FinishReason::Stop));
    // U+FFFD is text like any other, so a stop string can match it.
    check(stopping_at(&["a\u{fffd}"]), &tokens, "", Some(FinishReason::Stop));
}

#[test]
fn damaged_logits_are_an_error_and_change_nothing() {
    let mut sequence = sequence(greedy());
    let error = sequence.accept(&[f32::NAN; 4096]).unwrap_err();
    assert_matches!(error, SequenceError::Sampling(SamplingError::NotFinite { token: 0, .. }));
    assert_eq!((sequence.next_input(), sequence.usage().completion_tokens), ([10, 11, 12].as_slice(), 0));
}

#[test]
fn parameters_outside_their_range_are_named() {
    let field = |params: GenerateParams| match Sequence::new(vec![1], params, 8, fixture()).err().unwrap() {
        SequenceError::Params(error) => error.field,
        other => panic!("{other}"),
    };
    assert_eq!(field(GenerateParams { max_tokens: Some(0), ..greedy() }), "max_tokens");
    assert_eq!(field(GenerateParams { logprobs: Some(LOGPROBS_MAX + 1), ..greedy() }), "top_logprobs");
    assert_eq!(field(stopping_at(&[""])), "stop");
    assert_eq!(field(stopping_at(&["x"; STOP_STRINGS_MAX + 1])), "stop");
    assert_eq!(field(stopping_at(&["x".repeat(STOP_BYTES_MAX + 1).as_str()])), "stop");
    let sampling = SamplingParams { top_p: 1.5, ..SamplingParams::greedy() };
    assert_eq!(field(GenerateParams { sampling, ..greedy() }), "top_p");
    let hot = GenerateParams { sampling: SamplingParams { temperature: 3.0, ..SamplingParams::greedy() }, ..greedy() };
    assert_eq!(field(hot.clone()), "temperature");
    assert!(Sequence::lenient(vec![1], hot, 8, fixture()).is_ok());
}

/// Short strings over few characters, some of several bytes, so that stop strings overlap themselves and each
/// other.
fn dense_text(length: impl Into<prop::collection::SizeRange>) -> impl Strategy<Value = String> {
    let characters = prop::sample::select(vec!['a', 'b', 'é', '日', '🦀']);
    prop::collection::vec(characters, length).prop_map(|characters| characters.into_iter().collect())
}

fn stop_strings() -> impl Strategy<Value = Vec<String>> {
    prop::collection::vec(dense_text(1..5), 0..4)
}

proptest! {
    #[test]
    fn stop_filter_output_does_not_depend_on_chunk_boundaries(
        pieces in prop::collection::vec(dense_text(0..6), 0..12),
        stops in stop_strings(),
    ) {
        let mut filter = StopFilter::new(stops.clone());
        let mut shown = String::new();
        for piece in &pieces {
            shown.push_str(&filter.push(piece));
        }
        let found = filter.found();
        shown.push_str(&filter.finish());
        prop_assert_eq!((shown, found), cut(&pieces.concat(), &stops));
    }

    #[test]
    fn an_answer_is_its_text_up_to_the_stop_string(
        text in dense_text(1..40),
        stops in stop_strings(),
        spell in any::<bool>(),
    ) {
        let mut tokens = if spell { spelled(&text) } else { fixture().encode(&text, false).unwrap() };
        tokens.push(EOS);
        let mut sequence = sequence(GenerateParams { stop: stops.clone(), ..greedy() });
        let steps = run(&mut sequence, &tokens);
        let (expected, found) = cut(&text, &stops);
        prop_assert_eq!(text_of(&steps), expected);
        prop_assert_eq!(sequence.finish(), Some(FinishReason::Stop));
        prop_assert_eq!(sequence.completion().last() != Some(&EOS), found);
    }

    #[test]
    fn emitted_text_matches_decoding_for_any_tokens(
        tokens in prop::collection::vec(3u32..4096, 1..60),
        stops in stop_strings(),
    ) {
        let tokenizer = fixture();
        let params = GenerateParams { stop: stops.clone(), max_tokens: Some(tokens.len()), ..greedy() };
        let mut sequence = sequence(params);
        let steps = run(&mut sequence, &tokens);
        let (expected, found) = cut(&tokenizer.decode(&tokens), &stops);
        prop_assert_eq!(text_of(&steps), expected);
        let finish = if found { FinishReason::Stop } else { FinishReason::Length };
        prop_assert_eq!(sequence.finish(), Some(finish));
    }
}

#[test]
fn stop_strings_match_whole_control_tokens_without_showing_them() {
    let tokens = fixture().encode("a\n<|im_start|>user b<|im_start|>", false).unwrap();
    for (stop, text) in
        [("<|im_start|>", "a\n"), ("\n<|im_start|>user", "a"), ("b<|im_start|>", "a\nuser "), ("\nuser", "a")]
    {
        check(stopping_at(&[stop]), &tokens, text, Some(FinishReason::Stop));
    }
    let params = GenerateParams {
        max_tokens: Some(tokens.len()),
        ..stopping_at(&["<|im_start|>usher", "start", ">", "|>user", "\n<"])
    };
    check(params, &tokens, "a\nuser b", Some(FinishReason::Length));

    let tokens = [spelled("ab"), vec![EOS]].concat();
    check(stopping_at(&["b<|im_end|>"]), &tokens, "a", Some(FinishReason::Stop));
    for ignore_eos in [false, true] {
        let steps = run(&mut sequence(GenerateParams { ignore_eos, ..stopping_at(&["<|im_end|>"]) }), &tokens);
        assert_eq!((steps[2].finish, steps[2].stopped_by.is_some()), (Some(FinishReason::Stop), ignore_eos));
    }
}

#[test]
fn a_generation_that_is_cut_short_has_the_text_of_one_that_reaches_max_tokens() {
    let tokens = spelled("a 🦀 STO");
    for count in 1..=tokens.len() {
        let mut limited = sequence(GenerateParams { max_tokens: Some(count), ..stopping_at(&["STOP"]) });
        let mut cut = sequence(stopping_at(&["STOP"]));
        let mut steps = run(&mut cut, &tokens[..count]);
        steps.extend(cut.cut_short());
        assert_eq!(text_of(&steps), text_of(&run(&mut limited, &tokens)));
        assert_eq!((cut.finish(), cut.usage()), (Some(FinishReason::Length), limited.usage()));
    }
}
