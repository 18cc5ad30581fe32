//! Compares logits, greedy continuations and routes with those of another implementation.

use std::path::Path;

use serde::Serialize;

use super::{EvalError, LocalModel, ROWS_AT_ONCE};
use crate::{
    nn::batch::Want,
    serve::{engine::block_on, session::Session},
    speculation::Speculation,
    text::{
        sampling::SamplingParams,
        sequence::{GenerateParams, Sequence},
    },
    tools::text_file::{self, failed},
};
use coel_weights::{
    input::fault,
    matrix::DType,
    memory::WeightBytes,
    tensors::{ElementType, Tensors},
};

/// Largest accepted error of a logit, relative to the largest reference value.
pub const LOGIT_ERROR_MAX: f64 = 1e-3;

/// The result of a comparison with a reference.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ReferenceReport {
    /// The largest absolute difference divided by the largest reference value, over the whole tensor.
    pub max_rel_logit_error: f64,
    /// Generated positions that match the reference's token. Input positions do not count.
    pub greedy_equal: usize,
    pub greedy_total: usize,
    /// The number of (row, MoE layer, position) triples with the same set of experts; 0 of 0 without `routes`.
    pub routes_equal: usize,
    pub routes_total: usize,
    pub passed: bool,
}

/// The tensors of a reference file, checked against each other and the model.
struct Reference {
    rows: usize,
    /// Input tokens per row.
    input_len: usize,
    /// Generated tokens per row.
    generated_len: usize,
    input_ids: Vec<u32>,
    /// `[rows, input, vocab]`, left in the file.
    logits: WeightBytes,
    dtype: DType,
    /// `[rows, input + generated]`
    greedy: Vec<u32>,
    /// `[rows, layers with experts, input, k]`
    routes: Option<Vec<i64>>,
}

/// Compares with a reference file: `input_ids` [n, t], `logits` [n, t, vocab], `greedy` [n, t + g] and, optionally,
/// `routes` [n, layers with experts, t, k]. End-of-text is ignored and no special tokens are added.
pub fn eval_reference(model: &LocalModel, file: &Path) -> Result<ReferenceReport, EvalError> {
    let reference = Reference::read(model, file)?;
    let spec = model.engine.spec();
    let vocab = spec.vocab_size();
    let mut errors = LogitErrors::default();
    let mut greedy_equal = 0;
    let mut routes_equal = 0;
    let sparse_layers: Vec<usize> = spec.sparse_layers().collect();
    let mut session = model.engine.open_session(reference.input_len + reference.generated_len)?;
    for row in 0..reference.rows {
        session.truncate(0)?;
        let tokens = &reference.input_ids[row * reference.input_len..][..reference.input_len];
        let mut last_logits = Vec::new();
        for (index, chunk) in tokens.chunks(ROWS_AT_ONCE).enumerate() {
            let first = index * ROWS_AT_ONCE;
            let logits = watch(&mut session, chunk, |layer, position, experts| {
                let sparse_index = sparse_layers.partition_point(|other| *other < layer);
                routes_equal += usize::from(reference.same_route(row, sparse_index, first + position, experts));
            })?;
            let first_in_file = row * reference.input_len + first;
            for (position, found) in (first_in_file..).zip(logits.chunks_exact(vocab)) {
                errors.add(found, &reference.logits_at(position, vocab));
            }
            last_logits = logits[logits.len() - vocab..].to_vec();
        }
        greedy_equal += continue_greedily(model, &mut session, tokens, last_logits, reference.generated(row))?;
    }
    let greedy_total = reference.rows * reference.generated_len;
    let routes_total =
        if reference.routes.is_some() { reference.rows * sparse_layers.len() * reference.input_len } else { 0 };
    let max_rel_logit_error = errors.relative();
    let close = max_rel_logit_error <= LOGIT_ERROR_MAX;
    Ok(ReferenceReport {
        max_rel_logit_error,
        greedy_equal,
        greedy_total,
        routes_equal,
        routes_total,
        passed: close && greedy_equal == greedy_total && routes_equal == routes_total,
    })
}

/// Computes the logits of all `tokens`, and calls `route` with the layer, position in `tokens` and experts of every
/// row.
fn watch(
    session: &mut Session,
    tokens: &[u32],
    mut route: impl FnMut(usize, usize, &[u16]),
) -> Result<Vec<f32>, EvalError> {
    let (advanced, routes) = block_on(session.advance_watched(tokens, Want::All))?;
    for (layer, rows) in routes.iter().enumerate() {
        for (position, routes) in rows.iter().enumerate() {
            let experts: Vec<u16> = routes.iter().map(|route| route.expert).collect();
            route(layer, position, &experts);
        }
    }
    Ok(advanced.logits)
}

/// Decodes greedily after `prompt`. `session` must hold the prompt, and `logits` are those of its last token. Returns
/// the number of tokens that match `expected`.
fn continue_greedily(
    model: &LocalModel,
    session: &mut Session,
    prompt: &[u32],
    logits: Vec<f32>,
    expected: &[u32],
) -> Result<usize, EvalError> {
    if expected.is_empty() {
        return Ok(0);
    }
    let params = GenerateParams { sampling: SamplingParams::greedy(), ignore_eos: true, ..GenerateParams::default() };
    let sequence = Sequence::new(prompt.to_vec(), params, prompt.len() + expected.len(), model.text.tokenizer.clone())?;
    let (completed, ..) = model.complete(session, sequence, Some(logits), Speculation::off(), |_| {})?;
    Ok(completed.tokens.iter().zip(expected).filter(|(chosen, expected)| chosen == expected).count())
}

