//! Tests the disk tier on running engines. Every reply is compared, bit for bit, with an uncached run.

use std::{fs, path::PathBuf};

use coel_adapters::{Adapter, Lora, Target};
use rand::seq::IndexedRandom;

use super::*;
use crate::{
    nn::adapter::LoadedAdapter,
    serve::{disk::PromptCache, seeds, session::SessionOptions, verify::Verify},
};

/// One family for each kind of cache.
const KINDS: [&str; 10] = [
    "qwen3-moe",
    "deepseek-v3",
    "gpt-oss",
    "gemma4",
    "qwen3_5-moe",
    "deepseek-v4",
    "nemotron-h",
    "glm-moe-dsa",
    "glm5-next",
    "qwen4-exp",
];
const CONTEXT: usize = 128;

fn fixtures(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(name)
}

fn text(count: usize, salt: u32) -> Vec<u32> {
    families::prompt(count, salt)
}

fn start_engine(model: &Checkpoint, layers: std::ops::Range<usize>) -> Engine {
    let settings = EngineSettings {
        layers: Some(layers),
        kv_tokens: CONTEXT,
        page_tokens: 4,
        threads: 1,
        ..EngineSettings::default()
    };
    let engine = Engine::launch(Device::Cpu, model.spec().clone(), settings).unwrap();
    block_on(engine.load_checkpoint(model)).unwrap();
    engine
}

/// Engines whose pools hold one context, and their store.
struct Host {
    name: String,
    model: Checkpoint,
    uncached: Engine,
    engines: Vec<Engine>,
    cache: PromptCache,
    dir: tempfile::TempDir,
}

impl Host {
    fn of(family: &str, splits: &[usize]) -> Self {
        Self::new(&fixtures("families").join(family), splits)
    }

    fn new(path: &Path, splits: &[usize]) -> Self {
        let (model, dir) = (Checkpoint::open(path).unwrap(), tempfile::tempdir().unwrap());
        let whole = start_engine(&model, 0..model.spec().layers().len());
        let uncached = whole.with_sessions(SessionOptions::default().uncached());
        let name = format!("{} split at {splits:?}", path.display());
        let mut host = Self { name, model, uncached, engines: Vec::new(), cache: PromptCache::default(), dir };
        host.crash(splits);
        host
    }

    /// Replaces the engines and reopens the store, without a flush.
    fn crash(&mut self, splits: &[usize]) {
        self.engines.iter().for_each(|engine| block_on(engine.shut_down()));
        self.cache = PromptCache::open(self.dir.path(), 1 << 30, Box::new(|| u64::MAX));
        let bounds = [&[0], splits, &[self.uncached.layers().end]].concat();
        self.engines = bounds.windows(2).map(|pair| start_engine(&self.model, pair[0]..pair[1])).collect();
        self.engines.iter().for_each(|engine| block_on(engine.set_prompt_cache(self.cache.model([0; 32]))).unwrap());
    }

    fn flush(&self) {
        self.engines.iter().for_each(|engine| block_on(engine.flush_prompt_cache()));
    }

    fn restart(&mut self, splits: &[usize]) {
        self.flush();
        self.crash(splits);
    }

    /// Checks the logits of `prompt`, and returns the most rows that an engine computed for it.
    #[track_caller]
    fn ask(&self, prompt: &[u32]) -> u64 {
        let logits = |engines: &[Engine]| match engines {
            [whole] => block_on(whole.open_session(CONTEXT).unwrap().advance(prompt, Want::Last)).unwrap().logits,
            _ => {
                block_on(Route::open(engines, CONTEXT, prompt.len() as u64).advance(0, prompt, Want::Last, async || {}))
            }
        };
        let bits = |engines: &[Engine]| Vec::from_iter(logits(engines).into_iter().map(f32::to_bits));
        let rows = || Vec::from_iter(self.engines.iter().map(|engine| engine.activity().rows));
        let before = rows();
        assert!(bits(&self.engines) == bits(std::slice::from_ref(&self.uncached)), "{}: {prompt:?}", self.name);
        rows().into_iter().zip(before).map(|(after, before)| after - before).max().unwrap()
    }

