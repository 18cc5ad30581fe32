//! A systemd unit, managed through `systemctl`.

use std::fmt::{self, Write};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::manager::{AT_BOOT, Manager, ask, no_home, run};
use super::unit::{HEADING, Unit, backslashed, shell_name};
use crate::folders::user_folder;

const UNIT: &str = "coel.service";

/// Restarts the node indefinitely, except after exit code 2, which is a usage or configuration error. The delay grows
/// from 5 s to a minute; before version 254, systemd ignores the steps and keeps it at 5 s.
const RESTART: &str =
    "Restart=on-failure\nRestartSec=5\nRestartSteps=4\nRestartMaxDelaySec=60\nRestartPreventExitStatus=2";

pub struct Systemd {
    pub is_system: bool,
}

impl Manager for Systemd {
    fn check(&self) -> io::Result<()> {
        let message = "systemd is not running on this machine. Configure your service manager to run `coel up`; \
                       `coel service install --print` shows the equivalent unit";
        if Path::new("/run/systemd/system").is_dir() { Ok(()) } else { Err(io::Error::other(message)) }
    }

    fn path(&self) -> io::Result<PathBuf> {
        let folder = if self.is_system {
            PathBuf::from("/etc/systemd/system")
        } else {
            user_folder("XDG_CONFIG_HOME", ".config").ok_or_else(no_home)?.join("systemd/user")
        };
        Ok(folder.join(UNIT))
    }

    fn definition(&self, unit: &Unit) -> io::Result<String> {
        let mut text = String::new();
        self.write(unit, &mut text).map_err(io::Error::other)?;
        Ok(text)
    }

    fn assigned_name<'a>(&self, line: &'a str) -> Option<&'a str> {
        match line.strip_prefix("Environment=") {
            Some(assignment) => Some(assignment.trim_start_matches('"').split_once('=')?.0),
            None => shell_name(line),
        }
    }

    fn start(&self, _: &Unit) -> io::Result<&'static str> {
        run(self.systemctl().arg("daemon-reload"))?;
        run(self.systemctl().args(["enable", "--now", UNIT]))?;
        let at_login = "The node has been started, and will start when you log in. \
                        Use `loginctl enable-linger` to start it at boot.";
        Ok(if self.is_system { AT_BOOT } else { at_login })
    }

    fn stop(&self) -> io::Result<()> {
        run(self.systemctl().args(["stop", UNIT])).map(drop)
    }

    fn uninstall(&self, remove_files: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        run(self.systemctl().args(["disable", "--now", UNIT]))?;
        remove_files()?;
        run(self.systemctl().arg("daemon-reload")).map(drop)
    }

    fn state(&self) -> String {
        // These commands print the state even when they exit with an error.
        let says = |question| {
            ask(self.systemctl().args([question, UNIT])).map_or_else(|error| error.to_string(), |(_, answer)| answer)
        };
        format!("{} and {}", says("is-enabled"), says("is-active"))
    }

    fn logs(&self) -> io::Result<String> {
        Ok(format!("journalctl {}-u coel -f", if self.is_system { "" } else { "--user " }))
    }
}

impl Systemd {
    fn systemctl(&self) -> Command {
        let mut command = Command::new("systemctl");
        command.arg(if self.is_system { "--system" } else { "--user" });
        command
    }

    fn write(&self, unit: &Unit, f: &mut String) -> fmt::Result {
        let Unit { program, variables, environment_file, owner, .. } = unit;
        // RequiresMountsFor is not used, because systemd never retries a unit whose dependency failed. If the data
        // folder is not mounted yet, `--require-mesh` makes the node fail, and systemd restarts it.
        writeln!(f, "# {HEADING}\n[Unit]\nDescription=A node of a coel mesh\nStartLimitIntervalSec=0")?;
        if self.is_system {
            writeln!(f, "Wants=network-online.target\nAfter=network-online.target")?;
        }
        let program = program.to_string_lossy();
        // systemd refuses these characters in the path of an executable, however they are quoted. As an argument
        // of `env`, the path may have them.
        let launcher = if program.contains(['"', '\'', '\\', '$']) { "/usr/bin/env " } else { "" };
        let words: Vec<_> = unit.command_line().iter().map(|word| argument(word)).collect();
        writeln!(f, "\n[Service]\nExecStart={launcher}{}", words.join(" "))?;
        for (name, value) in &variables.public {
            writeln!(f, "Environment={}", quoted(&format!("{name}={value}")))?;
        }
        if !variables.private.is_empty() {
            // This key takes a wildcard pattern, without quotes.
            let pattern = backslashed(&environment_file.to_string_lossy(), "\\*?[");
            writeln!(f, "EnvironmentFile={}", pattern.replace('%', "%%"))?;
        }
        if let Some(owner) = owner {
            writeln!(f, "User={owner}")?;
        }
        writeln!(f, "{RESTART}\nLimitNOFILE=65536")?;
        writeln!(f, "\n[Install]\nWantedBy={}", if self.is_system { "multi-user.target" } else { "default.target" })
    }
}

