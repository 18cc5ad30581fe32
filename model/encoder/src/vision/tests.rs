//! Tests of the towers against transformers, on the checkpoints of `model/tests/vision`.

use std::{
    assert_matches, fs,
    path::{Path, PathBuf},
};

use coel_image::{Image, Size, test_png};
use coel_weights::{
    gguf::{Header, Metadata, Writer, gguf_tensors_where},
    matrix::DType,
    tensors::{Tensors, safetensors_where},
};
use serde_json::{Value, json};

use super::{Tower, TowerConfig, TowerConfigError, layout::Grid, names::Names, tower::TowerError};
use crate::{Cpu, tests::peak_bytes};

const CHECKPOINTS: [&str; 6] = ["qwen3.5-moe", "qwen3-vl-moe", "qwen3-vl", "qwen4-exp", "idefics3", "gemma4"];
const IMAGES: [&str; 2] = ["first.png", "second.png"];

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/vision").join(name)
}

fn read(name: &str) -> Vec<u8> {
    fs::read(path(name)).unwrap()
}

fn read_json(name: &str) -> Value {
    serde_json::from_slice(&read(name)).unwrap()
}

fn checkpoint(name: &str) -> (TowerConfig, Tensors) {
    let config = TowerConfig::from_files(&|file| fs::read(path(name).join(file)).ok()).unwrap().unwrap();
    let file = read(&format!("{name}/model.safetensors")).into();
    let tensors = safetensors_where(file, name, &|tensor| config.needs(tensor)).unwrap();
    (TowerConfig::from_json(&config.to_json()).unwrap(), tensors)
}

/// The bytes of a reference tensor.
fn reference(name: &str, tensor: &str) -> Vec<u8> {
    let file = read(&format!("references/{name}.safetensors"));
    let (header, data) = file[8..].split_at(u64::from_le_bytes(*file.first_chunk().unwrap()) as usize);
    let offsets = &serde_json::from_slice::<Value>(header).unwrap()[tensor]["data_offsets"];
    data[offsets[0].as_u64().unwrap() as usize..offsets[1].as_u64().unwrap() as usize].to_vec()
}

/// Compares the pixels and rows of both images with the references of the checkpoint `name`.
fn check_tower(name: &str, config: &TowerConfig, tensors: &Tensors) {
    let (tower, cap) = (Tower::load(config, tensors).unwrap(), checkpoint(name).0.tokens_default());
    for (index, file) in IMAGES.into_iter().enumerate() {
        let image = Image::new(read(file)).unwrap();
        let views = config.cut(image.decode().unwrap(), &config.views(image.size(), cap));
        let pixels = views.into_iter().flat_map(|view| view.rgb);
        assert!(pixels.eq(reference(name, &format!("pixels.{index}"))), "{name}: the pixels of {file} differ");
        let rows = tower.encode(&image, cap, &mut Cpu::new(1), &mut || true).unwrap();
        let expected = reference(name, &format!("rows.{index}"));
        let expected: Vec<_> = expected.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect();
        assert_eq!(rows.len(), expected.len(), "{name}");
        let scale = expected.iter().map(|value| value.abs()).fold(0.0, f32::max);
        let error = rows.iter().zip(&expected).map(|(a, b)| (a - b).abs()).max_by(f32::total_cmp).unwrap();
        println!("{name}, {file}: off by {error:e} in values up to {scale}");
        assert!(error < 1e-5, "{name}, {file}");
    }
}

fn language_model(architecture: &str) -> Metadata {
    let mut metadata = Metadata::default();
    metadata.insert("general.architecture", architecture);
    metadata.insert(format!("{architecture}.embedding_length"), 64u32);
    metadata
}

fn header(file: &[u8]) -> Header {
    Header::parse(file, file.len() as u64).unwrap()
}

fn mmproj(name: &str) -> Writer {
    let file = read(&format!("mmproj/mmproj-{name}.gguf"));
    let Header { metadata, tensors, .. } = header(&file);
    let mut writer = Writer::new(metadata);
    for one in tensors {
        writer.add(one.name, &one.shape, one.kind, file[one.offset as usize..][..one.bytes as usize].to_vec());
    }
    // The converter does not record the tiny checkpoints' bounds.
    writer.metadata.insert("clip.vision.image_min_pixels", 256u32);
    writer
}

fn check_gguf(name: &str, tower: &Writer, model: &Metadata) -> TowerConfig {
    let file = tower.to_bytes();
    let config = TowerConfig::from_gguf(&header(&file), model).unwrap().unwrap();
    let (_, tensors) = gguf_tensors_where(&[(name.into(), file.into())], &|tensor| config.needs(tensor)).unwrap();
    check_tower(name, &config, &tensors);
    config
}

