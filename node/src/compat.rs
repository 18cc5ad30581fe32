//! Deprecated paths and names of release 4994005. `docs/rust-api.md` lists those that could not be kept.

#![allow(deprecated)]

pub(crate) mod caller;
pub(crate) mod commands;
pub(crate) mod generator;
pub(crate) mod hosting;
pub(crate) mod in_config;
pub(crate) mod in_weights;
pub(crate) mod inventory;
pub(crate) mod measurements;
mod methods;
pub(crate) mod readiness;
pub(crate) mod reports;
pub(crate) mod requests;
mod served;
pub(crate) mod stats;
pub(crate) mod status;
pub(crate) mod tasks;
pub(crate) mod views;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use coel_gossip::PeerView;
use coel_store::{Bounds, ExpertId, ModelId, Precision};

use crate::budget::Offer;
use crate::catalog::registry::{ModelMeta, ModelRegistry};
use crate::config::{Config, Limits};
use crate::mesh::advert::{self, Facts};

#[doc(hidden)]
#[deprecated(note = "moved to `mesh::admission`")]
pub mod admission {
    pub use crate::mesh::admission::invite;

    pub mod handshake {
        pub use crate::config::NAME_BYTES_MAX;
        pub use crate::mesh::admission::handshake::{ADDRESSES_MAX, Greeted, MESSAGE_BYTES_MAX, Message, VERSION};

        use coel_gossip::PeerId;
        use coel_store::{MeshId, TokenHash};

        use crate::mesh::admission::handshake::Handshake;

        /// Proves knowledge of the token whose hash is `hash`.
        pub fn proof(hash: &TokenHash, mesh: MeshId, joiner: PeerId, host: PeerId, nonce: &[u8; 32]) -> [u8; 32] {
            Handshake { mesh, joiner, host, nonce: *nonce }.proof(hash).into()
        }

        /// The invite among `known` that the proof `given` was made with.
        pub fn find_invite<'a>(
            known: impl IntoIterator<Item = &'a TokenHash>,
            given: &[u8; 32],
            mesh: MeshId,
            joiner: PeerId,
            host: PeerId,
            nonce: &[u8; 32],
        ) -> Option<TokenHash> {
            Handshake { mesh, joiner, host, nonce: *nonce }.find_invite(known, *given)
        }
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `registry`")]
pub mod library {
    pub use crate::catalog::registry::{ModelMeta as Known, ModelRegistry as Library, RegistryError as LibraryError};
    pub use crate::util::system::run_blocking;
}

#[doc(hidden)]
#[deprecated(note = "use `coel eval --policies` or `placement::assign_precisions`")]
pub mod policies {
    pub use crate::cli::policies::rules::{Measured, bytes_at};

    use std::collections::BTreeMap;

    use coel_store::{ExpertId, Precision};

    use crate::budget::ExpertSizes;
    use crate::cli::policies::rules;
    use crate::placement::ExpectedLoss;

    /// A policy for choosing which experts get higher precision.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Policy {
        Uniform,
        Random { seed: u64 },
        Popularity,
        Harm,
    }

    impl Policy {
        pub fn name(self) -> &'static str {
            if self == Self::Harm { "harm" } else { self.current().name() }
        }

        pub fn harm(self, experts: &ExpertSizes, measured: &Measured) -> ExpectedLoss {
            self.current().expected_loss(experts, measured)
        }

        pub fn mix(
            self,
            experts: &ExpertSizes,
            bytes_max: u64,
            measured: &Measured,
        ) -> Option<BTreeMap<ExpertId, Precision>> {
            self.current().assign(experts, bytes_max, measured)
        }

        fn current(self) -> rules::Policy {
            match self {
                Self::Uniform => rules::Policy::Uniform,
                Self::Random { seed } => rules::Policy::Random { seed },
                Self::Popularity => rules::Policy::Popularity,
                Self::Harm => rules::Policy::ExpectedLoss,
            }
        }
    }
}

#[doc(hidden)]
#[deprecated(note = "install your own `tracing` subscriber")]
pub mod telemetry {
    pub use crate::cli::telemetry::LogFormat;

    use crate::cli::telemetry;

