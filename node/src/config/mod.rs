//! A node's configuration, validated once at startup and trusted afterwards.
//!
//! Later layers override earlier ones: defaults, remembered settings, `coel.toml` in the data folder, `COEL_*`, flags.

mod api_key;
pub(crate) mod devices;
pub(crate) mod flags;
mod folder;
mod invalid;
pub(crate) mod keys;
mod remembered;
mod secrets;
pub mod spelling;
mod startup;
pub(crate) mod stored_formats;
mod tls;
pub mod toml_file;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub(crate) use api_key::{KeyRecord, OWNER_KEY};
use clap::Args;
use clap::builder::{OsStr, Resettable};
use coel_api::http::{self, Auth, Cors};
use coel_base::system;
use coel_common::rounding::WireMode;
use coel_gossip::{Multiaddr, Policy};
use coel_model::nn::wire_costs::KlBudget;
use coel_model::serve::device_name::Device;
use coel_model::serve::options::EngineSettings;
use coel_model::serve::setup::ExecutorKind;
use coel_model::speculation::draft_model::DraftModel;
use coel_model::system::guest::Yields;
use coel_model::system::memory_bytes;
use coel_placement::budget::Limits;
use coel_placement::size::{Rate, Size};
use coel_store::Split;
use coel_weights::input::fault::without_path;
use coel_weights::input::{fault, text};
pub(crate) use devices::{check_vram, parse_devices};
pub(crate) use flags::Flags;
use invalid::InvalidSetting;
pub(crate) use remembered::Settings;
use serde::Deserialize;
pub(crate) use startup::{StartArgs, Startup};
pub(crate) use tls::TlsFiles;
use toml::de::DeTable;
use toml_file::Document;

/// Name of the configuration file in the data folder.
pub(crate) const FILE_NAME: &str = "coel.toml";
/// Share of the machine's memory that a node takes by default.
const MEMORY_SHARE: f64 = 0.75;
/// Default KV cache of a node in tokens: enough for a few chats, small beside the experts.
pub const KV_TOKENS: usize = 4096;
/// Default budget of the prompt cache on disk: a few chats of 32,000 tokens on a mid-sized model.
pub(crate) const CACHE_DISK_BYTES: u64 = 4 << 30;
/// Longest name of a node, in bytes. Admission refuses a longer one.
pub(crate) const NAME_BYTES_MAX: usize = 64;
/// Default port for peers, TCP and UDP.
const PEER_PORT: u16 = 4600;
/// Default port of the HTTP API.
const API_PORT: u16 = 4680;

/// Maximum size of the CPU kernels' thread pool.
const THREADS_MAX: usize = 256;

/// The `--data DIR` flag of every command that runs a node or talks to one.
#[derive(Debug, Clone, Args)]
pub(crate) struct DataArgs {
    /// Data folder of the node; required if neither XDG_DATA_HOME nor HOME is set.
    #[arg(id = "data", long, env = "COEL_DATA", value_name = "DIR")]
    #[arg(default_value = Resettable::from(folder::usual().map(|usual| OsStr::from(usual.as_os_str()))))]
    #[arg(required = folder::usual().is_none())]
    pub dir: PathBuf,
}

/// Deserializes a size, written as text with a unit or as a number of bytes.
pub fn size<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Size>, D::Error> {
    spelling::optional(deserializer, Size::parse_limit)
}

/// How the node computes beside other programs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Priority {
    /// Always yield to other programs. The machine stays responsive, but inference is much slower while it is busy.
    #[default]
    Low,
    /// Always share the CPU equally with other programs.
    Normal,
}

impl Priority {
    pub(crate) fn yields(self) -> Yields {
        match self {
            Self::Low => Yields::Always,
            Self::Normal => Yields::Never,
        }
    }
}

