//! The routes for embeddings and reranking, and requests for the wrong kind of model.

use super::*;
use crate::http::embeddings::INPUTS_MAX;

const OPENAI: &str = "/v1/embeddings";
const EMBED: &str = "/api/embed";
const LEGACY: &str = "/api/embeddings";
const RERANK: &str = "/v1/rerank";
const LONG: &str = "more than twelve bytes";

/// A model that takes 12 tokens of one byte each. An input's logit is its length N, and its vector is `[3, 4, N]`.
pub(super) fn mock(request: EmbedRequest) -> Result<Embeddings, ServiceError> {
    let (mut all, limit) = (Embeddings::default(), request.tokens_max.unwrap_or(12));
    for input in request.inputs {
        let given = match input {
            EmbedInput::Text(text) => text.len(),
            EmbedInput::Tokens(tokens) => tokens.len(),
        };
        if given > limit && !request.truncate {
            return Err(ServiceError::ContextExceeded("too long".into()));
        }
        let tokens = given.min(limit);
        all.vectors.push(if request.query.is_some() { vec![tokens as f32] } else { vec![3.0, 4.0, tokens as f32] });
        all.tokens += tokens;
        all.truncated += usize::from(given > limit);
    }
    Ok(all)
}

fn direct() -> Direct {
    Direct::strict(Script {
        pulled: vec![model("e", "mini"), model("r", "marco"), model("v", "smol")].into(),
        kinds: [("e", ModelKind::Embedding), ("r", ModelKind::Reranker), ("v", ModelKind::Vision)].into(),
        details: Some(ModelDetails { hidden_size: 3, ..ModelDetails::default() }),
        ..Script::default()
    })
}

#[tokio::test]
async fn openais_route_takes_texts_or_token_ids_and_returns_floats_or_base64() {
    let direct = direct();
    let entry = |index: usize, last: f32| json!({"object": "embedding", "index": index, "embedding": [3.0, 4.0, last]});
    let usage = json!({"prompt_tokens": 3, "total_tokens": 3});
    let expected = json!({"object": "list", "model": "mini", "usage": usage, "data": [entry(0, 2.0), entry(1, 1.0)]});
    for input in [json!(["ab", "c"]), json!([[7, 8], [9]])] {
        assert_eq!(direct.reply(OPENAI, &json!({"input": input})).await, expected);
        assert_eq!(direct.reply(OPENAI, &json!({"input": input[0]})).await["data"], json!([entry(0, 2.0)]));
    }
    let short = direct.reply(OPENAI, &json!({"input": "a", "dimensions": 2, "encoding_format": "base64"})).await;
    let bytes = [0.6_f32, 0.8].map(f32::to_le_bytes).concat();
    assert_eq!(short["data"][0]["embedding"], data_encoding::BASE64.encode(&bytes));
    let cut = direct.reply(OPENAI, &json!({"input": LONG, "truncate_prompt_tokens": 5, "user": "a"})).await;
    assert_eq!(cut["data"], json!([entry(0, 5.0)]));
    assert_eq!(cut["coel"], json!({"ignored": ["user (no effect)"], "truncated": 1}));
}

#[tokio::test]
async fn ollamas_newer_route_normalizes_and_truncates() {
    let direct = direct();
    let asked = json!({"model": "mini:latest", "input": ["", LONG], "dimensions": 9, "options": {"num_ctx": 4}});
    let (_, reply) = direct.send("POST", EMBED, "application/x-www-form-urlencoded", asked.to_string()).await;
    let reply: Value = serde_json::from_str(&reply).unwrap();
    let vectors: [[f32; 3]; 2] = serde_json::from_value(reply["embeddings"].clone()).unwrap();
    assert_eq!(vectors, [[0.6, 0.8, 0.0], [3.0 / 13.0, 4.0 / 13.0, 12.0 / 13.0]]);
    assert_eq!(json!([reply["model"], reply["prompt_eval_count"]]), json!(["mini:latest", 12]));
    assert_eq!(reply["coel"], json!({"ignored": ["options.num_ctx (no effect)"], "truncated": 1}));
    assert_eq!(direct.reply(LEGACY, &json!({"prompt": "a"})).await, json!({"embedding": [3.0, 4.0, 1.0]}));

    for path in [EMBED, "/api/generate"] {
        direct.reply(path, &json!({"model": "mini", "keep_alive": 0})).await;
        assert_eq!(direct.script.model_state("e"), ModelState::Unloaded);
        assert_eq!(direct.reply(LEGACY, &json!({"prompt": ""})).await, json!({"embedding": []}));
        assert_eq!(direct.script.model_state("e"), ModelState::Loaded);
    }
}

