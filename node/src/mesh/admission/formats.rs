//! What two nodes must have in common to be of one mesh: the versions of all that one tells the other, or keeps for it.
//!
//! Invariant: nodes whose lines are equal serve each other in full, and give the same bits. Others do not get into one mesh.

use coel_gossip::GOSSIP_PROTOCOL;
use coel_model::weights::slices::FORMAT;
use coel_store::{RPC_VERSION, manifest};

use coel_transfer::wire;

/// The protocol by which nodes compute experts for one another. Like the log's version, it changes with any version in
/// [`spoken`], so that different releases exchange no expert calls.
pub const EXPERT_PROTOCOL: &str = "/coel/expert/10";

/// The protocol by which a request passes through the stages of a model.
pub(crate) const STAGE_PROTOCOL: &str = "/coel/stage/4";

/// The protocol by which a node trains some layers for another.
pub(crate) const TRAINING_PROTOCOL: &str = "/coel/training/1";

/// The versions that this release speaks.
pub fn spoken() -> String {
    let number = |protocol: &'static str| protocol.rsplit('/').next().unwrap_or_default();
    format!(
        "log {RPC_VERSION}, gossip {}, expert calls {}, stages {}, training {}, weights {}, manifests {}, slices {FORMAT}",
        number(GOSSIP_PROTOCOL),
        number(EXPERT_PROTOCOL),
        number(STAGE_PROTOCOL),
        number(TRAINING_PROTOCOL),
        wire::VERSION,
        manifest::FORMAT,
    )
}

/// Whether another node speaks what this one speaks. For a person, `they` and `we` are the two.
///
/// # Errors
/// What both speak.
pub fn check(theirs: &str, they: &str, we: &str) -> Result<(), String> {
    let ours = spoken();
    if theirs == ours {
        return Ok(());
    }
    // It may be anything, and goes into a log.
    let theirs: String = theirs.chars().filter(|c| c.is_ascii_graphic() || *c == ' ').take(200).collect();
    Err(format!("{they} uses {theirs}; {we} uses {ours}: run the same release of coel on all nodes"))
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
        ];
        assert_eq!(lines.last(), Some(&spoken().as_str()));
        for protocol in ["log", "expert calls"] {
            let versions = lines.iter().filter_map(|line| line.split(", ").find(|part| part.starts_with(protocol)));
            assert_eq!(versions.collect::<std::collections::BTreeSet<_>>().len(), lines.len(), "{protocol}");
        }
    }

    #[test]
    fn another_release_is_refused_with_both_versions() {
        let check = |theirs: &str| check(theirs, "this node", "the mesh");
        assert_eq!(check(&spoken()), Ok(()));
        let log = format!("log {RPC_VERSION}");
        let newer = spoken().replace(&log, "log 99");
        let refused = check(&newer).unwrap_err();
        assert!(refused.contains("log 99") && refused.contains(&log), "{refused}");
        let long = check(&"\n\u{1b}".repeat(100_000)).unwrap_err();
        assert!(long.len() < 400 && !long.contains('\n'), "{long}");
    }
}