/// A validated configuration.
#[derive(Debug, Clone)]
pub(crate) struct NodeConfig {
    /// Data folder, absolute.
    pub data: PathBuf,
    /// Listen addresses for peers.
    pub listen: Vec<Multiaddr>,
    /// Additional addresses advertised to peers.
    pub announce: Vec<Multiaddr>,
    /// Address of the HTTP API.
    pub api: SocketAddr,
    /// Authentication, CORS and strictness of the HTTP API.
    pub http: http::Options,
    /// Whether the API refuses requests without a valid key, even from this machine.
    pub requires_key: bool,
    /// The certificate for HTTPS.
    pub tls: Option<TlsFiles>,
    /// Whether API clients may start downloads.
    pub api_pull: bool,
    /// Whether token ids are refused as input for embeddings.
    pub checks_token_ids: bool,
    /// Whether chats with tools keep the reasoning of earlier turns by default.
    pub keeps_reasoning: bool,
    /// Peers to dial.
    pub peers: Vec<Multiaddr>,
    /// Resource budgets and precision bounds.
    pub limits: Limits,
    /// Whether the node only stores weights for others.
    pub store_only: bool,
    /// The budget of the prompt cache on disk.
    pub cache_disk_bytes: u64,
    /// Whether a node without a disk budget pages a model that fits in no other way.
    pub auto_paging: bool,
    /// Bandwidth limit for sending weights.
    pub upload_limit: Option<Rate>,
    /// The compute device, or the first of a list of GPUs.
    pub device: Device,
    /// The settings that all of the node's engines share. Its other CPU work uses the same threads and priority.
    pub engine: EngineSettings,
    /// Routing bias towards local experts for each layer, in standard deviations of the router logits. The last value
    /// also applies to all later layers.
    pub gate_bias: Vec<f32>,
    /// Wire precision of activations sent between nodes.
    pub quality: WireMode,
    /// Name of the node.
    pub name: String,
    /// Whether to look for peers on the LAN.
    pub mdns: bool,
    /// Whether the sole member of a mesh stays off the network until it has an invite.
    pub is_closed_while_alone: bool,
    /// Whether the node stops with the commands that use it.
    pub is_temporary: bool,
    /// Whether the node relays traffic for members that cannot reach one another.
    pub relay: bool,
    /// The smallest change in load that is gossiped, on a scale of 1 to 255.
    pub load_threshold: u8,
    pub kv_tokens_is_default: bool,
    pub memory_is_default: bool,
    pub devices: Vec<Device>,
    pub sheds: bool,
    pub keeps_standby: bool,
    pub train_memory_bytes: Option<u64>,
    /// The `--split` given at this start, which replaces the mesh's setting.
    pub split: Option<Split>,
    pub kl_budget: Option<KlBudget>,
    /// `--gate-kl`, if it is on.
    pub gate_kl: Option<f64>,
    pub speculates: bool,
    pub shares_matmuls: bool,
    /// `--draft`, unless speculation is off or the node only stores weights.
    pub draft_source: Option<PathBuf>,
    /// The draft model, once the command has loaded it and subtracted its memory from `limits`.
    pub draft: Option<DraftModel>,
}