#[tokio::test]
async fn documents_are_sorted_by_score_and_then_by_index() {
    let (direct, asked) = (direct(), json!({"query": "q", "documents": ["", {"text": LONG}, ""]}));
    let all = direct.reply(RERANK, &asked).await["results"].take();
    assert!(all[0]["index"] == 1 && (0.999_993..0.999_994).contains(&all[0]["relevance_score"].as_f64().unwrap()));
    assert_eq!(all.as_array().unwrap()[1..], [0, 2].map(|index| json!({"index": index, "relevance_score": 0.5})));
    let best = direct.reply(RERANK, &merge(asked, json!({"top_n": 1, "return_documents": true}))).await;
    assert_eq!(best["results"], json!([merge(all[0].clone(), json!({"document": {"text": LONG}}))]));
    assert_eq!(direct.reply(RERANK, &json!({"query": "q", "documents": []})).await["results"], json!([]));
}

#[tokio::test]
async fn every_rerank_route_has_the_ranking_in_results_and_in_data() {
    let direct = direct();
    for path in [RERANK, "/v2/rerank", "/rerank"] {
        for (documents, count) in [(json!([]), 0), (json!(["a", "ccc", "bb"]), 2)] {
            let reply = direct.reply(path, &json!({"query": "q", "documents": documents, "top_k": 2})).await;
            assert_eq!(reply["results"].as_array().unwrap().len(), count, "{path}");
            assert_eq!(reply["data"], reply["results"], "{path}");
        }
    }
}

#[tokio::test]
async fn a_refusal_names_its_cause() {
    let (direct, chat) = (direct(), chat_body(json!({"model": "mini"})));
    for (path, body, cause) in [
        (OPENAI, json!({"input": []}), "`input` is required"),
        (OPENAI, json!({"input": ["a", null]}), "`input[1]` must be a string"),
        (OPENAI, json!({"input": [[1, -1]]}), "`input[0][1]` is -1"),
        (OPENAI, json!({"input": [[]]}), "`input[0]` is empty"),
        (OPENAI, json!({"input": vec!["a"; INPUTS_MAX + 1]}), "send several requests"),
        (OPENAI, json!({"input": "a", "dimensions": 0}), "at least 1"),
        (OPENAI, json!({"input": "a", "dimensions": 4}), "at most 3"),
        (OPENAI, json!({"input": "a", "dimension": 2}), "does not know `dimension`"),
        (OPENAI, json!({"input": "a", "encoding_format": "int8"}), "float or base64"),
        (OPENAI, json!({"input": LONG}), "context_length_exceeded"),
        (EMBED, json!({"input": LONG, "truncate": false}), r#"{"error":"too long"#),
        (LEGACY, json!({"prompt": LONG}), "set `truncate`"),
        (LEGACY, json!({"input": "a"}), "`prompt` is required"),
        (RERANK, json!({"documents": ["a"]}), "`query` is required"),
        (RERANK, json!({"query": "q", "documents": [{}]}), "`documents[0].text` is required"),
        (OPENAI, json!({"model": "smol", "input": "a"}), "a language model (for /v1/chat/completions): use mini"),
        (EMBED, json!({"model": "marco", "input": "a"}), "a reranker (for /v1/rerank): use mini"),
        (RERANK, json!({"model": "mini", "query": "q", "documents": ["a"]}), "use marco"),
        (CHAT, chat.clone(), "an embedding model (for /v1/embeddings): use coel-tiny or smol"),
        ("/api/chat", chat.clone(), "does not support chat"),
        ("/v1/messages/count_tokens", chat, "does not support chat"),
    ] {
        let (status, refusal) = direct.post(path, body).await;
        assert!(status == 400 && refusal.contains(cause), "{path}, {cause}: {refusal}");
    }
    assert_eq!(direct.post(OPENAI, json!({"model": "absent", "input": "a"})).await.0, 404);
    // Vectors of different models cannot be compared, so none is chosen among several.
    let several =
        Script { kinds: [("5eed", ModelKind::Embedding), ("0b0e", ModelKind::Embedding)].into(), ..Script::default() };
    let refusal = Server::start(several).await.post(OPENAI, &json!({"input": "a"})).await.text().await.unwrap();
    assert!(refusal.contains("no default here: use tiny or owner/large"), "{refusal}");
}

#[tokio::test]
async fn listings_have_capabilities_and_language_models_first() {
    let direct = direct();
    let expected = json!([["completion"], ["completion", "vision"], ["embedding"], ["rerank"]]);
    for (path, list, field) in [("/v1/models", "data", "/coel/capabilities"), ("/api/tags", "models", "/capabilities")]
    {
        let reply: Value = serde_json::from_str(&direct.send("GET", path, "", "").await.1).unwrap();
        let listed: Vec<_> = reply[list].as_array().unwrap().iter().map(|model| model.pointer(field)).collect();
        assert_eq!(json!(listed), expected);
    }
    assert_eq!(direct.reply("/api/show", &json!({"model": "smol"})).await["capabilities"], expected[1]);
}
