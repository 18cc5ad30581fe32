//! `coel logs`: shows the output of a detached node or of the service.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use coel_base::text::printable;
use coel_os::{program, service};
use coel_weights::input::fault;

use super::Failure;
use super::console::note;
use super::detach::LOG_NAME;
use crate::config::DataArgs;
use crate::control::LOCK_NAME;
use crate::mesh::membership::data_folder::unusable_folder;

const POLL_PERIOD: Duration = Duration::from_millis(200);
const BLOCK_BYTES: u64 = 64 << 10;
/// The unit that the Debian package installs.
const PACKAGED_UNIT: &str = "/lib/systemd/system/coel.service";

/// The arguments of `coel logs`.
#[derive(Debug, clap::Args)]
pub(super) struct Logs {
    /// Keep printing new lines, also across restarts, until Ctrl-C.
    #[arg(long, short)]
    follow: bool,
    /// Number of recent lines to show.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 200)]
    lines: u32,
    #[command(flatten)]
    data: DataArgs,
}

enum Source {
    File(PathBuf),
    Journal { is_system: bool },
}

impl Logs {
    pub(super) fn run(self) -> Result<(), Failure> {
        match find(&self.data.dir)? {
            Source::File(path) => Ok(self.show_file(&path).map_err(fault::at(&path))?),
            Source::Journal { is_system } => {
                let mut command = Command::new("journalctl");
                command.arg(if is_system { "--unit=coel" } else { "--user-unit=coel" });
                command.args(["--no-pager", "--output=cat", &format!("--lines={}", self.lines)]);
                command.args(self.follow.then_some("--follow"));
                Err(Failure::new(format!("cannot start journalctl: {}", program::hand_over(&mut command))))
            }
        }
    }

    fn show_file(&self, path: &Path) -> io::Result<()> {
        let mut offset = start_of_last(&mut File::open(path)?, self.lines)?;
        loop {
            offset = copy_lines(path, offset, self.follow, &mut io::stdout())?;
            if !self.follow {
                return Ok(());
            }
            std::thread::sleep(POLL_PERIOD);
        }
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|file| file.modified()).ok()
}

/// When a node last started on `data`.
fn last_start(data: &Path) -> Option<SystemTime> {
    // A starting node touches node.json and the lock before it logs that it is up, so an older log is from an earlier
    // run. Both files are checked: only the lock remains after a stop, but earlier releases do not touch it.
    modified(&data.join("node.json")).max(modified(&data.join(LOCK_NAME)))
}

/// The definition and the output of the service that runs the node on `data`, or that ran it last.
fn find_service(data: &Path) -> Option<(PathBuf, Source)> {
    let started = last_start(data);
    let logged = modified(&data.join(LOG_NAME));
    let has_own_node = started.or(logged).is_some();
    let mut services = [false, true].into_iter().filter_map(installed_service); // user service first, then system
    services.find(|(definition, _)| {
        // `None`, for a missing file, is older than any time.
        let is_log_older = logged < started.or(modified(definition));
        is_log_older && (!has_own_node || may_serve(definition, data))
    })
}

/// The definition of the service that runs the node on `data`.
pub(super) fn service_of(data: &Path) -> Option<PathBuf> {
    find_service(data).map(|(definition, _)| definition)
}

/// The output of the node that runs on `data`, or that ran there last.
fn find(data: &Path) -> Result<Source, Failure> {
    if let Some((definition, source)) = find_service(data) {
        note(format_args!("The output of the service {}:", definition.display()));
        return Ok(source);
    }
    let log = data.join(LOG_NAME);
    let logged = modified(&log);
    if logged.is_none() {
        return Err(Failure::new(unusable_folder(data).unwrap_or_else(|| {
            format!(
                "{} has no log and no service; a node that starts without --detach prints to its terminal",
                data.display()
            )
        })));
    }
    if logged < last_start(data) {
        note(
            "This log is from an earlier run. The node was last started without --detach, and prints to its terminal.",
        );
    }
    Ok(Source::File(log))
}

/// A service's definition and its output. `None` on Windows, where the service is a detached node.
fn installed_service(is_system: bool) -> Option<(PathBuf, Source)> {
    let manager = service::manager(is_system).ok()?;
    let packaged = is_system.then(|| PathBuf::from(PACKAGED_UNIT));
    let definition = manager.path().ok().into_iter().chain(packaged).find(|path| path.exists())?;
    match manager.logs().ok()? {
        logs if logs.starts_with("journalctl") => Some((definition, Source::Journal { is_system })),
        logs => Path::new(&logs).is_absolute().then(|| (definition, Source::File(logs.into()))),
    }
}

/// False if the definition is readable and does not name `data`.
fn may_serve(definition: &Path, data: &Path) -> bool {
    // Each service manager escapes punctuation in its own way.
    let letters = |text: &str| text.replace("&amp;", "").replace(|character: char| !character.is_alphanumeric(), "");
    let data = letters(&std::path::absolute(data).unwrap_or_default().to_string_lossy());
    fs::read_to_string(definition).ok().is_none_or(|text| letters(&text).contains(&data))
}

/// The offset of a file's last `lines` lines.
fn start_of_last(file: &mut File, mut lines: u32) -> io::Result<u64> {
    let length = file.metadata()?.len();
    if lines == 0 {
        return Ok(length);
    }
    // A final line break starts no line.
    let mut end = length.saturating_sub(1);
    while end > 0 {
        let start = file.seek(SeekFrom::Start(end.saturating_sub(BLOCK_BYTES)))?;
        let mut block = vec![0; (end - start) as usize];
        file.read_exact(&mut block)?;
        for (index, _) in block.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            lines -= 1;
            if lines == 0 {
                return Ok(start + index as u64 + 1);
            }
        }
        end = start;
    }
    Ok(0)
}

/// Copies the lines from `offset` on, and returns the next offset. If the caller `follows` the file, an unfinished line
/// is left for the next call. A file that has been rotated is read from its start.
fn copy_lines(path: &Path, offset: u64, follows: bool, out: &mut impl Write) -> io::Result<u64> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        file => file?,
    };
    let is_rotated = file.metadata()?.len() < offset;
    let mut offset = file.seek(SeekFrom::Start(if is_rotated { 0 } else { offset }))?;
    let mut reader = BufReader::new(file);
    let mut line = Vec::new();
    while reader.read_until(b'\n', &mut line)? > 0 && (!follows || line.ends_with(b"\n")) {
        writeln!(out, "{}", printable(String::from_utf8_lossy(&line).trim_end()))?;
        offset += line.len() as u64;
        line.clear();
    }
    Ok(offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_are_found_across_blocks() {
        let mut file = tempfile::tempfile().unwrap();
        write!(file, "a\n{}\nc\n", "b".repeat(100_000)).unwrap();
        let starts = [0, 1, 2, 3, 4].map(|lines| start_of_last(&mut file, lines).unwrap());
        assert_eq!(starts, [100_005, 100_003, 2, 0, 0]);
    }

    #[test]
    fn following_shows_each_line_once_and_escaped_across_a_rotation() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(LOG_NAME);
        let mut shown = Vec::new();
        let mut offset = 0;
        for text in ["one\ntw", "one\ntwo\x1b\n", "new\n"] {
            fs::write(&path, text).unwrap();
            offset = copy_lines(&path, offset, true, &mut shown).unwrap();
        }
        assert_eq!(String::from_utf8(shown).unwrap(), "one\ntwo␛\nnew\n");
    }
}
