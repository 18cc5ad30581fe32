//! Tests what holds for the calls of every format: they survive a missing or repeated tag, keep values that contain
//! markup, are streamed while they are written, and can be restricted to some tools.

use rand_chacha::ChaCha8Rng;

use super::*;
use crate::text::answer::{Ending, MALFORMED_CALL, UNNAMED_TOOL};

/// Stands for the text of the first argument.
const CITY: &str = "CITY";

/// A call of `weather` in one format, which follows the reasoning.
struct Format {
    prompt: Prompt,
    format: CallFormat,
    reasoning: &'static str,
    call: String,
    has_json_strings: bool,
}

fn formats() -> Vec<Format> {
    let city = arguments()["city"].clone();
    let in_json = city.to_string();
    let json = format!(r#"{{"name": "weather", "arguments": {}}}"#, arguments());
    let list = "<|tool_call|>[{{ f | tojson }}]";
    let plain = [
        ("<tool_call>{{ f | tojson }}", format!("<tool_call>\n{json}\n</tool_call>")),
        (list, format!("<|tool_call|>[{json}]")),
    ];
    let plain = plain.map(|(template, weather)| {
        let model: &TextModel = Box::leak(model(&[], &TAGS[..4], [LIST, template, ""]).into());
        Family { model, format: model.chat.call_format(), reasoning: "", before_text: "", weather, and_now: None }
    });
    let format = |Family { model, format, reasoning, weather, .. }| Format {
        prompt: Prompt::new(model, None),
        format,
        reasoning,
        has_json_strings: weather.contains(&in_json),
        call: weather.replace(&in_json, &format!("\"{CITY}\"")).replace(city.as_str().unwrap(), CITY),
    };
    families().into_iter().chain(plain).map(format).collect()
}

fn intended(city: &str) -> Vec<(String, Value)> {
    let mut arguments = arguments();
    arguments["city"] = city.into();
    vec![("weather".into(), arguments)]
}

/// Divides `text` into pieces of random lengths.
fn divide<'a>(mut text: &'a str, length_max: usize, random: &mut ChaCha8Rng) -> Vec<&'a str> {
    let mut pieces = Vec::new();
    while !text.is_empty() {
        let (piece, rest) = text.split_at(text.ceil_char_boundary(random.random_range(1..=length_max)));
        pieces.push(piece);
        text = rest;
    }
    pieces
}

/// The calls and the text among `parts`. All arguments must be JSON.
fn outcome(parts: Vec<Part>) -> (Vec<(String, Value)>, String) {
    let mut calls = Vec::<(String, String)>::new();
    let mut text = String::new();
    for part in parts {
        match part {
            Part::Call { name, arguments } => calls.push((name, arguments.to_string())),
            Part::Begun(name) => calls.push((name, String::new())),
            Part::Arguments(more) => calls.last_mut().unwrap().1.push_str(&more),
            Part::Text(more) => text.push_str(&more),
            Part::Thought(_) => {}
        }
    }
    let parse = |json: &str| serde_json::from_str(json).unwrap_or_else(|error| panic!("{json}: {error}"));
    (calls.into_iter().map(|(name, json)| (name, parse(&json))).collect(), text)
}

impl Format {
    /// `call` with this `city`, whose markup is made of ordinary tokens.
    fn reply(&self, call: &str, city: &str) -> String {
        let quoted = Value::from(city).to_string();
        let written = if self.has_json_strings { &quoted[1..quoted.len() - 1] } else { city };
        format!("{}{}", self.reasoning, call.replace(CITY, &self.prompt.model.tokenizer.break_names(written)))
    }

    /// The text that each token of `reply` gives the parser.
    fn pieces(&self, reply: &str) -> Vec<String> {
        let mut sequence = self.prompt.sequence(&[], None);
        let mut pieces = vec![if self.prompt.is_in_think { "<think>" } else { "" }.to_owned()];
        for token in self.prompt.encode(reply) {
            if sequence.finish().is_none() {
                pieces.push(sequence.accept_choice(Choice { token, logprobs: None }).unwrap().text);
            }
        }
        pieces
    }

    /// The outcome of a reply, which must be the same whole and streamed, however it is divided.
    fn read(&self, reply: &str, random: &mut ChaCha8Rng) -> (Vec<(String, Value)>, String) {
        let text = self.pieces(reply).concat();
        let read = |pieces: Vec<&str>, is_streamed: bool| {
            let mut parser = AnswerParser::new(tools());
            if is_streamed {
                parser.tell_early();
            }
            let mut parts: Vec<_> = pieces.into_iter().flat_map(|piece| parser.push(piece)).collect();
            parts.extend(parser.finish_as(Ending::Natural));
            outcome(parts)
        };
        let whole = read(vec![&text], false);
        for length_max in [1, 12, text.len().max(1)] {
            assert_eq!(read(divide(&text, length_max, random), true), whole, "{reply}");
        }
        whole
    }

