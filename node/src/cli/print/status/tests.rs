//! Tests of the text output of `coel status`, on constructed status documents.

use serde_json::{Value, json};

use crate::monitor::status::OwnFigures;

/// A dense model that is ready on `desk` and on another node.
fn document(model: &str, other: &str) -> Value {
    let node = |id: u64, name: &str, liveness: &str| {
        json!({"node_id": id, "name": name, "peer_id": "", "liveness": liveness, "leaving": false, "voter": id == 1,
               "experts": 0, "experts_ready": 0, "precisions": {"q4": 0, "q8": 0, "exact": 0}, "trunk": "q8",
               "role": {"kind": "all_layers", "layers": [], "experts": 0, "text": "all layers"},
               "memory_budget_bytes": 1_867_970_380})
    };
    let (info, own) =
        (json!({"id": "ab", "name": model}), OwnFigures { ledger: Some(Default::default()), ..Default::default() });
    json!({
        "mesh": "00", "node_id": 1, "name": "desk", "peer_id": "", "api": "http://127.0.0.1:4680", "leader": 1, "term": 3,
        "applied": 9, "state_hash": "", "epoch": 2, "models": [info], "model": info, "selected_model": info,
        "model_details": [{"id": "ab", "name": model, "default": true, "state": "loaded", "nodes": ["desk", other]}],
        "context_tokens": {"ab": 4096}, "precisions": super::Bounds::AUTO, "coverage": 1.0, "replicas_min": 2,
        "readiness": {"ready": true, "coverage": 1.0, "bytes_assigned": 0, "bytes_held": 0},
        "nodes": [node(1, "desk", "self"), node(2, other, "up")], "own": own, "placement": {},
    })
}

fn text(document: &Value, verbose: bool) -> String {
    super::status(serde_json::from_value(document.clone()).unwrap(), verbose).unwrap()
}

#[test]
fn status_begins_with_model_address_context_and_next_step() {
    let document = document("qwen", "attic");
    let (brief, verbose) = (text(&document, false), text(&document, true));
    let start = "model     qwen, ready\n\
                 API       http://127.0.0.1:4680/v1\n\
                 context   4096 tokens\n\
                 next      run `coel chat` or open http://127.0.0.1:4680 in a browser\n";
    assert!(brief.starts_with(start) && brief.contains("1.7 GiB") && verbose.starts_with(&brief), "{verbose}");
    for internal in ["leader desk", "term 3", "epoch 2", "voter", "learner"] {
        assert!(verbose.contains(internal) && !brief.contains(internal), "{internal}: {verbose}");
    }
}

#[test]
fn a_pending_layout_replaces_the_advice_to_add_a_node() {
    let mut document = document("qwen", "attic");
    document["deployment"] = json!({"context_advice": "add a node"});
    assert!(text(&document, false).contains("4096 tokens. add a node"));

    let stages = json!([{"node": 1, "name": "desk", "device": 0, "layers": [0, 4]},
                        {"node": 2, "name": "attic", "device": 0, "layers": [4, 8]}]);
    document["deployment"]["pending"] = json!({"revision": 1, "stages": stages, "fetched": [1], "waiting": [2]});
    let brief = text(&document, false);
    assert!(brief.contains("pending   layers desk 0-3, attic 4-7") && !brief.contains("add a node"), "{brief}");
    assert_eq!(text(&document, true).matches("pending").count(), 1);
}

#[test]
fn down_node_is_named_and_duplicate_causes_are_hidden() {
    let mut document = document("qwen", "attic");
    document["nodes"][1]["liveness"] = "down".into();
    document["readiness"]["ready"] = false.into();
    document["readiness"]["waiting_for"] = "attic cannot be reached".into();
    document["warnings"] =
        json!(["the mesh cannot commit changes: attic cannot be reached", "a: damaged", "b: damaged"]);
    let text = text(&document, false);
    assert!(text.contains("qwen, unavailable") && text.contains("run `coel up` on attic"), "{text}");
    assert_eq!(["cannot be reached", "damaged"].map(|cause| text.matches(cause).count()), [1, 2], "{text}");
}

#[test]
fn an_unused_member_is_named_with_the_reason() {
    let mut document = document("qwen", "attic");
    document["idle_members"] = json!([{"node": 2, "name": "attic", "reason": "other programs use its CPU"}]);
    let text = text(&document, false);
    assert!(text.contains("idle      attic is unused: other programs use its CPU"), "{text}");
}

#[test]
fn a_requested_precision_that_is_not_met_gets_a_line() {
    let mut document = document("qwen", "attic");
    document["unmet_precisions"] = json!(["3 expert(s) are below the requested q8"]);
    let text = text(&document, false);
    assert!(text.contains("precision 3 expert(s) are below the requested q8"), "{text}");
}

