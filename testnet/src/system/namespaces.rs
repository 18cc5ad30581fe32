//! Re-executes this program as root of new user, network and mount namespaces.
//!
//! This lets [`crate::network`] and [`crate::faults::disk`] work without privileges. Everything created there ends with
//! the process, and the host's network and mounts are unchanged.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::linux;

/// Set in the environment after the re-execution.
const ENTERED: &str = "COEL_TESTNET_ENTERED";

pub(crate) fn is_entered() -> bool {
    std::env::var_os(ENTERED).is_some()
}

/// Re-executes this program in new network and mount namespaces, and returns `Ok` only if it already runs in them. With
/// `keeps_privileges`, a process that is already privileged skips the user namespace, because inside one it could not
/// raise a thread's priority.
///
/// # Errors
/// The system forbids these namespaces. The error says how to allow them.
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
