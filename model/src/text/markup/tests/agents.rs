//! Tests agent features in every family: calls as an alternative to a JSON answer, calls inside unclosed reasoning,
//! stop strings, and the reasoning budget.

use super::*;

fn list() -> Form {
    Form::Json(json!({"type": "array", "items": {"type": "integer"}}))
}

impl Prompt {
    fn either(&self, tools: Vec<(String, Value)>, several: bool) -> Constraint {
        let calls = Form::Calls { tools, several };
        let constraint = self.model.constrain_reply_or_calls(&list(), &calls, &[], &self.tokens);
        if self.is_in_think { constraint.unwrap().after_reasoning() } else { constraint.unwrap() }
    }

    fn with_strict(&self, name: &str) -> Constraint {
        let calls = Form::Calls { tools: schemas(), several: true };
        let constraint = self.model.constrain_strict_calls(&calls, &[name.to_owned()]);
        if self.is_in_think { constraint.unwrap().after_reasoning() } else { constraint.unwrap() }
    }
}

/// A prompt for a model without a markup. Its template writes calls as `call` and does not open the reasoning.
fn plain_model(call: &str) -> Prompt {
    Prompt::new(Box::leak(model(&[], &TAGS[..4], [LIST, call, ""]).into()), None)
}

/// The part of a family's `reasoning` that comes before the reasoning text.
fn opening(reasoning: &str) -> &str {
    reasoning.split_once("Hm").unwrap().0
}

#[test]
fn a_reply_is_either_calls_or_an_answer_in_the_schema() {
    for Family { model, format, reasoning, before_text, weather, and_now } in families() {
        let prompt = Prompt::new(model, None);
        let [one, several] = [false, true].map(|several| prompt.either(schemas(), several));
        let admits = |rest: &str| prompt.admits(&one, &format!("{reasoning}{rest}"));
        assert!(admits(&weather) && admits(&format!("{before_text}[1]")), "{format:?}");
        for wrong in [
            weather.replace("city", "town"),
            format!("{before_text}[true]"),
            format!("{before_text}[1]{weather}"),
            String::new(),
        ] {
            assert!(!admits(&wrong), "{format:?}: {wrong}");
        }
        if reasoning.ends_with("</think>") {
            assert!(
                admits("\n\n[1]") && !admits("\n\n\n\n[1]"),
                "leading line breaks do not force a tool call: {format:?}"
            );
        }
        if let Some((end, more)) = and_now {
            let reply = format!("{reasoning}{}", weather.replace(end, more));
            assert!(prompt.admits(&several, &reply) && !prompt.admits(&one, &reply), "{format:?}");
        }
    }
}

#[test]
fn a_schema_with_tools_accepts_each_native_opening_of_a_call() {
    let json = r#"{"name": "now", "arguments": {}}"#;
    let hermes = format!("<tool_call>\n{json}\n</tool_call>");
    for (call, replies) in [
        (
            "<tool_call>{{ f | tojson }}",
            [hermes.clone(), format!("<think>Hm</think>\n\n{hermes}"), json.replace("arguments", "parameters")],
        ),
        (
            "<|tool_call|>[{{ f | tojson }}]",
            ["<|tool_call|>", "<tool_call>", "<think></think><tool_call>"].map(|open| format!("{open}[{json}]")),
        ),
    ] {
        let prompt = plain_model(call);
        let constraint = prompt.either(schemas(), false);
        for reply in replies {
            assert!(prompt.admits(&constraint, &reply), "{reply}");
            assert_eq!(prompt.parts(&reply, &[], true).as_array().unwrap().last(), Some(&json!(["now", {}])));
        }
        assert!(prompt.admits(&constraint, "[1]") && prompt.admits(&constraint, "<think>Hm</think>\n\n[1]"));
        assert!(!prompt.admits(&constraint, "\n[1]") && !prompt.admits(&constraint, "<think>Hm"));
    }
}

#[test]
fn a_reply_is_free_until_it_begins_a_strict_call() {
    for Family { model, format, reasoning, before_text, weather, .. } in families() {
        let prompt = Prompt::new(model, None);
        let constraint = prompt.with_strict("weather");
        let admits = |rest: &str| prompt.admits(&constraint, &format!("{reasoning}{rest}"));
        assert!(admits(&format!("{before_text}Use a <tool>.")), "{format:?}");
        assert!(admits(&weather) && admits(&format!("Wait.{weather}")), "{format:?}");
        for (right, wrong) in [("weather", "other"), ("city", "town"), ("1.5", "true")] {
            assert!(!admits(&format!("Wait.{}", weather.replace(right, wrong))), "{format:?}: {wrong}");
        }
    }
}

