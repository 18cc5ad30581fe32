use std::assert_matches;

use coel_store::{BlobEntry, MANIFEST_FORMAT as FORMAT, PartEntry, Rounded};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::config::ModelSpec;

use super::*;

fn fixture() -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../model/fixture")
}

/// A model with four experts, a trunk of 1000 bytes and the bundled model's configuration.
fn sizes() -> ModelSizes {
    let config = std::fs::read_to_string(fixture().join("config.json")).unwrap();
    let blob = |bytes| BlobEntry { bytes, ..BlobEntry::default() };
    let slices =
        |exact, base, refine| Slices { exact: blob(exact), base: Some(blob(base)), refine: Some(blob(refine)) };
    let manifest = Manifest {
        format: FORMAT,
        architecture: "Test".into(),
        files: Vec::new(),
        trunk: vec![PartEntry { name: "head".into(), slices: slices(1000, 300, 200) }],
        experts: (0..4).map(|index| (ExpertId::new(0, index), slices(160, 50, 40))).collect(),
    };
    ModelSizes::of(&manifest, 10, &ModelSpec::parse(&config).unwrap())
}

fn offer(disk_bytes: Option<u64>, trunk: Precision) -> Offer {
    Offer { disk_bytes, trunk: Some(trunk), ..Offer::default() }
}

fn limits() -> Limits {
    Limits {
        memory_bytes: u64::MAX,
        vram_bytes: None,
        offload_bytes: None,
        disk_bytes: None,
        kv_tokens: 16,
        kv: KvPrecision::default(),
        experts: Bounds::AUTO,
        trunk: Bounds::AUTO,
    }
}

#[test]
fn quantized_model_is_planned_at_checkpoint_size_regardless_of_bounds() {
    let config = std::fs::read_to_string(fixture().join("config.json")).unwrap();
    let fp8 = r#"{"quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]},"#;
    let exact = |bytes| Slices::exact_only(BlobEntry { bytes, ..BlobEntry::default() });
    let manifest = Manifest {
        format: FORMAT,
        architecture: "Test".into(),
        files: Vec::new(),
        trunk: vec![PartEntry { name: "head".into(), slices: exact(1000) }],
        experts: (0..4).map(|index| (ExpertId::new(0, index), exact(80))).collect(),
    };
    let sizes = ModelSizes::of(&manifest, 10, &ModelSpec::parse(&config.replacen('{', fp8, 1)).unwrap());
    let [q4, q8] = [Precision::Q4, Precision::Q8].map(Bounds::only);
    let limits =
        Limits { memory_bytes: sizes.fixed_bytes(16, Precision::Exact) + 320, experts: q4, trunk: q4, ..limits() };
    assert_eq!(sizes.trunk_precision(&limits, None, 1), Precision::Exact);
    let machines = [crate::Machine { name: "a".into(), limits, bytes_s: None, ping_us: None, link_bytes_s: None }];
    let outlook = crate::Outlook::for_machines("m", &sizes, &machines).unwrap();
    assert!(outlook.exact == 1.0 && outlook.tokens_s > 0.0, "{outlook:?}");
    assert_matches!(sizes.check_precisions(&limits), Err(Unmet::TooCoarse(why)) if why.contains("FP8"));
    assert_eq!([q8, Bounds::AUTO].map(|bounds| sizes.of_host(0..1).check_expert_bounds(bounds)), [Ok(()), Ok(())]);
    assert!(sizes.of_host(0..1).check_expert_bounds(q4).is_err());
    assert_eq!(self::sizes().check_precisions(&limits), Ok(()), "a sliced model satisfies any bounds");
}

#[test]
fn disk_offer_excludes_the_trunk_and_exchange_headroom() {
    let sizes = sizes();
    assert_eq!(sizes.offered_disk(&offer(None, Precision::Q4), false), None, "no bound, and no paging");
    assert_eq!(sizes.offered_disk(&offer(Some(1000), Precision::Q4), false), Some(1000 - 10 - 300 - 160));
    assert_eq!(sizes.offered_disk(&offer(Some(1000), Precision::Exact), false), Some(0));
    assert_eq!(sizes.offered_disk(&offer(Some(1000), Precision::Exact), true), Some(4 * 160), "it has them already");
}