    /// Starts logging to stderr. A second call changes nothing.
    pub fn init(format: LogFormat, default_filter: Option<&str>) {
        telemetry::init(format, default_filter.unwrap_or(telemetry::NODE_FILTER));
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `config`")]
pub mod size {
    pub use crate::config::{BadSize, Size};
}

/// Re-exported by [`crate::mesh`].
pub(crate) mod in_mesh {
    #[doc(hidden)]
    #[deprecated(note = "moved to `mesh::admission::protocol`")]
    pub mod admit {
        pub use crate::mesh::admission::protocol::{Admitted, JoinError, PROTOCOL, join, new_invite, serve};
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `mesh::advert`")]
    pub mod facts {
        pub use crate::mesh::advert::Facts;
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `budget`")]
    pub mod holdings {
        pub use coel_placement::compat::{had, out_of_reach};

        pub use crate::budget::Holdings;
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `mesh::raft_network`")]
    pub mod raft {
        pub use crate::mesh::consensus::raft_network::{PROTOCOL, RaftNetwork as OverGossip, serve};
    }
}

/// Re-exported by [`crate::placement`].
pub(crate) mod in_placement {
    #[doc(hidden)]
    pub use coel_placement::{assign_precisions as mix, next_safe_step as within_reach, restore_coverage as cover};

    #[doc(hidden)]
    #[deprecated(note = "renamed to `Unavailable`")]
    pub type Away = coel_placement::Unavailable;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `budget::SizeByPrecision`")]
    pub type Choices = crate::budget::SizeByPrecision;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `budget::ExpertSizes`")]
    pub type Experts = crate::budget::ExpertSizes;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `ExpectedLoss`")]
    pub type Harm = coel_placement::ExpectedLoss;
}

/// Re-exported by [`crate::deployment::hosting`].
pub(crate) mod in_hosting {
    use crate::catalog::registry::ModelMeta;
    use crate::config::Config;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `budget::LOADS_MAX`")]
    pub const FETCHES: usize = crate::budget::LOADS_MAX;

    #[doc(hidden)]
    #[deprecated(note = "use `ModelSizes::check_memory`")]
    pub fn check_budget(known: &ModelMeta, name: &str, config: &Config) -> Result<(), String> {
        known.sizes.check_memory(name, &config.limits).map_err(|error| error.to_string())
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `system`")]
    pub fn resident_bytes() -> u64 {
        crate::util::system::resident_bytes()
    }

    #[doc(hidden)]
    #[deprecated(note = "internal to hosting")]
    pub mod loading {
        pub use crate::deployment::hosting::reservations::{Reservation as Taken, Reservations as Loading};
    }
}

/// Re-exported by [`crate::import`].
pub(crate) mod in_import {
    use coel_model::tools::survey::Survey;

    use crate::cli::policies::rules::Measured;
    use crate::placement::Popularity;

    #[doc(hidden)]
    #[deprecated(note = "use `measurements`")]
    pub fn measured(found: &Survey) -> Measured {
        let (counts, sensitivity) = crate::import::measurements(found);
        Measured { popularity: Popularity::new(counts), sensitivity }
    }
}

/// Re-exported by [`crate::mesh::membership::members`].
pub(crate) mod in_members {
    #[doc(hidden)]
    pub use crate::mesh::membership::members::parse_addresses as parse;
}

/// Re-exported by [`crate::runtime`].
pub(crate) mod in_runtime {
    use crate::config::Config;
    use crate::control::NodeFile;
    use crate::runtime::{Exit, Origin, RunError, Shutdown, run_until};

    /// Runs a node until a signal, `coel leave` or a fatal error stops it. Calls `started` once the node listens.
    ///
    /// # Errors
    /// [`RunError`]. Everything that was started has been stopped.
    pub async fn run(config: Config, origin: Origin, started: impl FnOnce(&NodeFile) + Send) -> Result<(), RunError> {
        match run_until(config.into(), origin, Shutdown::default(), |file, _| started(file)).await? {
            Exit::Stopped => Ok(()),
            Exit::Removed(removed) => Err(RunError::Fatal(removed.to_string())),
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `mesh::members::own_addresses`")]
    pub fn addresses(gossip: &coel_gossip::Handle) -> Vec<String> {
        crate::mesh::membership::members::own_addresses(gossip, &[])
    }
}

/// Re-exported by [`crate::monitor::status`].
pub(crate) mod in_status {
    #[doc(hidden)]
    #[deprecated(note = "moved to `import::ImportProgress`")]
    pub type Importing = crate::import::ImportProgress;
}

/// Keeps `config.memory_bytes` and the other fields that moved to [`Config::limits`] accessible.
#[doc(hidden)]
impl Deref for Config {
    type Target = Limits;

    fn deref(&self) -> &Limits {
        &self.limits
    }
}

#[doc(hidden)]
impl DerefMut for Config {
    fn deref_mut(&mut self) -> &mut Limits {
        &mut self.limits
    }
}

#[doc(hidden)]
impl Config {
    #[deprecated(note = "use `limits.fixed_budget`")]
    pub fn fixed_budget(&self) -> (&'static str, u64) {
        self.limits.fixed_budget()
    }
}

/// Keeps `facts.memory_bytes` and the other fields that moved to [`Offer`] readable.
#[doc(hidden)]
impl Deref for Facts {
    type Target = Offer;

    fn deref(&self) -> &Offer {
        &self.about.offer
    }
}

#[doc(hidden)]
impl Facts {
    #[deprecated(note = "use `mesh::advert::offer_of`")]
    pub fn of(view: &PeerView) -> Option<Self> {
        advert::decode(view).map(|about| Self { about })
    }

    #[deprecated(note = "a node publishes its own facts")]
    pub fn encode(&self) -> bytes::Bytes {
        advert::encode(&self.about)
    }
}

#[doc(hidden)]
impl ModelMeta {
    #[deprecated(note = "use `sizes.offered_memory`")]
    pub fn room_for_experts(&self, facts: &Facts) -> Option<u64> {
        self.sizes.offered_memory(facts)
    }

    #[deprecated(note = "use `sizes.offered_disk`")]
    pub fn disk_for_experts(&self, facts: &Facts) -> Option<u64> {
        self.sizes.offered_disk(facts, facts.has_all_of(self.id))
    }

    #[deprecated(note = "use `sizes.expert_bytes`")]
    pub fn expert_bytes(&self, expert: ExpertId, precision: Precision) -> u64 {
        self.sizes.expert_bytes(expert, precision)
    }

    #[deprecated(note = "use `sizes.kv_tokens`")]
    pub fn kv_tokens(&self, wanted: usize) -> usize {
        self.sizes.kv_tokens(wanted)
    }

    #[deprecated(note = "use `experts::wire::rows_max`")]
    pub fn rows_max(&self) -> usize {
        crate::deployment::experts::wire::rows_max(self.config.hidden_size, self.config.num_experts_per_tok)
    }

    #[deprecated(note = "use `sizes.fixed_bytes`")]
    pub fn fixed_bytes(&self, kv_tokens: usize, trunk: Precision) -> u64 {
        self.sizes.fixed_bytes(kv_tokens, trunk)
    }

    #[deprecated(note = "use `sizes.trunk_precision`")]
    pub fn trunk_precision(
        &self,
        accepted: Bounds,
        (fixed_bytes, memory_bytes): (u64, u64),
        disk_bytes: Option<u64>,
        kv_tokens: usize,
        nodes: usize,
    ) -> Precision {
        // Any memory beyond `fixed_bytes` is taken as offload memory, and `fixed_bytes` is then the GPU's budget.
        let offload_bytes = memory_bytes.checked_sub(fixed_bytes).filter(|bytes| *bytes > 0);
        let limits = Limits {
            memory_bytes,
            vram_bytes: offload_bytes.map(|_| fixed_bytes),
            offload_bytes,
            disk_bytes,
            kv_tokens,
            kv: Default::default(),
            experts: Bounds::AUTO,
            trunk: accepted,
        };
        self.sizes.trunk_precision(&limits, disk_bytes, nodes)
    }

    #[deprecated(note = "use `sizes.offload_fixed_bytes`")]
    pub fn host_bytes(&self, trunk: Precision) -> u64 {
        self.sizes.offload_fixed_bytes(trunk)
    }

    #[deprecated(note = "use `sizes.memory_bytes`")]
    pub fn memory_bytes(&self, config: &Config, trunk: Precision) -> u64 {
        self.sizes.memory_bytes(&config.limits, trunk)
    }

    #[deprecated(note = "use `sizes.disk_fixed_bytes`")]
    pub fn disk_fixed_bytes(&self, trunk: Precision) -> u64 {
        self.sizes.disk_fixed_bytes(trunk)
    }

    #[deprecated(note = "use `sizes.paging_bytes_min`")]
    pub fn least_to_page(&self, precision: Precision) -> u64 {
        self.sizes.paging_bytes_min(precision)
    }
}

#[doc(hidden)]
impl ModelRegistry {
    #[deprecated(note = "renamed to `get`")]
    pub fn cached(&self, id: ModelId) -> Option<Arc<ModelMeta>> {
        self.get(id)
    }
}