    /// The call with each of its tags dropped and repeated, as `(tag, is_dropped, call)`.
    fn slips(&self) -> Vec<(&str, bool, String)> {
        let mut slips = Vec::new();
        for (start, _) in self.call.match_indices('<') {
            let end = start + self.call[start..].find('>').unwrap() + 1;
            // Where a tag has a line of its own, the slip may include the line break.
            let has_line = self.call[..start].ends_with('\n') && self.call[end..].starts_with('\n');
            for end in [end].into_iter().chain(has_line.then_some(end + 1)) {
                let before = &self.call[..start];
                let tag = &self.call[start..end];
                let after = &self.call[end..];
                slips.push((tag, true, [before, after].concat()));
                slips.push((tag, false, [before, tag, tag, after].concat()));
            }
        }
        slips
    }
}

fn random() -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(std::env::var("COEL_SEED").map_or(1, |seed| seed.parse().unwrap()))
}

fn is_voided(arguments: &Value) -> bool {
    let fields = arguments.as_object().unwrap();
    !fields.is_empty() && fields.values().all(|value| value["error"] == MALFORMED_CALL)
}

#[test]
fn a_dropped_or_repeated_tag_gives_the_intended_call_or_a_clear_failure() {
    let mut random = random();
    for format in formats() {
        let has_raw_values =
            matches!(format.format, CallFormat::Tagged | CallFormat::Keyed { .. } | CallFormat::MiniMax);
        let mut recovered = 0;
        let mut slips = 0;
        for city in ["Oslo", "a \"B\" {,}\né", "5, or:6} x,days:", ""] {
            for (tag, is_dropped, call) in format.slips() {
                let reply = format.reply(&call, city);
                let (calls, text) = format.read(&reply, &mut random);
                // These slips leave a valid call, in which a value contains a tag.
                let is_still_valid = has_raw_values
                    && (tag.starts_with("<parameter")
                        || (!is_dropped && tag.contains("parameter"))
                        || (!is_dropped && tag.contains("arg_value")));
                let is_as_written = |arguments: &Value| {
                    let is_verbatim = |text: &str| text.contains('<') && reply.contains(text);
                    let mut fields = arguments.as_object().unwrap().iter();
                    fields.all(|(key, value)| {
                        *value == intended(city)[0].1[key] || value.as_str().is_some_and(is_verbatim)
                    })
                };
                let is_sound = match &calls[..] {
                    _ if calls == intended(city) => text.trim().is_empty(),
                    [(name, _)] if schemas().iter().all(|(offered, _)| offered != name) => true,
                    [(_, arguments)] => is_voided(arguments) || (is_still_valid && is_as_written(arguments)),
                    _ => false,
                };
                assert!(is_sound, "{reply}\ngave {calls:?} and {text:?}");
                slips += 1;
                recovered += usize::from(calls == intended(city));
            }
        }
        assert!(3 * recovered > slips, "{:?} recovers {recovered} of {slips}", format.format);
    }
}

#[test]
fn the_slips_that_models_are_known_for_are_repaired() {
    let mut random = random();
    for format in formats() {
        for (tag, _, call) in format.slips().into_iter().filter(|(_, is_dropped, _)| *is_dropped) {
            let is_opening_quote = tag == gemma::QUOTE && call.contains(&format!(":{CITY}"));
            // Without its line break, Qwen's missing tag leaves an empty line, which may belong to the value.
            let is_closing = tag.starts_with("</") && (format.format != CallFormat::Tagged || tag != "</parameter>");
            if is_opening_quote || is_closing {
                let reply = format.reply(&call, "Basel, by train");
                assert_eq!(format.read(&reply, &mut random).0, intended("Basel, by train"), "{reply}");
            }
        }
    }
}

#[test]
fn a_call_after_text_needs_no_opening_marker() {
    let mut random = random();
    // Harmony has no text before a call, and a list has no closing marker that would tell it from an example.
    for format in
        formats().into_iter().filter(|format| !matches!(format.format, CallFormat::Harmony | CallFormat::List(_)))
    {
        let (_, _, call) = format.slips().remove(0);
        let reply = format.reply(&format!("I call it.\n{call}"), "Oslo");
        let (calls, text) = format.read(&reply, &mut random);
        assert_eq!((calls, text.trim()), (intended("Oslo"), "I call it."), "{reply}");
    }
}

