//! Logs the [`GGUF_DEFAULTS`] of the models that an earlier release registered without them. They are read from the
//! GGUF header in a model's [frame](crate::catalog::frame), so neither the original file nor its source is needed.

use std::collections::BTreeMap;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_os::process::trim_heap;
use coel_store::{BlobEntry, Blobs, Model, ModelDetails, ModelId, Update};
use coel_weights::gguf::{self, Header};
use coel_weights::model_files::GGUF_DEFAULTS;
use tokio::time::sleep;
use tracing::warn;

use crate::catalog::frame::{LENGTH_BYTES, Layout};
use crate::import::registration::present;
use crate::import::{ImportError, Importer};

const RETRY: Duration = Duration::from_secs(10);
/// No GGUF header is longer.
const HEADER_BYTES_MAX: u64 = 128 << 20;

/// Runs until the node stops.
pub(super) async fn run(importer: Importer) {
    let mut log = importer.view.watch_mesh();
    // The defaults in each frame that has been read.
    let mut found = BTreeMap::new();
    loop {
        let state = log.borrow_and_update().clone();
        let lacking = state.chat_models().filter(|id| !state.record(*id).details.files.contains_key(GGUF_DEFAULTS));
        let frames = Vec::from_iter(lacking.filter_map(|id| Some((id, state.record(id).details.frame.clone()?))));
        drop(state);
        let mut has_failed = false;
        for (id, frame) in frames {
            let key = frame.id;
            if !found.contains_key(&key) {
                let blobs = importer.blobs.clone();
                let read = run_blocking(move || blobs.has(&frame.id).then(|| defaults_in(&blobs, &frame))).await;
                found.extend(read.map(|defaults| (key, defaults)));
            }
            if let Some(Some(defaults)) = found.get(&key)
                && let Err(error) = add(&importer, id, defaults).await
            {
                warn!(%id, %error, "cannot apply the sampling settings of the model's GGUF file yet");
                has_failed = true;
            }
        }
        if has_failed {
            sleep(RETRY).await;
        } else if log.changed().await.is_err() {
            return;
        }
    }
}

/// `None` if the header has no defaults, or the frame is damaged. Blocks.
fn defaults_in(blobs: &Blobs, frame: &BlobEntry) -> Option<String> {
    let mut reader = blobs.reader(frame).ok()?;
    let defaults = read_defaults(|start, bytes| {
        let mut buffer = vec![0; bytes];
        reader.read_at(start, &mut buffer).ok().map(|()| buffer)
    });
    trim_heap();
    defaults.filter(|_| blobs.verify(frame).is_ok())
}

/// `read` returns the bytes of a frame, given their start and their number.
fn read_defaults(mut read: impl FnMut(u64, usize) -> Option<Vec<u8>>) -> Option<String> {
    let start = Layout::header_bytes(read(0, LENGTH_BYTES)?.try_into().ok()?)?;
    let layout = Layout::decode(&read(0, start)?)?;
    // The first gap begins with the header of the first file.
    let gap = layout.gaps(start as u64).into_iter().next()?;
    let prefix = read(gap.start, gap.bytes.min(HEADER_BYTES_MAX) as usize)?;
    let header = Header::parse(&prefix, layout.files[gap.file].bytes).ok()?;
    gguf::defaults::file(&header.metadata).ok()?
}

async fn add(importer: &Importer, id: ModelId, defaults: &str) -> Result<(), ImportError> {
    importer.view.catch_up().await;
    // Registering a model that was removed meanwhile would bring it back.
    if present(importer, id).is_err() {
        return Ok(());
    }
    let state = importer.view.mesh();
    let mut details = ModelDetails { files: state.record(id).details.files.clone(), ..ModelDetails::default() };
    details.files.entry(GGUF_DEFAULTS.into()).or_insert_with(|| defaults.into());
    let model = Model::clone(&state.record(id).registration);
    importer.view.update_or_local(Update::RegisterModel { id, model, details }).await?;
    importer.view.until_applied_everywhere().await;
    importer.registry.refresh(id).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use coel_weights::gguf::{Metadata, Writer};

    use super::*;
    use crate::catalog::frame::OriginalFile;

    #[test]
    fn suppressed_tokens_are_read_from_a_frame() {
        let mut writer = Writer::new(Metadata::default());
        writer.metadata.insert("tokenizer.ggml.suppress_tokens", vec![7_i32]);
        let file = writer.to_bytes();
        let mut layout = Layout::default();
        layout.files.push(OriginalFile { name: "a.gguf".into(), bytes: file.len() as u64, sha256: None });
        let frame = [layout.encode(), file].concat();
        let defaults = read_defaults(|start, bytes| Some(frame.get(start as usize..)?.get(..bytes)?.to_vec()));
        assert_eq!(defaults.as_deref(), Some(r#"{"suppress_tokens":[7]}"#));
    }
}
