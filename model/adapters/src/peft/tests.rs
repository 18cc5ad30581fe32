//! Import and export of recorded PEFT folders and of synthetic ones. `tests/python/peft_adapters.py` checks against
//! PEFT itself.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use coel_weights::config::{Family, ModelSpec};
use safetensors::{Dtype, SafeTensors, tensor::TensorView};
use serde_json::{Value, json};
use tempfile::tempdir;

use super::{folder::WEIGHTS_FILE, *};
use crate::{
    Adapter, AdapterError, Lora, Target,
    lora::transposed,
    testing::{self, assert_close, assert_refused, granite, product, qwen, values},
};

type Tensor = (String, [usize; 2], Vec<f32>);

/// A and B of `module` in layer 1, for a matrix of the given shape.
fn pair(module: &str, [outputs, inputs]: [usize; 2], rank: usize) -> Vec<Tensor> {
    let [a, b] = names::tensors(&format!("model.layers.1.{module}"));
    let seed = module.len() as u64;
    vec![(a, [rank, inputs], values(rank * inputs, seed)), (b, [outputs, rank], values(rank * outputs, 99 + seed))]
}

fn save(dir: &Path, config: &Value, tensors: &[Tensor]) {
    fs::create_dir_all(dir).unwrap();
    fs::write(dir.join(CONFIG_FILE), config.to_string()).unwrap();
    let bytes: Vec<Vec<u8>> =
        tensors.iter().map(|(.., values)| values.iter().flat_map(|value| value.to_le_bytes()).collect()).collect();
    let views = tensors.iter().zip(&bytes);
    let views =
        views.map(|((name, shape, _), bytes)| (name, TensorView::new(Dtype::F32, shape.to_vec(), bytes).unwrap()));
    fs::write(dir.join(WEIGHTS_FILE), safetensors::serialize(views, None).unwrap()).unwrap();
}

fn imported(spec: &ModelSpec, config: Value, tensors: &[Tensor]) -> Result<Adapter, AdapterError> {
    let dir = tempdir().unwrap();
    save(dir.path(), &config, tensors);
    import(dir.path(), spec)
}

fn families() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/families")
}

fn tiny(folder: impl AsRef<Path>) -> ModelSpec {
    ModelSpec::from_bytes(&fs::read(families().join(folder).join("config.json")).unwrap()).unwrap()
}

fn update(adapter: &Adapter, target: Target) -> &Lora {
    adapter.layers[&1].get(target).unwrap()
}

/// `tests/python/peft_adapters.py --record` made these folders. Each `changes.safetensors` is derived from the weight
/// deltas that PEFT computes.
#[test]
fn import_and_export_match_recorded_peft_adapters() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for family in
        ["gemma4", "glm5-next", "gpt-oss", "granite-moe", "nemotron-h-latent", "qwen2-moe-normed", "qwen3-next"]
    {
        let (spec, dir) = (tiny(family), root.join("recorded").join(family));
        let adapter = import(&dir, &spec).unwrap();

        let mut found = BTreeMap::<_, Vec<f64>>::new();
        for (layer, updates) in &adapter.layers {
            for (target, lora) in updates.pairs() {
                let own = names::trunk_modules(&spec, *layer).find(|(other, _)| *other == target);
                let module =
                    names::in_model(&spec, *layer, own.as_ref().map_or(names::experts(&spec), |(_, name)| name));
                let name = names::parameter(&spec, &module, usize::from(matches!(target, Target::ExpertDown(_))));
                let dot = |row: &[f64]| row.iter().zip(0..).map(|(w, at)| w * f64::from(at).sin()).sum::<f64>();
                found.entry(name).or_default().extend(product(lora).chunks(lora.inputs()).map(dot));
            }
        }
        let expected = contents(&dir.join("changes.safetensors"));
        assert!(found.keys().eq(expected.keys()), "{:?}", found.keys());
        for (found, (_, expected)) in found.values().zip(expected.values()) {
            assert_close(found, expected);
        }

        let out = tempdir().unwrap();
        export(&adapter, &spec, out.path(), false).unwrap();
        assert!(contents(&out.path().join(WEIGHTS_FILE)) == contents(&dir.join(WEIGHTS_FILE)), "{family}");
    }
}

/// The shapes and values of a file of F32 tensors.
fn contents(file: &Path) -> BTreeMap<String, (Vec<usize>, Vec<f64>)> {
    let bytes = fs::read(file).unwrap();
    let values = |data: &[u8]| data.as_chunks().0.iter().map(|word| f64::from(f32::from_le_bytes(*word))).collect();
    let tensors = SafeTensors::deserialize(&bytes).unwrap().tensors().into_iter();
    tensors.map(|(name, tensor)| (name, (tensor.shape().to_vec(), values(tensor.data())))).collect()
}

