//! Tests the parser, and GGUF files converted from the tiny checkpoints. Files from llama.cpp's converter are run in
//! the model crate's tests.

mod architectures;

use std::{fs, path::Path};

use super::{writer::WrittenTensor, *};
use crate::{
    checkpoint::Checkpoint,
    layout::ExpertId,
    matrix::DType,
    packed::Encoding,
    parts::{Entry, Part, frame, parts},
    tensors::Tensors,
};

fn family(name: &str) -> Checkpoint {
    Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/families").join(name)).unwrap()
}

/// A file from llama.cpp's converter.
pub(super) fn golden(name: &str) -> Writer {
    let file = fs::read(format!("{}/../tests/gguf/{name}.gguf", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let header = Header::parse(&file, file.len() as u64).unwrap();
    let mut writer = Writer::new(header.metadata);
    for tensor in header.tensors {
        let bytes = file[tensor.offset as usize..][..tensor.bytes as usize].to_vec();
        writer.add(tensor.name, &tensor.shape, tensor.kind, bytes);
    }
    writer
}

pub(super) fn read(writer: &Writer) -> Result<Model, String> {
    Model::read(&[("blob".to_owned(), writer.to_bytes().into())]).map_err(|error| error.to_string())
}

fn quantized(name: &str) -> Writer {
    let choose = |name: &str, _: &[usize]| Some(if name.contains("down") { Encoding::Q8_0 } else { Encoding::Q4_0 });
    family(name).to_gguf(choose).unwrap()
}

fn tensor<'a>(writer: &'a mut Writer, name: &str) -> &'a mut WrittenTensor {
    writer.tensors.iter_mut().find(|tensor| tensor.name == name).unwrap()
}

/// The exact blob of each part.
fn blobs(checkpoint: &Checkpoint) -> Vec<Vec<u8>> {
    let files: Vec<_> = checkpoint.weight_files().iter().map(|path| fs::read(path).unwrap()).collect();
    let blob = |part: Part| {
        let ranges =
            part.tensors.iter().map(|range| &files[range.file][range.offset as usize..][..range.bytes as usize]);
        [part.header(), ranges.collect::<Vec<_>>().concat()].concat()
    };
    parts(checkpoint).into_iter().map(blob).collect()
}

#[track_caller]
fn check_refused(file: Vec<u8>, words: &[&str]) {
    let message = check(file).unwrap_err().to_string();
    for word in words {
        assert!(message.contains(word), "{message:?} does not name {word:?}");
    }
}

#[track_caller]
fn check_change_refused(change: impl FnOnce(&mut Writer), words: &[&str]) {
    let mut writer = quantized("mixtral");
    change(&mut writer);
    check_refused(writer.to_bytes(), words);
}

/// Builds a minimal file from the given fields. It has one metadata key `k`, and one tensor `t` with 24 bytes of data.
fn by_hand(version: u32, value: &[u8], sides: &[u64], kind: u32, offset: u64) -> Vec<u8> {
    let mut file = [&b"GGUF"[..], &version.to_le_bytes(), &1u64.to_le_bytes(), &1u64.to_le_bytes()].concat();
    file.extend([&1u64.to_le_bytes()[..], b"k", value, &1u64.to_le_bytes(), b"t"].concat());
    file.extend((sides.len() as u32).to_le_bytes());
    file.extend(sides.iter().flat_map(|side| side.to_le_bytes()));
    file.extend([&kind.to_le_bytes()[..], &offset.to_le_bytes()].concat());
    file.resize(file.len().next_multiple_of(32) + 24, 0);
    file
}

/// The value 7 as an I16.
const SEVEN: [u8; 6] = [3, 0, 0, 0, 7, 0];

#[test]
fn versions_2_and_3_are_read() {
    for version in [2, 3] {
        let file = by_hand(version, &SEVEN, &[3, 2], 0, 0);
        let header = Header::parse(&file, file.len() as u64).unwrap();
        assert_eq!((header.metadata.get_integer("k"), header.metadata.get_float("k")), (Ok(Some(7)), Ok(Some(7.0))));
        assert_eq!(
            header.metadata.get_string("k").unwrap_err().to_string(),
            "metadata key k is a value of type I16, not a string"
        );
        let expected =
            TensorInfo { name: "t".into(), shape: vec![2, 3], kind: DType::F32.into(), offset: 96, bytes: 24 };
        assert_eq!((header.tensors, header.bytes), (vec![expected], 80));
    }
}

