//! Checks that naga translates every kernel to the Metal Shading Language, as wgpu does on a Mac.

use std::{
    collections::{BTreeSet, HashSet},
    env, fs,
    process::Command,
};

use naga::{
    back::msl,
    proc::Layouter,
    valid::{ValidationFlags, Validator},
};

/// Limits of Apple's GPUs. They allow 31 buffers, of which wgpu uses one.
const SHARED_BYTES_MAX: u32 = 32 << 10;
const BUFFERS_MAX: usize = 30;

/// CubeCL's log of the kernels that the other tests of this binary compile.
fn compilation_log() -> String {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("cubecl.toml"), "[compilation.logger]\nlevel = 'full'\nfile = 'log'\n").unwrap();
    let mut tests = Command::new(env::current_exe().unwrap());
    let output = tests.current_dir(&folder).env("CUDA_VISIBLE_DEVICES", "-1").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    fs::read_to_string(folder.path().join("log")).unwrap()
}

fn declared_kernels() -> BTreeSet<String> {
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/device")).unwrap();
    let text: String = files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let name = |rest: &str| Some(rest.split_once("fn ")?.1.split_once('(')?.0.to_owned());
    let declared = text.split("#[cube(launch").skip(1).map(|rest| name(rest).unwrap());
    let only_on_cuda = ["run_mma", "run_split", "wide_mma"];
    declared.filter(|name| !only_on_cuda.contains(&name.as_str())).chain(["count_submission".into()]).collect()
}

/// The kernel's name and its MSL.
fn translate(wgsl: &str) -> (String, String) {
    let module = naga::front::wgsl::parse_str(wgsl).unwrap();
    let name = &module.entry_points[0].name;
    let info = Validator::new(ValidationFlags::all(), msl::supported_capabilities()).validate(&module).expect(name);
    let mut layouts = Layouter::default();
    layouts.update(module.to_ctx()).unwrap();
    let variables = module.global_variables.iter().map(|(_, variable)| variable);
    let (buffers, shared): (Vec<_>, Vec<_>) = variables.partition(|variable| variable.binding.is_some());
    let bytes: u32 = shared.iter().map(|variable| layouts[variable.ty].size.next_multiple_of(16)).sum();
    assert!(
        buffers.len() <= BUFFERS_MAX && bytes <= SHARED_BYTES_MAX,
        "{name}: {} buffers, {bytes} bytes",
        buffers.len()
    );
    // MSL 2.3 came with macOS 11, the first release for ARM.
    let options = msl::Options { lang_version: (2, 3), ..Default::default() };
    let (source, translated) = msl::write_string(&module, &info, &options, &Default::default()).expect(name);
    translated.entry_point_names[0].as_ref().expect(name);
    (name.clone(), source)
}

#[test]
#[ignore = "runs all other tests of this binary again"]
fn every_kernel_translates_to_msl() {
    let Some(_) = crate::device::vulkan_device() else { return };
    let log = compilation_log();
    let kernels = Vec::from_iter(log.split("```wgsl").skip(1).map(|rest| translate(rest.split_once("```").unwrap().0)));
    assert_eq!(BTreeSet::from_iter(kernels.iter().map(|(name, _)| name.clone())), declared_kernels());
    for (name, source) in &kernels {
        // naga names the operands of a dot product after their expressions, so it can declare a name twice.
        let mut seen = HashSet::new();
        let mut operands = source.lines().filter(|line| line.trim_start().starts_with("packed_char4 "));
        assert!(operands.all(|line| seen.insert(line)), "{name} declares a variable twice");
    }
    for (kernel, wanted) in [("packed", "packed_char4"), ("delta_rule", "simd_shuffle_xor")] {
        assert!(kernels.iter().any(|(name, source)| name == kernel && source.contains(wanted)), "no {wanted}");
    }
}