/// Quotes a command-line argument, in which a dollar sign would name a variable.
fn argument(word: &str) -> String {
    quoted(word).replace('$', "$$")
}

/// Quotes and escapes a value for a unit file.
fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@+".contains(c);
    let escape = |c: char| if c.is_ascii_control() { format!("\\x{:02x}", u32::from(c)) } else { c.into() };
    let escaped: String = backslashed(word, "\\\"").replace('%', "%%").chars().map(escape).collect();
    if !word.is_empty() && word.chars().all(is_plain) { escaped } else { format!("\"{escaped}\"") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Variables;

    const USER: Systemd = Systemd { is_system: false };

    #[test]
    fn a_user_unit_starts_with_the_default_target() {
        assert_eq!(
            USER.definition(&Unit::example()).unwrap(),
            "# Generated by `coel service install`, which overwrites this file.\n\
             [Unit]\n\
             Description=A node of a coel mesh\n\
             StartLimitIntervalSec=0\n\
             \n\
             [Service]\n\
             ExecStart=/usr/local/bin/coel up --data /home/ada/.local/share/coel --require-mesh\n\
             Restart=on-failure\n\
             RestartSec=5\n\
             RestartSteps=4\n\
             RestartMaxDelaySec=60\n\
             RestartPreventExitStatus=2\n\
             LimitNOFILE=65536\n\
             \n\
             [Install]\n\
             WantedBy=default.target\n"
        );
    }

    #[test]
    fn a_system_unit_waits_for_the_network_and_runs_as_the_owner() {
        let text = Systemd { is_system: true }.definition(&Unit { owner: Some(1000), ..Unit::example() }).unwrap();
        for line in ["After=network-online.target", "User=1000", "WantedBy=multi-user.target"] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }

    #[test]
    fn arguments_and_variables_are_escaped() {
        let flags = ["--name", "the \"big\" one", "--cors", "50%$HOME\\\t", ""].map(Into::into).into();
        let variables = Variables { public: vec![("COEL_NAME".into(), "a b$c%".into())], private: Vec::new() };
        let text = USER.definition(&Unit { data: "/srv/my data".into(), flags, variables, ..Unit::example() }).unwrap();
        let exec = r#"up --data "/srv/my data" --name "the \"big\" one" --cors "50%%$$HOME\\\x09" """#;
        assert!(text.contains(exec), "{text}");
        assert!(text.contains("Environment=\"COEL_NAME=a b$c%%\"\n"), "{text}");
        let text = USER.definition(&Unit { program: "/home/o'neil/coel".into(), ..Unit::example() }).unwrap();
        assert!(text.contains("ExecStart=/usr/bin/env \"/home/o'neil/coel\" up "), "{text}");
    }

    #[test]
    fn secrets_are_in_the_environment_file_alone() {
        let private = vec![("HF_TOKEN".into(), " s3cret \"'%$`\\\n".into())];
        let unit = Unit {
            variables: Variables { public: vec![("HF_HOME".into(), "/a b".into())], private },
            ..Unit::example()
        };
        let (text, environment) = (USER.definition(&unit).unwrap(), USER.environment(&unit));
        assert!(
            text.contains("\nEnvironmentFile=/home/ada/100%% \\[mine]/coel.env\n") && !text.contains("s3cret"),
            "{text}"
        );
        assert_eq!(environment, format!("# {HEADING}\nHF_TOKEN=\" s3cret \\\"'%\\$\\`\\\\\n\"\n"));
        assert_eq!(
            (text + &environment).lines().filter_map(|line| USER.assigned_name(line)).collect::<Vec<_>>(),
            ["HF_HOME", "HF_TOKEN"]
        );
    }

    #[test]
    fn the_debian_unit_restarts_in_the_same_way() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.ci/debian/coel.service");
        let packaged = std::fs::read_to_string(path).unwrap();
        for line in RESTART.lines().chain(["StartLimitIntervalSec=0"]) {
            assert!(packaged.lines().any(|found| found == line), "{line}");
        }
    }
}
