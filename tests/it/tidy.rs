//! Checks rules on the sources of the whole workspace: the layering of crates and modules, the absence of unfinished
//! code, and module documentation.
//!
//! The tests build nothing and only read files, so they are fast.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use toml::Table;

const LEAVES: [&str; 3] = ["gossip", "model", "store"];
pub(crate) const CRATES: [&str; 6] = ["gossip", "model", "store", "node", "testnet", "tests"];
/// The nested crates, each with its allowed dependencies.
const INNER: [(&str, &[&str]); 20] = [
    (OS, &[]),
    ("model/weights", &[]),
    ("model/kernels", &["weights"]),
    ("model/common", &["kernels", "weights"]),
    ("model/gpu", &["kernels", "weights"]),
    ("model/adapters", &["weights"]),
    ("model/burn", &["adapters", "gpu", "kernels", "weights"]),
    ("model/autodiff/cpu", &["kernels", "weights"]),
    ("model/autodiff", &["adapters", "autodiff-cpu", "burn", "gpu", "kernels", "weights"]),
    ("model/train", &["adapters", "autodiff", "model", "weights"]),
    ("model/image", &[]),
    ("model/encoder", &["image", "kernels", "weights"]),
    ("model", &["adapters", "burn", "common", "encoder", "gpu", "image", "kernels", "weights"]),
    ("store/cloud", &[]),
    ("node/api", &["base", "common", "image", "kernels", "model", "store", "weights"]),
    ("node/base", &["model", "store"]),
    ("node/calls", &["base", "common", "gossip", "kernels", "model", "placement", "store", "transfer", "weights"]),
    ("node/pipeline", &["common", "store"]),
    ("node/placement", &["common", "kernels", "store", "weights"]),
    ("node/transfer", &["base", "gossip", "kernels", "model", "store", "weights"]),
];
/// The crate without code that gives every dependency one set of features.
const UNIFY: &str = ".cargo/unify";
/// The operating-system layer, which is below every other crate.
const OS: &str = "node/os";

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// The path relative to the workspace root, with forward slashes.
pub(crate) fn relative(path: &Path) -> String {
    path.strip_prefix(root()).unwrap().to_string_lossy().replace('\\', "/")
}

/// Rust files of a crate, with their text.
pub(crate) fn sources(name: &str) -> Vec<(PathBuf, String)> {
    let mut folders = vec![root().join(name)];
    let mut sources = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                sources.push((path, text));
            }
        }
    }
    assert!(!sources.is_empty(), "{name} has no sources");
    sources
}

/// The `coel-*` crates that a crate depends on in any way, including for builds and tests, except for [`OS`].
fn dependencies(name: &str) -> Vec<String> {
    fn collect(table: &Table, found: &mut Vec<String>) {
        for (key, value) in table {
            let Some(inner) = value.as_table() else { continue };
            if key.ends_with("dependencies") {
                found.extend(inner.keys().filter_map(|name| name.strip_prefix("coel-")).map(str::to_owned));
            } else {
                collect(inner, found);
            }
        }
    }
    let manifest = std::fs::read_to_string(root().join(name).join("Cargo.toml")).unwrap();
    let mut found = Vec::new();
    collect(&manifest.parse().unwrap(), &mut found);
    found.sort();
    found.dedup();
    found.retain(|name| name != "os");
    assert_eq!(found.iter().position(|name| name == "unify").map(|index| found.remove(index)), Some("unify".into()));
    found
}

#[test]
fn leaves_never_import_one_another() {
    for leaf in LEAVES {
        if leaf != "model" {
            assert_eq!(dependencies(leaf), Vec::<String>::new(), "{leaf}");
        }
        for (path, text) in sources(leaf) {
            for other in CRATES.into_iter().filter(|&other| other != leaf) {
                assert!(!text.contains(&format!("coel_{other}")), "{} names coel_{other}", path.display());
            }
        }
    }
}

#[test]
fn inner_crates_have_exactly_their_listed_dependencies() {
    for (name, below) in INNER {
        assert_eq!(dependencies(name), below, "{name}");
    }
}

#[test]
fn top_level_crates_depend_only_on_lower_ones() {
    let below = "adapters api autodiff base calls cloud commit common encoder gossip gpu image kernels model pipeline \
                 placement store train transfer weights";
    assert_eq!(dependencies("node").join(" "), below);
    let testnet = dependencies("testnet");
    assert!(testnet.contains(&"node".to_owned()) && !testnet.contains(&"tests".to_owned()), "{testnet:?}");
    for name in CRATES {
        assert!(!dependencies(name).contains(&"tests".to_owned()), "{name} imports the tests");
        let upward = name != "tests" && name != "testnet" && dependencies(name).contains(&"testnet".to_owned());
        assert!(!upward, "{name} imports the testnet");
    }
}

