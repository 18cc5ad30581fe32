//! Uses /proc to find other processes that hold the pipe on stdin. Without /proc, it finds none.

use std::fs;
use std::path::{Path, PathBuf};

/// Programs that hand their stdin to the command that they run.
const WRAPPERS: [&str; 14] = [
    "timeout", "time", "sudo", "doas", "su", "runuser", "flock", "setsid", "unshare", "strace", "perf", "make", "just",
    "cargo",
];
/// Shell keywords and builtins that read stdin, or load code that may read it.
const READERS: [&str; 5] = ["read", "while", "mapfile", "readarray", "source"];
const SCRIPT_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of ancestor processes to examine.
const DEPTH_MAX: usize = 32;

/// Whether stdin is inherited from a caller that may read it, as in `cat questions | while read ...`.
pub fn caller_reads_stdin() -> bool {
    let Some(pipe) = descriptor(Path::new("/proc/self"), 0) else { return false };
    let callers = std::iter::successors(parent(Path::new("/proc/self")), |process| parent(process));
    let mut sharing = callers.take(DEPTH_MAX).take_while(|process| descriptor(process, 0).as_ref() == Some(&pipe));
    sharing.any(|process| {
        let arguments = fs::read(process.join("cmdline")).unwrap_or_default();
        let arguments = String::from_utf8_lossy(&arguments);
        may_read_stdin(&arguments.split_terminator('\0').collect::<Vec<_>>(), |path| script(&process, path))
    })
}

/// Whether stdin is the stdout of a running process, as in `slow-command | coel ...`.
pub fn pipeline_is_running() -> bool {
    let Some(pipe) = descriptor(Path::new("/proc/self"), 0) else { return false };
    // Both ends of a pipe have the same name in `/proc`. The ends of a socket have different names, so sockets are
    // excluded: a match could only be our own end.
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    !pipe.to_string_lossy().starts_with("socket:")
        && processes.any(|process| descriptor(&process.path(), 1).as_ref() == Some(&pipe))
}

fn descriptor(process: &Path, number: u8) -> Option<PathBuf> {
    fs::read_link(process.join(format!("fd/{number}"))).ok()
}

fn parent(process: &Path) -> Option<PathBuf> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    Some(Path::new("/proc").join(status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim()))
}

/// The text of a script that a process runs, unless it is large or not a regular file.
fn script(process: &Path, path: &str) -> Option<String> {
    let path = process.join("cwd").join(path);
    let is_small_file = fs::metadata(&path).is_ok_and(|file| file.is_file() && file.len() <= SCRIPT_BYTES_MAX);
    if is_small_file { fs::read_to_string(path).ok() } else { None }
}

/// Whether the program with this command line may read its stdin itself. `load` gives the text of a script.
fn may_read_stdin(arguments: &[&str], load: impl Fn(&str) -> Option<String>) -> bool {
    let reads = |script: &str| {
        script.split(|c: char| !c.is_alphanumeric()).any(|word| READERS.contains(&word))
            || script.lines().any(|line| line.trim_start().starts_with(". "))
    };
    let program = arguments.first().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    match arguments {
        // The form that `system`, `popen`, cron and ssh use.
        [_, "-c" | "-lc" | "-ec", script, ..] if program.ends_with("sh") => reads(script),
        [_, path, ..] if program.ends_with("sh") => load(path).is_none_or(|script| reads(&script)),
        _ => !WRAPPERS.contains(&program),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_may_read_stdin_and_wrappers_do_not() {
        let cases: [(&[&str], bool); 10] = [
            (&["-bash"], true),
            (&["/bin/sh", "ask-all.sh"], true),
            (&["/bin/sh", "uses-library.sh"], true),
            (&["/bin/sh", "deleted.sh"], true),
            (&["/bin/sh", "summarize.sh"], false),
            (&["python3", "-c", "for line in sys.stdin: ask(line)"], true),
            (&["sh", "-c", "cat questions|while read q; do coel chat \"$q\"; done"], true),
            (&["/bin/sh", "-c", "coel chat 'Read this and summarize it:'"], false),
            (&["/usr/bin/timeout", "60", "coel", "chat", "Summarize:"], false),
            (&[], true),
        ];
        let load = |path: &str| match path {
            "ask-all.sh" => Some("while read q; do coel chat \"$q\"; done".into()),
            "uses-library.sh" => Some(". ./library.sh\nask_all".into()),
            "summarize.sh" => Some("#!/bin/sh\ncoel chat Summarize:\n".into()),
            _ => None,
        };
        for (arguments, expected) in cases {
            assert_eq!(may_read_stdin(arguments, load), expected, "{arguments:?}");
        }
    }
}