/// An invalid configuration. The message names the offending values.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    /// A configuration file cannot be read or is invalid.
    #[error("{}: {message}", .path.display())]
    File { path: PathBuf, message: String },
    /// A value is invalid, or conflicts with another.
    #[error("{0}")]
    Value(String),
    /// The data folder's path is a file, or is below one.
    #[error("--data {}: {} is a file; expected a folder, which need not exist yet", .data.display(), .file.display())]
    NoFolder { data: PathBuf, file: PathBuf },
    /// The API would listen on a non-loopback address without a key.
    #[error(transparent)]
    Bind(#[from] http::BindRefused),
    /// A CORS origin is invalid.
    #[error(transparent)]
    Cors(#[from] http::BadOrigin),
}

impl Flags {
    /// Reads the data folder's `coel.toml`.
    pub fn in_file(data: &Path) -> Result<Self, ConfigError> {
        Ok(File::read(&data.join(FILE_NAME))?.args)
    }

    pub fn devices(&self) -> Result<Vec<Device>, InvalidSetting> {
        Ok(parse_devices(self.device.as_deref().unwrap_or("auto"))?)
    }

    /// Whether the API refuses requests without a valid key.
    pub fn requires_key(&self) -> bool {
        self.require_key || self.api_key.as_deref().is_some_and(|key| !key.trim().is_empty())
    }

    /// Checks that the API may listen on `address`.
    fn check_api(&self, address: SocketAddr) -> Result<(), http::BindRefused> {
        if self.require_key { Ok(()) } else { http::check_bind(address, self.api_key.as_deref()) }
    }

    /// Fills in defaults and validates the result.
    pub fn check(self, data: PathBuf) -> Result<NodeConfig, InvalidSetting> {
        let args = self;
        let devices = args.devices()?;
        let api = args.api.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], API_PORT)));
        if args.api_key.as_deref().is_some_and(str::is_empty) {
            return Err(InvalidSetting::EmptyApiKey);
        }
        args.check_api(api)?;
        let requires_key = args.requires_key();
        let auth = Auth::new(args.api_key.as_deref(), &args.api_name).trusting_proxy(args.trust_proxy);
        let engine = args.engine();
        let speculates = args.speculate.unwrap_or(true);
        let config = NodeConfig {
            listen: if args.listen.is_empty() { default_listen(PEER_PORT) } else { args.listen },
            announce: args.announce,
            api,
            http: http::Options {
                auth: auth.with_owner_key(&OWNER_KEY),
                strict: args.strict_api,
                cors: Cors::new(&args.cors)?,
            },
            requires_key,
            tls: TlsFiles::of(args.tls_cert, args.tls_key)?,
            api_pull: args.api_pull,
            checks_token_ids: args.check_token_ids.unwrap_or(true),
            keeps_reasoning: args.keep_reasoning.unwrap_or(true),
            peers: args.peer,
            limits: Limits {
                // With only --vram, everything that the engine holds is on the GPU.
                memory_bytes: match (args.memory, args.vram) {
                    (Some(Size(memory)), Some(Size(vram))) => memory.saturating_add(vram),
                    (Some(Size(memory)), None) => memory,
                    (None, Some(Size(vram))) => default_memory().min(vram),
                    (None, None) => default_memory(),
                },
                vram_bytes: args.vram.map(|size| size.0),
                offload_bytes: args.memory.filter(|_| args.vram.is_some()).map(|size| size.0),
                disk_bytes: args.disk.map(|size| size.0),
                kv_tokens: args.kv_tokens.unwrap_or(KV_TOKENS),
                kv: args.kv.unwrap_or_default(),
                experts: args.precision.unwrap_or_default(),
                trunk: args.trunk.unwrap_or_default(),
            },
            store_only: args.store_only,
            auto_paging: args.auto_paging.unwrap_or(true),
            cache_disk_bytes: args.cache_disk.map_or(CACHE_DISK_BYTES, |size| size.0),
            upload_limit: args.upload_limit,
            device: devices[0],
            kv_tokens_is_default: args.kv_tokens.is_none(),
            memory_is_default: args.memory.is_none(),
            devices,
            sheds: args.shed.unwrap_or(true),
            keeps_standby: args.standby.unwrap_or(true),
            train_memory_bytes: args.train_memory.map(|size| size.0),
            split: args.split,
            kl_budget: None,
            gate_kl: args.gate_kl.map(|budget| f64::from(budget.nats())).filter(|nats| *nats > 0.0),
            speculates,
            shares_matmuls: args.share_matmuls.unwrap_or(true),
            draft_source: args.draft.filter(|_| speculates && !args.store_only),
            draft: None,
            engine,
            gate_bias: args.gate_bias,
            quality: args.quality.unwrap_or_default(),
            name: args.name.unwrap_or_else(system::host_name),
            mdns: args.mdns.unwrap_or(true),
            is_closed_while_alone: false,
            is_temporary: false,
            relay: args.relay.unwrap_or(true),
            load_threshold: args.load_threshold.unwrap_or(Policy::default().threshold),
            data,
        };
        config.validate()?;
        if args.threads.is_some_and(|threads| threads > THREADS_MAX) {
            return Err(InvalidSetting::Threads);
        }
        Ok(config)
    }
}

/// The contents of `coel.toml`. A missing file counts as empty.
struct File {
    args: Flags,
    /// The keys that it sets.
    keys: Vec<String>,
    document: Document,
}

impl File {
    fn read(path: &Path) -> Result<Self, ConfigError> {
        let fault = |message: String| ConfigError::File { path: path.to_owned(), message };
        let text = match text::read_at_most(path, toml_file::BYTES_MAX) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            // `ConfigError::File` adds the path.
            read => read.map_err(|error| fault(without_path(path, &error)))?,
        };
        let document = Document::parse(&text).map_err(|error| fault(error.to_string()))?;
        let table = DeTable::parse(document.text()).map_err(|error| fault(document.explain(&error).to_string()))?;
        let keys = table.get_ref().keys().map(|key| key.get_ref().to_string());
        // `wire` is an alias of `quality`, and is listed under that name.
        let keys: Vec<_> = keys.map(|key| if key == "wire" { "quality".into() } else { key }).collect();
        let has_both_names = keys.iter().filter(|key| *key == "quality").count() > 1;
        if has_both_names {
            return Err(fault(
                document.at_key("wire", "this is another name for quality; remove one of them").to_string(),
            ));
        }
        let mut args: Flags = document.read().map_err(|error| fault(error.to_string()))?;
        // Resolve `draft` relative to the file's folder if it exists there. Otherwise keep it, since it may be a Hub
        // name.
        let beside = args.draft.as_ref().map(|draft| path.with_file_name(draft)).filter(|draft| draft.exists());
        args.draft = beside.or(args.draft);
        for file in [&mut args.tls_cert, &mut args.tls_key].into_iter().flatten() {
            *file = path.with_file_name("").join(&*file);
        }
        Ok(Self { args, keys, document })
    }
}