#[test]
fn unsupported_target_modules_are_refused_by_name() {
    for (family, module, cause) in [
        ("deepseek-v3", "self_attn.kv_b_proj", "head by head"),
        ("deepseek-v3", "self_attn.q_proj", "does not have"),
        ("deepseek-v4", "self_attn.compressor.indexer.kv_proj", "indexer"),
        ("gemma4", "router.proj", "the router"),
        ("glm-moe-dsa", "self_attn.indexer.wq_b", "indexer"),
        ("nemotron-h", "mixer.gate", "the router"),
        ("nemotron-h", "mixer.experts.0.gate_proj", "does not have"),
        ("qwen4-exp", "ple.key_proj", "n-gram"),
    ] {
        assert_refused(imported(&tiny(family), json!({"r": 2}), &pair(module, [192, 32], 2)), cause);
    }
}

#[test]
fn errors_name_a_matrix_as_the_file_does() {
    let moved = |mut tensors: Vec<Tensor>, to: &str| {
        tensors.iter_mut().for_each(|tensor| tensor.0 = tensor.0.replace("model.layers.1", to));
        tensors
    };
    for (family, layer, module) in [
        ("nemotron-h", 0, "mixer.in_proj"),
        ("nemotron-h", 1, "mixer.experts.2.up_proj"),
        ("deepseek-v32", 1, "self_attn.kv_a_proj_with_mqa"),
        ("glm-moe-dsa", 1, "self_attn.q_b_proj"),
        ("glm5-next", 0, "self_attn.b_proj"),
    ] {
        let (spec, to) = (tiny(family), format!("model.layers.{layer}"));
        let misshapen = moved(pair(module, [3, 5], 8), &to);
        assert_refused(
            imported(&spec, json!({"base_model_name_or_path": "org/big"}), &misshapen),
            &format!("{module} of layer {layer} has shape [3, 5]"),
        );
    }
    let router = moved(pair("mixer.gate", [3, 5], 8), "backbone.layers.1");
    assert_refused(imported(&tiny("nemotron-h"), json!({}), &router), "(backbone.layers.1.mixer.gate)");
}

#[test]
fn the_matrices_of_ungated_experts_are_told_apart() {
    let spec = tiny("nemotron-h");
    for (target, name) in Target::of_expert(2).into_iter().zip(["up_proj", "down_proj"]) {
        let (shape, mut adapter, dir) = (target.shape(&spec, 1).unwrap(), Adapter::new(&spec), tempdir().unwrap());
        adapter.layers.entry(1).or_default().insert(target, testing::lora(shape, 2, 1.0, 0));
        export(&adapter, &spec, dir.path(), false).unwrap();
        assert_eq!(import(dir.path(), &spec).unwrap(), adapter);

        // The model's own code has a module for each expert, under `backbone`.
        let mut tensors = pair(&format!("mixer.experts.2.{name}"), shape, 2);
        tensors.iter_mut().for_each(|tensor| tensor.0 = tensor.0.replace("model.layers", "backbone.layers"));
        assert_eq!(update(&imported(&spec, json!({"r": 2}), &tensors).unwrap(), target).shape(), shape);
    }
}

#[test]
fn every_family_survives_a_round_trip_bit_for_bit() {
    let folders = fs::read_dir(families()).unwrap().map(|entry| entry.unwrap().path());
    let specs: Vec<_> = folders.filter(|path| path.is_dir()).map(tiny).collect();
    assert!(Family::ALL.iter().all(|family| specs.iter().any(|spec| spec.family() == *family)));
    for spec in specs {
        let (family, dir) = (spec.family(), tempdir().unwrap());
        let mut adapter = testing::adapter(&spec, 3, 16.0 / 3.0, 1);
        adapter.metadata.expert_tokens.insert(1, vec![4, 0, 2]);
        export(&adapter, &spec, dir.path(), false).unwrap();
        assert_eq!(import(dir.path(), &spec).unwrap(), adapter, "{family:?}");
        assert!(adapter.layers.values().all(|layer| crate::LayerAdapter::decode(&layer.encode()).unwrap() == *layer));
    }
}

