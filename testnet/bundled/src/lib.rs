//! The files of `model/fixture`, embedded so that `coel-testnet` needs no checkout.
//!
//! This is a separate crate without dependencies so that the 35 MB are compiled only when the model changes.

macro_rules! files {
    ($($path:literal,)*) => {
        &[$(($path, include_bytes!(concat!("../../../model/fixture/", $path)))),*]
    };
}

/// Each file's path inside the model folder, and its contents.
pub static FILES: &[(&str, &[u8])] = files![
    "README.md",
    "chat_template.jinja",
    "config.json",
    "golden/chat.txt",
    "golden/code.txt",
    "golden/encyclopedia.txt",
    "golden/perplexity.json",
    "golden/plays.txt",
    "golden/qa.jsonl",
    "golden/reference.safetensors",
    "golden/speeches.txt",
    "golden/summary.json",
    "model.safetensors",
    "tokenizer.json",
    "tokenizer_config.json",
];