#[test]
fn text_and_reasoning_beside_a_strict_tool_need_no_mask() {
    for Family { model, format, reasoning, before_text, .. } in families() {
        let prompt = Prompt::new(model, None);
        let mut starts = vec![format!("{reasoning}{before_text}So")];
        // These two families have markers that are masked in the reasoning.
        if !matches!(format, CallFormat::Kimi | CallFormat::Dsml(_)) {
            starts.push(format!("{}Hm", opening(reasoning)));
        }
        for start in starts {
            let mut constraint = prompt.with_strict("weather");
            for piece in [start.as_str(), ".", "\n", "A:", " {"] {
                for token in model.tokenizer.encode(piece, false).unwrap() {
                    constraint.accept(token).unwrap();
                }
                let allowed = constraint.allowed().unwrap();
                assert!(constraint.allows_all(), "{format:?}: {start:?}, {piece:?}");
                assert_eq!(allowed.count(), allowed.vocab(), "{format:?}: {start:?}, {piece:?}");
            }
        }
    }
}

#[test]
fn reasoning_beside_a_strict_tool_cannot_end_with_an_invalid_call() {
    let prompt = Prompt::new(&QWEN, None);
    let strict = prompt.with_strict("weather");
    let call = "Hm\n<tool_call>\n<function=weather>\n<parameter=city>\nOslo\n</parameter>\n</function>\n</tool_call>";
    assert!(prompt.admits(&strict, "Hm") && prompt.admits(&strict, "Hm</think>") && prompt.admits(&strict, call));
    let invalid = call.replace("city", "town");
    assert!(!prompt.admits(&strict, &invalid) && !prompt.admits(&strict, &format!("{invalid}</think>")));
}

#[test]
fn a_marker_that_the_parser_reads_as_text_forces_no_call() {
    for Family { model, format, reasoning, before_text, weather, .. } in families() {
        let prompt = Prompt::new(model, None);
        let constraint = prompt.with_strict("weather");
        for prose in ["Use `<tool_call>` there.", "A <tool_call> tag is needed.", "Use `<function=weather>` there."] {
            let reply = format!("{reasoning}{before_text}{prose}");
            assert!(prompt.admits(&constraint, &reply), "{format:?}: {prose}");
            assert_eq!(prompt.parts(&reply, &[], true).as_array().unwrap().last(), Some(&json!(["text", prose])));
            let then_call = format!("{reasoning}{prose}{weather}");
            assert!(prompt.admits(&constraint, &then_call), "{format:?}: {prose}");
            assert!(!prompt.admits(&constraint, &then_call.replace("city", "town")), "{format:?}: {prose}");
        }
    }
    let prompt = plain_model("<|tool_call|>[{{ f | tojson }}]");
    let constraint = prompt.with_strict("code");
    for prose in ["Use `[TOOL_CALLS]`.", "The <|tool_call|> marker.", "It is <tool_call>"] {
        assert!(prompt.admits(&constraint, prose), "{prose}");
    }
}

#[test]
fn white_space_after_a_marker_does_not_free_a_strict_call() {
    let hermes = plain_model("<tool_call>{{ f | tojson }}");
    let code = hermes.with_strict("code");
    for gap in [" ", "  ", "\u{b}", "\u{a0}", "\u{3000}"] {
        let marker = format!("<tool_call>{gap}");
        for Family { model, format, reasoning, weather, .. } in families() {
            let prompt = Prompt::new(model, None);
            let reply = format!("{reasoning}{}", weather.replace("<tool_call>", &marker).replace("city", "town"));
            assert!(!prompt.admits(&prompt.with_strict("weather"), &reply), "{format:?}: {gap:?}");
        }
        for call in [r#"{"name": "code", "arguments": {"id": "ab"}}"#, "code<arg_key>id</arg_key><arg_value>ab"] {
            assert!(!hermes.admits(&code, &format!("{marker}{call}</tool_call>")), "{gap:?}: {call}");
        }
    }
}

#[test]
fn a_call_of_another_tool_is_free_up_to_the_next_call() {
    for Family { model, format, reasoning, weather, and_now, .. } in families() {
        let prompt = Prompt::new(model, None);
        let strict = prompt.with_strict("now");
        let reply = format!("{reasoning}{}", weather.replace("city", "town"));
        assert!(prompt.admits(&strict, &reply), "{format:?}");
        if let Some((end, more)) = and_now {
            assert!(prompt.admits(&strict, &reply.replace(end, more)), "{format:?}");
            assert!(!prompt.admits(&strict, &reply.replace(end, &more.replace("now", "other"))), "{format:?}");
        }
    }
}

