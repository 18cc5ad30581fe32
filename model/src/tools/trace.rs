//! Records which experts a text needs, token by token. Placements are planned and evaluated from such a [`RouteTrace`].

use std::{
    fs::File,
    io::{self, Seek, Write},
    path::{Path, PathBuf},
};

use coel_common::trace::{RouteRecorder, RouteTrace};
use coel_weights::input::target;
use serde_json::json;

use super::{
    eval::EvalError,
    generate::LocalModel,
    popularity::WINDOW_TOKENS,
    text_file::{TextTokens, failed, scratch_file},
};
use crate::{
    nn::batch::Want,
    serve::engine::{Engine, EngineError, block_on},
};

impl RouteRecorder for Engine {
    type Error = EngineError;

    /// Runs `tokens` in windows of [`WINDOW_TOKENS`].
    async fn record_routes(&self, tokens: &[u32]) -> Result<RouteTrace, EngineError> {
        let spec = self.spec();
        let layers: Vec<u16> = spec.sparse_layers().map(|layer| layer as u16).collect();
        let mut trace = RouteTrace {
            layers,
            num_experts: spec.num_experts(),
            num_experts_per_tok: spec.num_experts_per_tok(),
            experts: Vec::new(),
            weights: Vec::new(),
        };
        let window = window_tokens(self);
        let mut session = self.open_session(window.min(tokens.len()))?;
        for tokens in tokens.chunks(window) {
            session.truncate(0)?;
            let (_, routes) = session.advance_watched(tokens, Want::Nothing).await?;
            for (row, _) in tokens.iter().enumerate() {
                for route in trace.layers.iter().flat_map(|&layer| &routes[usize::from(layer)][row]) {
                    trace.experts.push(route.expert);
                    trace.weights.push(route.weight);
                }
            }
        }
        Ok(trace)
    }
}

fn window_tokens(engine: &Engine) -> usize {
    WINDOW_TOKENS.min(engine.spec().max_position_embeddings())
}

/// Calls `visit` with the tokens and the trace of each window of `files`, which are read as one text.
pub(crate) fn record_windows<'a>(
    model: &'a LocalModel,
    files: impl IntoIterator<Item = &'a Path>,
    mut visit: impl FnMut(&[u32], RouteTrace) -> Result<(), EvalError>,
) -> Result<(), EvalError> {
    let mut text = TextTokens::new(&model.text.tokenizer, files);
    loop {
        let tokens = text.take(window_tokens(&model.engine))?;
        if tokens.is_empty() {
            return Ok(model.check_files()?);
        }
        visit(&tokens, block_on(RouteTrace::record(&model.engine, &tokens))?)?;
    }
}

/// Writes the trace of `files` to `out` without holding it in memory. Returns the number of tokens.
/// `out` is not touched until all text has been traced.
///
/// # Errors
/// [`EvalError`], including when there is no text.
pub fn write_trace(model: &LocalModel, files: &[PathBuf], out: &Path) -> Result<usize, EvalError> {
    // The header needs the token count, so the tensors go to scratch files first. These are placed next to `out` if
    // possible, since the temporary folder may be in RAM.
    let beside = out.ancestors().skip(1).map(|folder| Path::new(".").join(folder)).find(|folder| folder.is_dir());
    let scratch = || {
        let beside = beside.as_ref().filter(|folder| !coel_os::path::is_device(folder));
        match beside.and_then(|folder| scratch_file(folder).ok()) {
            Some(file) => Ok(file),
            None => scratch_file(&std::env::temp_dir()),
        }
    };
    let mut weights = scratch()?;
    let mut experts = scratch()?;
    let mut tokens = 0;
    record_windows(model, files.iter().map(PathBuf::as_path), |window, trace| {
        tokens += window.len();
        let weight_bytes = Vec::from_iter(trace.weights.iter().flat_map(|weight| weight.to_le_bytes()));
        let expert_bytes = Vec::from_iter(trace.experts.iter().flat_map(|expert| expert.to_le_bytes()));
        weights.write_all(&weight_bytes).map_err(failed(out))?;
        experts.write_all(&expert_bytes).map_err(failed(out))
    })?;
    if tokens == 0 {
        let names: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
        return Err(EvalError::Input { file: names.join(", "), why: "there is no text to trace".into() });
    }
    let spec = model.engine.spec();
    let layers: Vec<_> = spec.sparse_layers().map(|layer| layer.to_string()).collect();
    let shape = [tokens, layers.len(), spec.num_experts_per_tok()];
    let routes: usize = shape.iter().product();
    let header = json!({
        "__metadata__": {"layers": layers.join(","), "num_experts": spec.num_experts().to_string()},
        "weights": {"dtype": "F32", "shape": shape, "data_offsets": [0, 4 * routes]},
        "experts": {"dtype": "U16", "shape": shape, "data_offsets": [4 * routes, 6 * routes]},
    });
    write_safetensors(out, header.to_string(), [weights, experts]).map_err(failed(out))?;
    Ok(tokens)
}

fn write_safetensors(out: &Path, header: String, tensors: [File; 2]) -> io::Result<()> {
    let mut file = target::create_file(out)?;
    let length = header.len().next_multiple_of(8);
    file.write_all(&(length as u64).to_le_bytes())?;
    file.write_all(format!("{header:length$}").as_bytes())?;
    for mut tensor in tensors {
        tensor.rewind()?;
        io::copy(&mut tensor, &mut file)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        serve::device::Device,
        tools::{
            local::settings::{LocalSettings, Purpose},
            popularity::CALIBRATION_TEXT,
        },
    };

    #[test]
    fn a_streamed_trace_matches_one_recorded_in_memory() {
        let settings = LocalSettings { device: Device::Cpu, ..LocalSettings::default() };
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixture");
        let model = LocalModel::load(&dir, &settings, Purpose::Any).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let [text, out] = ["text", "new/trace"].map(|name| folder.path().join(name));
        let half: String = CALIBRATION_TEXT.chars().take(1200).collect();
        std::fs::write(&text, &half).unwrap();
        let tokens = model.text.tokenizer.encode(&half, false).unwrap().repeat(2);
        assert!(tokens.len() > WINDOW_TOKENS);
        assert_eq!(write_trace(&model, &[text.clone(), text], &out).unwrap(), tokens.len());
        assert_eq!(RouteTrace::read(&out).unwrap(), block_on(RouteTrace::record(&model.engine, &tokens)).unwrap());
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2, "no scratch file is left");
    }
}
