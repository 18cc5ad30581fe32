//! User-facing explanations and remedies for logs that were rolled back or diverged.

use coel_store::Standing;

use super::OWN_LOG;

/// The remedy when the only voter has lost entries that another member has.
pub const A_PERSON_DECIDES: &str = "you choose which log to keep: stop both nodes and run `coel recover` on each, \
     which shows where its log ends; then `coel recover --yes` on the one to keep, and `coel join INVITE` on the \
     other";

/// Explains this node's log standing and its consequences. Empty if the log is intact.
pub fn explain(standing: Standing, votes_alone: bool) -> String {
    let what = match standing {
        Standing::WentBack { remembered, found } => format!(
            "{OWN_LOG} was rolled back: other members remember that it had entry {} and voted in term {}, and \
             it ends at entry {}, term {}. A backup or a snapshot of the machine was restored",
            remembered.index, remembered.term, found.index, found.term
        ),
        Standing::Parted { index } => format!(
            "{OWN_LOG} has diverged from that of other members: up to entry {index} they have different \
             entries. A backup was restored or a data folder copied, on this node or on the others"
        ),
        Standing::Replaced { by } => {
            format!("this node was readmitted as node {by}, and that node's log is missing here")
        }
        Standing::Outdated { index } => {
            format!(
                "this node was away for so long that no member can verify whether its log up to entry {index} is a \
                 part of theirs"
            )
        }
        Standing::Confirmed | Standing::Unconfirmed => return String::new(),
    };
    if votes_alone {
        return format!("{what}. Only this node votes, so nothing is committed until {A_PERSON_DECIDES}");
    }
    format!(
        "{what}. It no longer votes, and rejoins under a new id with the others' log as soon as they can commit its \
         readmission; its own log is kept under another name. Weights are kept"
    )
}

/// Explains that the log of the only voter, `name`, has diverged from this node's.
pub fn parted_from_voter(name: &str) -> String {
    format!(
        "the log of {name}, the only voter, has diverged from this node's: a backup was restored on one of them. \
         Nothing is committed until {A_PERSON_DECIDES}"
    )
}