fn parse(config: &Value) -> Result<Option<TowerConfig>, TowerConfigError> {
    TowerConfig::from_files(&|name| (name == "config.json").then(|| config.to_string().into_bytes()))
}

/// Qwen, Gemma and SmolVLM with the published image settings.
fn published() -> [TowerConfig; 3] {
    let vision = json!({"image_size": 512, "patch_size": 16});
    let config = |family| json!({"model_type": family, "scale_factor": 4, "vision_config": vision});
    ["qwen3_5", "gemma4", "idefics3"].map(|family| parse(&config(family)).unwrap().unwrap())
}

#[test]
fn checkpoints_give_the_pixels_and_rows_of_transformers() {
    for name in CHECKPOINTS {
        let (config, tensors) = checkpoint(name);
        check_tower(name, &config, &tensors);
    }
}

#[test]
fn a_written_processor_file_gives_the_same_tower() {
    for name in CHECKPOINTS {
        let config = checkpoint(name).0;
        let files = [config.processor_file(), ("config.json".to_owned(), read(&format!("{name}/config.json")))];
        let find = |file: &str| files.iter().find(|found| found.0 == file).map(|found| found.1.clone());
        assert_eq!(TowerConfig::from_files(&find).unwrap(), Some(config), "{name}");
    }
}

#[test]
fn each_damaged_processor_file_is_refused_by_name() {
    for damaged in ["preprocessor_config.json", "processor_config.json"] {
        let intact = |file: &str| fs::read(path("idefics3").join(file)).ok();
        let read = |file: &str| if file == damaged { Some(b"not JSON".to_vec()) } else { intact(file) };
        assert!(TowerConfig::from_files(&read).unwrap_err().to_string().starts_with(damaged));
    }
}

#[test]
fn layouts_give_the_prompts_of_transformers() {
    for name in CHECKPOINTS {
        let (config, expected) = (checkpoint(name).0, read_json(&format!("references/{name}.json")));
        let tokenizer = read_json(&format!("{name}/tokenizer.json"));
        let piece = |id: &Value| {
            let added = tokenizer["added_tokens"].as_array().unwrap().iter().find(|token| token["id"] == *id);
            let plain = || tokenizer["model"]["vocab"].as_object().unwrap().iter().find(|one| one.1 == id).unwrap().0;
            added.map_or_else(
                || plain().replace('Ġ', " ").replace('Ċ', "\n"),
                |token| token["content"].as_str().unwrap().into(),
            )
        };
        let layouts = IMAGES.map(|file| config.layout(&Image::new(read(file)).unwrap(), config.tokens_default()));
        let prompt = expected["prompt"].as_str().unwrap();
        let texts: Vec<_> = prompt.split(config.placeholder()).collect();
        let expanded = [texts[0], &layouts[0].text, texts[1], &layouts[1].text, texts[2]].concat();
        assert_eq!(expanded, expected["tokens"].as_array().unwrap().iter().map(piece).collect::<String>());
        assert_eq!(prompt.matches(config.marker()).count(), 2, "{name}");
        let grids = layouts.iter().flat_map(|layout| &layout.runs).map(|run| json!([run.rows, run.columns]));
        assert!(grids.eq(expected["spans"].as_array().unwrap().iter().map(|span| span["grid"].clone())), "{name}");
        let style = json!([config.mrope, config.deepstack(), config.is_bidirectional]);
        assert_eq!(style, json!([expected["mrope"], expected["deepstack"], expected["bidirectional"]]), "{name}");
    }
}

#[test]
fn mmproj_files_give_the_same_rows() {
    let mut model = language_model("qwen3vlmoe");
    model.insert("qwen3vlmoe.rope.dimension_sections", vec![5, 2, 1, 0]);
    assert_eq!(check_gguf("qwen3-vl-moe", &mmproj("qwen3-vl-moe"), &model).mrope, Some([5, 2, 1]));
    check_gguf("qwen3.5-moe", &mmproj("qwen3.5-moe"), &language_model("qwen35moe"));
    let gemma = check_gguf("gemma4", &mmproj("gemma4"), &language_model("gemma4"));
    assert_eq!((gemma.is_bidirectional, gemma.tokens_default()), (true, 280));
    let mut smolvlm = mmproj("idefics3");
    check_gguf("idefics3", &smolvlm, &language_model("llama"));
    for tensor in &mut smolvlm.tensors {
        tensor.name = tensor.name.replace("_up", "_?").replace("_down", "_up").replace("_?", "_down");
    }
    check_gguf("idefics3", &smolvlm, &language_model("llama"));
}