#[test]
fn sizes_are_checked_before_allocation() {
    let array = |kind: u32, count: u64| [&9u32.to_le_bytes()[..], &kind.to_le_bytes(), &count.to_le_bytes()].concat();
    for value in [array(8, u64::MAX), array(8, 1 << 40), array(12, 1 << 61), array(9, 1 << 40)] {
        check_refused(by_hand(3, &value, &[3, 2], 0, 0), &["truncated", "metadata key k"]);
        // If the file is long enough, the limit on the header size applies.
        let error = Header::parse(&by_hand(3, &value, &[3, 2], 0, 0), u64::MAX).unwrap_err();
        assert_eq!(error.to_string(), "metadata key k makes the header longer than 128 MiB");
    }
    let nested = [array(9, 1), array(9, 1)[4..].repeat(9)].concat();
    check_refused(by_hand(3, &nested, &[3, 2], 0, 0), &["metadata key k", "nests"]);
    check_refused([&b"GGUF\x03\0\0\0"[..], &[0xFF; 16]].concat(), &["claims 18446744073709551615 tensors"]);
    check_refused(by_hand(3, &SEVEN, &[1 << 40, 1 << 40], 0, 0), &["tensor t", "too large"]);
    check_refused(by_hand(3, &SEVEN, &[3, 2], 0, u64::MAX - 31), &["tensor t", "truncated"]);
}

#[test]
fn a_malformed_header_is_refused() {
    check_refused(b"<html>not found</html>".to_vec(), &["not a GGUF file", "download it again"]);
    check_refused(by_hand(1, &SEVEN, &[3, 2], 0, 0), &["version 1"]);
    check_refused(by_hand(3 << 24, &SEVEN, &[3, 2], 0, 0), &["big-endian"]);
    check_refused(by_hand(3, &[13, 0, 0, 0], &[3, 2], 0, 0), &["metadata key k", "type 13"]);
    check_refused(by_hand(3, &SEVEN, &[1; 5], 0, 0), &["tensor t", "5 dimensions"]);
    check_refused(by_hand(3, &SEVEN, &[3, 0], 0, 0), &["tensor t", "empty"]);
    check_refused(by_hand(3, &SEVEN, &[3, 2], 99, 0), &["tensor t", "type 99"]);
    check_refused(by_hand(3, &SEVEN, &[32], 12, 0), &["tensor t", "Q4_K blocks of 256"]);
    check_refused(by_hand(3, &SEVEN, &[1], 0, 4), &["tensor t", "not a multiple of 32"]);
    check_change_refused(|writer| _ = writer.metadata.insert("general.alignment", 0u32), &["general.alignment"]);
}

#[test]
fn a_short_prefix_is_incomplete_and_truncation_errors_name_the_tensor() {
    let file = quantized("mixtral").to_bytes();
    let header = Header::parse(&file, file.len() as u64).unwrap();
    for end in (0..header.bytes as usize).step_by(97) {
        match Header::parse(&file[..end], file.len() as u64) {
            Err(HeaderError::Incomplete { needed }) => assert!(needed > end as u64 && needed <= header.bytes),
            other => panic!("{end}: {other:?}"),
        }
        check_refused(file[..end].to_vec(), &["truncated"]);
    }
    assert_eq!(Header::parse(&file[..header.bytes as usize], file.len() as u64).unwrap(), header);
    for tensor in &header.tensors {
        let end = (tensor.offset + tensor.bytes) as usize - 1;
        check_refused(file[..end].to_vec(), &["truncated", &format!("tensor {} ends", tensor.name)]);
    }
}

