//! The released configuration structs, which cannot gain fields. Re-exported by [`crate::config`].
//!
//! [`NodeArgs`] repeats part of `Flags` on purpose. Its fields and help are frozen, while those of `Flags` change.
//! Flattening it into `Flags` would also reorder `--help`, and serde cannot combine `flatten` with
//! `deny_unknown_fields`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{ArgAction, Args};
use coel_api::http;
use coel_gossip::Multiaddr;
use coel_model::internal::Yields;
use coel_model::kernels::kv::KvPrecision;
use coel_model::lossy::LossySettings;
use coel_model::nn::rounding::WireMode;
use coel_model::offload::trained::PredictorMode;
use coel_model::serve::device::Device;
use coel_model::serve::setup::ExecutorKind;
use coel_store::Bounds;
use serde::Deserialize;

use crate::config::flags::{API, Flags, NETWORK, NODE, PRECISION, RESOURCES};
use crate::config::{ConfigError, Limits, NodeConfig, Priority, Rate, Size, data_folder, devices, keys, size};

/// The arguments of `coel up` and `coel join`. The same names, with `_` for `-`, are the keys of `coel.toml`.
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case", default)]
pub struct NodeArgs {
    /// Name of the node [default: the hostname].
    #[arg(long, env = "COEL_NAME", value_name = "NAME", help_heading = NODE)]
    pub name: Option<String>,
    /// Store weights for other nodes, up to --disk, and compute nothing.
    #[arg(long, env = "COEL_STORE_ONLY", value_name = "BOOL", help_heading = NODE, hide_possible_values = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value_t = false)]
    #[serde(deserialize_with = "keys::switch")]
    pub store_only: bool,
    /// The invite that `coel join` uses if it is given none.
    #[arg(skip)]
    pub invite: Option<String>,

    /// Memory budget for trunk, experts, KV cache and buffers [default: 75 % of the machine's memory or cgroup limit].
    #[arg(long, env = "COEL_MEMORY", value_name = "SIZE", help_heading = RESOURCES)]
    #[serde(deserialize_with = "size")]
    pub memory: Option<Size>,
    /// Memory budget of each GPU, scratch memory included [default: the GPU's free memory].
    ///
    /// By default, experts that do not fit the GPU are offloaded to system memory, and are computed on the CPU or copied to the
    /// GPU on demand. --vram alone turns that off. With both flags, --memory is the budget for offload; --memory alone bounds the
    /// sum.
    #[arg(long, env = "COEL_VRAM", value_name = "SIZE", help_heading = RESOURCES)]
    #[serde(deserialize_with = "size")]
    pub vram: Option<Size>,
    /// Disk budget for weights; enables paging [default: unlimited, no paging].
    ///
    /// With a disk budget the node may be assigned more experts than fit in memory, and reads them from disk on demand. An
    /// imported checkpoint does not count towards the budget.
    #[arg(long, env = "COEL_DISK", value_name = "SIZE", help_heading = RESOURCES)]
    #[serde(deserialize_with = "size")]
    pub disk: Option<Size>,
    /// Size of the KV cache in tokens, shared by all requests to this node [default: automatic].
    ///
    /// By default 4096 tokens are reserved for each loaded model, and the cache grows into memory that is left after placement, up to the model's
    /// context length. An explicit size is never exceeded.
    #[arg(long, env = "COEL_KV_TOKENS", value_name = "N", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::tokens")]
    pub kv_tokens: Option<usize>,
    /// Compute device: `auto`, `cpu`, `cuda:N`, `vulkan:N`, or a list of GPUs such as `cuda:0,cuda:1` [default: auto].
    ///
    /// Each GPU of a list runs a pipeline stage: a range of layers, with their KV cache and experts.
    #[arg(long, env = "COEL_DEVICE", value_name = "DEVICE", help_heading = RESOURCES)]
    #[serde(deserialize_with = "devices::text_or_list")]
    pub device: Option<String>,
    /// CPU priority of the compute threads [default: low].
    #[arg(long, env = "COEL_PRIORITY", value_name = "PRIORITY", help_heading = RESOURCES)]
    pub priority: Option<Priority>,