#[test]
fn a_small_disk_lowers_the_trunk_precision() {
    let sizes = sizes();
    let chosen = |disk: Option<u64>| sizes.trunk_precision(&limits(), disk, 1);
    // The manifest, the experts at Q4 and exchange headroom.
    let beside = 10 + 4 * 50 + 160;
    let least = [(None, Precision::Exact), (Some(1440), Precision::Exact), (Some(999), Precision::Q8)];
    for (trunk, precision) in least.into_iter().chain([(Some(590), Precision::Q8), (Some(499), Precision::Q4)]) {
        assert_eq!(chosen(trunk.map(|trunk: u64| trunk + beside)), precision, "{trunk:?}");
    }
}

#[test]
fn expert_capacity_follows_accepted_precisions_and_disk() {
    let sizes = sizes();
    let fixed = sizes.fixed_bytes(0, Precision::Q4);
    let exact =
        Offer { memory_bytes: fixed + 500, accepts: Bounds::only(Precision::Exact), ..offer(None, Precision::Q4) };
    assert_eq!(sizes.offered_room(&exact, false, Bounds::AUTO), (500, 0));
    assert_eq!(sizes.offered_room(&exact, false, Bounds::only(Precision::Q4)), (0, 0));
    // Resident experts also count against the disk, and paging needs a minimum of memory.
    let small = Offer { disk_bytes: Some(310 + 160 + 90), accepts: Bounds::AUTO, ..exact };
    assert_eq!(sizes.offered_room(&small, false, Bounds::AUTO), (90, 0));
    let paging = Offer { memory_bytes: fixed + sizes.paging_bytes_min(Precision::Q4), ..small };
    assert_eq!(sizes.offered_room(&paging, false, Bounds::AUTO), (90, 90));
}

#[test]
fn offload_memory_reserves_embeddings_and_load_buffers_first() {
    let sizes = sizes();
    let fixed = sizes.offload_fixed_bytes(Precision::Q4);
    assert_eq!(fixed, 6 * 160, "this model's trunk has no embedding table");
    let with = |offload_bytes| Limits { memory_bytes: 1 << 30, offload_bytes, ..limits() };
    assert_eq!(sizes.memory_bytes(&with(None), Precision::Q4), 1 << 30);
    assert_eq!(sizes.memory_bytes(&with(Some(fixed + 70)), Precision::Q4), (1 << 30) - fixed);
    let room = |more| sizes.paging_room(&with(Some(fixed + 70)), Precision::Q4, &Ledger::default(), more);
    assert_eq!((room(0), room(30), room(100)), (70, 40, 0));
}

#[test]
fn a_folder_and_the_model_registered_from_it_have_the_same_sizes() {
    let folder = ModelFolder::open(&fixture()).unwrap();
    let sizes = ModelSizes::of_folder(&folder);
    let all = parts(&Checkpoint::open(&fixture()).unwrap());
    let exact = |expert: bool| -> u64 {
        let some = all.iter().filter(|part| part.expert().is_some() == expert);
        some.map(|part| part.header().len() as u64 + part.data_bytes()).sum()
    };
    assert_eq!(sizes.trunk_bytes(Precision::Exact), exact(false));
    assert_eq!(sizes.experts_bytes(Precision::Exact), exact(true));
    assert!(sizes.experts_bytes(Precision::Q4) < sizes.experts_bytes(Precision::Q8));
    // The fixed part, ten experts and one spare byte.
    let fixed = sizes.fixed_bytes(64, Precision::Q8);
    let fits = sizes.fits(fixed + 10 * sizes.largest_expert_bytes(Precision::Exact) + 1, 64);
    let q8 = fits.iter().find(|fit| fit.trunk == Precision::Q8).unwrap();
    assert_eq!((q8.fixed_bytes, q8.experts[2]), (fixed, Some(10)));
    assert_eq!(sizes.fits(fixed - 1, 64)[1].experts, [None; 3], "not even the trunk");
}