#[test]
fn an_inconsistent_file_names_its_tensor() {
    const UP: &str = "blk.1.ffn_up_exps.weight";
    check_change_refused(|writer| writer.tensors.retain(|tensor| tensor.name != UP), &[UP, "missing"]);
    check_change_refused(|writer| writer.tensors.push(writer.tensors[0].clone()), &["token_embd.weight", "twice"]);
    check_change_refused(|writer| tensor(writer, UP).bytes.truncate(64), &[UP, "overlaps"]);
    check_change_refused(|writer| tensor(writer, UP).shape.swap(0, 1), &[UP, "[32, 8, 64]", "[8, 32, 64]"]);
    check_change_refused(
        |writer| writer.add("blk.1.ffn_up.bias", &[1], DType::F32, vec![0; 4]),
        &["blk.1.ffn_up.bias"],
    );
    check_change_refused(|writer| _ = writer.metadata.insert("llama.block_count", 1u32), &["blk.1.", "not part of"]);
    check_change_refused(|writer| _ = writer.metadata.insert("llama.block_count", 1u32 << 24), &["blk.2.attn_norm"]);
    check_change_refused(|writer| _ = writer.metadata.insert("llama.expert_count", 9u32), &["blk.0.ffn_gate_inp"]);
    check_change_refused(|writer| _ = writer.metadata.remove("llama.context_length"), &["llama.context_length"]);
    check_change_refused(|writer| writer.add("rope_freqs.weight", &[8], DType::F32, vec![0; 32]), &["rope_freqs"]);
}

#[test]
fn unsupported_features_are_refused_by_name() {
    let set =
        |key: &'static str, value: &'static str| move |writer: &mut Writer| _ = writer.metadata.insert(key, value);
    check_change_refused(
        set("general.architecture", "mamba"),
        &["unsupported GGUF architecture \"mamba\"", "qwen3moe"],
    );
    check_change_refused(set("general.architecture", "clip"), &["mmproj"]);
    check_change_refused(set("general.type", "adapter"), &["\"adapter\", not a model"]);
    check_change_refused(set("llama.rope.scaling.type", "longrope"), &["longrope"]);
    let q8_1 = |writer: &mut Writer| {
        let tensor = tensor(writer, "blk.0.attn_q.weight");
        (tensor.kind, tensor.bytes) = (TensorType::of(9).unwrap(), tensor.bytes.repeat(2));
    };
    check_change_refused(q8_1, &["blk.0.attn_q.weight has type Q8_1", "Q4_K_M"]);
}

#[test]
fn unsupported_architecture_is_detected_from_a_prefix() {
    let mut writer = quantized("mixtral");
    let file = writer.to_bytes();
    assert!((0..1000).all(|end| check_gguf_architecture(&file[..end]).is_ok()));
    writer.metadata.insert("general.architecture", "mamba");
    writer.tensors[0].kind.number = 99;
    let error = check_gguf_architecture(&writer.to_bytes()[..100]).unwrap_err();
    assert!(error.to_string().contains("\"mamba\""), "{error}");
    check_refused(writer.to_bytes(), &["unsupported GGUF architecture \"mamba\""]);
}

#[test]
fn layers_for_multi_token_prediction_are_skipped_whatever_their_type() {
    let mut writer = quantized("mixtral");
    writer.metadata.insert("llama.block_count", 3u32);
    writer.metadata.insert("llama.nextn_predict_layers", 1u32);
    writer.add("blk.2.nextn.eh_proj.weight", &[256], TensorType::of(35).unwrap(), vec![0; 66]);
    check(writer.to_bytes()).unwrap();
}

#[test]
fn name_split_and_alignment_do_not_change_a_model() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = quantized("granite-moe");
    // Ollama names files by their hash, without an extension.
    writer.write(&dir.path().join("sha256-00")).unwrap();
    let whole = Checkpoint::open(&dir.path().join("sha256-00")).unwrap();
    assert_eq!(whole.source_type().as_deref(), Some("Q4_0"));
    assert!(whole.is_gguf() && whole.files().is_empty() && whole.spec().tie_word_embeddings());

    writer.metadata.insert("general.alignment", 256u32);
    let shards = writer.write_split(dir.path(), "tiny", 3).unwrap();
    for beside in ["mmproj-F16.gguf", "config.json", "tokenizer.json"] {
        fs::write(dir.path().join(beside), "not read").unwrap();
    }
    for path in [&shards[0], &shards[2], dir.path()] {
        let split = Checkpoint::open(path).unwrap();
        assert_eq!((split.dir(), split.weight_files()), (shards[0].as_path(), &shards[..]));
        assert!(split.read_files().unwrap() == whole.read_files().unwrap() && blobs(&split) == blobs(&whole));
    }

    let refusal = |path: &Path| Checkpoint::open(path).unwrap_err().to_string();
    fs::rename(&shards[1], dir.path().join("other.gguf")).unwrap();
    assert!(refusal(&shards[0]).contains("tiny-00002-of-00003.gguf: this shard is missing"));
    assert!(refusal(&dir.path().join("other.gguf")).contains("it is shard 2 of 3"));
    assert!(refusal(dir.path()).ends_with("name one of these files: other.gguf, tiny-00001-of-00003.gguf"));
}