    /// Expert precision that this node accepts: `auto`, `q4`, `q8`, `exact`, or a range such as `q8..` or `..q8` [default: auto].
    ///
    /// For a dense model it applies to the whole model, unless --trunk is set.
    #[arg(long, env = "COEL_PRECISION", value_name = "PRECISION", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::keyword")]
    pub precision: Option<Bounds>,
    /// Trunk precision, with the same values as --precision [default: auto].
    ///
    /// With `auto` or a range, it is chosen together with the experts' precision, by loss per byte.
    #[arg(long, env = "COEL_TRUNK", value_name = "PRECISION", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::keyword")]
    pub trunk: Option<Bounds>,
    /// KV cache precision: `f32`, `f16` or `q8` [default: f16].
    #[arg(long, env = "COEL_KV", value_name = "PRECISION", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::keyword")]
    pub kv: Option<KvPrecision>,
    /// Precision of activations sent between nodes: `exact`, `bf16`, `int8` to `int4`, a preset, or `auto` [default: exact].
    ///
    /// Lower precision changes the output. The presets are `high` (int8) and `balanced` (int6). `auto` is calibrated for each
    /// model: it quantizes only on slow links, within a KL divergence of 1e-3 nats or a limit such as `auto:1e-4` or
    /// `auto:int8`. `coel status` and `coel eval --wire` report the cost. With `auto` and `bf16`, the same request may get
    /// different replies.
    #[arg(long, env = "COEL_QUALITY", value_name = "QUALITY", visible_alias = "wire", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::keyword", alias = "wire")]
    pub quality: Option<WireMode>,
    /// Bias routing towards local experts, in standard deviations of the router logits: faster, but lossy [default: 0].
    ///
    /// A comma-separated list sets one value per layer; `coel model gate-bias` fits them.
    #[arg(long, env = "COEL_GATE_BIAS", value_name = "NUMBER", value_delimiter = ',', help_heading = PRECISION)]
    #[arg(value_parser = keys::number)]
    #[serde(deserialize_with = "keys::numbers")]
    pub gate_bias: Vec<f32>,

    /// Address of the HTTP API; a non-loopback address requires an API key [default: 127.0.0.1:4680].
    #[arg(long, env = "COEL_API", value_name = "ADDR", help_heading = API)]
    #[arg(value_parser = keys::socket_address)]
    #[serde(deserialize_with = "keys::api")]
    pub api: Option<SocketAddr>,
    /// Key that clients must send as `Authorization: Bearer KEY`. It is not remembered; set `api_key` in coel.toml to keep it.
    #[arg(long, env = "COEL_API_KEY", value_name = "KEY", hide_env_values = true, help_heading = API)]
    pub api_key: Option<String>,
    /// Hostname that clients may use when there is no API key, besides localhost and IP addresses.
    #[arg(long, env = "COEL_API_NAME", value_name = "HOST", value_delimiter = ',', help_heading = API)]
    #[serde(deserialize_with = "keys::texts")]
    pub api_name: Vec<String>,
    /// Origin allowed to call the API from a browser, e.g. http://localhost:3000, or * for any [default: none].
    #[arg(long, env = "COEL_CORS", value_name = "ORIGIN", value_delimiter = ',', help_heading = API)]
    #[serde(deserialize_with = "keys::texts")]
    pub cors: Vec<String>,
    /// Reject requests with unknown fields, instead of listing those fields in the response.
    #[arg(long, env = "COEL_STRICT_API", value_name = "BOOL", help_heading = API, hide_possible_values = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value_t = false)]
    #[serde(deserialize_with = "keys::switch")]
    pub strict_api: bool,

    /// Address to listen on for peers [default: TCP and QUIC on port 4600 of every interface].
    #[arg(long, env = "COEL_LISTEN", value_name = "MULTIADDR", value_delimiter = ',', help_heading = NETWORK)]
    #[arg(value_parser = keys::multiaddr)]
    #[serde(deserialize_with = "keys::addresses")]
    pub listen: Vec<Multiaddr>,
    /// Additional address to advertise to peers, such as a forwarded port or a DNS name.
    #[arg(long, env = "COEL_ANNOUNCE", value_name = "MULTIADDR", value_delimiter = ',', help_heading = NETWORK)]
    #[arg(value_parser = keys::multiaddr)]
    #[serde(deserialize_with = "keys::addresses")]
    pub announce: Vec<Multiaddr>,
    /// Peer to dial, besides known members and those found by mDNS.
    #[arg(long = "peer", env = "COEL_PEER", value_name = "MULTIADDR", value_delimiter = ',', help_heading = NETWORK)]
    #[arg(value_parser = keys::multiaddr)]
    #[serde(deserialize_with = "keys::addresses")]
    pub peer: Vec<Multiaddr>,
    /// Discover peers on the LAN with mDNS [default: true].
    #[arg(long, env = "COEL_MDNS", value_name = "BOOL", help_heading = NETWORK)]
    #[serde(deserialize_with = "keys::boolean")]
    pub mdns: Option<bool>,
    /// Relay traffic for members behind NATs or firewalls [default: true].
    #[arg(long, env = "COEL_RELAY", value_name = "BOOL", help_heading = NETWORK)]
    #[serde(deserialize_with = "keys::boolean")]
    pub relay: Option<bool>,
    /// Bandwidth limit for sending weights to other nodes, e.g. 12.5MB/s [default: unlimited].
    #[arg(long, env = "COEL_UPLOAD_LIMIT", value_name = "RATE", help_heading = NETWORK)]
    #[serde(deserialize_with = "keys::from_text")]
    pub upload_limit: Option<Rate>,
    /// Smallest change in free memory or compute that is gossiped, on a scale of 1 to 255 [default: 8].
    #[arg(long, env = "COEL_LOAD_THRESHOLD", value_name = "N", help_heading = NETWORK)]
    pub load_threshold: Option<u8>,
}

