//! Reads the images of a request, in any dialect. `omission` fits them to the context.
//!
//! An image becomes a reference in its message's text, and its file travels beside the prompt. Invariants: only data in
//! the request is read, never a URL or a path; and an unreadable image from a tool or an earlier message becomes a
//! placeholder, because it stays in the client's history. No image of the user's newest message is ever omitted.

mod omission;

use std::sync::LazyLock;

use coel_image::{Image, ImageError};
use coel_model::text::images::ChatImages;
use data_encoding::{BASE64_NOPAD, DecodeError, Encoding};
pub(super) use omission::IMAGES_MAX;
use serde_json::Value;

use super::body::too_large;
use super::error::ApiError;
use super::fields::{Fields, shorten};
use super::ignored::{Entry, Ignored, is_unset};

/// The text that replaces an image that the model does not get.
pub(super) const PLACEHOLDER: &str = "[image omitted]";
/// Maximum number of images in a request, including those that are omitted. Each one's header is parsed.
pub(super) const RECEIVED_MAX: usize = 16_384;

/// JSON pointers to an image's data or URL in the parts of OpenAI, Anthropic, MCP and the AI SDK.
const SOURCES: [&str; 7] = ["/image_url/url", "/image_url", "/source/data", "/source/url", "/data", "/image", "/url"];
/// The same for a file, which is read if it is the data URL of an image.
const FILE_SOURCES: [&str; 2] = ["/file/file_data", "/file_data"];
/// The fields of a part that hold or describe the image. Its format is detected from the data.
const PART_FIELDS: [&str; 10] =
    ["type", "image_url", "source", "data", "image", "url", "file", "file_data", "mimeType", "detail"];
/// The values of `detail` that ask for the highest resolution that the model takes.
const FULL_DETAILS: [&str; 3] = ["auto", "high", "original"];

const REMEDY: &str = "send the file itself in Base64, as in data:image/png;base64,DATA";

/// Base64 in either alphabet, with or without padding and line breaks.
static BASE64: LazyLock<Encoding> = LazyLock::new(|| {
    let mut specification = BASE64_NOPAD.specification();
    specification.ignore.push_str(" \t\r\n");
    specification.translate.from.push_str("-_");
    specification.translate.to.push_str("+/");
    specification.encoding().expect("the symbols are distinct")
});

/// The reason that an image's source gives no image.
#[derive(Debug, thiserror::Error)]
enum Unreadable {
    /// Its data was replaced with [`PLACEHOLDER`] while the body was read.
    #[error("the request body is too large")]
    Dropped,
    #[error("coel does not fetch URLs or open files: {REMEDY}")]
    Url,
    #[error("the image has no data, and coel has no stored copy of it: {REMEDY}")]
    Empty,
    #[error("the image is not valid Base64 ({0}), and coel does not fetch URLs or open files: {REMEDY}")]
    Base64(DecodeError),
    #[error(transparent)]
    Image(ImageError),
}

/// Tells whether the model of this name, or the default one, takes images.
pub(super) type TakesImages<'a> = &'a dyn Fn(Option<&str>) -> bool;

/// The images of one request. The default is for a model that reads only text.
#[derive(Debug, Default)]
pub(super) struct Images {
    /// Whether the model takes images.
    pub are_taken: bool,
    pub files: ChatImages,
    /// One for each of `files`.
    origins: Vec<Origin>,
    /// The path of the last message that the model is to reply to, or that of `/api/generate`'s images. An image under
    /// this path must reach the model, unless a tool returned it.
    newest: String,
    /// Entries for `coel.ignored`.
    omitted: Vec<Entry>,
    /// The smallest [`Image::decode_bytes`] for which no node has the memory.
    refused_bytes: Option<u64>,
}

/// The place of an image in its request.
#[derive(Debug, Clone)]
struct Origin {
    /// The request field.
    path: String,
    /// Whether the request fails if the image cannot reach the model.
    is_required: bool,
}

impl Images {
    /// No images yet, for the model that the request names.
    pub fn new(request: &Fields, takes_images: TakesImages<'_>) -> Self {
        let are_taken = takes_images(request.peek("model").as_str().filter(|name| !name.is_empty()));
        let newest = newest_message(request, "messages").or_else(|| newest_message(request, "input"));
        Self { are_taken, newest: newest.unwrap_or_else(|| "images".into()), ..Self::default() }
    }

    /// The text that stands for a content part. `None` unless it is an image and the model takes images.
    ///
    /// # Errors
    /// As for [`Self::read`].
    pub fn read_part(
        &mut self,
        part: &Value,
        path: &str,
        is_from_tool: bool,
        ignored: &Ignored,
    ) -> Result<Option<String>, ApiError> {
        if !self.are_taken || !is_image(part) {
            return Ok(None);
        }
        ignored.unread(part.as_object(), path, &PART_FIELDS);
        let mut is_low = false;
        for (name, detail) in [("detail", &part["detail"]), ("image_url.detail", &part["image_url"]["detail"])] {
            if detail == "low" {
                is_low = true;
            } else if !is_unset(detail) && !detail.as_str().is_some_and(|detail| FULL_DETAILS.contains(&detail)) {
                ignored.no_effect(&format!("{path}.{name}"));
            }
        }
        let image = decode(source(part)).map(|image| if is_low { image.reduced() } else { image });
        self.add(image, path, is_from_tool).map(Some)
    }