#[test]
fn a_separate_ngram_table_gives_the_same_model() {
    let dir = tempfile::tempdir().unwrap();
    let [whole_path, rest_path, table_path] =
        ["a.gguf", "no-ple-a.gguf", "ple-a.gguf"].map(|name| dir.path().join(name));
    let mut rest = golden("qwen4-exp");
    rest.write(&whole_path).unwrap();
    let mut table = rest.clone();
    table.tensors.retain(|tensor| tensor.name == "per_layer_token_embd.weight");
    rest.tensors.retain(|tensor| tensor.name != table.tensors[0].name);
    rest.write(&rest_path).unwrap();
    assert!(Checkpoint::open(&rest_path).unwrap_err().to_string().contains("ple-a.gguf: this shard is missing"));

    table.write(&table_path).unwrap();
    let [whole, apart] = [&whole_path, &rest_path].map(|path| Checkpoint::open(path).unwrap());
    assert_eq!(apart.weight_files(), [rest_path, table_path]);
    assert!(apart.read_files().unwrap() == whole.read_files().unwrap() && blobs(&apart) == blobs(&whole));
}

/// The configuration and the blob headers are hashed into a model's id, which must be the same in every release.
#[test]
fn generated_configuration_and_blob_headers_are_pinned() {
    let dir = tempfile::tempdir().unwrap();
    quantized("granite-moe").write(&dir.path().join("a.gguf")).unwrap();
    let checkpoint = Checkpoint::open(dir.path()).unwrap();
    let (name, config) = &checkpoint.generated_files()[0];
    let mut hash = blake3::Hasher::new();
    hash.update(config);
    parts(&checkpoint).iter().for_each(|part| _ = hash.update(&part.header()));
    assert_eq!((name.as_str(), &hash.finalize().to_hex()[..16]), ("config.json", "58aeb32e4a94f76a"));
}

/// Adds a tensor with the values 2, 3 and so on.
fn add_scales(writer: &mut Writer, name: &str, count: usize) {
    writer.add(name, &[count], DType::F32, (0..count).flat_map(|at| (at as f32 + 2.0).to_le_bytes()).collect());
}

#[test]
fn global_scales_multiply_their_own_matrices() {
    let mut writer = quantized("qwen3-moe");
    let plain = read(&writer).unwrap().tensors;
    for (name, count) in
        [("ffn_up_exps.scale", 8), ("attn_k.scale", 1), ("attn_q.input_scale", 1), ("attn_v.v_scale", 1)]
    {
        add_scales(&mut writer, &format!("blk.1.{name}"), count);
    }
    let scaled = read(&writer).unwrap().tensors;
    assert_eq!(scaled.len(), plain.len());
    for (module, scale) in [
        ("mlp.experts.0.up_proj", 2.0),
        ("mlp.experts.7.up_proj", 9.0),
        ("mlp.experts.7.gate_proj", 1.0),
        ("self_attn.k_proj", 2.0),
        ("self_attn.q_proj", 1.0),
    ] {
        let name = format!("model.layers.1.{module}.weight");
        let expected = Vec::from_iter(plain.floats(&name).unwrap().1.iter().map(|value| value * scale));
        assert!(scaled.select([name.as_str()]).floats(&name).unwrap().1 == expected, "{module}");
    }
    check_change_refused(|it| add_scales(it, "blk.0.ffn_up_exps.scale", 3), &["ffn_up_exps.scale is F32 of shape [3]"]);
    check_change_refused(|it| add_scales(it, "blk.0.attn_norm.scale", 1), &["attn_norm.scale is not part"]);
}

