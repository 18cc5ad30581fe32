//! A node's flags, which are also its `COEL_*` variables and the keys of `coel.toml`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{ArgAction, Args};
use coel_common::rounding::WireMode;
use coel_gossip::Multiaddr;
use coel_kernels::kv::KvPrecision;
use coel_model::lossy::{Fuse, LossySettings, Prune};
use coel_model::nn::wire_costs::KlBudget;
use coel_model::offload::trained::PredictorMode;
use coel_model::serve::options::EngineSettings;
use coel_model::serve::setup::ExecutorKind;
use coel_model::system::guest::threads_or_default;
use coel_placement::size::{Rate, Size};
use coel_store::{Bounds, Split};
use serde::Deserialize;

use super::{Priority, devices, keys, size};

// Headings of `--help`.
pub(crate) const NODE: &str = "Node";
pub(crate) const RESOURCES: &str = "Resources";
pub(crate) const PRECISION: &str = "Precision";
pub(crate) const API: &str = "HTTP API";
pub(crate) const NETWORK: &str = "Network";

/// The arguments of `coel up` and `coel join`. The same names, with `_` for `-`, are the keys of `coel.toml`.
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case", default)]
pub(crate) struct Flags {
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
    ///
    /// With 0 the node is a client: it loads no weights, and sends its requests to other nodes.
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
    /// Disk budget for weights [default: unlimited].
    ///
    /// With a budget, the node may page experts from disk even under `--auto-paging false`. An imported checkpoint does not
    /// count towards it.
    #[arg(long, env = "COEL_DISK", value_name = "SIZE", help_heading = RESOURCES)]
    #[serde(deserialize_with = "size")]
    pub disk: Option<Size>,
    /// Without --disk, allow paging experts from disk where memory is short [default: true].
    #[arg(long, env = "COEL_AUTO_PAGING", value_name = "BOOL", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::boolean")]
    pub auto_paging: Option<bool>,
    /// Disk budget for cached prompts of all models; 0 deletes them and stores no more [default: 4GiB].
    ///
    /// Entries are encrypted, expire after a week without use, and give way to weights. They do not count towards --disk.
    #[arg(long, env = "COEL_CACHE_DISK", value_name = "SIZE", help_heading = RESOURCES)]
    #[serde(deserialize_with = "size")]
    pub cache_disk: Option<Size>,
    /// Size of the KV cache in tokens, shared by all requests to this node [default: automatic].
    ///
    /// By default the plan reserves up to 32768 tokens for each loaded model (see `coel model context`), and the cache grows into
    /// memory that is left. An explicit size is never exceeded.
    #[arg(long, env = "COEL_KV_TOKENS", value_name = "N", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::tokens")]
    pub kv_tokens: Option<usize>,
    /// Compute device: `auto`, `cpu`, `cuda:N`, `vulkan:N` (`metal:N` on macOS), or a list of GPUs such as `cuda:0,cuda:1` [default: auto].
    ///
    /// Each GPU of a list runs a pipeline stage: a range of layers, with their KV cache and experts.
    #[arg(long, env = "COEL_DEVICE", value_name = "DEVICE", help_heading = RESOURCES)]
    #[serde(deserialize_with = "devices::text_or_list")]
    pub device: Option<String>,
    /// CPU priority of the compute threads [default: normal for requests and commands made on this machine, low for
    /// all other work].
    #[arg(long, env = "COEL_PRIORITY", value_name = "PRIORITY", help_heading = RESOURCES)]
    pub priority: Option<Priority>,
    /// Compute threads [default: one per physical core, except slow efficiency cores].
    ///
    /// The default, which 0 also selects, stays within the process's CPU affinity and cgroup quota.
    #[arg(long, env = "COEL_THREADS", value_name = "N", help_heading = RESOURCES)]
    pub threads: Option<usize>,

    /// Expert precision that this node accepts: `auto`, `q4`, `q8`, `exact`, or a range such as `q8..` or `..q8` [default: auto].
    ///
    /// For a dense model it applies to the whole model, unless --trunk is set.
    /// For a ladder, `q4`, `q8` and `exact` mean its lowest, middle and highest rung.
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
    /// It applies to the requests that this node takes and to its expert calls, and changes the output. The presets are `high` (int8) and `balanced` (int6). `auto` is calibrated for each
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

