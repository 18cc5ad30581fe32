//! Serves a request to an embedding model or reranker: tokenizes its inputs, and cuts them into jobs.

use std::sync::Arc;
use std::time::Instant;

use coel_api::service::encoders::{EmbedInput, EmbedRequest, Embeddings};
use coel_api::service::{ModelDetails, ServiceError};
use coel_base::system::run_blocking;
use coel_encoder::text::Input;
use coel_model::text::embedding::EmbeddingTokenizer;
use coel_placement::encoders::pace::Lane;
use coel_placement::encoders::schedule::chunks;
use coel_store::{MeshState, ModelId};
use tokio_util::sync::CancellationToken;

use super::job::{Config, Job, Registered};
use super::{Encoders, Record};
use crate::mesh::ModelOffer;

/// Bounds the memory of token ids. A reranking repeats its query for each document, so a small body can have many.
const TOKENS_MAX: usize = 1 << 23;

/// Counts a request as running, here and in the node's advert, until it is dropped.
struct Running {
    record: Arc<Record>,
    offer: ModelOffer,
}

impl Running {
    fn count(&self, change: i32) {
        self.record.change(|it| {
            it.counts.running = it.counts.running.saturating_add_signed(change);
            it.counts.requests_total += u64::from(change > 0);
            it.asked_at = Some(Instant::now());
            self.offer.set_activity(0, it.counts.running, false);
        });
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.count(-1);
    }
}

impl Encoders {
    /// Dropping the future cancels the request. With `checks_ids`, token ids are refused.
    pub async fn embed(
        &self,
        model: ModelId,
        request: Arc<EmbedRequest>,
        checks_ids: bool,
    ) -> Result<Embeddings, ServiceError> {
        let encoder = self.find(model)?;
        let Config::Embedder(config) = &encoder.config else {
            let message = format!("'{}' is not an embedding model", encoder.name);
            return Err(ServiceError::Invalid { param: Some("model"), message });
        };
        let running = Running { record: self.record(model), offer: self.0.view.offer().for_model(model) };
        let _open = running.record.requests.begin();
        running.count(1);
        let charged = self.tokenizer(&encoder, config.vocab_size, &running.record).await?;
        let limit = config.tokens_max.min(request.tokens_max.unwrap_or(usize::MAX));
        let dropped = CancellationToken::new();
        let _guard = dropped.clone().drop_guard();
        let (inputs, truncated) =
            run_blocking(move || tokenize(&charged.tokenizer, &request, limit, checks_ids, &dropped)).await?;

        let lengths: Vec<_> = inputs.iter().map(|input| input.tokens.len()).collect();
        let lane = Lane::of(&lengths, config.is_reranker());
        let mut inputs = inputs.into_iter();
        let mut jobs = Vec::new();
        for count in job_sizes(&lengths, lane.chunk_tokens(), self.hosts(model).len()) {
            jobs.push(Job::Embed { lane, inputs: inputs.by_ref().take(count).collect() });
        }
        let mut vectors = Vec::with_capacity(lengths.len());
        for floats in self.dispatch(&encoder, lane, jobs).await? {
            vectors.extend(floats.chunks(config.dimensions()).map(<[f32]>::to_vec));
        }
        Ok(Embeddings { vectors, tokens: lengths.iter().sum(), truncated })
    }

    /// `None` unless the model is an embedding model or a reranker.
    pub fn details(&self, model: ModelId) -> Option<ModelDetails> {
        let mut details = embedder_details(&self.0.view.mesh(), model)?;
        details.memory_bytes = self.memory_bytes(model);
        Some(details)
    }
}

/// The logged details of an embedding model or a reranker. `None` for any other model.
pub(crate) fn embedder_details(state: &MeshState, model: ModelId) -> Option<ModelDetails> {
    let encoder = Registered::find(state, model).ok()?;
    let Config::Embedder(config) = &encoder.config else { return None };
    let details = ModelDetails {
        family: config.family().into(),
        parameters: config.parameters(),
        layers: config.layers(),
        hidden_size: config.dimensions(),
        is_gguf: encoder.entry.is_gguf,
        weight_type: encoder.entry.weight_type.clone(),
        size_bytes: encoder.entry.weights.bytes,
        context_tokens: config.tokens_max,
        ..ModelDetails::default()
    };
    Some(details)
}

/// The number of inputs in each job of up to `tokens`. With several `hosts`, the last job of each is cut into quarters,
/// so that they finish together.
fn job_sizes(lengths: &[usize], tokens: usize, hosts: usize) -> Vec<usize> {
    let mut jobs = chunks(lengths, tokens);
    if hosts > 1 && jobs.len() > 1 {
        let tail = jobs.split_off(jobs.len().saturating_sub(hosts));
        jobs.extend(chunks(&lengths[tail[0].start..], tokens / 4));
    }
    jobs.into_iter().map(|job| job.len()).collect()
}

/// The inputs with at most `limit` tokens each, and how many were truncated. Stops early once the request is `dropped`.
fn tokenize(
    tokenizer: &EmbeddingTokenizer,
    request: &EmbedRequest,
    limit: usize,
    checks_ids: bool,
    dropped: &CancellationToken,
) -> Result<(Vec<Input>, usize), ServiceError> {
    let mut inputs = Vec::with_capacity(request.inputs.len());
    let mut truncated = 0;
    let mut tokens = 0;
    let (param, noun) = if request.query.is_some() { ("documents", "document") } else { ("input", "input") };
    for (index, input) in request.inputs.iter().enumerate().take_while(|_| !dropped.is_cancelled()) {
        let tokenized = match (input, &request.query) {
            (EmbedInput::Text(text), Some(query)) => tokenizer.pair(query, text, limit),
            (EmbedInput::Text(text), None) => tokenizer.text(text, limit),
            (EmbedInput::Tokens(ids), _) => tokenizer.tokens(ids, limit),
        };
        let invalid =
            |why: String| ServiceError::Invalid { param: Some(param), message: format!("{noun} {index}: {why}") };
        if checks_ids && matches!(input, EmbedInput::Tokens(_)) {
            return Err(invalid("send text, or start the node with `--check-token-ids false` to embed ids".into()));
        }
        let (tokenized, is_truncated) = tokenized.map_err(|error| invalid(error.to_string()))?;
        if is_truncated && !request.truncate {
            let message = format!("{noun} {index} exceeds the maximum context length of {limit} tokens");
            return Err(ServiceError::ContextExceeded(message));
        }
        tokens += tokenized.tokens.len();
        if tokens > TOKENS_MAX {
            return Err(invalid(format!("the request exceeds {TOKENS_MAX} tokens here; send several requests")));
        }
        truncated += usize::from(is_truncated);
        inputs.push(tokenized);
    }
    Ok((inputs, truncated))
}

#[cfg(test)]
mod tests {
    use super::job_sizes;

    #[test]
    fn the_last_jobs_are_smaller_only_if_several_hosts_share_a_batch() {
        assert_eq!(job_sizes(&[1; 19], 8, 1), [8, 8, 3]);
        assert_eq!(job_sizes(&[1; 19], 8, 2), [8, 2, 2, 2, 2, 2, 1]);
        assert_eq!(job_sizes(&[1, 9, 1], 8, 5), [1, 1, 1]);
        assert_eq!(job_sizes(&[1; 8], 8, 2), [8]);
    }
}
