//! Tests a small vocabulary in Kimi's file format. `model/scripts/text_references.py` compares the published vocabulary
//! with tiktoken.

use std::fs;

use coel_weights::model_files::{TIKTOKEN, files_beside, is_extra};

use super::*;
use crate::text::model::{TextModel, tests::spec_with};

/// The tokens with ids 256 to 263. No sequence of merges produces `xyz`.
const WORDS: [&str; 8] = ["bc", "ab", "abc", "xyz", "語", "a語", "aB", "11"];

fn ranks() -> String {
    let tokens = (0..=u8::MAX).map(|byte| vec![byte]).chain(WORDS.map(Vec::from));
    tokens.enumerate().map(|(rank, token)| format!("{} {rank}\n", BASE64.encode(&token))).collect()
}

fn config() -> String {
    let added = json!({"264": {"content": "[EOS]", "special": true}, "267": {"content": "<think>", "special": false}});
    json!({"tokenizer_class": CLASS, "eos_token": "[EOS]", "added_tokens_decoder": added}).to_string()
}

fn load(ranks: &str, config: &str, vocab_size: usize) -> Result<TextModel, String> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(TIKTOKEN), ranks).unwrap();
    fs::write(dir.path().join(CONFIG), config).unwrap();
    let spec = spec_with(json!({"vocab_size": vocab_size, "eos_token_id": []}));
    TextModel::read_paths(&spec, files_beside(dir.path())).map_err(|error| error.to_string())
}

#[test]
fn words_merge_by_rank_and_control_tokens_keep_their_ids() {
    let tokenizer = load(&ranks().replace('\n', "\r\n"), &config(), 270).unwrap().tokenizer;
    let cases: [(&str, &[u32]); 6] = [
        ("abcab", &[258, 257]),
        ("xyz xyz", &[259, 32, 120, 121, 122]),
        ("a語", &[97, 260]),
        ("aB", &[97, 66]),
        ("1111", &[263, 49, 49]),
        ("<think>é\n", &[267, 0xc3, 0xa9, 10]),
    ];
    for (text, tokens) in cases {
        assert_eq!(tokenizer.encode(text, true).unwrap(), tokens, "{text}");
        assert_eq!(tokenizer.decode(tokens), text);
    }
    let controls = "[EOS]<|reserved_token_269|>";
    assert_eq!(tokenizer.encode(controls, true).unwrap(), [264, 269]);
    assert_eq!(tokenizer.decode(&tokenizer.encode_prompt(&tokenizer.plain(controls), false, 99).unwrap()), controls);
    assert_eq!((tokenizer.vocab_size(), tokenizer.eos_tokens().collect()), (270, vec![264]));
}

#[test]
fn bad_files_are_refused_with_the_cause() {
    let (ranks, config) = (ranks(), config());
    for (right, wrong, cause) in [
        ("AA== 0", "version https://git-lfs", "tiktoken.model cannot be read: line 1 is not a token"),
        ("AQ== 1\n", "", "line 2 has the rank 2 instead of 1"),
        ("AQ== 1\n", "AA== 1\n", "rank 1 is listed twice"),
        ("AQ== 1\n", "AAAA 1\n", "no token for the byte 0x01"),
        ("AQ==", &"AAAA".repeat(400), "line 2 has more than 1024 bytes"),
        ("\"267\"", "\"9000\"", "does not fit the control token 9000"),
        ("<think>", "abc", "the text of another token"),
        (CLASS, "OtherTokenizer", "tokenizer.json is missing"),
    ] {
        let error = load(&ranks.replace(right, wrong), &config.replace(right, wrong), 270).err().unwrap();
        assert!(error.contains(cause), "{error}");
    }
    assert!(load(&ranks, &config, 263).err().unwrap().contains("vocab_size of 263"));
}

#[test]
fn the_file_is_part_of_a_model_id_only_without_tokenizer_json() {
    let dir = tempfile::tempdir().unwrap();
    for name in [TIKTOKEN, "tokenizer.json"] {
        fs::write(dir.path().join(name), "").unwrap();
        assert_eq!(files_beside(dir.path()), [(name.to_owned(), dir.path().join(name))]);
        assert!(!is_extra(name));
    }
}
