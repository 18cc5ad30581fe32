//! The protocol and storage format versions that all nodes of a mesh must share.
//!
//! Nodes with the same version string interoperate fully, and give bit-identical results on the same tuned kernels.
//! Others are not admitted.

use coel_gossip::GOSSIP_PROTOCOL;
use coel_store::{MANIFEST_FORMAT, RPC_VERSION};
use coel_transfer::wire;
use coel_weights::slices::FORMAT;

/// The protocol for remote expert calls. It is bumped whenever any version in [`spoken`] changes.
pub const EXPERT_PROTOCOL: &str = coel_calls::wire::PROTOCOL.name;

/// The protocol that carries a request through a model's stages.
pub(crate) const STAGE_PROTOCOL: &str = "/coel/stage/6";

/// The protocol for training layers on another node.
pub(crate) const TRAINING_PROTOCOL: &str = "/coel/training/1";

/// This release's version string.
pub fn spoken() -> String {
    let number = |protocol: &'static str| protocol.rsplit('/').next().unwrap_or_default();
    format!(
        "log {RPC_VERSION}, gossip {}, expert calls {}, stages {}, training {}, weights {}, manifests {}, slices {FORMAT}",
        number(GOSSIP_PROTOCOL),
        number(EXPERT_PROTOCOL),
        number(STAGE_PROTOCOL),
        number(TRAINING_PROTOCOL),
        wire::VERSION,
        MANIFEST_FORMAT,
    )
}

/// Two nodes have different version strings. `they` and `we` name the nodes.
#[derive(Debug, thiserror::Error)]
#[error("{they} uses {theirs}; {we} uses {}: run the same release of coel on all nodes", spoken())]
pub struct VersionMismatch {
    they: String,
    we: String,
    theirs: String,
}

/// Checks that another node's version string equals this one's. `they` and `we` name the two in the error.
pub(crate) fn compare(theirs: &str, they: &str, we: &str) -> Result<(), VersionMismatch> {
    if theirs == spoken() {
        return Ok(());
    }
    // Sanitize the peer's text, because it is untrusted and will be logged.
    let theirs = theirs.chars().filter(|c| c.is_ascii_graphic() || *c == ' ').take(200).collect();
    Err(VersionMismatch { they: they.into(), we: we.into(), theirs })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_change_of_versions_changes_the_log_and_expert_protocols() {
        // Add a line when a version changes.
        let lines = [
            "log 10, gossip 3, expert calls 4, weights 5, manifests 4, slices 3",
            "log 11, gossip 3, expert calls 5, weights 5, manifests 4, slices 3",
            "log 12, gossip 3, expert calls 6, weights 5, manifests 4, slices 3",
            "log 13, gossip 3, expert calls 7, stages 1, weights 5, manifests 4, slices 3",
            "log 14, gossip 3, expert calls 8, stages 2, training 1, weights 5, manifests 4, slices 3",
            "log 15, gossip 3, expert calls 9, stages 3, training 1, weights 5, manifests 4, slices 3",
            "log 16, gossip 3, expert calls 10, stages 4, training 1, weights 5, manifests 4, slices 3",
            "log 17, gossip 3, expert calls 11, stages 5, training 1, weights 5, manifests 4, slices 3",
            "log 18, gossip 3, expert calls 12, stages 5, training 1, weights 5, manifests 4, slices 3",
            "log 19, gossip 3, expert calls 13, stages 6, training 1, weights 5, manifests 4, slices 3",
        ];
        assert_eq!(lines.last(), Some(&spoken().as_str()));
        for protocol in ["log", "expert calls"] {
            let versions = lines.iter().filter_map(|line| line.split(", ").find(|part| part.starts_with(protocol)));
            assert_eq!(versions.collect::<std::collections::BTreeSet<_>>().len(), lines.len(), "{protocol}");
        }
    }

    #[test]
    fn another_release_is_refused_with_both_versions() {
        let check = |theirs: &str| compare(theirs, "this node", "the mesh").map_err(|error| error.to_string());
        assert_eq!(check(&spoken()), Ok(()));
        let log = format!("log {RPC_VERSION}");
        let newer = spoken().replace(&log, "log 99");
        let refused = check(&newer).unwrap_err();
        assert!(refused.contains("log 99") && refused.contains(&log), "{refused}");
        let long = check(&"\n\u{1b}".repeat(100_000)).unwrap_err();
        assert!(long.len() < 400 && !long.contains('\n'), "{long}");
    }
}