    /// Address of the HTTP API; a non-loopback address requires --api-key or --require-key [default: 127.0.0.1:4680].
    #[arg(long, env = "COEL_API", value_name = "ADDR", help_heading = API)]
    #[arg(value_parser = keys::socket_address)]
    #[serde(deserialize_with = "keys::api")]
    pub api: Option<SocketAddr>,
    /// Key that clients must send as `Authorization: Bearer KEY`. It applies to later starts too, until `--reset api-key`.
    #[arg(long, env = "COEL_API_KEY", value_name = "KEY", hide_env_values = true, help_heading = API)]
    pub api_key: Option<String>,
    /// Refuse requests without a valid key, even if the node has no --api-key. Clients then need one from `coel key add`.
    #[arg(long, env = "COEL_REQUIRE_KEY", value_name = "BOOL", help_heading = API, hide_possible_values = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value_t = false)]
    #[serde(deserialize_with = "keys::switch")]
    pub require_key: bool,
    /// Serve requests that a reverse proxy forwards like those of this machine, because the proxy has its own login.
    #[arg(long, env = "COEL_TRUST_PROXY", value_name = "BOOL", help_heading = API, hide_possible_values = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value_t = false)]
    #[serde(deserialize_with = "keys::switch")]
    pub trust_proxy: bool,
    /// Serve HTTPS with this certificate chain in PEM format. Plain HTTP is then served only to this machine.
    #[arg(long, env = "COEL_TLS_CERT", value_name = "FILE", help_heading = API)]
    #[arg(aliases = ["ssl-cert-file", "ssl-certfile"])]
    #[serde(deserialize_with = "keys::path")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert, in PEM format and without a password.
    #[arg(long, env = "COEL_TLS_KEY", value_name = "FILE", help_heading = API)]
    #[arg(aliases = ["ssl-key-file", "ssl-keyfile"])]
    #[serde(deserialize_with = "keys::path")]
    pub tls_key: Option<PathBuf>,
    /// Hostname that clients may use when there is no API key, besides localhost and IP addresses.
    #[arg(long, env = "COEL_API_NAME", value_name = "HOST", value_delimiter = ',', help_heading = API)]
    #[serde(deserialize_with = "keys::texts")]
    pub api_name: Vec<String>,
    /// Origin allowed to call the API from a browser, e.g. http://localhost:3000; * matches any text [default: none].
    #[arg(long, env = "COEL_CORS", value_name = "ORIGIN", value_delimiter = ',', help_heading = API)]
    #[serde(deserialize_with = "keys::texts")]
    pub cors: Vec<String>,
    /// Reject requests with unknown fields, instead of listing those fields in the response.
    #[arg(long, env = "COEL_STRICT_API", value_name = "BOOL", help_heading = API, hide_possible_values = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value_t = false)]
    #[serde(deserialize_with = "keys::switch")]
    pub strict_api: bool,
    /// Let API clients download models from Hugging Face with Ollama's /api/pull, using this node's token and the mesh's disks.
    #[arg(long, env = "COEL_API_PULL", value_name = "BOOL", help_heading = API, hide_possible_values = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(default_value_t = false)]
    #[serde(deserialize_with = "keys::switch")]
    pub api_pull: bool,
    /// Refuse to embed token ids, which may come from another tokenizer [default: true].
    #[arg(long, env = "COEL_CHECK_TOKEN_IDS", value_name = "BOOL", help_heading = API)]
    #[serde(deserialize_with = "keys::boolean")]
    pub check_token_ids: Option<bool>,
    /// Keep the reasoning of earlier turns in chats with tools, so that their prompts stay cached [default: true].
    #[arg(long, env = "COEL_KEEP_REASONING", value_name = "BOOL", help_heading = API)]
    #[serde(deserialize_with = "keys::boolean")]
    pub keep_reasoning: Option<bool>,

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