impl NodeConfig {
    /// Whether `limits.kv_tokens` is the default, which the node may raise, rather than the user's choice.
    pub(crate) fn kv_tokens_is_default(&self) -> bool {
        self.kv_tokens_is_default
    }

    /// `--memory` or its default, without any `--vram`.
    pub(crate) fn host_memory_bytes(&self) -> u64 {
        if self.store_only {
            return 0;
        }
        match self.limits.vram_bytes {
            Some(_) => self.limits.offload_bytes.unwrap_or_else(default_memory),
            None => self.limits.memory_bytes,
        }
    }

    /// Whether `--memory` was left to its default, a share of the host's memory.
    pub(crate) fn memory_is_default(&self) -> bool {
        self.memory_is_default
    }

    /// The devices of `--device`, in order; at least one. A stage's `Slot::device` is an index into them.
    pub(crate) fn devices(&self) -> &[Device] {
        &self.devices
    }

    /// Whether long requests to this node keep an idle replica of each stage warm.
    pub(crate) fn keeps_standby(&self) -> bool {
        self.keeps_standby
    }

    /// The limit of `--train-memory`.
    pub(crate) fn train_memory_bytes(&self) -> Option<u64> {
        self.train_memory_bytes
    }

    pub(crate) fn executor(&self) -> ExecutorKind {
        self.engine.executor
    }

    /// The KL budget of `--wire auto`. The wire mode that meets it depends on the model, and `quality` holds only the
    /// mode for the bundled model.
    pub(crate) fn kl_budget(&self) -> Option<KlBudget> {
        self.kl_budget
    }

    /// Whether the node rounds activations, or lets a model's calibration choose how to reduce them.
    pub(crate) fn needs_wire_costs(&self) -> bool {
        self.kl_budget.is_some() || self.quality != WireMode::EXACT || self.engine.lossy.is_auto(self.quality.into())
    }

    /// Whether the node gives up experts while other programs load the machine.
    pub(crate) fn sheds(&self) -> bool {
        self.sheds
    }

    /// Whether any layer has a routing bias towards local experts.
    pub(crate) fn is_gate_biased(&self) -> bool {
        self.gate_bias.iter().any(|strength| *strength > 0.0)
    }

    fn validate(&self) -> Result<(), InvalidSetting> {
        if self.name.is_empty() || self.name.len() > NAME_BYTES_MAX || self.name.chars().any(char::is_control) {
            return Err(InvalidSetting::Name(self.name.clone()));
        }
        if self.load_threshold == 0 {
            return Err(InvalidSetting::LoadThreshold);
        }
        if self.limits.kv_tokens == 0 {
            return Err(InvalidSetting::KvTokens);
        }
        if let Some(wrong) = self.gate_bias.iter().find(|strength| !(0.0..=4.0).contains(*strength)) {
            return Err(InvalidSetting::GateBias(*wrong));
        }
        if self.gate_kl.is_some() && self.is_gate_biased() {
            return Err(InvalidSetting::GateKlWithBias);
        }
        check_vram(self.limits.vram_bytes).map_err(InvalidSetting::VramWithoutBackends)?;
        if let (Some(vram), Device::Cpu) = (self.limits.vram_bytes, self.device) {
            return Err(InvalidSetting::VramOnCpu(Size(vram)));
        }
        if self.store_only
            && let Some(vram) = self.limits.vram_bytes
        {
            return Err(InvalidSetting::StoreOnlyWithVram(Size(vram)));
        }
        if self.limits.disk_bytes == Some(0) {
            return Err(InvalidSetting::ZeroDisk);
        }
        Ok(())
    }
}

