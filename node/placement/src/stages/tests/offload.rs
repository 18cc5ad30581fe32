//! Plans for a GPU that keeps most experts in host memory.

use super::*;
use crate::Machine;
use crate::cost::device::DeviceSpeed;
use crate::plan_machines;
use crate::proposal::machines::MachineSettings;

/// The sizes of gpt-oss-120b.
const LARGE: Shape = Shape {
    layers: 36,
    hidden: 2880,
    heads: [64, 8, 64],
    experts: [128, 4],
    width: 2880,
    vocabulary: 201_088,
    is_tied: false,
    context: 4096,
};

fn machine(host_bytes: u64, vram_bytes: Option<u64>, bytes_s: f64) -> Machine {
    let limits = Limits {
        memory_bytes: host_bytes + vram_bytes.unwrap_or(0),
        vram_bytes,
        offload_bytes: vram_bytes.and(Some(host_bytes)),
        disk_bytes: None,
        kv_tokens: KV_TOKENS,
        kv: KvPrecision::default(),
        experts: Bounds::only(Precision::Q4),
        trunk: Bounds::only(Precision::Q8),
    };
    Machine { name: format!("{bytes_s}"), limits, bytes_s: Some(bytes_s), ping_us: None, link_bytes_s: None }
}

#[test]
fn a_small_card_takes_all_layers_beside_a_cpu_with_faster_memory() {
    let sizes = LARGE.model().sizes;
    let machines = [machine(64 * GB, Some(12 * GB), 45e9), machine(48 * GB, None, 60e9)];
    let [ample, tight] = [0, 4 * GB].map(|scratch_bytes| {
        let settings = MachineSettings {
            gpu_bytes_s: vec![Some(360 * GB)],
            scratch_bytes: vec![scratch_bytes],
            ..MachineSettings::default()
        };
        let (proposal, pipeline) = plan_machines("test", &sizes, &machines, None, 1.0, &settings).unwrap();
        assert_eq!((pipeline.stages.len(), proposal.homes[0].planned.experts), (0, 36 * 128));
        proposal.homes[0].planned.tokens_s.unwrap()
    });
    // A token reads 1.6 GB of trunk on the GPU and 2.0 GB of experts, of which 15 % are there too. At 60 GB/s for
    // everything, the speed would be 16 tokens/s.
    assert!((22.0..24.0).contains(&ample), "{ample}");
    assert!((0.93..0.96).contains(&(tight / ample)), "scratch memory displaces experts: {tight}");
}

#[test]
fn only_complete_copies_on_nearby_cpus_are_predicted_to_help() {
    let sizes = LARGE.model().sizes;
    let speedup = |ping_us, machines: &[Machine]| {
        let link = |machine: &Machine| Machine { ping_us: Some(ping_us), link_bytes_s: Some(125e6), ..machine.clone() };
        let machines = Vec::from_iter(machines.iter().map(link));
        let settings = MachineSettings::default();
        let (proposal, pipeline) = plan_machines("test", &sizes, &machines, None, 1.0, &settings).unwrap();
        let home = &proposal.homes[0];
        pipeline.helped_tokens_s.get(&home.node).map(|helped| helped / home.planned.tokens_s.unwrap())
    };
    let cpus = vec![machine(96 * GB, None, 10e9); 4];
    let [two, four] = [2, 4].map(|count| speedup(300, &cpus[..count]).unwrap());
    assert!((1.4..1.7).contains(&two) && (1.8..2.4).contains(&four), "{two} and {four}");
    assert_eq!(speedup(300, &cpus[..1]), None);
    assert_eq!(speedup(40_000, &cpus[..2]), None);
    assert_eq!(speedup(300, &vec![machine(0, Some(96 * GB), 10e9); 2]), None);
}

/// Gives node 1 a GPU that is ten times as fast as its CPU.
fn add_gpu(mesh: &mut Mesh, vram_bytes: u64) {
    let gpu = SpeedReport { bytes_s: 10 * CORE.bytes_s, sliced_bytes_s: None, rows_s: 10 * CORE.rows_s };
    let device = mesh.device(1);
    device.fixed_bytes_max = vram_bytes;
    device.offload = Some(OffloadSpeeds { gpu, host: CORE, host_prefill_percent: [220, 150] });
}