    fn files(&self) -> Vec<PathBuf> {
        let files = fs::read_dir(self.dir.path().join("00".repeat(32))).into_iter().flatten().flatten();
        let mut files = Vec::from_iter(files.map(|it| it.path()).filter(|it| it.extension() == Some("kv".as_ref())));
        files.sort();
        files
    }
}

fn hosts() -> impl Iterator<Item = (Host, &'static [usize])> {
    KINDS.into_iter().flat_map(|family| [&[][..], &[1]].map(|splits| (Host::of(family, splits), splits)))
}

#[test]
fn every_family_resumes_after_a_restart() {
    let families = fs::read_dir(fixtures("families")).unwrap().map(|it| it.unwrap().path());
    for path in families.filter(|path| path.is_dir()) {
        let mut host = Host::new(&path, &[]);
        assert_eq!(host.ask(&text(88, 1)), 88);
        host.restart(&[]);
        assert_eq!(host.ask(&text(95, 1)), 7, "{}", host.name);
        // A template renders the end of the previous prompt differently.
        host.restart(&[]);
        let rows = host.ask(&[text(73, 1), text(9, 2)].concat());
        assert_eq!(rows, 10, "{}", host.name);
    }
}

#[test]
fn a_chat_resumes_after_an_eviction_a_resize_and_a_restart() {
    for (mut host, splits) in hosts() {
        host.ask(&text(88, 1));
        host.ask(&text(CONTEXT, 2));
        let evicted = host.ask(&text(96, 1));
        host.engines.iter().for_each(|engine| block_on(engine.resize_kv(2 * CONTEXT)).unwrap());
        let resized = host.ask(&text(104, 1));
        host.restart(splits);
        assert_eq!([evicted, resized, host.ask(&text(112, 1))], [8; 3], "{}", host.name);
    }
}

#[test]
fn a_running_chat_is_stored_again_after_its_files_are_deleted() {
    for family in ["qwen3-moe", "gpt-oss", "qwen3_5-moe"] {
        for deletes_folder in [true, false] {
            let mut host = Host::of(family, &[]);
            host.ask(&text(88, 1));
            host.flush();
            if deletes_folder {
                fs::remove_dir_all(host.dir.path()).unwrap();
            } else {
                host.files().iter().step_by(2).for_each(|file| fs::remove_file(file).unwrap());
            }
            host.ask(&text(96, 1));
            host.restart(&[]);
            assert_eq!(host.ask(&text(104, 1)), 8, "{family}, {deletes_folder}");
        }
    }
}

#[test]
fn a_new_chat_restores_a_shared_system_prompt() {
    for (mut host, splits) in hosts() {
        let rows = [2, 3].map(|salt| {
            host.restart(splits);
            for engine in &mut host.engines {
                block_on(engine.resize_kv(8 * CONTEXT)).unwrap();
                *engine = engine.with_sessions(SessionOptions::default().with_turns((73, 73..120)));
            }
            host.ask(&[text(73, 1), text(50, salt)].concat())
        });
        assert_eq!(rows, [123, 123 - 72], "{}", host.name);
    }
}

#[test]
fn an_open_session_is_restored_without_its_rejected_drafts() {
    for family in KINDS {
        let (mut host, tokens) = (Host::of(family, &[]), text(100, 1));
        // A pool with spare slots for snapshots.
        let resize = || block_on(host.engines[0].resize_kv(8 * CONTEXT)).unwrap();
        resize();
        let mut session = host.engines[0].open_session(CONTEXT).unwrap();
        block_on(session.advance(&tokens[..80], Want::Last)).unwrap();
        for at in (80..96).step_by(2) {
            if at == 88 {
                resize();
            }
            block_on(session.verify(at, &[tokens[at], tokens[at + 1], 7, 8], Verify::new(at + 1, 4, None))).unwrap();
        }
        assert_eq!(host.engines[0].activity().rows, 80 + 8 * 4 + 4, "{family}: the resize costs the open page");
        host.restart(&[]);
        assert_eq!(host.ask(&tokens), 8, "{family}");
    }
}

