//! The in-process reference model, and checks of a mesh against the golden continuations.
//!
//! [`Alone`] runs the bundled checkpoint without a node, and gives the expected routes, tokens and blob sizes. The
//! golden file comes from an independent program.

use std::collections::BTreeSet;
use std::path::Path;

use coel_kernels::kv::KvPrecision;
use coel_model::nn::batch::Want;
use coel_model::serve::block_on::block_on;
use coel_model::serve::device_name::Device;
use coel_model::serve::options::EngineSettings;
use coel_model::text::chat::Message;
use coel_model::text::sampling::SamplingParams;
use coel_model::text::sequence::GenerateParams;
use coel_model::tools::generate::Generation;
use coel_model::tools::local::LocalModel;
use coel_model::tools::local::settings::{LocalSettings, Purpose};
use coel_node::monitor::status::expert_key;
use coel_placement::ids::to_store;
use coel_store::ExpertId;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::parts::parts;
use coel_weights::slices::Precision;
use serde_json::Value;

use crate::support::{QUESTION, coel, continue_tokens, fixture, turn};

const REFERENCE: &str = "golden/reference.safetensors";

/// The bundled model in this process.
pub struct Alone {
    checkpoint: Checkpoint,
    model: LocalModel,
}

impl Alone {
    pub fn new() -> Self {
        Self::at(Precision::Exact)
    }

    /// Like [`Alone::new`], with all experts in memory at the given precision.
    pub fn at(experts: Precision) -> Self {
        let checkpoint = Checkpoint::open(&fixture()).unwrap();
        let engine = EngineSettings { kv: KvPrecision::default(), ..EngineSettings::default() };
        let settings = LocalSettings { device: Device::Cpu, experts, engine, ..LocalSettings::default() };
        Self { checkpoint, model: apart(|| LocalModel::load(&fixture(), &settings, Purpose::Any).unwrap()) }
    }

    /// The prompt of a chat with one question, as tokens.
    pub fn prompt(&self, question: &str) -> Vec<u32> {
        self.model.text.chat_prompt(&vec![Message::user(question)].into()).unwrap()
    }

    /// The greedy reply to a question.
    pub fn answer(&self, question: &str) -> Generation {
        let params = GenerateParams { sampling: SamplingParams::greedy(), ..GenerateParams::default() };
        apart(|| self.model.chat(question, params, |_| ()).unwrap())
    }

    /// A prompt with a long greedy continuation: the golden prompt that reaches its end-of-text token last.
    pub fn story(&self) -> Vec<u32> {
        let golden = Golden::read(&fixture().join(REFERENCE));
        let is_eos = |token: &u32| self.model.text.tokenizer.is_eos(*token);
        let length = |row: &[u32]| row[golden.input..].iter().position(is_eos);
        let longest = golden.rows.iter().max_by_key(|row| length(row).unwrap_or(usize::MAX)).unwrap();
        longest[..golden.input].to_vec()
    }

    /// The expert key of every (row, expert) pair of these tokens, over all layers. Omits the last layer for the first
    /// `spared` tokens.
    pub fn routes(&self, tokens: &[u32], spared: usize) -> Vec<String> {
        apart(|| self.routes_here(tokens, spared))
    }

    fn routes_here(&self, tokens: &[u32], spared: usize) -> Vec<String> {
        let mut session = self.model.engine.open_session(tokens.len()).unwrap();
        let (_, mut routes) = block_on(session.advance_watched(tokens, Want::Last)).unwrap();
        routes.last_mut().expect("a last layer").drain(..spared);
        let layers = routes.iter().zip(0..);
        let routed = layers.flat_map(|(rows, layer)| rows.iter().flatten().map(move |route| (layer, route.expert)));
        routed.map(|(layer, index)| expert_key(ExpertId { layer, index })).collect()
    }

    /// Bytes that a node with these experts fetches, apart from the manifest: the files beside the weights, the trunk
    /// and the experts.
    pub fn blob_bytes(&self, held: &BTreeSet<String>) -> u64 {
        let files = self.checkpoint.files().into_iter().map(|(_, path)| std::fs::metadata(path).unwrap().len());
        let wanted = parts(&self.checkpoint).into_iter().filter(|part| match part.expert() {
            Some(expert) => held.contains(&expert_key(to_store(expert))),
            None => true,
        });
        files.sum::<u64>() + wanted.map(|part| part.header().len() as u64 + part.data_bytes()).sum::<u64>()
    }

