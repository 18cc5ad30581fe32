//! Parses complete streams of server-sent events.

use serde_json::Value;

/// The data of each event. coel sends it on one line.
pub fn data(stream: &str) -> impl Iterator<Item = &str> {
    stream.lines().filter_map(|line| line.strip_prefix("data: "))
}

/// The events whose data is JSON, which excludes `[DONE]`.
pub fn events(stream: &str) -> Vec<Value> {
    data(stream).filter_map(|data| serde_json::from_str(data).ok()).collect()
}

/// The generated text of a stream from `/v1/completions`.
pub fn completion_text(stream: &str) -> String {
    events(stream).iter().filter_map(|chunk| chunk["choices"][0]["text"].as_str()).collect()
}