/// The absolute path of the data folder.
pub(crate) fn data_folder(data: &Path) -> Result<PathBuf, ConfigError> {
    let data = std::path::absolute(data)
        .map_err(|error| ConfigError::Value(format!("--data: {}", fault::cause(data, &error))))?;
    if let Some(file) = folder::file_in_the_way(&data) {
        return Err(ConfigError::NoFolder { file: file.to_owned(), data });
    }
    stored_formats::check(&data).map_err(|error| ConfigError::Value(error.to_string()))?;
    Ok(data)
}

fn default_listen(port: u16) -> Vec<Multiaddr> {
    let hosts = ["/ip4/0.0.0.0"].into_iter().chain(system::has_ipv6().then_some("/ip6/::"));
    let addresses = hosts.flat_map(|host| [format!("{host}/tcp/{port}"), format!("{host}/udp/{port}/quic-v1")]);
    addresses.map(|address| address.parse().expect("these addresses are well-formed")).collect()
}

fn default_memory() -> u64 {
    (memory_bytes() as f64 * MEMORY_SHARE) as u64
}

#[cfg(test)]
mod tests {
    use coel_kernels::kv::KvPrecision;
    use coel_store::Bounds;

    use super::*;

    fn resolve(file: &str, args: Flags) -> Result<NodeConfig, ConfigError> {
        let data = tempfile::tempdir().unwrap();
        std::fs::write(data.path().join(FILE_NAME), file).unwrap();
        Ok(args.over(Flags::in_file(data.path())?).check(data.path().into())?)
    }

    #[test]
    fn flags_override_the_file_which_overrides_defaults() {
        let flags = Flags { name: Some("flag".into()), ..Flags::default() };
        let file = "name = 'file'\nmemory = '70MiB'\ndisk = '2GiB'\nkv_tokens = 128\nkv = 'f32'\npriority = 'normal'\ntrunk = '..q8'\nupload_limit = '2MB/s'";
        let config = resolve(file, flags).unwrap();
        assert_eq!(
            (config.name.as_str(), config.limits.memory_bytes, config.limits.kv_tokens),
            ("flag", 70 << 20, 128)
        );
        assert_eq!((config.engine.yields, config.limits.kv), (Yields::Never, KvPrecision::F32));
        assert_eq!((config.limits.disk_bytes, config.limits.vram_bytes), (Some(2 << 30), None));
        assert_eq!((config.limits.experts, config.limits.trunk.to_string().as_str()), (Bounds::AUTO, "..q8"));
        assert_eq!((config.api.to_string().as_str(), config.upload_limit), ("127.0.0.1:4680", Some(Rate(2_000_000))));
    }

    #[test]
    fn a_node_without_a_cache_on_disk_trains_no_predictor_unless_asked() {
        let predictor = |file| toml::from_str::<Flags>(file).unwrap().engine().predictor.to_string();
        let files = ["", "cache_disk = '0'", "cache_disk = '0'\npredictor = 'auto'"];
        assert_eq!(files.map(predictor), ["auto", "lookahead", "auto"]);
    }

    #[test]
    fn unknown_keys_and_bad_values_are_named() {
        let error = resolve("memmory = '70MiB'", Flags::default()).unwrap_err().to_string();
        assert!(error.contains("coel.toml") && error.contains("memmory") && error.contains("`shed`"), "{error}");
        let error = resolve("memory = 'much'", Flags::default()).unwrap_err().to_string();
        assert!(error.contains("'much' is not a size"), "{error}");
        let error = resolve("precision = 'q5'", Flags::default()).unwrap_err().to_string();
        assert!(error.contains("q5") && error.contains("q4, q8, exact"), "{error}");
    }

    #[test]
    fn keys_accept_the_spellings_of_their_flags() {
        let file = "\u{feff}memory = “1,5 G”\r\ndisk = 8e9\r\nkv_tokens = '32k'\r\nmdns = 'no'\r\nrelay = 0\r\nkv = 'Q8'\r\n\
                    api = 'localhost:81'\r\npeer = '/ip4/10.0.0.1/tcp/1, /ip4/10.0.0.2/tcp/1'\r\ngate_bias = 1\r\n";
        let config = resolve(file, Flags::default()).unwrap();
        let Limits { memory_bytes, disk_bytes, kv_tokens, kv, .. } = config.limits;
        assert_eq!((memory_bytes, disk_bytes, kv_tokens, kv), (3 << 29, Some(8_000_000_000), 32768, KvPrecision::Q8));
        assert_eq!((config.mdns, config.relay, config.peers.len(), config.gate_bias), (false, false, 2, vec![1.0]));
        assert_eq!(config.api.to_string(), "127.0.0.1:81");
    }