#[test]
fn mixed_ranks_and_scales_survive_a_round_trip() {
    let (spec, dir) = (qwen(), tempdir().unwrap());
    let mut adapter = testing::adapter(&spec, 2, 2.0, 1);
    let layer = adapter.layers.get_mut(&1).unwrap();
    layer.insert(Target::Key, testing::lora([4, 8], 3, 0.3, 7));
    layer.insert(Target::ExpertGateUp(2), testing::lora([12, 8], 5, -1.1, 8));
    layer.value = None;
    layer.experts.values_mut().for_each(|expert| expert.down = None);
    export(&adapter, &spec, dir.path(), false).unwrap();

    let back = import(dir.path(), &spec).unwrap();
    assert_eq!(back.parameters(), adapter.parameters());
    for (target, lora) in adapter.layers[&1].pairs() {
        assert_close(&product(update(&back, target)), &product(lora));
    }
    let config: Value = serde_json::from_slice(&fs::read(dir.path().join(CONFIG_FILE)).unwrap()).unwrap();
    assert_eq!(
        config["target_parameters"],
        json!(["mlp.experts.gate_up_proj", "model.layers.0.mlp.experts.down_proj"])
    );
    assert_eq!((&config["r"], &config["lora_alpha"]), (&json!(2), &json!(4)));
}

#[test]
fn scales_follow_patterns_and_rslora() {
    let tensors =
        [pair("self_attn.q_proj", [8, 8], 4), pair("self_attn.k_proj", [4, 8], 1), pair("mlp.experts", [8, 6], 12)];
    let scales = |use_rslora: bool| {
        let config = json!({
            "r": 4, "lora_alpha": 8, "use_rslora": use_rslora, "peft_version": "0.22.0",
            "rank_pattern": {"_proj": 7, "layers.1.self_attn.k_proj": 1},
            "alpha_pattern": {"^model.layers.0.*": 100, r".*\.(?!q_)\w_proj": 3, "k_proj": 5, "experts.down_proj": 2.0},
        });
        let adapter = imported(&qwen(), config, &tensors.concat()).unwrap();
        [Target::Query, Target::Key, Target::ExpertDown(1)].map(|target| update(&adapter, target).scale())
    };
    assert_eq!(scales(false), [2.0, 3.0, 0.5]);
    assert_eq!(scales(true), [4.0, 3.0, 1.0]);
}

#[test]
fn the_orientation_of_square_experts_comes_from_the_other_parameter_or_the_version() {
    let gate_up = pair("block_sparse_moe.experts.base_layer", [8, 8], 6);
    // Expert 1 of 3, at rank 2: rows 2 and 3 of A, and columns 1 and 4 of B.
    let (rows, bt) = (gate_up[0].2[16..32].to_vec(), transposed(&gate_up[1].2, 6));
    let columns = [&bt[8..16], &bt[32..40]].concat();
    let (new, old) =
        (Lora::new(2, 1.0, rows.clone(), columns.clone()).unwrap(), Lora::new(2, 1.0, columns, rows).unwrap());
    for (version, down, expected) in [
        (Some("0.19.1"), None, &new),
        (Some("0.100.0.dev0@abc"), None, &new),
        (Some("0.19.0"), None, &old),
        (None, None, &old),
        (None, Some([8, 4]), &new),
        (Some("0.22.0"), Some([4, 8]), &old),
    ] {
        let down = down.map(|shape| pair("block_sparse_moe.experts", shape, 6)).unwrap_or_default();
        let config = json!({"r": 2, "lora_alpha": 2, "peft_version": version});
        let adapter = imported(&granite(), config, &[gate_up.clone(), down].concat()).unwrap();
        assert_eq!(update(&adapter, Target::ExpertGateUp(1)), expected, "{version:?}");
    }
}

#[test]
fn separate_gate_and_up_of_an_expert_are_joined() {
    let (gate, up) = (pair("mlp.experts.2.gate_proj", [6, 8], 2), pair("mlp.experts.2.up_proj", [6, 8], 2));
    let full =
        |pair: &[Tensor], scale| product(&Lora::new(2, scale, pair[0].2.clone(), transposed(&pair[1].2, 2)).unwrap());
    let config = json!({"r": 2, "lora_alpha": 4, "alpha_pattern": {"up_proj": 3}});
    let both = imported(&qwen(), config.clone(), &[gate.clone(), up.clone()].concat()).unwrap();
    assert_close(&product(update(&both, Target::ExpertGateUp(2))), &[full(&gate, 2.0), full(&up, 1.5)].concat());
    let only_up = imported(&qwen(), config, &up).unwrap();
    assert_close(&product(update(&only_up, Target::ExpertGateUp(2))), &[vec![0.0; 48], full(&up, 1.5)].concat());
}