    /// The text that stands for the image in `source`, which is Base64 or a data URL.
    ///
    /// # Errors
    /// 400 past [`RECEIVED_MAX`]. For the user's newest message, 400 past [`IMAGES_MAX`] or for an unreadable image,
    /// and 413 for an image that did not fit in the body.
    pub fn read(&mut self, source: &str, path: &str, is_from_tool: bool) -> Result<String, ApiError> {
        self.add(decode(source), path, is_from_tool)
    }

    fn add(&mut self, image: Result<Image, Unreadable>, path: &str, is_from_tool: bool) -> Result<String, ApiError> {
        let received = self.origins.len() + self.omitted.len();
        if received == RECEIVED_MAX {
            let message = format!("a request may have at most {RECEIVED_MAX} images: leave out the oldest ones");
            return Err(ApiError::field(path, message).code("context_length_exceeded"));
        }
        let is_required = !is_from_tool && path.starts_with(&self.newest);
        if is_required && self.origins.iter().filter(|origin| origin.is_required).count() == IMAGES_MAX {
            let message = format!("`{path}`: a message may have at most {IMAGES_MAX} images: send fewer at a time");
            return Err(ApiError::field(path, message).code("invalid_value"));
        }
        match image {
            Ok(image) => {
                self.origins.push(Origin { path: path.to_owned(), is_required });
                Ok(self.files.add(image))
            }
            Err(reason) if !is_required => {
                self.omitted.push(Entry::omitted_image(path, &reason.to_string()));
                Ok(PLACEHOLDER.into())
            }
            Err(Unreadable::Dropped) => Err(too_large()),
            Err(reason) => Err(ApiError::field(path, format!("`{path}`: {reason}")).code("invalid_image")),
        }
    }

    /// The error for a part of a type that the model does not take. `path` is that of its `type`.
    pub fn refusal(&self, kind: &str, path: &str) -> ApiError {
        let reads = if self.are_taken {
            "only text and images: send parts of those types"
        } else if kind.contains("image") {
            "text only: leave the image out, or use a model with the `vision` capability"
        } else {
            "text only: send parts of type text"
        };
        ApiError::unsupported(path, format!("`{path}` is \"{}\", but this model reads {reads}", shorten(kind)))
    }

    /// The size of the files.
    pub fn bytes(&self) -> usize {
        (0..self.origins.len()).filter_map(|index| self.files.get(index)).map(|image| image.bytes().len()).sum()
    }
}

/// The path of the last message in the array `field` that the model is to reply to.
fn newest_message(request: &Fields, field: &str) -> Option<String> {
    let expects_reply =
        |message: &Value| !matches!(message["role"].as_str(), Some("assistant" | "system" | "developer"));
    let index = request.peek_items(field).iter().rposition(expects_reply)?;
    Some(format!("{field}[{index}]"))
}

/// Whether a content part is an image in any dialect.
pub(super) fn is_image(part: &Value) -> bool {
    match part["type"].as_str() {
        Some("image" | "image_url" | "input_image") => true,
        Some("file" | "input_file") => {
            first_string(part, &FILE_SOURCES).is_some_and(|data| data.starts_with("data:image/") || data == PLACEHOLDER)
        }
        _ => false,
    }
}

/// Whether a JSON string under `key`, both still escaped, is an image's data in any dialect.
pub(super) fn is_image_data(key: &[u8], text: &[u8]) -> bool {
    // A data URL, or the signature of a PNG, JPEG, WebP, GIF or BMP file in Base64.
    const STARTS: [&str; 8] = ["data:image", "iVBOR", "/9j/", r"\/9j\/", "_9j_", "UklGR", "R0lGOD", "Qk"];
    matches!(key, b"url" | b"image_url" | b"data" | b"image" | b"images" | b"file_data")
        && STARTS.iter().any(|start| text.starts_with(start.as_bytes()))
}

/// The data or URL in an image part, which is empty if it has neither.
pub(super) fn source(part: &Value) -> &str {
    first_string(part, &SOURCES).or_else(|| first_string(part, &FILE_SOURCES)).unwrap_or_default()
}

fn first_string<'a>(part: &'a Value, pointers: &[&str]) -> Option<&'a str> {
    pointers.iter().find_map(|pointer| part.pointer(pointer)?.as_str())
}

fn decode(source: &str) -> Result<Image, Unreadable> {
    if source == PLACEHOLDER {
        return Err(Unreadable::Dropped);
    }
    let data = match source.trim().split_once(':') {
        Some((scheme, url)) if scheme.eq_ignore_ascii_case("data") => {
            let (_media_type, data) = url.split_once(',').unwrap_or_default();
            data
        }
        // Base64 has no colon, so this is another kind of URL or a path.
        Some(_) => return Err(Unreadable::Url),
        None => source.trim(),
    };
    if data.is_empty() {
        return Err(Unreadable::Empty);
    }
    let bytes = BASE64.decode(data.trim_end_matches(['=', '\r', '\n']).as_bytes()).map_err(Unreadable::Base64)?;
    Image::new(bytes).map_err(Unreadable::Image)
}
