//! Items that are public only for coel's other crates. They may change in any release.

pub use crate::beat::{PERIOD, Source, sleep, timeout};
pub use crate::direct::{DIRECT_IDLE_TIMEOUT, DirectPool};
pub use crate::membership::counts::UpdateCounts;
pub use crate::polled::{PolledStream, open_polled};

/// The rules for opening and closing connections, for the simulator.
pub mod connections {
    pub use libp2p::core::transport::PortUse;
    pub use libp2p::core::{ConnectedPoint, Endpoint};
    pub use libp2p::swarm::ConnectionId;

    pub use crate::driver::connections::Connections;
    pub use crate::driver::paths::{Paths, Seen, Step};
    pub use crate::transport::pool::IDLE_STREAM_TTL;
}
