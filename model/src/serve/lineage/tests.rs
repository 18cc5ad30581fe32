use std::{collections::BTreeMap, ops::Range, path::Path};

use coel_common::router::GateBias;
use coel_kernels::kv::KvPrecision;
use coel_weights::{
    config::ModelSpec,
    folder::ModelFolder,
    layout::ExpertId,
    slices::Precision::{self, Exact, Q4, Q8},
};

use super::*;
use crate::serve::options::EngineSettings;

/// The inputs of a plan for two layers. The first `coarse` experts of each are at Q4, with a loss of 1 each. The others
/// are at Q8, with none.
#[derive(Clone)]
struct Setting {
    spec: ModelSpec,
    settings: EngineSettings,
    trunk: TrunkIdentity,
    coarse: u16,
    bias: Option<GateBias>,
    tolerance: Tolerance,
    remote: RemoteExperts,
    input: Input,
}

impl Setting {
    fn new(coarse: u16) -> Self {
        let folder = ModelFolder::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixture")).unwrap();
        let experts = (0..2).flat_map(|layer| (0..24).map(move |index| (ExpertId { layer, index }, [1, 0, 0])));
        Self {
            spec: folder.spec().clone(),
            settings: EngineSettings::default(),
            trunk: TrunkIdentity {
                kernels: kernels_name("cpu"),
                expert_kernels: kernels_name("cpu"),
                precision: Exact,
                bytes: BTreeMap::new(),
            },
            coarse,
            bias: None,
            tolerance: Tolerance {
                is_strict: false,
                rungs: String::new(),
                expert_bounds: Q4..=Exact,
                trunk_bounds: Q4..=Exact,
                expert_losses: experts.collect(),
                trunk_losses: [100, 1, 0],
                later_loss: 0,
            },
            remote: RemoteExperts::default(),
            input: Input::TOKENS,
        }
    }

    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut changed = self.clone();
        change(&mut changed);
        changed
    }

    /// Moves the first expert to a host of `class`.
    fn call(&mut self, class: &str, precision: Precision) {
        let expert = RemoteExpert { precision, kernels: vec![kernels_name(class).into()], unnamed_hosts: Vec::new() };
        self.remote.experts.insert(ExpertId { layer: 0, index: 0 }, expert);
    }

    fn usable(&self, keys: &Keys) -> Vec<u64> {
        let Self { spec, settings, trunk, coarse, bias, tolerance, remote, input } = self;
        let held =
            |id: ExpertId| (!remote.experts.contains_key(&id)).then_some((if id.index < *coarse { Q4 } else { Q8 }, 9));
        let sources =
            Sources { tolerance: Some(tolerance.clone().into()), remote: Some(remote.clone().into()), opaque: None };
        keys.usable(
            *input,
            keys.adopt(&Plan { spec, settings, trunk, held: &held, bias: bias.as_ref(), sources: &sources }),
        )
    }

    /// Creates the [`Keys`] of a new engine. Also returns the key of its current plan.
    fn start(&self, layers: Range<usize>) -> (Keys, u64) {
        let keys = Keys::new(layers);
        let key = keys.join([self.usable(&keys)[0]]).unwrap();
        (keys, key)
    }

    fn reuses(&self, earlier: &Self) -> bool {
        let (keys, key) = earlier.start(0..2);
        self.usable(&keys).contains(&key)
    }

    /// This setting for the next stage. The previous stage has `keys`, and computed its output rows under `key`.
    fn after(&self, keys: &Keys, key: u64) -> Self {
        let sent = keys.provenance(Lineage(key), None).unwrap().encode();
        self.with(|it| it.input = Input::rows(Lineage(key), Provenance::decode(&sent)))
    }
}

#[test]
fn pages_are_not_reused_with_other_kernels_or_options() {
    let base = Setting::new(8);
    let changes: [fn(&mut Setting); 9] = [
        |it| it.settings.kv = KvPrecision::F16,
        |it| it.settings.page_tokens = 16,
        |it| it.trunk.kernels = kernels_name("cuda"),
        |it| it.call("cuda", Q4),
        |it| it.remote.rounding = Some("int8".into()),
        |it| it.tolerance.rungs = "Q2_K Q8_0".into(),
        |it| it.bias = Some(GateBias { strengths: vec![0.5], near: vec![vec![true]] }),
        |it| it.input = it.input.under("adapter", &[1]),
        |it| it.input = Input::UNCACHEABLE,
    ];
    for (index, change) in changes.into_iter().enumerate() {
        assert!(!base.with(change).reuses(&base), "change {index}");
    }
}

#[test]
fn hosts_of_one_class_do_not_matter_even_when_frozen() {
    let frozen = Setting::new(8).with(|it| it.tolerance.is_strict = true);
    assert!(frozen.with(|it| it.call("cpu-neon", Q4)).reuses(&frozen));
    assert!(!frozen.with(|it| it.call("cpu", Q8)).reuses(&frozen));
}

#[test]
fn only_the_tuned_gpu_kernels_have_left_the_first_revision() {
    let names = ["cpu-avx2", "burn-cuda", "cuda", "cuda-sm86", "vulkan-llvmpipe", "metal-M4"].map(kernels_name);
    assert_eq!(names, ["cpu#1", "burn-cuda#1", "cuda#3", "cuda-sm86#3", "vulkan-llvmpipe#3", "metal-M4#3"]);
}