#[test]
fn a_ladder_is_described_by_the_types_of_its_rungs() {
    let (mut document, experts) = (document("qwen", "attic"), json!({"q4": 3, "q8": 0, "exact": 1}));
    document["rungs"] = json!({"q4": "Q2_K", "q8": "Q4_K_M", "exact": "Q8_0"});
    document["ladder"] = json!({"experts": experts, "bits_per_weight": 4.094});
    document["precisions"] = "..q8".into();
    document["nodes"][0]["precisions"] = experts;
    for field in ["experts", "experts_ready", "expert_bytes"] {
        document["nodes"][0][field] = 4.into();
    }
    document["deployment"] = json!({"stages": [{"node": 1, "name": "desk", "device": 0, "layers": [0, 24], "trunk": "q4",
                                                "trunk_wanted": "q8", "state": "running"}]});
    let text = text(&document, true);
    for expected in ["4.09 bits per weight: 3 Q2_K, 1 Q8_0", "precision ..Q4_K_M", "(Q4_K_M)", "Q2_K → Q4_K_M"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(!["q4", "q8", "exact"].iter().any(|slot| text.contains(slot)), "{text}");
}

#[test]
fn a_dense_model_reports_no_experts_in_any_state() {
    let mut document = document("qwen", "attic");
    document["awaited"] = json!([2]);
    for state in ["loaded", "loading", "unloaded"] {
        document["model_details"][0]["state"] = state.into();
        let text = text(&document, true);
        assert!(!text.contains("expert"), "{text}");
        document["model"] = Value::Null;
    }
}

#[test]
fn long_and_wide_names_fit_80_columns_and_are_escaped() {
    for name in ["M".repeat(128), "語".repeat(42), "a\x1b[2J\nb ".repeat(9)] {
        let mut document = document(&name, &name);
        let second = json!({"id": "cd", "name": name, "pinned": true, "requests_waiting": 3, "memory_bytes": 900_000_000,
                            "problem": name});
        document["model_details"].as_array_mut().unwrap().push(second);
        document["warnings"] = json!(["word ".repeat(60)]);
        document["nodes"][1]["relay"] = json!(name);
        let stages = json!([{"node": 2, "name": name, "device": 0, "layers": [0, 24], "trunk": "q4", "trunk_wanted": "q8",
                             "state": "running", "kv_tokens": 131_072}]);
        document["deployment"] = json!({"layers": 24, "stages": stages, "route": stages});
        let text = text(&document, true);
        assert!(text.lines().all(|line| line.chars().count() + line.matches('語').count() <= 80), "{text}");
        assert!(!text.contains('\x1b') && text.matches("word").count() == 60, "{text}");
    }
}

#[test]
fn each_phase_of_any_member_is_shown_once_with_its_time_left() {
    let mut document = document("qwen", "attic");
    let step = |kind, phase, unit, done: u64, total: u64| {
        json!({"node": 2, "name": "attic", "kind": kind, "model": "qwen", "phase": phase, "unit": unit, "done": done,
               "total": total, "seconds_left": 12})
    };
    let words = |document: &Value| text(document, false).split_whitespace().collect::<Vec<_>>().join(" ");
    document["readiness"]["waiting_for"] = "layers 4-7 are missing; now transferring weights on attic".into();
    document["progress"] = json!([
        step("load", "transferring weights", "bytes", 3 << 27, 3 << 29),
        step("background", "calibrating\x1b", "layers", 3, 24)
    ]);
    let expected = "not ready layers 4-7 are missing \
                    progress qwen: transferring weights on attic, 25 % of 1.5 GiB, about 12 s left \
                    progress qwen: calibrating␛ in the background on attic, 3 of 24 layers, about 12 s left";
    assert!(words(&document).contains(expected), "{}", words(&document));

    document["model_details"] = json!([]);
    document["progress"] = json!([step("import", "hashing weights", "bytes", 0, 0)]);
    let text = words(&document);
    assert!(text.starts_with("model importing") && text.contains("next wait"), "{text}");
    assert!(text.contains("progress importing qwen: hashing weights on attic, about"), "{text}");
}

#[test]
fn a_busy_machine_is_named_once_and_excess_memory_is_explained() {
    let mut document = document("qwen", "attic");
    document["deployment"] = json!({"busy_nodes": ["attic"]});
    document["allowances"] = json!([{"node": 2, "name": "attic", "memory_budget_bytes": 8, "memory_bytes": 8,
                                     "busy": true, "memory_pressure": false, "critical": false}]);
    document["own"]["memory_excess_bytes"] = (40 << 20).into();
    let text = text(&document, false);
    assert!(text.contains("busy      attic is busy with other programs, which slows replies\n"), "{text}");
    assert_eq!(text.matches("attic is").count(), 1, "{text}");
    assert!(text.contains("memory    this node uses 40.0 MiB more than its memory budget."), "{text}");
}

#[test]
fn a_mesh_without_a_chat_model_shows_its_embedding_model() {
    let mut document = document("minilm", "attic");
    document["model_details"][0]["kind"] = "embedding".into();
    document["model"] = Value::Null;
    document["selected_model"] = Value::Null;
    let text = text(&document, false);
    assert!(text.starts_with("model     minilm, ready") && text.contains("/v1/embeddings"), "{text}");
}

#[test]
fn the_lowest_precision_in_use_is_named() {
    let said = |document: &Value| super::lowered_precision(&serde_json::from_value(document.clone()).unwrap());
    let mut document = document("tiny", "attic");
    document["deployment"] = json!({"route": [{"node": 1, "name": "desk", "device": 0, "layers": [0, 24]}]});
    assert!(said(&document).unwrap().contains("lowered to q8"));
    document["nodes"][0]["trunk"] = "exact".into();
    assert_eq!(said(&document), None, "the other node is not on the route");
    document["placement"] = json!({"0.0": [{"node": 2, "precision": "exact", "serves": "q4", "ready": false}]});
    assert!(said(&document).unwrap().contains("lowered to q4"));
}
