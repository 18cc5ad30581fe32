//! Reads what a model's own files say about generation. Each setting that changes a reply is either applied or reported
//! as [`Unapplied`]. Pure.

use std::borrow::Cow;

use coel_weights::{
    input,
    model_files::{GGUF_DEFAULTS, MODELFILE},
};
use serde_json::{Map, Value};

use super::TextError;
use crate::text::{
    chat::{ChatError, Conversation, Message},
    sampling::{SamplingParams, SamplingPreferences},
    sequence::GenerateParams,
    tokenizer::config::Files,
};

/// The numbers of samplers and searches that coel lacks, with the values that turn them off.
const UNSUPPORTED_NUMBERS: [(&str, f64); 14] = [
    ("encoder_no_repeat_ngram_size", 0.0),
    ("encoder_repetition_penalty", 1.0),
    ("epsilon_cutoff", 0.0),
    ("eta_cutoff", 0.0),
    ("guidance_scale", 1.0),
    ("min_length", 0.0),
    ("min_new_tokens", 0.0),
    ("mirostat", 0.0),
    ("no_repeat_ngram_size", 0.0),
    ("num_beams", 1.0),
    ("penalty_alpha", 0.0),
    ("tfs_z", 1.0),
    ("typical_p", 1.0),
    ("xtc_probability", 0.0),
];

/// Further settings that coel lacks. They are off if they are null, false or an empty list.
const UNSUPPORTED: [&str; 13] = [
    "bad_words_ids",
    "begin_suppress_tokens",
    "dola_layers",
    "exponential_decay_length_penalty",
    "force_words_ids",
    "forced_bos_token_id",
    "forced_eos_token_id",
    // `GGUF_DEFAULTS` has this key only if coel cannot follow the sequence.
    "general.sampling.sequence",
    // A reply must not depend on the speed of the machines that compute it.
    "max_time",
    "sequence_bias",
    "token_healing",
    "top_h",
    "watermarking_config",
];

/// A setting of a model that coel lacks, or whose value is invalid.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("coel cannot apply the model's setting {key} = {value}")]
pub struct Unapplied {
    pub key: &'static str,
    pub value: String,
}

/// What a model supplies for a request that leaves it out, besides [`SamplingPreferences`].
#[derive(Debug, Default)]
pub struct Defaults {
    pub stop: Vec<String>,
    /// A Modelfile's `num_predict`.
    pub max_tokens: Option<usize>,
    /// A Modelfile's `SYSTEM`.
    system: Option<Message>,
    /// A Modelfile's `MESSAGE` lines.
    history: Vec<Message>,
    pub unapplied: Vec<Unapplied>,
}

impl Defaults {
    /// `sampling` are the [`preferences`] of `settings`.
    pub(super) fn new(settings: &Value, sampling: SamplingPreferences) -> Self {
        let stop = one_or_many(&settings["stop_strings"]).iter().map(|stop| stop.as_str().map(str::to_owned));
        let is_valid =
            |stop: &Vec<String>| GenerateParams { stop: stop.clone(), ..GenerateParams::default() }.validate().is_ok();
        let stop = stop.collect::<Option<Vec<_>>>().filter(is_valid);
        // A limit below 1 stands for none. `max_new_tokens` is not read: base checkpoints set it for short examples.
        let limit = settings["num_predict"].as_f64();
        let applied = [
            ("temperature", sampling.temperature.is_some()),
            ("top_p", sampling.top_p.is_some()),
            ("top_k", sampling.top_k.is_some()),
            ("min_p", sampling.min_p.is_some()),
            ("repetition_penalty", sampling.repetition_penalty.is_some()),
            ("frequency_penalty", sampling.frequency_penalty.is_some()),
            ("presence_penalty", sampling.presence_penalty.is_some()),
            ("repeat_last_n", sampling.penalty_window.is_some()),
            ("stop_strings", stop.is_some()),
            ("num_predict", limit.is_some()),
        ];
        let numbers = UNSUPPORTED_NUMBERS.map(|(key, off)| (key, settings[key].as_f64() == Some(off)));
        let others = UNSUPPORTED.map(|key| (key, settings[key] == false || one_or_many(&settings[key]).is_empty()));
        let unapplied = applied.into_iter().chain(numbers).chain(others);
        let unapplied = unapplied.filter(|&(key, is_met)| !is_met && !settings[key].is_null());
        let message = |json: &Value| Some(Message::new(json["role"].as_str()?, json["content"].as_str()?));
        Self {
            system: settings["modelfile_system"].as_str().map(|text| Message::new("system", text)),
            history: one_or_many(&settings["modelfile_messages"]).iter().filter_map(message).collect(),
            stop: stop.unwrap_or_default(),
            max_tokens: limit.map(|tokens| tokens as usize).filter(|tokens| *tokens > 0),
            unapplied: unapplied
                .map(|(key, _)| Unapplied { key, value: format!("{:.80}", settings[key].to_string()) })
                .collect(),
        }
    }

    /// `conversation` with the model's system message, unless it begins with its own, and then the model's history.
    pub fn begin<'a>(&self, conversation: &'a Conversation) -> Cow<'a, Conversation> {
        let is_system = |message: &&Message| matches!(message.role.as_str(), "system" | "developer");
        let own = conversation.messages.iter().take_while(is_system).count();
        let added = Vec::from_iter(self.system.iter().filter(|_| own == 0).chain(&self.history).cloned());
        let mut conversation = Cow::Borrowed(conversation);
        if !added.is_empty() && !conversation.messages.is_empty() {
            conversation.to_mut().messages.splice(own..own, added);
        }
        conversation
    }

    /// Supplies the stop strings and the token limit, unless `params` has its own.
    pub fn fill(&self, params: &mut GenerateParams) {
        params.max_tokens = params.max_tokens.or(self.max_tokens);
        if params.stop.is_empty() {
            params.stop.clone_from(&self.stop);
        }
    }
}

