//! The right to make networks and disks, without being root.
//!
//! Owns how this program runs itself again as the root of namespaces of its own, in which [`crate::network`] and [`crate::faults::disk`] work. The
//! invariant: whatever it makes there is gone with it, and the machine's own network and disks stay as they are.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::linux;

/// In the environment of a program that has namespaces of its own.
const ENTERED: &str = "COEL_TESTNET_ENTERED";

pub(crate) fn is_entered() -> bool {
    std::env::var_os(ENTERED).is_some()
}

/// Has this program run again as the root of a network and of disks of its own, unless it does already: only there may it make machines.
/// With `keeps_privileges`, a caller that is root already gets no user namespace, in which it could not raise a thread's priority.
///
/// # Errors
/// A system that gives nobody such namespaces, with what to do. Otherwise the call does not return to the program that was called.
pub fn enter(keeps_privileges: bool) -> Result<()> {
    linux::require("this command creates network namespaces, so it")?;
    if is_entered() {
        return Ok(());
    }
    let is_privileged = keeps_privileges
        && Command::new("unshare")
            .args(["--net", "--mount", "true"])
            .output()
            .is_ok_and(|probe| probe.status.success());
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(if is_privileged { &[][..] } else { &["--user", "--map-root-user"] }).args(["--net", "--mount"]);
        command
    };
    let probe =
        unshare().arg("true").output().context("cannot run unshare (package util-linux), which shaped links need")?;
    ensure!(
        probe.status.success(),
        "shaped links need user namespaces, which this system refuses ({}); allow them (sysctl user.max_user_namespaces, \
         kernel.apparmor_restrict_unprivileged_userns), or run it as root",
        String::from_utf8_lossy(&probe.stderr).trim()
    );
    let program = std::env::current_exe().context("cannot locate the current executable")?;
    linux::exec(unshare().arg(program).args(std::env::args_os().skip(1)).env(ENTERED, "1"))
        .context("cannot run unshare")
}