#[test]
fn ollama_files_give_the_same_rows() {
    let file = |name: &str, architecture: &str| {
        let (mut file, source) = (Writer::new(language_model(architecture)), mmproj(name).metadata);
        for key in ["block_count", "embedding_length", "attention.head_count", "patch_size"] {
            let value = source.get(&format!("clip.vision.{key}")).unwrap().clone();
            file.metadata.insert(format!("{architecture}.vision.{key}"), value);
        }
        file
    };
    let mut qwen = file("qwen3-vl-moe", "qwen3vlmoe");
    qwen.metadata.insert("qwen3vlmoe.vision.deepstack_visual_indexes", vec![0, 1]);
    qwen.metadata.insert("qwen3vlmoe.vision.shortest_edge", 256u32);
    let renames = [("model.visual", "v"), ("blocks", "blk"), ("attn.proj", "attn_out"), (".proj", ""), ("_list", "")];
    for (name, view) in checkpoint("qwen3-vl-moe").1.iter() {
        let name = renames.iter().fold(name.to_owned(), |name, (from, to)| name.replace(from, to));
        let parts = if name.contains("attn.qkv") { 3 } else { 1 };
        let mut shape = view.shape.clone();
        shape[0] = if shape.len() == 5 { shape.remove(1) * shape[0] } else { shape[0] / parts };
        for (bytes, part) in view.bytes.as_slice().chunks(view.bytes.len() / parts).zip(["attn_q", "attn_k", "attn_v"])
        {
            qwen.add(name.replace("attn.qkv", part), &shape, DType::BF16, bytes.to_vec());
        }
    }
    assert_eq!(check_gguf("qwen3-vl-moe", &qwen, &qwen.metadata).mrope, Some([24, 20, 20]));

    let mut gemma = file("gemma4", "gemma4");
    assert_eq!(TowerConfig::from_gguf(&header(&gemma.to_bytes()), &gemma.metadata).unwrap(), None);
    gemma.tensors = mmproj("gemma4").tensors;
    gemma.tensors.iter_mut().for_each(|tensor| tensor.name = tensor.name.replace("v.std", "model.vision_tower.std"));
    let config = check_gguf("gemma4", &gemma, &gemma.metadata);
    assert!(!["a.blk.0.ln1.weight", "mm.a.fc.weight", "blk.0.attn_q.weight"].iter().any(|name| config.needs(name)));
}

#[test]
fn only_mmproj_files_number_deepstack_mergers_by_layer() {
    for module in ["v.deepstack.16.fc1", "v.deepstack_merger.1.linear_fc1", "visual.deepstack_merger_list.1.linear_fc1"]
    {
        let shape_of = |name: &str| (name.strip_suffix(".weight") == Some(module)).then(Vec::new);
        assert_eq!(Names::new(&shape_of).merger(2, &[8, 16, 24])[1], module);
    }
}

