//! Detects the prerequisites of tests beyond Rust and a C compiler, and skips tests that lack them.

use std::io::Write;
use std::net::TcpListener;
use std::process::Command;

use super::run;

/// Set in the environment of a test that has namespaces of its own.
const HAS_NAMESPACES: &str = "COEL_TEST_HAS_NAMESPACES";

/// Reports that the calling test skips its checks. It fails instead if the variable `required_by` is set, as in CI.
pub fn skip(required_by: &str, reason: &str) {
    assert!(std::env::var_os(required_by).is_none(), "{required_by} is set, but {reason}");
    report_skip(reason);
}

/// Writes to stderr directly, because libtest hides what a passing test prints with `eprintln!`.
pub fn report_skip(reason: &str) {
    let line = format!("skipped in {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    std::io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Whether the loopback interface has an IPv6 address, which many containers lack.
pub fn has_ipv6() -> bool {
    TcpListener::bind("[::1]:0").inspect_err(|error| skip("COEL_REQUIRE_IPV6", &format!("no IPv6: {error}"))).is_ok()
}

/// Whether this process is root in the namespaces that these `unshare` flags create. If not, reruns `test` in a child
/// process that is, or skips it, and returns `false`.
pub async fn has_namespaces(test: &str, flags: &[&str]) -> bool {
    if std::env::var_os(HAS_NAMESPACES).is_some() {
        return true;
    }
    // The parent owns the temporary folder, because mounts below it prevent its removal until the child's namespace has
    // ended.
    let folder = tempfile::tempdir().unwrap();
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user"]).args(flags).env(HAS_NAMESPACES, "1").env("TMPDIR", folder.path());
        command
    };
    for flag in flags {
        let (probe, tools) = match *flag {
            "--net" => ("ip tuntap add probe mode tun && nsenter --version", "ip, nsenter and /dev/net/tun"),
            "--mount" => ("mount -t tmpfs tmpfs \"$TMPDIR\"", "mount"),
            _ => panic!("no probe for {flag}"),
        };
        if !unshare().args(["sh", "-c", probe]).output().is_ok_and(|ended| ended.status.success()) {
            skip("COEL_REQUIRE_NAMESPACES", &format!("it needs user namespaces with {tools}"));
            return false;
        }
    }
    let mut command = unshare();
    command.arg(std::env::current_exe().unwrap()).args(["--exact", test, "--include-ignored", "--nocapture"]);
    let ended = run(command).await;
    assert!(ended.printed().contains("1 passed"), "{ended:#?}");
    false
}