#[test]
fn a_strict_call_in_a_list_is_constrained_without_its_marker() {
    let prompt = plain_model("<|tool_call|>[{{ f | tojson }}]");
    let mut strict = prompt.with_strict("code");
    for reply in [
        r#"{"name":"code","arguments": {"id": "AB"}}]"#,
        "[\n  {\n    \"name\": \"code\",\n    \"arguments\": {\"id\": \"AB\"}}]",
        r#"<|tool_call|>[{"name": "now", "arguments": {"a":1}}, {"name": "code", "arguments": {"id": "AB"}}]"#,
    ] {
        assert!(prompt.admits(&strict, reply) && !prompt.admits(&strict, &reply.replace("AB", "ab")), "{reply}");
    }
    assert!(!strict.allows_all());
    strict.accept(prompt.encode("So")[0]).unwrap();
    assert!(strict.allows_all());
}

#[test]
fn only_a_strict_call_is_constrained_however_it_begins() {
    let json = r#"{"name": "code", "arguments": {"id": "AB"}}"#;
    let hermes = format!("<tool_call>\n{json}\n</tool_call>");
    for (call, replies) in [
        ("<tool_call>{{ f | tojson }}", [format!("<think>Hm</think>\n{hermes}"), hermes, format!("\n{json}")]),
        ("<|tool_call|>[{{ f | tojson }}]", ["So.<|tool_call|>", "<tool_call>", ""].map(|it| format!("{it}[{json}]"))),
    ] {
        let prompt = plain_model(call);
        let [strict, other] = ["code", "now"].map(|name| prompt.with_strict(name));
        for reply in replies {
            let wrong = reply.replace("AB", "ab");
            assert!(prompt.admits(&strict, &reply) && !prompt.admits(&strict, &wrong), "{reply}");
            assert!(prompt.admits(&other, &wrong), "{wrong}");
        }
        assert!(prompt.admits(&strict, r#"{"name": "Ann"}"#));
        assert!(prompt.admits(&strict, "<think>Use <tool_call> tags.</think>No."));
        assert!(!prompt.admits(&strict, "<think>Use <tool_call> tags.</think>\n"));
    }
    let prompt = Prompt::new(&QWEN, None);
    let strict = prompt.with_strict("weather");
    let reply = "</think><function=weather>\n<parameter=city>\nOslo\n</parameter>\n</function>\n</tool_call>";
    assert!(prompt.admits(&strict, reply) && !prompt.admits(&strict, &reply.replace("city", "town")));
}

#[test]
fn the_json_of_a_strict_call_is_constrained_without_becoming_a_call() {
    let json = r#"{"name": "code", "arguments": {"id": "AB"}}"#;
    let hermes = plain_model("<tool_call>{{ f | tojson }}");
    for (prompt, reasoning) in [(hermes, ""), (Prompt::new(&QWEN, None), "</think>")] {
        let strict = prompt.with_strict("code");
        for (after, last_kind) in [("\n</tool_call>", "code"), ("\nThat is an example.", "text")] {
            let reply = format!("{reasoning}So.\n{json}{after}");
            assert!(prompt.admits(&strict, &reply) && !prompt.admits(&strict, &reply.replace("AB", "ab")), "{reply}");
            assert_eq!(prompt.parts(&reply, &[], true).as_array().unwrap().last().unwrap()[0], last_kind);
        }
    }
}

#[test]
fn a_strict_glm_call_is_constrained_without_its_marker() {
    for (model, reasoning, line) in [(&GLM_45, "<think>Hm</think>", "\n"), (&GLM_47, "Hm</think>", "")] {
        let prompt = Prompt::new(model, None);
        let strict = prompt.with_strict("weather");
        let call = format!("weather{line}<arg_key>city</arg_key>{line}<arg_value>Oslo</arg_value>{line}</tool_call>");
        for before in ["", "I will look.", "So\n"] {
            let reply = format!("{reasoning}{before}{call}");
            assert!(prompt.admits(&strict, &reply), "{reply}");
            assert!(!prompt.admits(&strict, &reply.replace("city", "town")), "{reply}");
        }
    }
}

#[test]
fn a_tool_whose_schema_cannot_be_compiled_stays_callable() {
    for Family { model, format, reasoning, weather, .. } in families() {
        let mut tools = schemas();
        tools[2].1 = json!({"$ref": "https://example.com/other.json"});
        let prompt = Prompt::new(model, None);
        let constraint = prompt.either(tools, false);
        // Gemma's own syntax needs the types of the values.
        let weather = match format {
            CallFormat::Gemma => "<|tool_call>call:weather{city:\"Oslo\"}<tool_call|>".to_owned(),
            _ => weather,
        };
        let reply = format!("{reasoning}{weather}");
        assert!(prompt.admits(&constraint, &reply), "{format:?}");
        assert!(!prompt.admits(&constraint, &reply.replace("city", "town")), "{format:?}");
    }
}

#[test]
fn a_final_call_inside_unclosed_reasoning_is_returned_as_a_call() {
    for Family { model, format, reasoning, weather, and_now, .. } in families() {
        let (prompt, open) = (Prompt::new(model, None), opening(reasoning));
        let reply = format!("{open}Hm{weather}");
        prompt.check(&reply, &json!([["thought", "Hm"], ["weather", arguments()]]));
        if let Some((end, more)) = and_now {
            prompt.check(&reply.replace(end, more), &json!([["thought", "Hm"], ["weather", arguments()], ["now", {}]]));
        }
        // These four families cannot begin a constrained call until they have closed the reasoning.
        if !matches!(format, CallFormat::Harmony | CallFormat::Gemma | CallFormat::Kimi | CallFormat::Dsml(_)) {
            for constraint in
                [prompt.either(schemas(), false), prompt.constrain(&Form::Calls { tools: schemas(), several: false })]
            {
                assert!(prompt.admits(&constraint, &reply), "{format:?}");
                assert!(!prompt.admits(&constraint, &reply.replace("city", "town")), "{format:?}");
                assert!(prompt.admits(&constraint, &format!("{reply} No.</think>{weather}")), "{format:?}");
            }
        }
    }
}

#[test]
fn stop_strings_apply_only_to_the_answer() {
    let stops = ["\n", ".", "<", "think"];
    let expected = json!([["thought", "I think.\nSo"], ["text", "Birds"]]);
    for Family { model, format, reasoning, before_text, .. } in families() {
        let space = if reasoning.ends_with("</think>") { "\n\n" } else { "" };
        let reply = format!("{}{space}{before_text}Birds\nMore?", reasoning.replace("Hm", "I think.\nSo"));
        assert_eq!(Prompt::new(model, None).parts(&reply, &stops, true), expected, "{format:?}");
    }
    let spelling = Prompt::new(Box::leak(model(&[], &[], [LIST, "", ""]).into()), None);
    assert_eq!(spelling.parts("<think>I think.\nSo</think>\nBirds.", &stops, true), expected);
    assert_eq!(spelling.parts("<thin", &["hi"], true), json!([["text", "<t"]]));
    let mut sequence = spelling.sequence(&stops, None);
    let emitted = sequence.accept_choice(Choice { token: spelling.encode("\n")[0], logprobs: None }).unwrap();
    assert_eq!(emitted.stopped_by.as_deref(), Some("\n"), "without a reasoning token, stop strings apply at once");
}

#[test]
fn at_its_budget_the_reasoning_is_closed_and_the_model_answers() {
    for Family { model, format, reasoning, before_text, .. } in families() {
        let (prompt, tokenizer) = (Prompt::new(model, None), &model.tokenizer);
        let encode = |text: &str| tokenizer.encode(text, false).unwrap();
        let [again] = encode("a")[..] else { panic!("expected one token") };
        for (budget, is_constrained) in [(0, false), (5, false), (0, true), (5, true)] {
            let mut sequence = prompt.sequence(&[], Some(budget));
            let mut constraint = is_constrained.then(|| prompt.either(schemas(), false));
            // The mock model repeats one token until the budget interrupts it, and then answers.
            let mut opening = encode(opening(reasoning)).into_iter();
            let answer = prompt.encode(&format!("{}[1]", before_text.trim_start_matches(harmony::CHANNEL)));
            let (mut answered, mut is_interrupted) = (0, false);
            while sequence.finish().is_none() {
                assert!(sequence.completion().len() < 60, "{format:?}: {}", tokenizer.decode(sequence.completion()));
                let wanted = opening.next().unwrap_or(if is_interrupted { answer[answered] } else { again });
                let mut logits = vec![0.0; tokenizer.vocab_size()];
                logits[wanted as usize] = 1.0;
                let allowed = constraint.as_mut().map(|constraint| constraint.allowed().unwrap());
                let token = sequence.accept_allowed(&logits, allowed.as_ref()).unwrap().token;
                constraint.iter_mut().for_each(|constraint| constraint.accept(token).unwrap());
                answered += usize::from(is_interrupted && token == wanted);
                is_interrupted |= token != wanted;
            }
            let thought = (budget > 0).then(|| json!(["thought", "a".repeat(budget)]));
            let expected: Value = thought.into_iter().chain([json!(["text", "[1]"])]).collect();
            assert_eq!(prompt.parts_of(sequence.completion(), &[], true), expected, "{format:?}");
        }
    }
}

#[test]
fn nemotron_may_end_its_required_calls_with_a_line_break() {
    let (prompt, call) = (Prompt::new(&QWEN, None), "<tool_call>\n<function=now>\n</function>\n</tool_call>\n");
    for count in [1, 2] {
        let reply = format!("</think>\n{}", call.repeat(count));
        assert!(prompt.admits(&prompt.constrain(&Form::Calls { tools: schemas(), several: count > 1 }), &reply));
        prompt.check(&reply, &vec![json!(["now", {}]); count].into());
    }
}