#[test]
fn f16_attention_has_its_own_pages_but_shares_expert_hosts() {
    let on_cuda = |class: &str| {
        Setting::new(8).with(|it| {
            it.trunk.kernels = kernels_name(class);
            it.trunk.expert_kernels = kernels_name("cuda");
        })
    };
    let ampere = on_cuda("cuda-sm86");
    assert!(!ampere.reuses(&on_cuda("cuda")) && !ampere.reuses(&on_cuda("cuda-sm90")));
    assert!(ampere.with(|it| it.call("cuda", Q4)).reuses(&ampere));
}

#[test]
fn an_earlier_plan_is_reused_within_the_precision_bounds_and_kl_limit() {
    let present = Setting::new(8);
    assert_eq!([0, 10, 11].map(|coarse| present.reuses(&Setting::new(coarse))), [true, true, false]);
    assert_eq!([Q8, Q4].map(|trunk| present.reuses(&present.with(|it| it.trunk.precision = trunk))), [true, false]);
    assert!(present.with(|it| it.tolerance.later_loss = 8).reuses(&Setting::new(11)), "the whole model's loss counts");
    assert!(!present.with(|it| it.tolerance.is_strict = true).reuses(&Setting::new(0)));

    let lenient = Setting::new(0).with(|it| it.tolerance.later_loss = 1000);
    assert!(lenient.reuses(&present) && !lenient.with(|it| it.tolerance.expert_bounds = Q8..=Exact).reuses(&present));
    let pinned = Setting::new(24).with(|it| it.tolerance.expert_bounds = Q4..=Q4);
    assert!(!pinned.reuses(&present), "a fixed precision has the bits of an uncached run");
}

#[test]
fn rows_on_top_of_an_earlier_plan_count_as_the_worse_plan() {
    let (keys, earlier) = Setting::new(10).start(0..2);
    let present = keys.join([Setting::new(8).usable(&keys)[0]]).unwrap();
    let blend = keys.join([earlier, present]).unwrap();
    assert_eq!(keys.join([earlier, blend, present]), Some(blend));
    assert_eq!(Setting::new(8).usable(&keys), [present, blend, earlier]);
    assert_eq!(Setting::new(7).usable(&keys)[1..], [present]);
    assert_eq!(Setting::new(8).with(|it| it.tolerance.is_strict = true).usable(&keys), [present]);
    assert_eq!(keys.join([earlier, present]), None);
}

#[test]
fn the_kl_limit_does_not_compound_across_stages() {
    let (first, rows) = Setting::new(10).start(0..1);
    let (second, pages) = Setting::new(12).after(&first, rows).start(1..2);
    let present = Setting::new(8);
    assert!(present.usable(&first).contains(&rows));
    assert!(!present.after(&first, rows).usable(&second).contains(&pages), "22 against 16, not against 18");
    assert!(Setting::new(10).after(&first, rows).usable(&second).contains(&pages));
}

#[test]
fn identities_do_not_depend_on_stage_boundaries() {
    let setting = Setting::new(8).with(|it| it.input = it.input.under("adapter", &[1]));
    let identities = |(keys, key): &(Keys, u64)| keys.identities(*key);
    let first = setting.start(0..1);
    let second = setting.after(&first.0, first.1).with(|it| it.input = it.input.under("adapter", &[1])).start(1..2);
    let halves = [&first, &second].map(|stage| identities(stage).unwrap());
    assert_eq!(identities(&setting.start(0..2)), Some(halves.concat()));
    let unknown = setting.with(|it| it.input = Input::rows(Lineage(first.1), None));
    assert_eq!(identities(&unknown.start(1..2)), None, "64 bits of lineage name nothing on disk");
}

#[test]
fn earlier_plans_are_found_after_a_restart_with_the_same_or_fewer_layers() {
    let (keys, key) = Setting::new(9).start(0..2);
    let note = keys.save(key, &[]).unwrap();
    assert_eq!(keys.save(key, &note), None);
    let found = |layers: Range<usize>, note: &[u8]| {
        let restarted = Keys::new(layers);
        restarted.load(note);
        Setting::new(8).usable(&restarted).get(1).and_then(|key| restarted.identities(*key))
    };
    let stored = keys.identities(key).unwrap();
    assert_eq!(found(0..1, &note).unwrap(), stored[..1]);
    assert_eq!(found(0..2, &note).unwrap(), stored);
    assert_eq!(found(0..2, &note[..note.len() - 1]), None);
}

#[test]
fn a_stage_that_gains_layers_learns_their_earlier_plan_from_its_peer() {
    let earlier = Setting::new(9);
    let (first, rows) = earlier.start(0..1);
    let (second, pages) = earlier.after(&first, rows).start(1..2);
    let (own, whole) = (first.save(rows, &[]).unwrap(), Keys::new(0..2));
    whole.load(&own);
    assert_eq!(Setting::new(8).usable(&whole).len(), 1);
    whole.merge(&own, &second.save(pages, &[]).unwrap());
    assert_eq!(Setting::new(8).usable(&whole)[1..], [earlier.start(0..2).1]);
}

#[test]
fn a_long_rollout_does_not_displace_an_idle_chats_key() {
    let mut setting = Setting::new(8);
    let (keys, idle) = setting.start(0..2);
    for step in 1..600 {
        setting.trunk.bytes.insert(0, step);
        assert_eq!(setting.usable(&keys)[1..], [idle]);
    }
}

#[test]
fn a_move_between_a_layers_kernel_classes_counts_as_another_plan() {
    let before = Setting::new(8).with(|it| it.call("cuda", Q4));
    let after = before.with(|it| {
        let (id, expert) = it.remote.experts.pop_first().unwrap();
        it.remote.experts.insert(ExpertId { index: 1, ..id }, expert);
    });
    assert!(after.reuses(&before) && !after.with(|it| it.tolerance.is_strict = true).reuses(&before));
}
