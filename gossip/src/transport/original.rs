//! Checks this node's previous listen addresses for another process with the same identity.
//!
//! The check runs before this process listens, so any peer that answers with its identity is another process.

use std::time::Duration;

use futures::StreamExt;
use libp2p::swarm::{DialError, SwarmEvent, dummy};
use libp2p::{Multiaddr, SwarmBuilder, tcp, yamux};

use super::tls::Tls;
use crate::error::StartError;
use crate::identity::Identity;

/// Time to wait for addresses that neither answer nor refuse.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the first of `addresses` at which a process with `identity` answers. Call it before this process listens.
///
/// # Errors
/// [`StartError::Transport`].
pub async fn original_at(identity: &Identity, addresses: &[Multiaddr]) -> Result<Option<Multiaddr>, StartError> {
    let transport = |cause: &dyn std::fmt::Display| StartError::Transport { cause: cause.to_string() };
    let builder = SwarmBuilder::with_existing_identity(identity.keypair().clone()).with_tokio();
    let builder = builder.with_tcp(tcp::Config::default(), Tls::new, yamux::Config::default);
    let builder = builder.map_err(|error| transport(&error))?;
    let mut swarm = builder.with_behaviour(|_| dummy::Behaviour).map_err(|error| transport(&error))?.build();
    let mut pending_dials = 0_usize;
    for address in addresses {
        if swarm.dial(address.clone()).is_ok() {
            pending_dials += 1;
        }
    }
    let find_original = async {
        while pending_dials > 0 {
            match swarm.select_next_some().await {
                SwarmEvent::OutgoingConnectionError { error: DialError::LocalPeerId { address }, .. } => {
                    return Some(address);
                }
                SwarmEvent::OutgoingConnectionError { .. } | SwarmEvent::ConnectionEstablished { .. } => {
                    pending_dials -= 1
                }
                _ => {}
            }
        }
        None
    };
    Ok(tokio::time::timeout(CONNECT_TIMEOUT, find_original).await.unwrap_or(None))
}
