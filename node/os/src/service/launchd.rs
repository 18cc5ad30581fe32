//! A launchd agent or daemon, managed through `launchctl`.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::manager::{AT_BOOT, AT_LOGIN, Manager, ask, no_home, run};
use super::unit::{HEADING, Unit, shell_name};
use crate::access::{Open, open_private};
use crate::local_network;

const LABEL: &str = "coel.node";
/// The grace period before launchd kills a stopping node.
const EXIT_TIMEOUT_S: u64 = 90;
/// A shell wrapper that loads the secrets file. launchd has no environment files, and `launchctl print` shows a job's
/// variables to other users.
const WITH_SECRETS: [&str; 3] = ["/bin/sh", "-c", r#"set -a && . "$0" && exec "$@""#];

/// Whether a process whose `XPC_SERVICE_NAME` has this value is the service. launchd sets it to the job's label.
pub(super) fn is_job(service_name: Option<&OsStr>) -> bool {
    service_name.is_some_and(|name| name == LABEL)
}

pub struct Launchd {
    pub is_system: bool,
}

impl Manager for Launchd {
    fn path(&self) -> io::Result<PathBuf> {
        let folder = if self.is_system { "LaunchDaemons" } else { "LaunchAgents" };
        Ok(self.library()?.join(format!("{folder}/{LABEL}.plist")))
    }

    fn definition(&self, unit: &Unit) -> io::Result<String> {
        let user = unit.owner.map(|id| run(Command::new("id").args(["-un", &id.to_string()]))).transpose()?;
        property_list(unit, user.as_deref(), &self.logs()?)
    }

    fn assigned_name<'a>(&self, line: &'a str) -> Option<&'a str> {
        match line.strip_prefix("    <key>") {
            Some(entry) => Some(entry.split_once('<')?.0),
            None => shell_name(line),
        }
    }

    fn start(&self, unit: &Unit) -> io::Result<&'static str> {
        let log = PathBuf::from(self.logs()?);
        // Keeps the log private. If this fails, launchd creates the file.
        let _ = open_private(&log, Open::Append);
        if let Some(owner) = unit.owner {
            for file in [&log, &unit.environment_file].into_iter().filter(|file| file.exists()) {
                run(Command::new("chown").args(["-h", &owner.to_string()]).arg(file))?;
            }
        }
        run(&mut self.launchctl("enable")?)?;
        run(Command::new("launchctl").args(["bootstrap", &self.domain()?]).arg(self.path()?))?;
        Ok(if self.is_system { AT_BOOT } else { AT_LOGIN })
    }

    fn advice(&self) -> Option<String> {
        let risk = "macOS may keep this service from reaching machines on your network.";
        (!self.is_system && local_network::is_restricted()).then(|| format!("{risk} {}.", local_network::REMEDY))
    }

    fn stop(&self) -> io::Result<()> {
        // `bootout` fails if the job is not loaded, and may return or report "in progress" while the node stops.
        let began = Instant::now();
        let (accepted, said) = ask(&mut self.launchctl("bootout")?)?;
        let is_refused = !accepted && !said.contains("in progress");
        while self.is_loaded()? {
            if is_refused || began.elapsed().as_secs() > EXIT_TIMEOUT_S + 10 {
                return Err(io::Error::other(format!("launchctl did not stop {LABEL}. {said}")));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    fn state(&self) -> String {
        match self.launchctl("print").and_then(|mut print| run(&mut print)) {
            Ok(job) if job.lines().any(|line| line.trim() == "state = running") => "loaded and running".into(),
            Ok(_) => "loaded and not running".into(),
            Err(_) => "not loaded".into(),
        }
    }

    fn logs(&self) -> io::Result<String> {
        // Not in the data folder, whose disk may not be mounted yet.
        Ok(self.library()?.join("Logs/coel.log").display().to_string())
    }
}

impl Launchd {
    fn library(&self) -> io::Result<PathBuf> {
        let root =
            if self.is_system { Path::new("/").to_owned() } else { crate::folders::home().ok_or_else(no_home)? };
        Ok(root.join("Library"))
    }

    fn domain(&self) -> io::Result<String> {
        Ok(if self.is_system { "system".into() } else { format!("gui/{}", run(Command::new("id").arg("-u"))?) })
    }

    fn is_loaded(&self) -> io::Result<bool> {
        let (succeeded, _) = ask(&mut self.launchctl("print")?)?;
        Ok(succeeded)
    }

    fn launchctl(&self, action: &str) -> io::Result<Command> {
        let mut command = Command::new("launchctl");
        command.arg(action).arg(format!("{}/{LABEL}", self.domain()?));
        Ok(command)
    }
}

fn arguments(unit: &Unit) -> Vec<String> {
    let mut words = Vec::new();
    if !unit.variables.private.is_empty() {
        words.extend(WITH_SECRETS.map(String::from));
        // The script's `$0`.
        words.push(unit.environment_file.display().to_string());
    }
    words.extend(unit.command_line());
    words
}

/// Written as text, because the `plist` crate cannot write the comment with [`HEADING`].
fn property_list(unit: &Unit, user: Option<&str>, log: &str) -> io::Result<String> {
    let words = arguments(unit);
    if let Some(word) = words.iter().find(|word| word.contains(char::is_control)) {
        return Err(io::Error::other(format!("{word:?} has a control character, which a property list cannot hold")));
    }
    let string = |text: &str| {
        format!("<string>{}</string>", text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"))
    };
    let words: String = words.iter().map(|word| format!("    {}\n", string(word))).collect();
    let variable = |(name, value): &(String, String)| format!("    <key>{name}</key>{}\n", string(value));
    let variables: String = unit.variables.public.iter().map(variable).collect();
    let user = user.map(|name| format!("  <key>UserName</key>{}\n", string(name))).unwrap_or_default();
    let log = string(log);
    // launchd throttles the CPU and I/O of a job that is not interactive. A node sets its own priority.
    Ok(format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<!-- {HEADING} -->
<plist version="1.0"><dict>
  <key>Label</key><string>{LABEL}</string>
  <key>ProgramArguments</key><array>
{words}  </array>
  <key>EnvironmentVariables</key><dict>
{variables}  </dict>
{user}  <key>RunAtLoad</key><true/>
  <key>KeepAlive</key><dict><key>SuccessfulExit</key><false/></dict>
  <key>ExitTimeOut</key><integer>{EXIT_TIMEOUT_S}</integer>
  <key>ProcessType</key><string>Interactive</string>
  <key>StandardOutPath</key>{log}
  <key>StandardErrorPath</key>{log}
</dict></plist>
"#
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Variables;

    const SECRET: &str = " s3cret \"'%$`\\\n";

    fn unit() -> Unit {
        let (public, private) =
            (vec![("COEL_NAME".into(), "R&D <1>".into())], vec![("HF_TOKEN".into(), SECRET.into())]);
        Unit { variables: Variables { public, private }, ..Unit::example() }
    }

    #[test]
    fn values_are_escaped_and_secrets_are_left_out() {
        let text = property_list(&unit(), Some("ada"), "/log").unwrap();
        assert!(text.contains("<key>COEL_NAME</key><string>R&amp;D &lt;1&gt;</string>"), "{text}");
        assert!(text.contains("<key>UserName</key><string>ada</string>") && !text.contains("s3cret"), "{text}");
        let both = text + &unit().shell_environment();
        let names: Vec<_> = both.lines().filter_map(|line| Launchd { is_system: true }.assigned_name(line)).collect();
        assert_eq!(names, ["COEL_NAME", "HF_TOKEN"]);
        assert_eq!(arguments(&Unit::example())[..2], ["/usr/local/bin/coel", "up"]);
        assert!(property_list(&Unit { flags: vec!["\x1b".into()], ..unit() }, None, "/log").is_err());
    }

    #[cfg(unix)]
    #[test]
    fn secrets_reach_the_program_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let unit = Unit { program: "sh".into(), environment_file: folder.path().join("my $secrets"), ..unit() };
        std::fs::write(&unit.environment_file, unit.shell_environment()).unwrap();
        std::fs::write(folder.path().join("up"), r#"printf %s "$1$HF_TOKEN$3""#).unwrap();
        let words = arguments(&unit);
        let printed = run(Command::new(&words[0]).args(&words[1..]).current_dir(&folder)).unwrap();
        assert_eq!(printed, format!("--data{SECRET}--require-mesh"));
    }
}