#[test]
fn gemma_applies_its_experts_scales_only_in_the_router() {
    let mut writer = golden("gemma4");
    let plain = read(&writer).unwrap().tensors.data_bytes();
    let down = tensor(&mut writer, "blk.0.ffn_down_exps.weight");
    let blocks = Encoding::Q4_0.random_blocks(down.shape.iter().product::<usize>() / 32, 1);
    let saved = (down.bytes.len() - blocks.len()) as u64;
    (down.kind, down.bytes) = (TensorType::packed(Encoding::Q4_0).unwrap(), blocks);
    assert_eq!(read(&writer).unwrap().tensors.data_bytes(), plain - saved);
}

#[test]
fn blobs_and_exported_folders_keep_every_encoding() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = quantized("qwen3-moe");
    let encodings = [Encoding::NVFP4, Encoding::Q2_0, Encoding::MXFP4];
    for (word, encoding) in ["gate", "up", "down"].into_iter().zip(encodings) {
        let tensor = tensor(&mut writer, &format!("blk.1.ffn_{word}_exps.weight"));
        let blocks = tensor.shape.iter().product::<usize>() / encoding.block_cols();
        (tensor.kind, tensor.bytes) = (TensorType::packed(encoding).unwrap(), encoding.random_blocks(blocks, 1));
    }
    add_scales(&mut writer, "blk.1.ffn_gate_exps.scale", 8);
    writer.metadata.insert("general.file_type", 15u32);
    writer.write(&dir.path().join("a.gguf")).unwrap();
    let checkpoint = Checkpoint::open(dir.path()).unwrap();
    let spec = crate::config::ModelSpec::from_bytes(&checkpoint.generated_files()[0].1).unwrap();
    assert_eq!(spec.quantization(), Some("Q4_K_M"));

    let (parts, stored) = (parts(&checkpoint), blobs(&checkpoint));
    for (part, blob) in parts.iter().zip(&stored) {
        let read = |at: u64, into: &mut [u8]| {
            into.copy_from_slice(&blob[at as usize..][..into.len()]);
            Ok(())
        };
        let again = Part::of_blob(part.kind.clone(), blob.len() as u64, read).unwrap();
        let tensors = Tensors::parse(blob.clone().into(), "blob").unwrap();
        for (range, again) in part.tensors.iter().zip(&again.tensors) {
            let name = range.plain_name();
            assert_eq!((&range.shape, range.encoding()), (&again.shape, again.encoding()));
            assert_eq!(range.encoding(), tensors.encoding(name));
            assert_eq!(tensors.floats(name).unwrap(), checkpoint.tensors().floats(name).unwrap());
        }
    }
    let last = parts.iter().find(|part| part.expert() == Some(ExpertId { layer: 1, index: 7 })).unwrap();
    assert_eq!(last.tensors.iter().filter_map(|range| range.encoding()).collect::<Vec<_>>(), encodings);

    let entries: Vec<_> = parts.iter().flat_map(|part| &part.tensors).map(Entry::of).collect();
    let data = parts.iter().zip(&stored).map(|(part, blob)| &blob[part.header().len()..]);
    fs::write(
        dir.path().join("model.safetensors"),
        [frame(None, &entries), data.collect::<Vec<_>>().concat()].concat(),
    )
    .unwrap();
    fs::write(dir.path().join("config.json"), &checkpoint.generated_files()[0].1).unwrap();
    let exported = Checkpoint::open(dir.path()).unwrap();
    assert!(!exported.is_gguf() && blobs(&exported) == stored);
}

#[test]
fn per_expert_and_stacked_tensors_give_the_same_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let stacked = quantized("mixtral");
    let mut single = Writer::new(stacked.metadata.clone());
    for WrittenTensor { name, shape, kind, bytes } in &stacked.tensors {
        match name.strip_suffix("_exps.weight") {
            Some(stem) => (bytes.chunks(bytes.len() / shape[0]).enumerate()).for_each(|(index, bytes)| {
                single.add(format!("{stem}.{index}.weight"), &shape[1..], *kind, bytes.into())
            }),
            None => single.add(name, shape, *kind, bytes.clone()),
        }
    }
    let [stacked, single] = [("stacked.gguf", stacked), ("single.gguf", single)].map(|(name, writer)| {
        writer.write(&dir.path().join(name)).unwrap();
        blobs(&Checkpoint::open(&dir.path().join(name)).unwrap())
    });
    assert!(stacked == single);
}
