//! Reads image files into the content parts of a chat, and keeps a conversation's images within a request's size.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{anyhow, bail};
use coel_image::Image;
use coel_weights::input::fault;
use data_encoding::BASE64;
use serde_json::{Value, json};

/// Maximum size of a conversation's images in Base64. The rest of the API's 64 MiB is for text.
const ENCODED_BYTES_MAX: usize = 56 << 20;
const FILE_BYTES_MAX: usize = 40 << 20;

/// The content part for a file, whose header is checked.
pub fn read(path: &Path) -> anyhow::Result<Value> {
    let name = path.display();
    if path.to_string_lossy().contains("://") {
        bail!("{name}: coel does not fetch URLs; download the image first");
    }
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    let length = read.map_err(|error| anyhow!(fault::explain(path, &error)))?;
    if length > FILE_BYTES_MAX {
        bail!("{name} is larger than {} MiB; scale it down or save it as JPEG", FILE_BYTES_MAX >> 20);
    }
    let image = Image::new(bytes).map_err(|error| anyhow!("{name}: {error}"))?;
    let url = format!("data:{};base64,{}", image.media_type(), BASE64.encode(image.bytes()));
    Ok(json!({ "type": "image_url", "image_url": { "url": url } }))
}

/// A user's message, with its images before its text.
pub fn message(mut parts: Vec<Value>, text: &str) -> Value {
    if parts.is_empty() {
        return json!({ "role": "user", "content": text });
    }
    parts.push(json!({ "type": "text", "text": text }));
    json!({ "role": "user", "content": parts })
}

/// Replaces the oldest images with placeholders until the rest fit in a request. Returns their number.
pub fn omit_oldest(messages: &mut [Value]) -> usize {
    let parts = messages.iter_mut().filter_map(|message| message["content"].as_array_mut()).flatten();
    let mut bytes = 0;
    let mut omitted = 0;
    for image in parts.rev().filter(|part| part["type"] == "image_url") {
        bytes += image["image_url"]["url"].as_str().map_or(0, str::len);
        if bytes > ENCODED_BYTES_MAX {
            *image = json!({ "type": "text", "text": "[image omitted]" });
            omitted += 1;
        }
    }
    omitted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_images_make_way_for_new_ones() {
        let image = |bytes: usize| json!({ "type": "image_url", "image_url": { "url": "A".repeat(bytes) } });
        let mut messages =
            [vec![image(1), image(ENCODED_BYTES_MAX - 1)], vec![], vec![image(1)]].map(|it| message(it, "Hi"));
        assert_eq!(
            [omit_oldest(&mut messages[..2]), omit_oldest(&mut messages), omit_oldest(&mut messages)],
            [0, 1, 0]
        );
        assert_eq!(messages[0]["content"][0]["text"], "[image omitted]");
    }
}