#[test]
fn names_from_training_frameworks_are_read() {
    let plain = pair("self_attn.q_proj", [8, 8], 8);
    let expected = imported(&qwen(), json!({}), &plain).unwrap();
    for (from, to) in [
        ("base_model.model.", ""),
        ("base_model.model.model.", "_orig_mod.base_model.model."),
        (".self_attn", "._checkpoint_wrapped_module.self_attn"),
        (".weight", ".default.weight"),
    ] {
        let renamed: Vec<_> =
            plain.iter().cloned().map(|(name, shape, values)| (name.replace(from, to), shape, values)).collect();
        assert_eq!(imported(&qwen(), json!({}), &renamed).unwrap(), expected);
    }
}

#[test]
fn unsupported_adapters_are_refused_with_the_reason() {
    let query = pair("self_attn.q_proj", [8, 8], 8);
    for (config, expected) in [
        (json!({"peft_type": "IA3"}), "peft_type is IA3"),
        (json!({"use_dora": true}), "DoRA"),
        (json!({"modules_to_save": ["lm_head"]}), r#"modules_to_save = ["lm_head"]"#),
        (json!({"init_lora_weights": "pissa_niter_4"}), "changes the base model's weights"),
        (json!({"r": 4}), "has rank 8, but adapter_config.json says 4"),
        (json!({"r": "eight"}), "eight"),
        (json!({"alpha_pattern": {"(": 1}}), "not a regular expression"),
        (json!({"lora_alpha": 1e300}), "NaN or infinite"),
    ] {
        assert_refused(imported(&qwen(), config, &query), expected);
    }

    let renamed =
        |from: &str, to: &str| query.iter().cloned().map(|(n, s, v)| (n.replace(from, to), s, v)).collect::<Vec<_>>();
    let mut not_finite = query.clone();
    not_finite[0].2[3] = f32::NAN;
    not_finite[1].2.fill(0.0);
    for (tensors, expected) in [
        (pair("mlp.gate", [3, 8], 8), "the router (model.layers.1.mlp.gate)"),
        (renamed("model.layers.1.self_attn.q_proj", "lm_head"), "the output head"),
        (renamed("layers.1.self_attn.q_proj", "embed_tokens"), "the token embedding"),
        (renamed("lora_B.weight", "base_layer.bias"), "a trained bias"),
        (pair("self_attn.qkv_proj", [8, 8], 8), "a module that the model does not have"),
        (
            renamed("layers.1", "layers.2"),
            "q_proj of layer 2, which the model does not have (its base model is org/big)",
        ),
        (pair("self_attn.k_proj", [8, 8], 8), "k_proj of layer 1 has shape [8, 8] in the adapter, but [4, 8]"),
        (pair("mlp.experts.3.up_proj", [6, 8], 8), "mlp.experts.3.up_proj of layer 1, which the model does not"),
        (pair("mlp.experts.2.up_proj", [5, 8], 8), "2.up_proj of layer 1 has shape [5, 8] in the adapter, but [6, 8]"),
        (pair("mlp.experts", [8, 6], 8), "which 3 experts cannot share"),
        (pair("mlp.experts", [8, 7], 24), "has shape [8, 7]"),
        ([query.clone(), renamed(".weight", ".other.weight")].concat(), "several adapters"),
        (query[..1].to_vec(), "only one of lora_A and lora_B"),
        (not_finite, "NaN or infinite values in q_proj of layer 1"),
        (vec![], "no tensors"),
    ] {
        assert_refused(imported(&qwen(), json!({"base_model_name_or_path": "org/big"}), &tensors), expected);
    }

    let mut untrained_router = pair("mlp.gate", [3, 8], 8);
    untrained_router[1].2.fill(0.0);
    assert_eq!(imported(&qwen(), json!({}), &[query, untrained_router].concat()).unwrap().parameters(), 128);
}

#[test]
fn an_adapter_is_found_from_its_files_or_its_parent() {
    let root = tempdir().unwrap();
    let (root, query) = (root.path(), pair("self_attn.q_proj", [8, 8], 8));
    assert_refused(import(root, &qwen()), "it has no adapter_config.json");
    assert_refused(import(&root.join("absent"), &qwen()), "absent");
    let last = root.join("checkpoint-100");
    save(&root.join("checkpoint-20"), &json!({}), &query);
    save(&last, &json!({"lora_alpha": 24}), &query);
    for path in [root.to_owned(), last.clone(), last.join(CONFIG_FILE), last.join(WEIGHTS_FILE)] {
        assert_eq!(update(&import(&path, &qwen()).unwrap(), Target::Query).scale(), 3.0);
    }
    save(&root.join("best"), &json!({}), &query);
    assert_refused(locate(root), "several adapters (best, checkpoint-100, checkpoint-20)");

    let whole = fs::read(last.join(WEIGHTS_FILE)).unwrap();
    for (bytes, expected) in
        [(&whole[..whole.len() - 1], "incomplete"), (b"", "incomplete"), (b"version https://git-lfs.", "LFS")]
    {
        fs::write(last.join(WEIGHTS_FILE), bytes).unwrap();
        assert_refused(import(&last, &qwen()), expected);
    }
    fs::rename(last.join(WEIGHTS_FILE), last.join("adapter_model.bin")).unwrap();
    assert_refused(import(&last, &qwen()), "pickle");
}

#[test]
fn export_overwrites_only_on_request_and_only_on_success() {
    let (spec, root) = (qwen(), tempdir().unwrap());
    let (first, second) = (testing::adapter(&spec, 2, 1.0, 1), testing::adapter(&spec, 3, 2.0, 2));
    let dir = root.path().join("new/folder");
    export(&first, &spec, &dir, false).unwrap();
    fs::write(dir.join("loss.svg"), "").unwrap();

    assert_refused(export(&second, &spec, &dir, false), "already holds an adapter");
    assert_refused(export(&Adapter::new(&spec), &spec, &dir, true), "no updates");
    assert_refused(
        folder::write(&dir, true, b"{}", &BTreeMap::new(), |_| Err(std::io::Error::other("no space"))),
        "no space",
    );
    assert_eq!(import(&dir, &spec).unwrap(), first);
    assert_refused(import(&dir, &granite()), "it needs Qwen2MoeForCausalLM (2 layers, hidden size 8, 3 experts), not");

    export(&second, &spec, &dir, true).unwrap();
    assert_eq!(import(&dir, &spec).unwrap(), second);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 3);

    fs::write(root.path().join("config.json"), "{}").unwrap();
    assert_refused(export(&first, &spec, root.path(), true), "holds a model");
}