#[test]
fn a_chat_resumes_after_the_stage_boundary_moves() {
    for family in KINDS {
        let mut host = Host::of(family, &[]);
        host.ask(&text(88, 1));
        host.restart(&[1]);
        assert_eq!(host.ask(&text(96, 1)), 8, "{family}");
        host.restart(&[]);
        assert_eq!(host.ask(&text(104, 1)), 8, "{family}");
        // A second stage without a disk cache needs the first stage's output rows, which were never stored. The first
        // request recomputes and stores them, and the second restores them.
        for (length, expected) in [(112, 112), (116, 4)] {
            host.restart(&[1]);
            host.engines[1] = start_engine(&host.model, host.engines[1].layers());
            host.ask(&text(length, 1));
            assert_eq!(host.engines[0].activity().rows, expected, "{family}");
        }
    }
}

#[test]
fn an_adapter_has_its_own_entries() {
    let mut host = Host::of("qwen3-moe", &[1]);
    host.ask(&text(88, 1));
    let (spec, target) = (host.model.spec().clone(), Target::ATTENTION[0]);
    let (mut adapter, [outputs, inputs]) = (Adapter::new(&spec), target.shape(&spec, 0).unwrap());
    let lora = Lora::new(1, 2.0, vec![0.1; inputs], vec![0.1; outputs]).unwrap();
    adapter.layers.entry(0).or_default().insert(target, lora);
    let adapter = Arc::new(LoadedAdapter::new(&spec, &adapter, [1; 32]).unwrap());
    let rows = [96, 104].map(|length| {
        host.restart(&[1]);
        for engine in host.engines.iter_mut().chain([&mut host.uncached]) {
            *engine = engine.with_sessions(engine.session_options().clone().with_adapter(Some(adapter.clone())));
        }
        host.ask(&text(length, 1))
    });
    assert_eq!(rows, [96, 8]);
}

#[test]
fn an_owner_finds_only_its_own_pages_in_memory_and_on_disk() {
    for splits in [&[][..], &[1]] {
        let mut host = Host::of("qwen3-moe", splits);
        let ask = |host: &mut Host, owner: Option<u8>, length| {
            for engine in &mut host.engines {
                *engine = engine.with_sessions(SessionOptions::default().owned_by(owner.map(|byte| [byte; 32])));
            }
            host.flush();
            host.ask(&text(length, 1))
        };
        let in_memory = [(Some(1), 88), (Some(1), 96), (None, 96), (Some(2), 96)];
        assert_eq!(in_memory.map(|(owner, length)| ask(&mut host, owner, length)), [88, 8, 96, 96]);
        let on_disk = [Some(1), None, Some(3)].map(|owner| {
            host.restart(splits);
            ask(&mut host, owner, 104)
        });
        assert_eq!(on_disk, [8, 8, 104]);
    }
}

#[test]
fn drafts_of_the_mtp_layer_are_the_same_after_a_restart() {
    let mut host = Host::new(&fixtures("mtp/qwen3_5-moe"), &[]);
    let [(cold, expected), (restored, drafts)] = [(); 2].map(|()| {
        host.restart(&[]);
        block_on(host.engines[0].set_mtp(host.model.mtp_tensors().cloned())).unwrap();
        let mut session = host.engines[0].open_session(CONTEXT).unwrap();
        let cached = block_on(session.advance(&text(95, 1), Want::Last)).unwrap().cached_tokens;
        (cached, block_on(session.propose(95, 9, 4)))
    });
    assert!(cold == 0 && restored >= 76 && !expected.is_empty(), "{restored} tokens were restored");
    assert_eq!(drafts, expected);
}

