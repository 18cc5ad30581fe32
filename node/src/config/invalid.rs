//! The values that a node's configuration refuses, each with the key that sets it.

use coel_api::http::{BadOrigin, BindRefused};
use coel_placement::size::Size;

use super::devices::{BadDevices, NoGpuBackends};
use super::{ConfigError, NAME_BYTES_MAX, THREADS_MAX};

/// A setting that is out of range, or conflicts with another. The message names flags.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidSetting {
    #[error(transparent)]
    Devices(#[from] BadDevices),
    #[error("--api-key must not be empty")]
    EmptyApiKey,
    #[error(transparent)]
    Bind(#[from] BindRefused),
    #[error("--tls-cert needs --tls-key, the file with the certificate's private key")]
    CertWithoutKey,
    #[error("--tls-key needs --tls-cert, the file with the key's certificate")]
    KeyWithoutCert,
    #[error("--tls-key and --tls-cert take the paths of files, not their contents")]
    KeyInPlaceOfPath,
    #[error(transparent)]
    Cors(#[from] BadOrigin),
    #[error("--name {0:?} must be 1 to {NAME_BYTES_MAX} bytes without control characters")]
    Name(String),
    #[error("--threads must be at most {THREADS_MAX}, or 0 for one per physical core")]
    Threads,
    #[error("--load-threshold must be between 1 and 255")]
    LoadThreshold,
    #[error("--kv-tokens must be at least 1")]
    KvTokens,
    #[error("--gate-bias {0}: values must be between 0 and 4")]
    GateBias(f32),
    #[error("--gate-kl fits the bias that --gate-bias sets by hand; set one of them to 0")]
    GateKlWithBias,
    #[error("{0}; start without --vram (`--reset vram` if it is remembered)")]
    VramWithoutBackends(NoGpuBackends),
    #[error("--vram {0} conflicts with --device cpu; remove --vram, or select a GPU with --device")]
    VramOnCpu(Size),
    #[error("--store-only conflicts with --vram {0}: a storage node does not use the GPU")]
    StoreOnlyWithVram(Size),
    #[error("--disk must be greater than 0; `--reset disk` removes a remembered limit")]
    ZeroDisk,
}

impl InvalidSetting {
    /// The setting's key in `coel.toml`. For a conflict, it is the one that the message names first.
    pub(super) fn key(&self) -> &'static str {
        match self {
            Self::Devices(_) => "device",
            Self::EmptyApiKey => "api_key",
            Self::Bind(_) => "api",
            Self::CertWithoutKey => "tls_cert",
            Self::KeyWithoutCert | Self::KeyInPlaceOfPath => "tls_key",
            Self::Cors(_) => "cors",
            Self::Name(_) => "name",
            Self::Threads => "threads",
            Self::LoadThreshold => "load_threshold",
            Self::KvTokens => "kv_tokens",
            Self::GateBias(_) => "gate_bias",
            Self::GateKlWithBias => "gate_kl",
            Self::VramWithoutBackends(_) | Self::VramOnCpu(_) => "vram",
            Self::StoreOnlyWithVram(_) => "store_only",
            Self::ZeroDisk => "disk",
        }
    }
}

impl From<InvalidSetting> for ConfigError {
    fn from(invalid: InvalidSetting) -> Self {
        match invalid {
            InvalidSetting::Bind(refused) => Self::Bind(refused),
            InvalidSetting::Cors(origin) => Self::Cors(origin),
            other => Self::Value(other.to_string()),
        }
    }
}