#[test]
fn a_missing_name_is_inferred_only_if_one_tool_takes_the_arguments() {
    let mut random = random();
    for format in formats().into_iter().filter(|format| format.format != CallFormat::Harmony) {
        let slips = format.slips();
        let without_tag = slips.iter().find(|(tag, is_dropped, _)| *is_dropped && tag.contains("weather"));
        let call = without_tag.map_or_else(|| format.call.replace("weather", ""), |(_, _, call)| call.clone());
        let reply = format.reply(&call, "75001");
        assert_eq!(format.read(&reply, &mut random), (intended("75001"), String::new()), "{reply}");
        let (calls, _) = format.read(&reply.replace("days", "hours"), &mut random);
        assert!(matches!(&calls[..], [(name, _)] if name == UNNAMED_TOOL), "{reply}: {calls:?}");
    }
}

#[test]
fn a_slip_in_the_json_of_arguments_gives_no_wrong_value() {
    let mut random = random();
    for format in formats().into_iter().filter(|format| format.has_json_strings) {
        let read = |call: &str, random: &mut ChaCha8Rng| format.read(&format.reply(call, "Oslo"), random).0;
        assert_eq!(read(&format.call.replace(CITY, r"\d+"), &mut random), intended(r"\d+"), "{:?}", format.format);
        for (right, wrong) in [(CITY, r"C:\data\new"), (CITY, r"it\'s"), ("{\"city\"", "\"city\""), ("3,", "3},")] {
            let calls = read(&format.call.replace(right, wrong), &mut random);
            let is_refused = matches!(&calls[..], [(_, arguments)] if !arguments.is_object() || is_voided(arguments));
            assert!(is_refused, "{:?} with {wrong}: {calls:?}", format.format);
        }
    }
}

#[test]
fn a_value_with_the_markup_of_calls_stays_intact() {
    let mut random = random();
    for format in formats() {
        let example = format.call.trim().replace(CITY, "Rome");
        let tags = format.slips().into_iter().filter(|(_, is_dropped, _)| *is_dropped).map(|(tag, ..)| tag.trim());
        let mentions = tags.flat_map(|tag| [format!("Write {tag} here."), tag.to_owned()]);
        let documents = [example.clone(), format!("Like this:\n{example}\n{example}\nor\n{example}\n")];
        for city in mentions.chain(documents) {
            let reply = format.reply(&format.call, &city);
            assert_eq!(format.read(&reply, &mut random), (intended(&city), String::new()), "{reply}");
        }
    }
}

#[test]
fn arguments_are_streamed_while_they_are_written() {
    for format in formats() {
        let city = format!("a < b\n{}\nand more text. END", format.call.trim().replace(CITY, "Rome"));
        let reply = format.reply(&format.call, &city);
        for (last, sent) in [("END", "END"), ("1.5}", "1.5}")] {
            let mut parser = AnswerParser::new(tools());
            parser.tell_early();
            // The end of the reply must not be what releases the text.
            let mut pieces = format.pieces(&reply[..reply.rfind(last).unwrap() + last.len()]);
            pieces.pop();
            let parts = pieces.iter().flat_map(|piece| parser.push(piece));
            let streamed: String =
                parts.filter_map(|part| if let Part::Arguments(json) = part { Some(json) } else { None }).collect();
            assert!(streamed.ends_with(sent), "{:?}: {streamed}", format.format);
        }
    }
}

#[test]
fn a_reply_that_ends_inside_a_call_has_no_wrong_value() {
    let mut random = random();
    for format in formats() {
        let reply = format.reply(&format.call, "Oslo and Bergen");
        for last in ["Oslo and", "1.", "unit"] {
            let (calls, _) = format.read(&reply[..reply.rfind(last).unwrap() + last.len()], &mut random);
            assert!(matches!(&calls[..], [(_, arguments)] if is_voided(arguments)), "{reply} to {last}: {calls:?}");
        }
    }
}

#[test]
fn a_call_of_an_unknown_tool_is_forwarded() {
    let mut random = random();
    for format in formats() {
        let reply = format.reply(&format.call.replace("weather", "read_file"), "Oslo");
        let expected = vec![("read_file".to_owned(), intended("Oslo").remove(0).1)];
        assert_eq!(format.read(&reply, &mut random), (expected, String::new()), "{reply}");
    }
}

#[test]
fn a_restricted_reply_has_any_text_and_calls_only_the_allowed_tools() {
    for format in formats() {
        let Prompt { model, tokens, .. } = &format.prompt;
        let call = format.reply(&format.call, "Oslo");
        let text = format!("{}Use a <tool> to look.", format.reasoning);
        for (names, may_call) in [(&["code", "weather"][..], true), (&["now", "weathers", "wea"], false), (&[], false)]
        {
            let names: Vec<_> = names.iter().map(ToString::to_string).collect();
            let constraint = model.restrict_calls(&names, tokens).unwrap();
            assert_eq!(format.prompt.admits(&constraint, &call), may_call, "{names:?}: {call}");
            assert!(format.prompt.admits(&constraint, &text), "{names:?}: {text}");
        }
    }
}