#[test]
fn a_home_reads_its_trunk_and_the_experts_that_fit_at_the_rate_of_its_gpu() {
    let mut mesh = Mesh::settled(GRANITE, [node(8 * GB)]);
    let sizes = mesh.sizes();
    let expert_bytes = sizes.experts_bytes(Precision::Exact);
    add_gpu(&mut mesh, sizes.fixed_bytes_with(KV_TOKENS, KvPrecision::default(), Precision::Exact) + expert_bytes / 2);
    // A token uses a quarter of the experts, and half of those are in host memory.
    let host_bytes = expert_bytes / 8;
    let gpu_bytes = sizes.trunk_bytes_read(Precision::Exact) + host_bytes;
    let expected = CORE.bytes_s as f64 / (host_bytes + gpu_bytes / 10) as f64;
    let predicted = mesh.plan(None).0.homes[0].planned.tokens_s.unwrap();
    assert!((predicted / expected - 1.0).abs() < 0.01, "{predicted} instead of {expected}");
}

#[test]
fn a_slowdown_counts_on_a_gpu_that_decodes_no_tokens_itself() {
    let mut mesh = Mesh::settled(GRANITE, [node(8 * GB)]);
    add_gpu(&mut mesh, GB);
    let [usual, slowed] = [CORE, SpeedReport { bytes_s: CORE.bytes_s / 10, ..CORE }].map(|speed| {
        let mut facts = mesh.plan_facts();
        let report = HomeReport { speed: Some(speed), ..HomeReport::default() };
        facts.reports = Arc::new(BTreeMap::from([(NodeId(1), report)]));
        Proposal::plan(&facts, None, None, None).unwrap().0.homes[0].now.tokens_s.unwrap()
    });
    assert!(slowed < usual / 2.0, "{slowed} beside {usual}");
}

#[test]
fn a_stage_ends_where_its_gpu_is_full_if_a_peer_is_much_faster_than_the_host() {
    for layers in [8, 12] {
        let mut mesh = Mesh::new(GRANITE, [node(8 * GB), Node { speed: 4.0, ..node(8 * GB) }]);
        let stage = mesh.sizes().of_range(24 - layers..24);
        let expert_bytes = mesh.sizes().experts_bytes(Precision::Exact) / 24 * layers as u64;
        add_gpu(&mut mesh, stage.fixed_bytes(KV_TOKENS, Precision::Exact) + expert_bytes);
        let stages = mesh.with(Split::Layers, 1).stages();
        let on_gpu = stages.iter().find(|(id, _)| *id == 1).unwrap().1.len();
        assert!((layers - 1..=layers + 2).contains(&on_gpu), "{stages:?}");
    }
}

#[test]
fn a_prompt_streams_absent_experts_if_that_beats_the_cpu() {
    let sizes = GRANITE.model().sizes;
    let host = DeviceSpeed::assumed(Some(10e9));
    let gpu = DeviceSpeed::assumed(Some(100e9)).offloading_to(host);
    let check = |speed: DeviceSpeed, expected_ps: f64| {
        let found_ps = 1e12 * speed.mac_s[Precision::Exact as usize];
        assert!((found_ps / expected_ps - 1.0).abs() < 0.01, "{found_ps} instead of {expected_ps}");
    };
    // A multiply-add takes 2.5 ps on the GPU and 25 ps on the CPU. A weight's upload takes 333 ps, and serves a quarter
    // of the chunk's rows.
    let streamed_ps = 2.5 + 0.5 * 333.3 / 128.0;
    check(gpu.of_experts(&sizes, 0.5, 512), streamed_ps);
    check(gpu.slowed(2.0).of_experts(&sizes, 0.5, 512), 2.0 * streamed_ps);
    check(gpu.of_experts(&sizes, 0.5, 40), 0.5 * (2.5 + 25.0));
    check(gpu.of_experts(&sizes, 0.0, 512), 25.0);
    check(gpu.of_experts(&sizes, 1.0, 512), 2.5);
}