/// The keys of `generation_config.json`, and of the extra files that add to it.
pub(super) fn settings(files: &Files) -> Result<Value, TextError> {
    let mut settings = Map::new();
    // Older checkpoints keep these settings in config.json.
    if let Some(json) = files.get("generation_config.json").or(files.get("config.json"))
        && let Value::Object(keys) = input::json::parse::<Value>(json).map_err(TextError::GenerationConfig)?
    {
        settings = keys;
    }
    for file in [GGUF_DEFAULTS, MODELFILE] {
        let Some(json) = files.get(file) else { continue };
        let keys = input::json::parse::<Map<String, Value>>(json);
        settings.extend(keys.map_err(|error| ChatError::Malformed { file, reason: error.to_string() })?);
    }
    Ok(settings.into())
}

/// The items of a key that holds one value or a list of them.
fn one_or_many(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

pub(super) fn token_ids(value: &Value) -> impl Iterator<Item = u32> {
    one_or_many(value).iter().filter_map(|id| u32::try_from(id.as_u64()?).ok())
}

/// Reads the sampling defaults. A value outside its range is left out, since it would fail every request.
/// `do_sample: false` means greedy, whatever the temperature.
pub(super) fn preferences(json: &Value) -> SamplingPreferences {
    let number = |name: &str| json[name].as_f64().map(|number| number as f32);
    let temperature = if json["do_sample"] == false { Some(0.0) } else { number("temperature") };
    // A negative count stands for all tokens.
    let top_k = json["top_k"].as_f64().map(|count| count as usize);
    let penalty_window = json["repeat_last_n"].as_i64().map(|count| usize::try_from(count).unwrap_or(usize::MAX));
    // Validate each setting alone, so that a bad one does not discard the others.
    let valid = |one: SamplingPreferences| one.over(SamplingParams::default()).validate().is_ok();
    let none = SamplingPreferences::default();
    let one_by_one = [
        SamplingPreferences { temperature, ..none },
        SamplingPreferences { top_p: number("top_p"), ..none },
        SamplingPreferences { top_k, penalty_window, ..none },
        SamplingPreferences { min_p: number("min_p"), ..none },
        SamplingPreferences { repetition_penalty: number("repetition_penalty"), ..none },
        SamplingPreferences { frequency_penalty: number("frequency_penalty"), ..none },
        SamplingPreferences { presence_penalty: number("presence_penalty"), ..none },
    ];
    one_by_one.into_iter().filter(|one| valid(*one)).fold(none, SamplingPreferences::or)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn defaults(settings: &Value) -> Defaults {
        Defaults::new(settings, preferences(settings))
    }

    #[test]
    fn a_request_overrides_the_stop_strings_and_the_limit() {
        assert_eq!(defaults(&json!({"max_new_tokens": 2048})).max_tokens, None);
        let defaults = defaults(&json!({"stop_strings": "END", "num_predict": 9}));
        let mut plain = GenerateParams::default();
        defaults.fill(&mut plain);
        assert_eq!((plain.stop, plain.max_tokens), (vec!["END".to_owned()], Some(9)));
        let own = GenerateParams { stop: vec!["x".into()], max_tokens: Some(20), ..GenerateParams::default() };
        let mut filled = own.clone();
        defaults.fill(&mut filled);
        assert_eq!(filled, own);
    }

    #[test]
    fn a_chat_begins_with_the_messages_of_the_modelfile() {
        let history = json!([{"role": "user", "content": "Q"}, {"role": "assistant", "content": "A"}]);
        let defaults = defaults(&json!({"modelfile_system": "S", "modelfile_messages": history}));
        let texts = |messages: Vec<Message>| {
            let chat = Conversation::from(messages);
            String::from_iter(defaults.begin(&chat).messages.iter().map(|message| message.content.as_str()))
        };
        assert_eq!(texts(vec![Message::user("u")]), "SQAu");
        assert_eq!(texts(vec![Message::new("system", "s"), Message::user("u")]), "sQAu");
    }

    #[test]
    fn a_setting_is_applied_off_or_reported() {
        let keys = |settings: Value| Vec::from_iter(defaults(&settings).unapplied.iter().map(|setting| setting.key));
        let met = json!({"num_beams": 1, "typical_p": 1.0, "bad_words_ids": null, "begin_suppress_tokens": [],
            "token_healing": false, "top_k": -1, "presence_penalty": 1.5, "repeat_last_n": -1, "num_predict": -1});
        assert!(keys(met).is_empty());
        let unmet = json!({"temperature": "0.7", "stop_strings": [""], "num_beams": 4, "bad_words_ids": [[1, 2]]});
        assert_eq!(keys(unmet), ["temperature", "stop_strings", "num_beams", "bad_words_ids"]);
        let unmet = json!({"encoder_repetition_penalty": 1.2, "general.sampling.sequence": "infill", "max_time": 9.5});
        assert_eq!(keys(unmet), ["encoder_repetition_penalty", "general.sampling.sequence", "max_time"]);
    }
}