#[derive(Default)]
struct LogitErrors {
    difference_max: f32,
    /// The largest magnitude of a reference logit.
    reference_max: f32,
}

impl LogitErrors {
    fn add(&mut self, found: &[f32], expected: &[f32]) {
        for (found, expected) in found.iter().zip(expected) {
            let difference = (found - expected).abs();
            // max() would overlook a NaN.
            self.difference_max = if difference.is_nan() { f32::INFINITY } else { self.difference_max.max(difference) };
            self.reference_max = self.reference_max.max(expected.abs());
        }
    }

    fn relative(&self) -> f64 {
        match self.difference_max {
            0.0 => 0.0,
            difference => f64::from(difference) / f64::from(self.reference_max),
        }
    }
}

impl Reference {
    fn read(model: &LocalModel, file: &Path) -> Result<Self, EvalError> {
        let name = file.display().to_string();
        // A pipe cannot be mapped.
        let bytes = if file.is_file() { WeightBytes::map(file) } else { text_file::map_pipe(file) };
        let bytes = bytes.map_err(fault::at(file)).map_err(failed(file))?;
        let tensors = Tensors::parse(bytes, &name)?;
        let spec = model.engine.spec();
        let wrong = |tensor: &str, found: &[usize], expected: String| {
            let why = format!("tensor {tensor} has shape {found:?}, expected {expected}");
            EvalError::Input { file: name.clone(), why }
        };
        let (ids_shape, ids) = tensors.integers("input_ids")?;
        let [rows, input] = ids_shape[..] else {
            return Err(wrong("input_ids", &ids_shape, "[n, t]".into()));
        };
        let floats = tensors.get("logits").and_then(|view| match view.element {
            ElementType::Weight(dtype) => Some((view.shape.clone(), view.bytes.clone(), dtype)),
            _ => None,
        });
        let why = "it has no BF16, F16 or F32 tensor named `logits`".to_owned();
        let (logits_shape, logits, dtype) = floats.ok_or_else(|| EvalError::Input { file: name.clone(), why })?;
        if logits_shape != [rows, input, spec.vocab_size()] {
            return Err(wrong("logits", &logits_shape, format!("[{rows}, {input}, {}]", spec.vocab_size())));
        }
        let (greedy_shape, greedy) = tensors.integers("greedy")?;
        let generated_len = match greedy_shape[..] {
            [greedy_rows, length] if greedy_rows == rows && length >= input => length - input,
            _ => return Err(wrong("greedy", &greedy_shape, format!("[{rows}, {input} + g]"))),
        };
        let routes = match tensors.get("routes") {
            None => None,
            Some(_) => {
                let (shape, routes) = tensors.integers("routes")?;
                let expected = [rows, spec.sparse_layers().count(), input, spec.num_experts_per_tok()];
                if shape != expected {
                    return Err(wrong("routes", &shape, format!("{expected:?}")));
                }
                Some(routes)
            }
        };
        if rows == 0 || input == 0 {
            return Err(wrong("input_ids", &ids_shape, "at least one row of at least one token".into()));
        }
        let token = |id: &i64| {
            let token = u32::try_from(*id).ok().filter(|token| (*token as usize) < spec.vocab_size());
            token.ok_or_else(|| {
                let why = format!("token {id} is outside the vocabulary of {}", spec.vocab_size());
                EvalError::Input { file: name.clone(), why }
            })
        };
        let input_ids = ids.iter().map(token).collect::<Result<_, _>>()?;
        let greedy = greedy.iter().map(token).collect::<Result<_, _>>()?;
        tensors.release();
        Ok(Self { rows, input_len: input, generated_len, input_ids, logits, dtype, greedy, routes })
    }

    /// The tokens that the reference generated after the input of `row`.
    fn generated(&self, row: usize) -> &[u32] {
        let start = row * (self.input_len + self.generated_len) + self.input_len;
        &self.greedy[start..][..self.generated_len]
    }

    /// The logits at a position, counted over all rows.
    fn logits_at(&self, position: usize, vocab: usize) -> Vec<f32> {
        let mut values = vec![0.0; vocab];
        let bytes = vocab * self.dtype.size();
        self.dtype.widen(&self.logits.as_slice()[position * bytes..][..bytes], &mut values);
        // Release the whole tensor, since the OS also maps pages around those that were read.
        self.logits.release();
        values
    }

    /// Whether `experts` (ascending) is what the reference chose in the `layer`th layer with experts; false without
    /// `routes`.
    fn same_route(&self, row: usize, layer: usize, position: usize, experts: &[u16]) -> bool {
        let Some(routes) = &self.routes else { return false };
        let k = experts.len();
        let layers = routes.len() / (self.rows * self.input_len * k);
        let start = ((row * layers + layer) * self.input_len + position) * k;
        let mut expected = routes[start..start + k].to_vec();
        expected.sort_unstable();
        expected.iter().zip(experts).all(|(expected, found)| *expected == i64::from(*found))
    }
}
