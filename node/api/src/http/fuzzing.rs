//! Whether each dialect's parser accepts a body, for a model that reads only text.

use super::{anthropic, openai, responses};

const SEED: u64 = 1;

pub fn accepts_chat(body: &[u8]) -> bool {
    openai::read_chat(body, SEED, &|_| false).is_ok()
}

pub fn accepts_completion(body: &[u8]) -> bool {
    openai::read_completion(body, SEED).is_ok()
}

pub fn accepts_response(body: &[u8]) -> bool {
    responses::read_without_store(body, SEED).is_ok()
}

pub fn accepts_message(body: &[u8]) -> bool {
    anthropic::read(body, SEED, &|_| false).is_ok()
}
