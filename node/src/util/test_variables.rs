//! Reports the `COEL_TEST_*` variables of this process.
//!
//! They replace measurements and plant faults, so one that is left set makes a node misbehave for no visible reason.

use std::collections::BTreeSet;
use std::ffi::OsString;

const PREFIX: &str = "COEL_TEST_";

/// A sentence that names the variables that are set. `None` if there are none.
pub(crate) fn notice() -> Option<String> {
    notice_for(std::env::vars_os().map(|(name, _)| name))
}

fn notice_for(names: impl Iterator<Item = OsString>) -> Option<String> {
    let names = names.filter_map(|name| name.into_string().ok());
    let set: BTreeSet<String> = names.filter(|name| name.starts_with(PREFIX)).collect();
    if set.is_empty() {
        return None;
    }
    let list = Vec::from_iter(set).join(", ");
    Some(format!("test variables are set: {list}; they fake measurements or faults, so unset them outside tests"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notice_of(names: &[&str]) -> Option<String> {
        notice_for(names.iter().map(OsString::from))
    }

    #[test]
    fn every_test_variable_is_named_in_order() {
        let notice = notice_of(&["COEL_TEST_LOAD", "COEL_DATA", "COEL_TEST_DISK"]).unwrap();
        assert!(notice.contains(": COEL_TEST_DISK, COEL_TEST_LOAD;"), "{notice}");
    }

    #[test]
    fn other_variables_cause_no_notice() {
        assert_eq!(notice_of(&["COEL_DATA", "COEL_TESTNET", "MY_COEL_TEST_LOAD"]), None);
    }
}