/// A crate's top-level modules, each with the others that it imports through `crate::` outside its tests.
fn imports(name: &str) -> BTreeMap<String, BTreeSet<String>> {
    let root = root().join(name).join("src");
    let mut imports = BTreeMap::<String, BTreeSet<String>>::new();
    for (path, text) in sources(name) {
        let Ok(inner) = path.strip_prefix(&root) else { continue };
        let module =
            inner.components().next().unwrap().as_os_str().to_str().unwrap().trim_end_matches(".rs").to_owned();
        let is_test = inner.components().any(|part| part.as_os_str().to_string_lossy().contains("tests"));
        if is_test || ["lib", "main"].contains(&module.as_str()) {
            continue;
        }
        let named = imports.entry(module.clone()).or_default();
        for path in code(&text).split("crate::").skip(1) {
            named.extend(heads(path).into_iter().filter(|other| !other.is_empty() && *other != module));
        }
    }
    imports
}

/// A source file without its comments and its module of tests.
pub(crate) fn code(text: &str) -> String {
    let is_tests = |(at, mark): &(usize, &str)| {
        let item = text[at + mark.len()..].lines().next().unwrap_or_default();
        item.contains("mod ") && item.ends_with('{')
    };
    let marks = ["\n#[cfg(test)]\n", "\n#[cfg(all(test, target_os = \"linux\"))]\n"];
    let starts = marks.into_iter().filter_map(|mark| text.match_indices(mark).find(is_tests));
    let end = starts.map(|(at, _)| at).min().unwrap_or(text.len());
    text[..end].lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

/// The first segments of the paths after a `crate::`: one, or several in braces.
fn heads(path: &str) -> Vec<String> {
    let word = |text: &str| text.trim().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap().to_owned();
    let Some(list) = path.strip_prefix('{') else { return vec![word(path)] };
    let (mut heads, mut depth, mut head) = (Vec::new(), 0, String::new());
    for c in list.chars() {
        match c {
            '}' if depth == 0 => break,
            ',' if depth == 0 => heads.push(word(&std::mem::take(&mut head))),
            _ => {
                depth += i32::from(c == '{') - i32::from(c == '}');
                head.push(c);
            }
        }
    }
    heads.push(word(&head));
    heads
}

/// Sorts modules into levels, so that each imports only lower ones. The error lists those in or above a cycle.
fn levels(mut modules: BTreeMap<String, BTreeSet<String>>) -> Result<Vec<Vec<String>>, Vec<String>> {
    let mut levels = Vec::new();
    while !modules.is_empty() {
        let lowest = modules.iter().filter(|(_, named)| named.iter().all(|other| !modules.contains_key(other)));
        let lowest: Vec<_> = lowest.map(|(module, _)| module.clone()).collect();
        if lowest.is_empty() {
            return Err(modules.into_keys().collect());
        }
        modules.retain(|module, _| !lowest.contains(module));
        levels.push(lowest);
    }
    Ok(levels)
}

#[test]
fn imports_are_read_from_code_and_sorted_into_levels() {
    assert_eq!(heads("a::{b, c}, d"), ["a"]);
    assert_eq!(heads("{a, b::{c, d}, e::f};"), ["a", "b", "e"]);
    assert_eq!(
        code("a\n#[cfg(test)]\nmod tests;\nb // c\n#[cfg(test)]\nmod tests {\nd"),
        "a\n#[cfg(test)]\nmod tests;\nb "
    );
    let sorted = |imports: &[(&str, &str)]| {
        let modules =
            imports.iter().map(|(module, named)| (module.to_string(), named.chars().map(String::from).collect()));
        levels(modules.collect()).map(|levels| levels.iter().map(|level| level.concat()).collect::<Vec<_>>().join(" "))
    };
    assert_eq!(sorted(&[("a", ""), ("b", "a"), ("c", "ax"), ("d", "ac")]).unwrap(), "a bc d");
    assert_eq!(sorted(&[("a", ""), ("b", "c"), ("c", "ab")]).unwrap_err(), ["b", "c"]);
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    for name in CRATES.into_iter().filter(|&name| name != "tests").chain(INNER.map(|(name, _)| name)) {
        let imports = imports(name);
        assert!(imports.len() > 1, "{name}: {imports:?}");
        levels(imports.clone()).unwrap_or_else(|cycle| panic!("{name} has a cycle among {cycle:?}: {imports:#?}"));
    }
}

#[test]
fn large_crates_have_few_modules_on_few_levels() {
    for name in ["node", "node/placement", "testnet"] {
        let levels = levels(imports(name)).unwrap();
        assert!(levels.concat().len() <= 16, "{name} has more than 16 top-level modules: {levels:?}");
        assert!((2..=7).contains(&levels.len()), "{name} has {} levels: {levels:?}", levels.len());
    }
}

#[test]
fn the_api_and_weight_transfer_do_not_import_the_replicated_state() {
    // `INNER` already keeps these crates from depending on the planner and the node, and the API on gossip. The log is
    // part of the store, so it is checked by name.
    let agreed = ["Log", "MeshState", "ModelSnapshot", "Command", "Update", "Placement", "Deployment", "Member"];
    for name in ["node/api", "node/transfer", "node/base"] {
        for (path, text) in sources(name) {
            for named in code(&text).split("coel_store::").skip(1).flat_map(heads) {
                assert!(!agreed.contains(&named.as_str()), "{} imports coel_store::{named}", path.display());
            }
        }
    }
}

#[test]
fn the_pure_crates_do_not_depend_on_the_gpu_stack() {
    for name in ["node/placement", "node/pipeline"] {
        let mut open = dependencies(name);
        while let Some(below) = open.pop() {
            assert!(!["model", "gpu", "burn"].contains(&below.as_str()), "{name} depends on coel-{below}");
            let mut folders = CRATES.into_iter().chain(INNER.map(|(name, _)| name));
            open.extend(dependencies(folders.find(|folder| folder.rsplit('/').next() == Some(&below)).unwrap()));
        }
    }
}

/// Code that may call the OS directly: the OS layer, the loading of GPU drivers, and the testnet's tools for Linux.
const NATIVE: [&str; 13] = [
    "node/os/",
    "model/gpu/src/absent.rs",
    "model/gpu/src/cuda/",
    "model/gpu/src/hardware.rs",
    "model/gpu/src/lib.rs",
    "model/gpu/src/vulkan",
    "testnet/src/bench/",
    "testnet/src/faults/power_cut.rs",
    "testnet/src/network/",
    "testnet/src/system/linux.rs",
    "testnet/src/system/namespaces.rs",
    "testnet/src/system/priority.rs",
    "testnet/src/system/slowdown.rs",
];

/// The first OS-specific name or call in a line.
fn os_call(line: &str) -> Option<&'static str> {
    let crates = ["libc::", "rustix::", "windows_sys::", "memmap2::", "sysinfo::"];
    let modules =
        ["std::os::", " os::", "{os::", "::unix::", "net::windows", "signal::windows", "UnixStream", "UnixListener"];
    // These compile on every system, but are not portable.
    let calls = ["\"/proc", "\"/sys/", "sync_all", ".sync_data(", "fs::rename", ".canonicalize(", "fs::canonicalize"];
    crates.into_iter().chain(modules).chain(calls).find(|mark| line.contains(mark))
}