#[test]
fn the_tower_of_another_model_is_refused() {
    let (mut wider, mut text_only) = (language_model("llama"), language_model("llama"));
    wider.insert("llama.embedding_length", 96u32);
    text_only.insert("tokenizer.ggml.tokens", vec!["a".to_owned()]);
    for (name, model, expected) in [
        ("idefics3", wider, "64 values, and the model's have 96"),
        ("idefics3", text_only, "no <image> token"),
        ("qwen3-vl-moe", language_model("qwen35"), "2 deepstack outputs"),
        ("gemma4", language_model("qwen35"), "gemma4v"),
    ] {
        let message = TowerConfig::from_gguf(&header(&mmproj(name).to_bytes()), &model).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn every_missing_or_misshapen_tensor_is_found_from_the_headers() {
    for (config, tensors) in ["qwen3-vl", "idefics3", "gemma4"].map(checkpoint) {
        for (faulty, _) in tensors.iter() {
            let check = |shape: Option<Vec<usize>>| {
                config
                    .check(&|name| if name == faulty { shape.clone() } else { Some(tensors.get(name)?.shape.clone()) })
            };
            assert!(check(None).unwrap_err().to_string().contains("is missing"), "{faulty}");
            assert!(check(Some(vec![7])).unwrap_err().to_string().contains(faulty), "{faulty}");
        }
    }
}

#[test]
fn a_faulty_configuration_is_refused_with_its_cause() {
    assert_eq!(parse(&json!({"model_type": "qwen3_5", "vision_config": null})).unwrap(), None);
    for (family, vision, expected) in [
        ("qwen3_5", json!({"depth": "deep"}), "depth in vision_config"),
        ("qwen3_5", json!({"num_heads": 0}), "heads is 0"),
        ("qwen3_5", json!({"spatial_merge_size": u64::MAX}), "merge size"),
        ("qwen3_5", json!({"hidden_act": "relu"}), "relu"),
        ("qwen3_vl", json!({"depth": 24}), "deepstack"),
        ("kimi_k25", json!({}), "kimi_k25"),
        ("idefics3", json!({"patch_size": 0}), "patch size is 0"),
        ("idefics3", json!({"image_size": 96}), "scale factor"),
        ("gemma4", json!({"use_clipped_linears": true}), "use_clipped_linears"),
    ] {
        let message = parse(&json!({"model_type": family, "vision_config": vision})).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn grids_equal_those_of_the_published_processors() {
    let [qwen, gemma, smolvlm] = published();
    for case in read_json("references/sizes.json").as_array().unwrap() {
        let pair = |key: &str| [0, 1].map(|side| case[key][side].as_u64().unwrap() as usize);
        let size = Size { width: pair("size")[0], height: pair("size")[1] };
        for (key, config, cap) in [("qwen", &qwen, usize::MAX), ("capped", &qwen, 1024), ("gemma", &gemma, 280)] {
            let Grid { rows, columns } = config.views(size, cap).tokens;
            assert_eq!([rows, columns], pair(key), "{key} in {case}");
        }
        assert_eq!(smolvlm.views(size, usize::MAX).count(), pair("idefics")[0] * pair("idefics")[1] + 1, "{case}");
    }
}

#[test]
fn no_image_exceeds_the_cap() {
    const SIDES: [usize; 9] = [1, 2, 17, 48, 511, 1024, 1025, 4032, 65_535];
    for (config, (photo, least)) in published().into_iter().zip([(972, 1), (266, 1), (320, 64)]) {
        let tokens = |width, height, cap| {
            let views = config.views(Size { width, height }, cap);
            views.count() * views.tokens.count()
        };
        assert_eq!(tokens(4032, 3024, config.tokens_default()), photo);
        for (width, height) in SIDES.into_iter().flat_map(|width| SIDES.map(|height| (width, height))) {
            for cap in [0, 1, 7, 64, 280, 320, 1024] {
                assert!((least..=cap.max(least)).contains(&tokens(width, height, cap)), "{width} x {height}, {cap}");
            }
        }
    }
}

#[test]
fn the_key_changes_with_the_image_its_size_and_the_tower() {
    let [qwen, ..] = published();
    let key = |config: &TowerConfig, seed, cap| config.layout(&Image::new(test_png(40, 30, seed)).unwrap(), cap).key;
    assert_eq!(key(&qwen, 0, 1024), key(&qwen, 0, 512));
    let darker = TowerConfig { mean: [0.4; 3], ..qwen.clone() };
    assert!(![key(&qwen, 1, 1024), key(&qwen, 0, 16), key(&darker, 0, 1024)].contains(&key(&qwen, 0, 1024)));
}

#[test]
fn images_of_any_shape_fill_their_layout_within_the_memory_estimate() {
    for (name, architecture) in [("qwen3-vl-moe", "qwen3vlmoe"), ("idefics3", "llama"), ("gemma4", "gemma4")] {
        let config = TowerConfig::from_gguf(&header(&mmproj(name).to_bytes()), &language_model(architecture));
        let (config, mut cpu) = (config.unwrap().unwrap(), Cpu::new(1));
        let tower = Tower::load(&config, &checkpoint(name).1).unwrap();
        // Qwen's tokens are the cheapest, so it alone gets enough for two steps of merging.
        let most = if config.mrope.is_some() { 140 } else { 45 };
        for (width, height, cap) in [(1, 1, 6), (200, 1, 6), (2, 200, 6), (104, 80, most)] {
            let (image, mut rows) = (Image::new(test_png(width, height, 0)).unwrap(), Vec::new());
            let peak = peak_bytes(|| rows = tower.encode(&image, cap, &mut cpu, &mut || true).unwrap());
            assert_eq!(rows.len(), config.layout(&image, cap).tokens() * config.row_width());
            assert!(rows.iter().all(|value| value.is_normal()), "{name}, {image:?}");
            assert!(peak <= config.scratch_bytes(cap), "{name}: {peak} of {}", config.scratch_bytes(cap));
            assert_matches!(tower.encode(&image, cap, &mut cpu, &mut || false), Err(TowerError::Cancelled(_)));
        }
    }
}