    /// Give up experts while other programs need this machine's memory or CPU [default: true].
    ///
    /// Set it to false on a dedicated server. The node still reports its load, and peers still prefer idle replicas.
    #[arg(long, env = "COEL_SHED", value_name = "BOOL", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::boolean")]
    pub shed: Option<bool>,
    /// Implementation that computes the model: `tuned` (coel's kernels) or `burn` (burn's tensor operations) [default: tuned].
    #[arg(long, env = "COEL_EXECUTOR", value_name = "EXECUTOR", help_heading = RESOURCES)]
    pub executor: Option<ExecutorKind>,
    /// How the mesh divides the model among nodes: `layers` (pipeline stages), `experts`, or `auto` for the faster one [default: auto].
    ///
    /// This is a setting of the whole mesh. It lasts until a node starts with another value.
    #[arg(long, env = "COEL_SPLIT", value_name = "auto|experts|layers", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::keyword")]
    pub split: Option<Split>,
    /// Keep the KV cache of an idle replica of each stage warm during long requests, for a shorter pause on failover [default: true].
    ///
    /// It applies to the requests that this node takes, and uses the replica's compute, KV cache and link.
    #[arg(long, env = "COEL_STANDBY", value_name = "BOOL", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::boolean")]
    pub standby: Option<bool>,
    /// How offloaded experts are predicted: `auto`, `trained`, `lookahead` or `off` [default: auto].
    ///
    /// `auto` uses the trained predictor while experts are paged from disk. It learns from this node's traffic, and is kept as
    /// coel.predictor in the data folder. To start from `coel predictor train`, put its file there.
    #[arg(long, env = "COEL_PREDICTOR", value_name = "PREDICTOR", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::keyword")]
    pub predictor: Option<PredictorMode>,
    /// Token fusion in expert calls: `off`, `auto`, or a similarity from 0.5 to 1 [default: off; auto with `--wire auto`].
    ///
    /// A prompt row takes the expert outputs of an earlier row that is at least this similar, which changes the output. With
    /// `--wire int4` to `int8`, the other rows are sent as differences from earlier ones, which adds no loss. `1` only sends
    /// differences. `auto` uses what the model's calibration shows to be a gain, on slow links. `coel eval --fuse` reports the cost.
    #[arg(long, env = "COEL_FUSE", value_name = "SIMILARITY", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::keyword")]
    pub fuse: Option<Fuse>,
    /// Token pruning in expert calls: `off`, `auto`, or an effect such as 0.02 [default: off; auto with `--wire auto`].
    ///
    /// A prompt row skips its remote experts if their routing weight, times the share of the layers that remain, is below this.
    /// That changes the output. The first and last prompt tokens are never pruned. `coel eval --prune` reports the cost.
    #[arg(long, env = "COEL_PRUNE", value_name = "EFFECT", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::keyword")]
    pub prune: Option<Prune>,
    /// Avoid slow expert hosts within this KL divergence, e.g. 0.01: faster, but lossy [default: 0, off].
    ///
    /// The node fits a gate bias to its own recent requests and to the latency and load of each host, and repeats that as they
    /// change. It applies to a node that runs all layers and calls remote experts.
    #[arg(long, env = "COEL_GATE_KL", value_name = "NUMBER", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::from_text")]
    pub gate_kl: Option<KlBudget>,
    /// Memory that `coel train` may use on this node, in addition to --memory; 0 refuses training [default: half of the free memory].
    #[arg(long, env = "COEL_TRAIN_MEMORY", value_name = "SIZE", value_parser = Size::parse_limit, help_heading = RESOURCES)]
    #[serde(deserialize_with = "size")]
    pub train_memory: Option<Size>,
    /// Speculative decoding: verify several drafted tokens in one pass, with identical output [default: on].
    ///
    /// It applies to the requests that this node takes. With `off`, the node also loads no multi-token prediction layer.
    #[arg(long, env = "COEL_SPECULATE", value_name = "on|off", help_heading = RESOURCES, hide_possible_values = true)]
    #[serde(deserialize_with = "keys::boolean")]
    pub speculate: Option<bool>,
    /// Let an idle peer with the same weights compute part of each token, with identical output [default: on].
    ///
    /// It applies between CPUs that each hold the whole model, and only while it is faster. With `off`, this node neither
    /// asks for help nor gives any.
    #[arg(long, env = "COEL_SHARE_MATMULS", value_name = "on|off", help_heading = RESOURCES, hide_possible_values = true)]
    #[serde(deserialize_with = "keys::boolean")]
    pub share_matmuls: Option<bool>,
    /// A small model that drafts tokens for models with the same vocabulary: a checkpoint folder, a GGUF file, a
    /// Hub name or a name in Ollama's store.
    ///
    /// This node holds all of it on its first device, within --memory and --vram.
    #[arg(long, env = "COEL_DRAFT", value_name = "MODEL", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::path")]
    pub draft: Option<PathBuf>,
}