#[test]
fn only_the_os_layer_calls_the_operating_system() {
    assert!(os_call("use std::{fs, os::fd::AsFd};").is_some() && os_call("use coel_os::file;").is_none());
    let mut found = Vec::new();
    for (path, text) in CRATES.into_iter().flat_map(sources) {
        let name = relative(&path);
        if !name.contains("tests") && !NATIVE.iter().any(|native| name.starts_with(native)) {
            let call = |(number, line): (u32, &str)| Some(format!("{name}:{number}: {}", os_call(line)?));
            found.extend((1..).zip(code(&text).lines()).filter_map(call));
        }
    }
    assert!(found.is_empty(), "use coel_os instead: {found:#?}");
}

#[test]
fn sampling_does_not_use_the_math_library_of_the_platform() {
    let is_sampling = |name: String| name.contains("sampling") && !name.contains("tests");
    for (path, text) in sources("model/src/text").into_iter().filter(|(path, _)| is_sampling(relative(path))) {
        let calls = [".exp(", ".exp2(", ".exp_m1(", ".ln(", ".ln_1p(", ".log(", ".log2(", ".powf(", ".powi("];
        assert_eq!(calls.iter().find(|call| code(&text).contains(**call)), None, "{}: use libm", path.display());
    }
}

#[test]
fn no_item_is_hidden_deprecated_or_exported_by_a_second_crate() {
    let marks = ["#[doc(hidden)]", "#[deprecated", "#[non_exhaustive]", "modcompat;", "modinternal", "pubusecoel_"];
    for (name, code) in core_code(&CRATES) {
        assert_eq!(marks.iter().find(|mark| code.contains(**mark)), None, "{name}");
    }
}

