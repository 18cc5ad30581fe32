//! Local Network Privacy, by which macOS blocks a program's connections to the LAN until the user allows them.
//!
//! Commands run from Terminal or over SSH are exempt, and launchd agents are not. No API reports the permission. See
//! Apple's TN3179.

use std::net::IpAddr;

/// The ways to give a node access.
pub const REMEDY: &str = "Allow coel in System Settings > Privacy & Security > Local Network. If it is not listed, \
                          replace the service with one installed with --system, or run `coel up` in Terminal";

/// Whether this system has Local Network Privacy.
pub fn is_restricted() -> bool {
    cfg!(target_os = "macos") && sysinfo::System::os_version().is_ok_and(|version| restricts(&version))
}

fn restricts(macos_version: &str) -> bool {
    macos_version.split('.').next().and_then(|major| major.parse::<u32>().ok()) >= Some(15)
}

/// Whether the address is in a range that LANs use.
pub fn contains(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private() || address.is_link_local(),
        IpAddr::V6(address) => address.is_unique_local() || address.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_restriction_begins_with_macos_15() {
        assert_eq!(["14.7.1", "15.0", "26.6.1", ""].map(restricts), [false, true, true, false]);
    }
}