/// A value for every flag that a node remembers.
#[cfg(test)]
pub(super) const EVERY_FLAG: &str = "--name laptop --listen /ip4/127.0.0.1/tcp/0,/ip4/127.0.0.1/udp/0/quic-v1 --announce /dns4/a.test/tcp/1 \
     --peer /ip4/127.0.0.1/tcp/9 --mdns false --relay false --load-threshold 3 --upload-limit 12.5MB/s \
     --api 127.0.0.1:0 --api-name a.test --cors http://a.test --strict-api --memory 63963137 --vram 1GiB \
     --disk 101MiB --store-only=false --kv-tokens 99 --kv q8 --precision q8.. --trunk ..q8 --device cuda:1,cuda:0 \
     --priority normal --gate-bias 0.5,1 --quality int8 --shed false --executor burn --standby false \
     --predictor off --api-pull --threads 3 --cache-disk 0 --auto-paging false --check-token-ids false \
     --fuse 0.98 --prune auto --gate-kl 0 --train-memory 0 --speculate false --draft org/name --trust-proxy \
     --require-key --tls-cert /a/cert.pem --tls-key /a/key.pem --keep-reasoning false --share-matmuls false";

impl Flags {
    /// The settings that all of the node's engines share. Hosting adds the layers and sizes of each.
    pub fn engine(&self) -> EngineSettings {
        let defaults = EngineSettings::default();
        // A node without a cache on disk stores nothing else that is derived from requests either.
        let is_memory_only = self.cache_disk.is_some_and(|size| size.0 == 0);
        let default_predictor = if is_memory_only { PredictorMode::Lookahead } else { defaults.predictor };
        EngineSettings {
            executor: self.executor.unwrap_or(defaults.executor),
            threads: threads_or_default(self.threads.unwrap_or(0)),
            yields: self.priority.map(Priority::yields).unwrap_or_default(),
            predictor: self.predictor.unwrap_or(default_predictor),
            lossy: LossySettings::new(self.fuse, self.prune),
            ..defaults
        }
    }

    /// Merges two layers: values set in `self` override those of `below`.
    pub fn over(self, below: Self) -> Self {
        fn or<T>(above: Vec<T>, below: Vec<T>) -> Vec<T> {
            if above.is_empty() { below } else { above }
        }
        Self {
            listen: or(self.listen, below.listen),
            announce: or(self.announce, below.announce),
            invite: self.invite.or(below.invite),
            api: self.api.or(below.api),
            api_key: self.api_key.or(below.api_key),
            require_key: self.require_key || below.require_key,
            trust_proxy: self.trust_proxy || below.trust_proxy,
            tls_cert: self.tls_cert.or(below.tls_cert),
            tls_key: self.tls_key.or(below.tls_key),
            api_name: or(self.api_name, below.api_name),
            cors: or(self.cors, below.cors),
            strict_api: self.strict_api || below.strict_api,
            api_pull: self.api_pull || below.api_pull,
            check_token_ids: self.check_token_ids.or(below.check_token_ids),
            keep_reasoning: self.keep_reasoning.or(below.keep_reasoning),
            peer: or(self.peer, below.peer),
            memory: self.memory.or(below.memory),
            vram: self.vram.or(below.vram),
            disk: self.disk.or(below.disk),
            store_only: self.store_only || below.store_only,
            auto_paging: self.auto_paging.or(below.auto_paging),
            cache_disk: self.cache_disk.or(below.cache_disk),
            upload_limit: self.upload_limit.or(below.upload_limit),
            kv_tokens: self.kv_tokens.or(below.kv_tokens),
            kv: self.kv.or(below.kv),
            precision: self.precision.or(below.precision),
            trunk: self.trunk.or(below.trunk),
            device: self.device.or(below.device),
            priority: self.priority.or(below.priority),
            threads: self.threads.or(below.threads),
            gate_bias: or(self.gate_bias, below.gate_bias),
            quality: self.quality.or(below.quality),
            name: self.name.or(below.name),
            mdns: self.mdns.or(below.mdns),
            relay: self.relay.or(below.relay),
            load_threshold: self.load_threshold.or(below.load_threshold),
            shed: self.shed.or(below.shed),
            executor: self.executor.or(below.executor),
            split: self.split.or(below.split),
            standby: self.standby.or(below.standby),
            predictor: self.predictor.or(below.predictor),
            fuse: self.fuse.or(below.fuse),
            prune: self.prune.or(below.prune),
            gate_kl: self.gate_kl.or(below.gate_kl),
            train_memory: self.train_memory.or(below.train_memory),
            speculate: self.speculate.or(below.speculate),
            share_matmuls: self.share_matmuls.or(below.share_matmuls),
            draft: self.draft.or(below.draft),
        }
    }
}