/// The name and the code of each file of these crates that is not a test.
fn core_code(crates: &[&str]) -> Vec<(String, String)> {
    let all = crates.iter().flat_map(|name| sources(name)).map(|(path, text)| (relative(&path), code(&text)));
    // Without white space, a call that spans several lines is found too.
    let joined = all.map(|(name, code)| (name, code.split_whitespace().collect::<String>()));
    joined.filter(|(name, _)| !name.contains("tests")).collect()
}

#[test]
fn a_mutex_is_locked_in_one_way() {
    for (name, code) in core_code(&CRATES) {
        let is_spelled_out = code.contains(".lock().unwrap_or_else(") || code.contains(".lock().unwrap()");
        assert_eq!(is_spelled_out, name == "node/os/src/sync.rs", "{name}: use coel_os::sync::lock");
    }
}

#[test]
fn code_for_one_model_does_not_read_the_default_model() {
    let folders = ["node/src/deployment/", "node/src/training/", "node/calls/", "node/placement/"];
    // These decide among all models, or own a file of the time before there were several.
    let exceptions =
        ["node/src/deployment/models/", "node/placement/src/models/", "node/src/deployment/hosting/predictor"];
    let reads = ["state.default", "mesh().default", "snapshot().default", "whole.default", ".default_record("];
    for (name, code) in core_code(&["node"]) {
        let is_in = |folders: &[&str]| folders.iter().any(|folder| name.starts_with(folder));
        if is_in(&folders) && !is_in(&exceptions) {
            assert_eq!(reads.iter().find(|read| code.contains(**read)), None, "{name}: read the view's own model");
        }
    }
}

#[test]
fn workspace_members_match_the_listed_crates() {
    let manifest: Table = std::fs::read_to_string(root().join("Cargo.toml")).unwrap().parse().unwrap();
    let members = manifest["workspace"]["members"].as_array().unwrap();
    let members: BTreeSet<_> = members.iter().filter_map(|member| member.as_str()).collect();
    let inner = INNER.map(|(name, _)| name);
    assert_eq!(
        members,
        CRATES.into_iter().chain(inner).chain([UNIFY, "node/commit", "testnet/bundled", "tests/fuzz"]).collect()
    );
    assert!(!manifest.contains_key("package"), "the root is virtual");
}

#[test]
fn the_dist_profile_fully_optimizes_every_package() {
    let manifest: Table = std::fs::read_to_string(root().join("Cargo.toml")).unwrap().parse().unwrap();
    let (release, dist) = (&manifest["profile"]["release"], &manifest["profile"]["dist"]);
    for (package, inherited) in release["package"].as_table().unwrap() {
        let settings = [dist["package"].get(package), Some(inherited), Some(dist)];
        let level = settings.into_iter().flatten().find_map(|settings| settings.get("opt-level"));
        assert_eq!(level, Some(&3.into()), "add {package} to [profile.dist.package]");
    }
}

#[test]
fn no_unfinished_code_markers_remain() {
    // This file is skipped below, because it lists the markers.
    let marks = ["todo!", "unimplemented!", "FIXME", "TODO", "XXX"].map(|mark| (mark, mark.ends_with('!')));
    for name in CRATES {
        for (path, text) in sources(name).into_iter().filter(|(path, _)| !path.ends_with("it/tidy.rs")) {
            for (number, line) in (1..).zip(text.lines()) {
                let found = marks.iter().find(|(mark, is_macro)| {
                    if *is_macro {
                        line.contains(&format!("{mark}("))
                    } else {
                        line.split(|c: char| !c.is_alphanumeric()).any(|word| word == *mark)
                    }
                });
                assert!(found.is_none(), "{}:{number}: {line}", path.display());
            }
        }
    }
}

#[test]
fn every_module_has_a_doc_comment() {
    for name in CRATES {
        for (path, text) in sources(name) {
            // The module's own doc comment covers a test file beside it.
            let is_tests =
                path.file_stem().is_some_and(|stem| stem == "tests" || stem.to_string_lossy().ends_with("_tests"));
            let below_tests = path.parent().is_some_and(|parent| parent.ends_with("tests") && name != "tests");
            assert!(text.starts_with("//!") || is_tests || below_tests, "{} does not open with //!", path.display());
        }
    }
}

