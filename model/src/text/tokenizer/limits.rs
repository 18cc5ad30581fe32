//! Limits a tokenizer's description before the library builds it.
//!
//! Its steps apply to each other's output, so a short list of them could grow a text exponentially.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::TokenizerError;
use super::config::TokenizerConfig;

/// The sections that are lists of steps, with their size limits. A normalizer may have a table of about 300 kB.
const SECTIONS: [(&str, usize); 4] =
    [("normalizer", 4 << 20), ("pre_tokenizer", 64 << 10), ("post_processor", 64 << 10), ("decoder", 64 << 10)];
/// Usual sections have a few steps in one sequence.
const STEPS_MAX: usize = 1024;
const DEPTH_MAX: usize = 4;
/// How many times as long one section may make a text. Published ones reach 12.
const GROWTH_MAX: usize = 256;
/// The size limit of one added token, and of all of them. Their suffixes are sorted, at 16 bytes each.
const TOKEN_BYTES_MAX: usize = 1 << 10;
const TOKENS_BYTES_MAX: usize = 4 << 20;

#[derive(Deserialize)]
struct Added {
    content: String,
}

/// Malformed JSON passes, because the parsers that follow explain it better.
pub(in crate::text) fn check(json: &str, config: &TokenizerConfig) -> Result<(), TokenizerError> {
    let exceeds = |what: String| TokenizerError::Unsupported(format!("{what}, the limit"));
    let sections: BTreeMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
    for (name, bytes_max) in SECTIONS {
        let Some(section) = sections.get(name).map(|section| section.get()) else { continue };
        if section.len() > bytes_max {
            return Err(exceeds(format!("its {name} is longer than {} KiB", bytes_max >> 10)));
        }
        let mut steps = Steps { count: 0, growth: 1 };
        let added = steps.add(&serde_json::from_str(section).unwrap_or_default(), 0);
        added.map_err(|cause| exceeds(format!("its {name} {cause}")))?;
    }
    let added = sections.get("added_tokens").and_then(|list| serde_json::from_str::<Vec<Added>>(list.get()).ok());
    let own_lengths = added.iter().flatten().map(|token| token.content.len()).collect();
    for lengths in [own_lengths, Vec::from_iter(config.declared().map(str::len))] {
        if lengths.iter().any(|length| *length > TOKEN_BYTES_MAX) {
            return Err(exceeds(format!("an added token is longer than {TOKEN_BYTES_MAX} bytes")));
        }
        if lengths.iter().sum::<usize>() > TOKENS_BYTES_MAX {
            return Err(exceeds(format!("the added tokens have more than {} MiB", TOKENS_BYTES_MAX >> 20)));
        }
    }
    Ok(())
}

struct Steps {
    count: usize,
    growth: usize,
}

impl Steps {
    fn add(&mut self, step: &Value, depth: usize) -> Result<(), String> {
        self.count += 1;
        self.growth = self.growth.saturating_mul(growth(step));
        if self.count > STEPS_MAX {
            return Err(format!("has more than {STEPS_MAX} steps"));
        }
        if depth > DEPTH_MAX {
            return Err(format!("nests more than {DEPTH_MAX} sequences"));
        }
        if self.growth > GROWTH_MAX {
            return Err(format!("can make a text more than {GROWTH_MAX} times as long"));
        }
        let lists = ["normalizers", "pretokenizers", "processors", "decoders"].map(|key| step[key].as_array());
        lists.into_iter().flatten().flatten().try_for_each(|inner| self.add(inner, depth + 1))
    }
}

/// The factor by which `step` can lengthen a text. Steps are recognized by their keys, since `type` may be absent.
fn growth(step: &Value) -> usize {
    let length = |value: &Value| value.as_str().map_or(0, str::len);
    let content_bytes = length(&step["content"]);
    let factors = [
        match shortest_match(&step["pattern"]) {
            // It may match between any two characters.
            0 => content_bytes + 1,
            pattern_bytes => content_bytes.div_ceil(pattern_bytes),
        },
        length(&step["prepend"]) + 1,
        length(&step["replacement"]),
        step["single"].as_array().map_or(0, Vec::len),
        if step["type"] == "ByteLevel" { 2 } else { 1 },
    ];
    factors.into_iter().fold(1, usize::max)
}

/// In bytes, and 0 if it is unknown.
fn shortest_match(pattern: &Value) -> usize {
    let of_regex = || regex_syntax::parse(pattern["Regex"].as_str()?).ok()?.properties().minimum_len();
    pattern["String"].as_str().map(str::len).or_else(of_regex).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_description_beyond_a_limit_is_refused() {
        let doubling = json!({"type": "Replace", "pattern": {"String": "a"}, "content": "aa"});
        let sequence = |steps: Vec<Value>| json!({"type": "Sequence", "normalizers": steps});
        let nested = (0..5).fold(json!({"type": "NFC"}), |inner, _| sequence(vec![inner]));
        let checked = |file: Value| check(&file.to_string(), &TokenizerConfig::default());
        checked(json!({"normalizer": sequence(vec![doubling.clone(); 8])})).unwrap();
        let spaces = |regex: &str| json!({"type": "Replace", "pattern": {"Regex": regex}, "content": " "});
        checked(json!({"normalizer": sequence(vec![spaces(r"\s+"); 100])})).unwrap();
        for (file, cause) in [
            (json!({"normalizer": sequence(vec![spaces(r"\s*"); 100])}), "its normalizer can make a text"),
            (
                json!({"normalizer": sequence(vec![doubling.clone(); 9])}),
                "its normalizer can make a text more than 256",
            ),
            (json!({"decoder": {"decoders": vec![doubling; 9]}}), "its decoder can make a text"),
            (json!({"normalizer": sequence(vec![json!({"type": "NFC"}); 1024])}), "more than 1024 steps"),
            (json!({"normalizer": nested}), "nests more than 4 sequences"),
            (json!({"pre_tokenizer": "x".repeat(70_000)}), "longer than 64 KiB"),
            (json!({"added_tokens": [{"content": "x".repeat(1025)}]}), "an added token is longer than 1024 bytes"),
        ] {
            let error = checked(file).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