    /// A token as OpenAI's log-probabilities show it: as text, or else as escaped bytes.
    fn spelled(&self, token: u32) -> String {
        let bytes = self.model.text.tokenizer.token_bytes(token);
        let escaped = || bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
        String::from_utf8(bytes.to_vec()).unwrap_or_else(|_| format!("bytes:{}", escaped()))
    }
}

/// Runs a blocking engine call on its own thread. Inside a tokio task, cooperative scheduling would deadlock it.
fn apart<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
}

/// The `greedy` tensor of the golden file. Each row has `input` prompt tokens, followed by their continuation.
struct Golden {
    rows: Vec<Vec<u32>>,
    input: usize,
}

impl Golden {
    fn read(path: &Path) -> Self {
        let bytes = std::fs::read(path).unwrap();
        let (length, rest) = bytes.split_first_chunk().unwrap();
        let (header, data) = rest.split_at(u64::from_le_bytes(*length) as usize);
        let header: Value = serde_json::from_slice(header).unwrap();
        let shape = |name: &str, axis: usize| header[name]["shape"][axis].as_u64().unwrap() as usize;
        let offset = |end: usize| header["greedy"]["data_offsets"][end].as_u64().unwrap() as usize;
        let ids = data[offset(0)..offset(1)].as_chunks::<8>().0.iter().map(|id| i64::from_le_bytes(*id) as u32);
        let ids: Vec<_> = ids.collect();
        Self { rows: ids.chunks(shape("greedy", 1)).map(<[u32]>::to_vec).collect(), input: shape("input_ids", 1) }
    }
}

/// Checks every golden continuation, token for token, against the node at `api`. The reference continues after an
/// end-of-text token but an HTTP reply ends there, so the rest takes another request.
pub async fn continuations_are_equal(api: &str, alone: &Alone) {
    let golden = Golden::read(&fixture().join(REFERENCE));
    assert_eq!((golden.rows.len(), golden.input), (5, 32));
    for (number, row) in golden.rows.iter().enumerate() {
        let mut at = golden.input;
        while at < row.len() {
            let answer = continue_tokens(api, &row[..at], row.len() - at, |_| ()).await.unwrap();
            for token in &answer.tokens {
                assert_eq!(*token, alone.spelled(row[at]), "prompt {number}, token {at}");
                at += 1;
            }
            match answer.finish_reason.as_deref() {
                Some("stop") => {
                    assert!(alone.model.text.tokenizer.is_eos(row[at]), "prompt {number} ended early, at token {at}");
                    at += 1;
                }
                Some("length") => assert_eq!(at, row.len(), "prompt {number}"),
                other => panic!("prompt {number} ended with {other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn eval_reports_matches_and_fails_on_a_mismatch() {
    let _turn = turn().await;
    let model = fixture();
    let golden = fixture().join(REFERENCE);
    let eval = |reference: &Path| {
        let reference = reference.to_str().unwrap().to_owned();
        let model = model.to_str().unwrap().to_owned();
        async move { coel(["eval", "--model", &model, "--reference", &reference, "--json"]).await }
    };
    let agreed = eval(&golden).await;
    let report: Value = agreed.json();
    assert!(report["max_rel_logit_error"].as_f64().unwrap() <= 1e-3, "{report}");
    assert_eq!((&report["greedy_equal"], &report["greedy_total"]), (&Value::from(320), &Value::from(320)));
    assert_eq!((&report["routes_equal"], &report["routes_total"]), (&Value::from(960), &Value::from(960)));

    // Corrupt the last token of the last continuation.
    let folder = tempfile::tempdir().unwrap();
    let changed = folder.path().join("reference.safetensors");
    let mut bytes = std::fs::read(&golden).unwrap();
    let header_bytes = 8 + u64::from_le_bytes(*bytes.first_chunk().unwrap()) as usize;
    let header: Value = serde_json::from_slice(&bytes[8..header_bytes]).unwrap();
    let end = header["greedy"]["data_offsets"][1].as_u64().unwrap() as usize;
    bytes[header_bytes + end - 8] ^= 1;
    std::fs::write(&changed, bytes).unwrap();
    let differs = eval(&changed).await;
    assert_eq!(differs.code, Some(1), "{differs:#?}");
    let report: Value = serde_json::from_str(&differs.stdout).unwrap();
    assert_eq!((&report["greedy_equal"], &report["greedy_total"]), (&Value::from(319), &Value::from(320)));
}

#[tokio::test]
async fn generate_answers_without_any_node() {
    let _turn = turn().await;
    let answer = coel(["generate", "--model", fixture().to_str().unwrap(), "--chat", QUESTION]).await;
    assert_eq!(answer.printed(), "The capital of France is Paris.");
}