impl NodeArgs {
    /// The `invite` in the `coel.toml` of the data folder `data`.
    ///
    /// # Errors
    /// [`ConfigError`] if the file cannot be read or is invalid.
    pub fn invite_on(data: &Path) -> Result<Option<String>, ConfigError> {
        Ok(Flags::in_file(data)?.invite)
    }

    /// Resolves the configuration for `data`. These arguments, into which clap has already merged `COEL_*`, override
    /// `coel.toml`. Settings that the `coel` program has remembered are not applied.
    ///
    /// # Errors
    /// [`ConfigError`] names the file or the value. A list of devices is refused, because a [`Config`] holds only one.
    pub fn resolve(self, data: &Path) -> Result<Config, ConfigError> {
        let data = data_folder(data)?;
        let args = self.into_flags().over(Flags::in_file(&data)?);
        if args.devices()?.len() > 1 {
            return Err(ConfigError::Value("--device: only the coel program can run a node on several devices".into()));
        }
        // `Config` does not support `gate_kl`. Clear it, so that validation reports no conflict with `gate_bias`.
        let config = Flags { gate_kl: None, ..args }.check(data)?;
        Ok(Config {
            data: config.data,
            listen: config.listen,
            announce: config.announce,
            api: config.api,
            http: config.http,
            peers: config.peers,
            limits: config.limits,
            store_only: config.store_only,
            upload_limit: config.upload_limit,
            device: config.device,
            priority: if config.yields == Yields::Never { Priority::Normal } else { Priority::Low },
            gate_bias: config.gate_bias,
            quality: config.quality,
            name: config.name,
            mdns: config.mdns,
            relay: config.relay,
            load_threshold: config.load_threshold,
        })
    }

    fn into_flags(self) -> Flags {
        Flags {
            name: self.name,
            store_only: self.store_only,
            invite: self.invite,
            memory: self.memory,
            vram: self.vram,
            disk: self.disk,
            kv_tokens: self.kv_tokens,
            device: self.device,
            priority: self.priority,
            precision: self.precision,
            trunk: self.trunk,
            kv: self.kv,
            quality: self.quality,
            gate_bias: self.gate_bias,
            api: self.api,
            api_key: self.api_key,
            api_name: self.api_name,
            cors: self.cors,
            strict_api: self.strict_api,
            listen: self.listen,
            announce: self.announce,
            peer: self.peer,
            mdns: self.mdns,
            relay: self.relay,
            upload_limit: self.upload_limit,
            load_threshold: self.load_threshold,
            ..Flags::default()
        }
    }
}

/// A validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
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
    /// Peers to dial.
    pub peers: Vec<Multiaddr>,
    /// Resource budgets and precision bounds.
    pub limits: Limits,
    /// Whether the node only stores weights for others.
    pub store_only: bool,
    /// Bandwidth limit for sending weights.
    pub upload_limit: Option<Rate>,
    /// The compute device, or the first of a list of GPUs.
    pub device: Device,
    /// CPU priority of the compute threads.
    pub priority: Priority,
    /// Routing bias towards local experts for each layer, in standard deviations of the router logits. The last value
    /// also applies to all later layers.
    pub gate_bias: Vec<f32>,
    /// Wire precision of activations sent between nodes.
    pub quality: WireMode,
    /// Name of the node.
    pub name: String,
    /// Whether to look for peers on the LAN.
    pub mdns: bool,
    /// Whether the node relays traffic for members that cannot reach one another.
    pub relay: bool,
    /// The smallest change in load that is gossiped, on a scale of 1 to 255.
    pub load_threshold: u8,
}

impl Config {
    /// Whether any layer has a routing bias towards local experts.
    pub fn is_gate_biased(&self) -> bool {
        self.gate_bias.iter().any(|strength| *strength > 0.0)
    }
}

/// Treats every value as set explicitly by the user.
impl From<Config> for NodeConfig {
    fn from(config: Config) -> Self {
        let executor = ExecutorKind::default();
        Self {
            devices: vec![config.device],
            api_pull: false,
            data: config.data,
            listen: config.listen,
            announce: config.announce,
            api: config.api,
            http: config.http,
            peers: config.peers,
            limits: config.limits,
            store_only: config.store_only,
            upload_limit: config.upload_limit,
            device: config.device,
            yields: config.priority.yields(),
            gate_bias: config.gate_bias,
            quality: config.quality,
            name: config.name,
            mdns: config.mdns,
            relay: config.relay,
            load_threshold: config.load_threshold,
            kv_tokens_is_default: false,
            memory_is_default: false,
            executor,
            threads: 0,
            sheds: true,
            keeps_standby: true,
            train_memory_bytes: None,
            split: None,
            kl_budget: None,
            lossy: LossySettings::default(),
            predictor: PredictorMode::Lookahead,
            gate_kl: None,
            speculates: true,
            draft_source: None,
            draft: None,
        }
    }
}
