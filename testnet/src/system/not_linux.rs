//! Stubs of `linux.rs` for other systems. Most fail and say that they need Linux; the main job needs none of those.

use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::path::Path;
use std::process::Command;

fn refusal(what: &str) -> Error {
    let message = format!("{what} needs Linux; on this system, `coel-testnet --once` tests a mesh of local nodes");
    Error::new(ErrorKind::Unsupported, message)
}

pub fn require(what: &str) -> Result<()> {
    Err(refusal(what))
}

pub fn exec(_: &mut Command) -> Result<()> {
    require("entering a namespace")
}

pub fn enter_network(_: &File) -> Result<()> {
    require("entering a namespace")
}

/// Does nothing, since the testnet mounts disks only on Linux.
pub fn unmount_below(_: &Path) {}

pub fn allowed_cores() -> Result<Vec<usize>> {
    Err(refusal("pinning nodes to cores"))
}

pub fn pin(_: u32, _: usize) -> Result<()> {
    allowed_cores().map(drop)
}

/// Does nothing, so the process keeps its priority.
pub fn give_way(_: u32) {}

pub fn cpu_s(pid: u32) -> Option<f64> {
    coel_os::process::cpu_time(pid).map(|time| time.as_secs_f64())
}

pub fn sync() -> Result<()> {
    require("emptying the page cache")
}

/// Does nothing, so the file keeps its permissions.
pub fn set_mode(_: &Path, _: u32) -> Result<()> {
    Ok(())
}