    #[test]
    fn errors_never_use_serde_terminology() {
        let mut refused = 0;
        for key in remembered::keys() {
            for value in ["-7.5", "-1", "true", "'a b'", "[]", "[[1]]", "{}", "{ a = 1 }", "2026-01-01"] {
                let line = format!("{key} = {value}");
                let Err(ConfigError::File { message, .. }) = resolve(&line, Flags::default()) else { continue };
                let jargon = ["invalid ", "enum", "struct", "variant", "u8", "usize", "sequence", "map", "wanted", "$"];
                let cause = message.strip_prefix(&format!("line 1: {line}: ")).unwrap_or_else(|| panic!("{message}"));
                assert!(!jargon.iter().any(|word| cause.contains(word)), "{message}");
                refused += 1;
            }
        }
        assert!(refused > 200, "{refused}");
    }

    #[test]
    fn load_threshold_must_not_be_zero() {
        let threshold = |file| resolve(file, Flags::default()).map(|config| config.load_threshold);
        assert_eq!((threshold("").unwrap(), threshold("load_threshold = 20").unwrap()), (8, 20));
        assert!(threshold("load_threshold = 0").unwrap_err().to_string().contains("between 1 and 255"));
    }

    #[test]
    fn a_file_is_refused_as_a_data_folder() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("notes.txt");
        std::fs::write(&file, "").unwrap();
        let error = data_folder(&file).unwrap_err().to_string();
        assert!(error.contains("--data") && error.contains("notes.txt is a file"), "{error}");
    }

    #[test]
    fn a_non_loopback_api_requires_a_key() {
        let open = Flags { api: Some("0.0.0.0:4680".parse().unwrap()), ..Flags::default() };
        let error = resolve("", open.clone()).unwrap_err().to_string();
        assert!(error.contains("0.0.0.0:4680") && error.contains("--api-key"), "{error}");
        assert!(resolve("", Flags { api_key: Some("secret".into()), ..open }).is_ok());
    }

    #[test]
    fn values_out_of_range_are_named() {
        for (args, named) in [
            (Flags { name: Some(String::new()), ..Flags::default() }, "--name"),
            (Flags { kv_tokens: Some(0), ..Flags::default() }, "--kv-tokens"),
            (Flags { device: Some("tpu".into()), ..Flags::default() }, "--device"),
            (Flags { api_key: Some(String::new()), ..Flags::default() }, "--api-key"),
            (Flags { disk: Some(Size(0)), ..Flags::default() }, "--disk"),
            (Flags { cors: vec!["localhost".into()], ..Flags::default() }, "--cors localhost"),
        ] {
            let error = resolve("", args).unwrap_err().to_string();
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn values_that_conflict_are_both_named() {
        let vram = |device: &str| resolve("vram = '4GiB'", Flags { device: Some(device.into()), ..Flags::default() });
        let error = vram("cpu").unwrap_err().to_string();
        assert!(error.contains("--vram 4") && error.contains("--device cpu"), "{error}");
        let error = resolve("vram = '4GiB'\nstore_only = true", Flags::default()).unwrap_err().to_string();
        assert!(error.contains("--vram 4") && error.contains("--store-only"), "{error}");
        assert_eq!(vram("cuda:0").unwrap().limits.vram_bytes, Some(4 << 30));
    }

    #[test]
    fn vram_is_the_whole_budget_unless_memory_is_set_too() {
        let config = resolve("vram = '1MiB'", Flags::default()).unwrap();
        assert_eq!((config.limits.memory_bytes, config.limits.offload_bytes), (1 << 20, None));
        assert_eq!(config.limits.fixed_budget(), ("--vram", 1 << 20));
        let config = resolve("vram = '1MiB'\nmemory = '3MiB'", Flags::default()).unwrap();
        assert_eq!((config.limits.memory_bytes, config.limits.offload_bytes), (4 << 20, Some(3 << 20)));
        assert_eq!(config.limits.fixed_budget(), ("--vram", 1 << 20));
        let config = resolve("memory = '3MiB'", Flags::default()).unwrap();
        assert_eq!((config.limits.memory_bytes, config.limits.offload_bytes), (3 << 20, None));
    }
}