#[test]
fn budget_errors_name_both_sizes_and_the_remedy() {
    let sizes = sizes();
    let fixed = sizes.fixed_bytes(16, Precision::Q4);
    let memory = |memory_bytes| sizes.check_memory("tiny", &Limits { memory_bytes, ..limits() });
    assert_eq!(memory(fixed), Ok(()));
    let said = memory(fixed - 1).unwrap_err().to_string();
    for part in [
        &format!("of {} is", Rounded::Down(fixed - 1)),
        &format!("need {};", Rounded::Up(fixed)),
        "'tiny'",
        "--memory",
        "--kv-tokens",
    ] {
        assert!(said.contains(part), "{part}: {said}");
    }
    assert_eq!(sizes.check_disk("tiny", 310, Precision::Q4), Ok(()));
    let said = sizes.check_disk("tiny", 309, Precision::Q4).unwrap_err().to_string();
    assert!(said.contains("309 B") && said.contains("310 B") && said.contains("--trunk"), "{said}");
    let needed = sizes.offload_fixed_bytes(Precision::Q4) + sizes.paging_bytes_min(Precision::Q4);
    let offload = |bytes, disk_bytes| {
        let limits = Limits { offload_bytes: Some(bytes), disk_bytes, ..limits() };
        sizes.check_offload(&limits, Precision::Q4)
    };
    assert_eq!((offload(needed, Some(1)), offload(0, None)), (Ok(()), Ok(())));
    let said = offload(needed - 1, Some(1)).unwrap_err().to_string();
    assert!(said.contains(&format!("needs {};", Rounded::Up(needed))) && said.contains("leave --disk out"), "{said}");
}

#[test]
fn ranges_of_layers_add_up_to_the_model() {
    let folder = ModelFolder::open(&fixture()).unwrap();
    let whole = ModelSizes::of_folder(&folder);
    assert_eq!(whole.of_range(0..6), whole);
    let (first, last) = (whole.of_range(0..2), whole.of_range(2..6));
    let figures = |sizes: &ModelSizes| {
        let (trunk, read) = (sizes.trunk_bytes(Precision::Q4), sizes.trunk_bytes_read(Precision::Exact));
        let saved_rows = sizes.footprint.saved_row_bytes() * sizes.kv_tokens(100) as u64;
        let kv = sizes.kv_bytes(100, KvPrecision::F16) - saved_rows;
        [trunk, read, sizes.experts_bytes(Precision::Q8), kv, sizes.pairs_per_token()]
    };
    let sums: Vec<_> = figures(&first).into_iter().zip(figures(&last)).map(|(a, b)| a + b).collect();
    assert_eq!(sums, figures(&whole));
    assert_eq!((first.experts().len(), first.pairs_per_token()), (2 * 24, 2 * 4));
    assert!((first.trunk_experts() + last.trunk_experts() - whole.trunk_experts()).abs() < 1e-6);
    let inventory = coel_common::inventory::Inventory::of_range(&folder, 2..6);
    let footprint = Footprint::of_range(folder.spec(), 2..6);
    assert_eq!((inventory.experts_total, inventory.trunk.exact), (4 * 24, footprint.trunk_bytes));
}

#[test]
fn sliding_window_kv_pool_grows_further_within_the_budget() {
    let grown = |window: &str| {
        let config = format!(
            r#"{{"model_type": "qwen2", "hidden_size": 64, "num_hidden_layers": 4, "num_attention_heads": 4,
                "num_key_value_heads": 4, "max_position_embeddings": 131072, "max_window_layers": 1 {window}}}"#
        );
        let sizes = ModelSizes::empty(&ModelSpec::parse(&config).unwrap());
        let fixed = |tokens| sizes.fixed_bytes(tokens, Precision::Exact);
        let limits = Limits { memory_bytes: fixed(0) + (20 << 20), kv_tokens: 4096, ..limits() };
        let tokens = sizes.grown_kv_tokens(&limits, Precision::Exact, 0);
        assert!(fixed(tokens) <= limits.memory_bytes && fixed(tokens + KV_TOKENS_STEP) > limits.memory_bytes);
        tokens
    };
    assert_eq!(grown(""), 20_480, "a token takes 1 KiB");
    assert!(grown(r#", "use_sliding_window": true, "sliding_window": 128"#) >= 2 * 20_480);
}
