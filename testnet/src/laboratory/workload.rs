//! Generates a scenario's requests from a seed, sends them and records the outcomes.
//!
//! Invariant: two runs of a workload send the same requests to the same nodes in the same order, so replies can be
//! compared pairwise. Each request is sent from its node's own machine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coel_weights::input;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::scenario::Workload;
use crate::{ask, network};

/// A source of prompts.
#[derive(Debug)]
pub enum Domain {
    Questions(Vec<String>),
    /// Words of a text that is to be continued.
    Text(Vec<String>),
}

impl Domain {
    /// A domain of the bundled model, or a file.
    ///
    /// # Errors
    /// If the domain or file does not exist, or has no prompts.
    pub fn read(name: &str) -> Result<Self> {
        let golden = crate::bundled_model().join("golden");
        let path = match name {
            "chat" => golden.join("qa.jsonl"),
            "code" | "encyclopedia" | "plays" | "speeches" => golden.join(name).with_extension("txt"),
            file => input::path::clean(file).with_context(|| format!("workload: \"{name}\""))?,
        };
        let text = input::text::read(&path);
        let text = text
            .with_context(|| format!("workload: \"{name}\" is neither a bundled domain nor a file that can be read"))?;
        Self::parse(&text, &path)
    }

    fn parse(text: &str, path: &Path) -> Result<Self> {
        let domain = if path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("jsonl")) {
            let question = |line: &str| {
                let line: Value = serde_json::from_str(line).ok()?;
                line["question"].as_str().map(str::to_owned)
            };
            let questions = text
                .lines()
                .filter(|line| !line.trim().is_empty())
                .map(|line| question(line).with_context(|| format!("no question in the line {line}")));
            Self::Questions(questions.collect::<Result<_>>().with_context(|| path.display().to_string())?)
        } else {
            Self::Text(text.split_inclusive(char::is_whitespace).map(str::to_owned).collect())
        };
        let (Self::Questions(prompts) | Self::Text(prompts)) = &domain;
        ensure!(!prompts.is_empty(), "workload: {} has no prompts", path.display());
        Ok(domain)
    }

    /// Reads each of `names`.
    fn read_all(names: &[String]) -> Result<Vec<Self>> {
        names.iter().map(|name| Self::read(name)).collect()
    }

    fn draw(&self, words: usize, rng: &mut impl Rng) -> Prompt {
        match self {
            Self::Questions(questions) => Prompt::Question(questions.choose(rng).cloned().unwrap_or_default()),
            Self::Text(text) => {
                let from = rng.random_range(0..=text.len().saturating_sub(words));
                Prompt::Text(text[from..].iter().take(words).map(String::as_str).collect())
            }
        }
    }
}

/// A chat question, or a text to continue.
#[derive(Debug, Clone, PartialEq)]
pub enum Prompt {
    Question(String),
    Text(String),
}

/// A scheduled request.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    /// The earliest send time, from the start of the run.
    pub at: Duration,
    pub node: usize,
    pub prompt: Prompt,
}

/// The requests of a workload, in order. Nodes and domains are assigned round-robin.
///
/// # Errors
/// If a domain cannot be read.
pub fn requests(workload: &Workload, asked: &[usize], rng: &mut impl Rng) -> Result<Vec<Request>> {
    let mut at = Duration::ZERO;
    let first = Domain::read_all(&workload.domains)?;
    let shifted = Domain::read_all(&workload.shift_to)?;
    let request = |index: usize| {
        let is_shifted = is_second_half(index, workload.requests) && !shifted.is_empty();
        let domains = if is_shifted { &shifted } else { &first };
        let node = asked[index % asked.len()];
        let domain = &domains[index % domains.len()];
        let request = Request { at, node, prompt: domain.draw(workload.prompt_words, rng) };
        if let Some(rate) = workload.arrivals_per_s {
            // The gaps of a Poisson process.
            at += Duration::from_secs_f64(-(1.0 - rng.random::<f64>()).ln() / rate);
        }
        request
    };
    let count = if asked.is_empty() { 0 } else { workload.requests };
    Ok((0..count).map(request).collect())
}

/// Whether request `index` is in the second half of the workload.
pub fn is_second_half(index: usize, requests: usize) -> bool {
    2 * index >= requests
}

/// A node's API address.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The network namespace of its machine.
    pub namespace: PathBuf,
    /// `http://127.0.0.1:PORT`, as seen from that namespace.
    pub api: String,
}

/// The result of a request.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Outcome {
    /// The send time, from the start of the run.
    pub at_s: f64,
    /// The index of the entry node.
    pub node: usize,
    /// Tokens of the prompt.
    pub prompt_tokens: Option<u64>,
    /// Time from the request to the first text.
    pub first_token_s: Option<f64>,
    /// Decode speed, excluding the first token.
    pub tokens_per_s: Option<f64>,
    /// The longest gap between two chunks of text.
    pub pause_s: Option<f64>,
    pub text: String,
    /// Set if the reply is missing or incomplete.
    pub error: Option<String>,
}

impl Outcome {
    /// Whether both replies are complete, and their texts differ.
    pub(super) fn differs_from(&self, other: &Self) -> bool {
        self.error.is_none() && other.error.is_none() && self.text != other.text
    }
}