/// The level of each module of `node`, from the table in its `lib.rs`.
fn node_levels() -> BTreeMap<String, u32> {
    let text = std::fs::read_to_string(root().join("node/src/lib.rs")).unwrap();
    let row = |line: &str| {
        let mut cells = line.strip_prefix("//! |")?.split('|').map(str::trim);
        let level = cells.next()?.parse().ok()?;
        Some((cells.next()?.trim_matches(['[', ']', '`']).to_owned(), level))
    };
    text.lines().filter_map(row).collect()
}

#[test]
fn the_modules_of_a_node_import_only_lower_levels() {
    let levels = node_levels();
    let level = |module: &str| levels.get(module);
    for (module, named) in imports("node") {
        let own = level(&module).unwrap_or_else(|| panic!("{module} is not in the table of node/src/lib.rs"));
        for other in &named {
            let theirs = level(other).unwrap_or_else(|| panic!("{module} imports the re-export crate::{other}"));
            assert!(theirs < own, "{module} imports {other}, which is not below it");
        }
    }
}

/// The modules of `model/src/serve` by layer. Each imports only those before it.
const SERVE: [(&str, &str); 6] = [
    (
        "types",
        "ledger routed slots block_on prompt_watch ids device_name setup options lineage expert_source error results verify images requests unreadable",
    ),
    ("pools", "retention disk pages state_pool pools saved_rows"),
    ("admission", "admission"),
    ("scheduler", "scheduler load"),
    (
        "worker",
        "busy recent pace watchdog tasks state jobs drivers self_check device scratch batch executor tier remote_calls batches yielding worker",
    ),
    ("engine", "route_log session stage engine"),
];

#[test]
fn the_modules_of_the_engine_import_only_earlier_ones() {
    let order = SERVE.iter().flat_map(|(layer, modules)| modules.split(' ').map(move |module| (module, layer)));
    let order: Vec<_> = order.collect();
    let rank = |name: &str| {
        order.iter().position(|(module, _)| *module == name).unwrap_or_else(|| panic!("serve::{name} is in no layer"))
    };
    for (path, text) in sources("model/src/serve") {
        let inner = path.strip_prefix(root().join("model/src/serve")).unwrap().with_extension("");
        let parts: Vec<_> = inner.iter().map(|part| part.to_str().unwrap()).filter(|part| *part != "mod").collect();
        if parts.is_empty() || parts.iter().any(|part| part.contains("tests")) {
            continue;
        }
        let (code, own) = (code(&text), rank(parts[0]));
        for prefix in ["serve::".to_owned(), "super::".repeat(parts.len())] {
            for other in code.split(&prefix).skip(1).flat_map(heads).filter(|other| !other.is_empty()) {
                assert!(rank(&other) <= own, "{:?} imports {:?}, which is above it", order[own], order[rank(&other)]);
            }
        }
    }
}

/// The features of every dependency of the selected packages on this platform, along these edges, as `cargo tree`
/// resolves them.
fn features(selection: &[&str], edges: &str) -> BTreeMap<String, BTreeSet<String>> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let tree = std::process::Command::new(cargo)
        .args(["tree", "--locked", "--offline", "--prefix", "none", "--edges", edges])
        .args(["--format", "{p}|{f}"])
        .args(selection)
        .current_dir(root())
        .output()
        .unwrap();
    assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    let mut features = BTreeMap::<String, BTreeSet<String>>::new();
    for line in String::from_utf8(tree.stdout).unwrap().lines() {
        let Some((package, of)) = line.rsplit_once('|') else { continue };
        let package = package.split(" (").next().unwrap().to_owned();
        features.entry(package).or_default().insert(of.trim_end_matches(" (*)").to_owned());
    }
    features
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_dependency_has_the_same_features_whichever_packages_are_built() {
    // Check the target's dependencies first, and then everything that is built, including build scripts and proc
    // macros.
    for edges in ["normal,dev,no-proc-macro", "normal,build,dev"] {
        let whole = features(&["--workspace"], edges);
        assert!(whole.len() > 100, "{whole:?}");
        for name in CRATES.into_iter().chain(INNER.map(|(name, _)| name)) {
            let package = format!("coel-{}", name.split_once('/').map_or(name, |(_, inner)| inner).replace('/', "-"));
            for (dependency, of) in features(&["--package", &package], edges) {
                let with = &whole[&dependency];
                let what = format!("{package} alone builds {dependency} with {of:?}, the workspace with {with:?}");
                assert!(of.is_subset(with), "{what}: list it in {UNIFY}/Cargo.toml");
            }
        }
    }
}