#[test]
fn an_opted_out_request_writes_nothing() {
    let host = Host::of("qwen3_5-moe", &[]);
    let mut private = host.engines[0].open_session_with(CONTEXT, SessionOptions::default().memory_only()).unwrap();
    block_on(private.advance(&text(88, 2), Want::Last)).unwrap();
    drop(private);
    host.flush();
    assert_eq!(host.files().len(), 0);
}

#[test]
fn a_repeated_prompt_rewrites_no_file() {
    let host = Host::of("qwen3_5-moe", &[]);
    let [first, second] = [(); 2].map(|()| {
        host.ask(&text(88, 1));
        host.flush();
        Vec::from_iter(host.files().into_iter().map(|path| fs::read(path).unwrap()))
    });
    assert!(!first.is_empty() && first == second, "a rewritten file would have a new nonce");
}

#[test]
fn a_clear_empties_memory_and_drops_pending_writes() {
    let host = Host::of("qwen3_5-moe", &[]);
    host.ask(&text(88, 1));
    let mut running = host.engines[0].open_session(CONTEXT).unwrap();
    block_on(running.advance(&text(96, 1), Want::Last)).unwrap();
    host.cache.clear(None).unwrap();
    drop(running);
    host.flush();
    assert_eq!(host.files().len(), 0);
    assert_eq!(host.ask(&text(100, 1)), 100, "memory is cleared too");
}

/// Flips a bit of a file, truncates it, replaces it with another or deletes it.
fn damage(files: &[PathBuf], rng: &mut ChaCha8Rng) -> Option<()> {
    let (kind, [first, second, at]) = (rng.random_range(0..5), rng.random::<[u32; 3]>().map(|it| it as usize));
    let path = &files[first.checked_rem(files.len())?];
    let mut bytes = fs::read(path).ok()?;
    let at = at.checked_rem(bytes.len())?;
    match kind {
        0 | 1 => bytes[at] ^= 1,
        2 => bytes.truncate(at),
        3 => bytes = fs::read(&files[second % files.len()]).ok()?,
        _ => return fs::remove_file(path).ok(),
    }
    fs::write(path, bytes).ok()
}

/// `COEL_CACHE_REQUESTS` sets the number of requests.
#[test]
fn crashes_and_damaged_files_change_no_reply() {
    let requests = std::env::var("COEL_CACHE_REQUESTS").map_or(200, |count| count.parse::<usize>().unwrap());
    let (mut rng, mut restored) = (ChaCha8Rng::seed_from_u64(seeds(1).start), 0);
    for (mut host, splits) in hosts() {
        let mut chats = [1, 2, 3].map(|salt| [text(20, 0), text(30, salt)].concat());
        for _ in 0..requests.div_ceil(4 * KINDS.len()) {
            for chat in &mut chats {
                if chat.len() > CONTEXT - 20 || rng.random_bool(0.2) {
                    chat.truncate(rng.random_range(20..=chat.len().min(CONTEXT - 20)));
                }
                chat.extend(text(rng.random_range(1..20), rng.random_range(0..1000)));
            }
            let fault = rng.random_range(0..5);
            match fault {
                0 | 1 => host.crash(splits),
                2 => host.restart(splits),
                3 => block_on(host.engines.choose(&mut rng).unwrap().resize_kv(2 * CONTEXT)).unwrap(),
                _ => {}
            }
            for _ in 0..rng.random_range(0..3) {
                damage(&host.files(), &mut rng);
            }
            thread::scope(|scope| {
                for chat in chats.sample(&mut rng, 2) {
                    scope.spawn(|| host.ask(chat));
                }
            });
            // A new engine's in-memory cache can supply only the 20 tokens that the prompts share, so a larger hit came
            // from disk.
            restored += usize::from(fault < 2 && host.engines[0].activity().cached_tokens > 40);
        }
    }
    println!("{requests} requests; a prefix was restored after {restored} crashes");
    assert!(restored > 0);
}