#[test]
fn chat_templates_travel_with_their_adapter() {
    let (spec, dir, out) = (qwen(), tempdir().unwrap(), tempdir().unwrap());
    let (dir, out) = (dir.path(), out.path());
    save(dir, &json!({}), &pair("self_attn.q_proj", [8, 8], 8));
    let plain = import(dir, &spec).unwrap();
    assert!(json!(plain.encode().0)["metadata"].get("chat_format").is_none(), "it would change the adapter's id");

    let named = json!([{"name": "default", "template": "A"}, {"name": "tool_use", "template": "B"}]);
    let config = json!({"chat_template": named, "eos_token": {"content": "<e>"}, "bos_token": null});
    fs::write(dir.join("tokenizer_config.json"), config.to_string()).unwrap();
    let own = import(dir, &spec).unwrap();
    let expected = json!({"templates": {"default": "A", "tool_use": "B"}, "special_tokens": {"eos_token": "<e>"}});
    assert_eq!(json!(own.metadata.chat_format), expected);

    fs::write(out.join("chat_template.jinja"), "mine").unwrap();
    assert_refused(export(&own, &spec, out, false), "another chat template");
    export(&own, &spec, out, true).unwrap();
    assert_eq!(import(out, &spec).unwrap(), own);

    fs::write(dir.join("chat_template.jinja"), "C").unwrap();
    assert_eq!(json!(import(dir, &spec).unwrap().metadata.chat_format)["templates"], json!({"default": "C"}));
    export(&plain, &spec, dir, true).unwrap();
    assert_eq!(import(dir, &spec).unwrap(), plain);
    assert_refused(templates::files([("../a".into(), "A".into())].into()), "file name");
}

#[test]
fn other_formats_are_refused_by_name() {
    for (name, content, format) in [
        ("adapters.safetensors", r#"{"model.layers.0.self_attn.q_proj.lora_a":"#, "MLX"),
        (WEIGHTS_FILE, r#"{"layers.0.attn.q_proj.lora_a.weight":"#, "torchtune"),
        ("style.safetensors", r#"{"lora_unet_mid.alpha":"#, "image models"),
        ("tuned.gguf", "GGUF", "GGUF format"),
        ("adapter_0.pt", "PK", "pickle"),
    ] {
        let dir = tempdir().unwrap();
        for (file, content) in [(name, content), (CONFIG_FILE, "{}")] {
            fs::write(dir.path().join(file), content).unwrap();
            assert_refused(import(dir.path(), &qwen()), format);
            assert_refused(import(&dir.path().join(name), &qwen()), format);
        }
    }
}