/// Sends each request at its time, and waits for all replies.
///
/// # Errors
/// If a network namespace cannot be entered. A node's failure is reported in its [`Outcome`].
pub async fn ask(
    requests: Vec<Request>,
    endpoints: BTreeMap<usize, Endpoint>,
    model: String,
    workload: Workload,
) -> Result<Vec<Outcome>> {
    let all = requests.len();
    // Open-loop arrivals never wait for earlier replies.
    let default_concurrency = if workload.arrivals_per_s.is_some() { all } else { 1 };
    let at_once = workload.concurrency.unwrap_or(default_concurrency);
    let permits = Arc::new(Semaphore::new(at_once));
    let begun = Instant::now();
    let mut answers = JoinSet::new();
    for (index, request) in requests.into_iter().enumerate() {
        tokio::time::sleep_until((begun + request.at).into()).await;
        let permit = permits.clone().acquire_owned().await?;
        let Endpoint { namespace, api } = endpoints[&request.node].clone();
        let (path, body) = match request.prompt {
            Prompt::Question(text) => ("chat/completions", json!({"messages": [{"role": "user", "content": text}]})),
            Prompt::Text(text) => ("completions", json!({"prompt": text})),
        };
        let url = format!("{api}/v1/{path}");
        let body = with_settings(body, &model, workload.max_tokens);
        answers.spawn(async move {
            let at_s = begun.elapsed().as_secs_f64();
            let answer = network::visit(namespace, move || send_timed(url, body)).await;
            drop(permit);
            answer.map(|answer| (index, Outcome { at_s, node: request.node, ..answer }))
        });
    }
    let mut outcomes = vec![Outcome::default(); all];
    while let Some(answer) = answers.join_next().await {
        let (index, outcome) = answer??;
        outcomes[index] = outcome;
    }
    Ok(outcomes)
}

fn with_settings(mut body: Value, model: &str, max_tokens: usize) -> Value {
    body["model"] = model.into();
    body["temperature"] = 0.into();
    body["max_tokens"] = max_tokens.into();
    // A scenario sends its requests twice, and the second run must not read their prefill from disk.
    body["cache_disk"] = false.into();
    body
}

/// Sends one request, and times the chunks of its reply.
async fn send_timed(url: String, body: Value) -> Outcome {
    let begun = Instant::now();
    let mut first_token_s = None;
    let mut pause_s = None;
    let mut last_chunk_at = None;
    let answer = ask::stream(&url, body, |_| {
        let now = Instant::now();
        first_token_s.get_or_insert_with(|| (now - begun).as_secs_f64());
        if let Some(previous) = last_chunk_at.replace(now) {
            let gap_s = (now - previous).as_secs_f64();
            pause_s = Some(gap_s.max(pause_s.unwrap_or(0.0)));
        }
    });
    match answer.await {
        Ok(answer) => {
            let tokens_per_s = Some(answer.tokens_per_s).filter(|rate| *rate > 0.0);
            let prompt_tokens = answer.usage["prompt_tokens"].as_u64();
            Outcome { prompt_tokens, first_token_s, tokens_per_s, pause_s, text: answer.text, ..Outcome::default() }
        }
        Err(error) => Outcome { first_token_s, pause_s, error: Some(error.to_string()), ..Outcome::default() },
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    fn plan(workload: &Workload, seed: u64) -> Vec<Request> {
        requests(workload, &[2, 0], &mut SmallRng::seed_from_u64(seed)).unwrap()
    }

    #[test]
    fn nodes_and_domains_are_assigned_round_robin() {
        let domains = ["chat", "code", "plays"].map(str::to_owned).to_vec();
        let plan = plan(&Workload { domains, requests: 6, prompt_words: 5, ..Workload::default() }, 1);
        assert_eq!(plan.iter().map(|request| request.node).collect::<Vec<_>>(), [2, 0, 2, 0, 2, 0]);
        assert!(plan.iter().all(|request| request.at.is_zero()));
        for (index, request) in plan.iter().enumerate() {
            match &request.prompt {
                Prompt::Question(question) => assert!(index % 3 == 0 && !question.is_empty()),
                Prompt::Text(text) => assert!(index % 3 != 0 && text.split_inclusive(char::is_whitespace).count() == 5),
            }
        }
    }

    #[test]
    fn domains_may_change_halfway() {
        let (domains, shift_to) = (vec!["chat".into(), "plays".into()], vec!["plays".into(), "chat".into()]);
        let plan = plan(&Workload { domains, shift_to, requests: 8, ..Workload::default() }, 1);
        let is_chat: Vec<_> = plan.iter().map(|request| matches!(request.prompt, Prompt::Question(_))).collect();
        assert_eq!(is_chat, [true, false, true, false, false, true, false, true]);
    }

    #[test]
    fn arrivals_match_the_rate_and_are_determined_by_the_seed() {
        let workload = Workload { requests: 2000, arrivals_per_s: Some(4.0), ..Workload::default() };
        let plans = [1, 1, 2].map(|seed| plan(&workload, seed));
        assert!(plans[0] == plans[1] && plans[0] != plans[2]);
        let last = plans[0].last().unwrap().at.as_secs_f64();
        assert!((450.0..550.0).contains(&last), "{last}");
    }

    #[test]
    fn a_domain_error_names_the_file() {
        for (text, file) in [("", "empty.txt"), ("", "empty.jsonl"), ("{\"answer\": 1}", "odd.jsonl")] {
            let error = format!("{:#}", Domain::parse(text, Path::new(file)).unwrap_err());
            assert!(error.contains(file), "{error}");
        }
        let error = Domain::read("chess").unwrap_err().to_string();
        assert!(error.contains("chess") && error.contains("neither"), "{error}");
    }
}
