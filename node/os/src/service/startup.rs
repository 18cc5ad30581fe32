//! A batch file in the Startup folder of Windows, which runs `coel up --detach` at login and needs no administrator.
//!
//! Given `stop` or `status`, the file runs that command on its data folder instead. Nothing restarts a node that fails.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use super::manager::{AT_LOGIN, Manager, run};
use super::unit::{HEADING, Unit};

pub struct Startup;

impl Manager for Startup {
    fn path(&self) -> io::Result<PathBuf> {
        Ok(folder("APPDATA")?.join(r"Microsoft\Windows\Start Menu\Programs\Startup\coel.cmd"))
    }

    fn environment_path(&self) -> io::Result<PathBuf> {
        // Windows opens every file in the Startup folder, and may copy that folder to a server.
        Ok(folder("LOCALAPPDATA")?.join("coel-secrets.cmd"))
    }

    fn definition(&self, unit: &Unit) -> io::Result<String> {
        let words = unit.command_line();
        let variables = &unit.variables;
        let values = variables.public.iter().chain(&variables.private).map(|(name, value)| (name, value));
        // The error names a variable by its name, and an argument by itself.
        for (name, value) in values.chain(words.iter().zip(&words)) {
            if value.contains(|c: char| c == '"' || c.is_control()) {
                return Err(io::Error::other(format!(
                    "a service on Windows cannot use {name}: it has a double quote or a control character"
                )));
            }
        }
        let words: Vec<_> = words.iter().map(|word| argument(word)).collect();
        let [program, data, secrets] =
            [&unit.program, &unit.data, &unit.environment_file].map(|path| argument(&path.to_string_lossy()));
        let up = words.join(" ");
        let public = assignments(&variables.public);
        // `call` expands its line a second time.
        let secrets = secrets.replace('%', "%%");
        let private = if variables.private.is_empty() { String::new() } else { format!("call {secrets}\n") };
        // Code page 65001 is UTF-8. `pause` keeps an error on the screen.
        let text = format!(
            "@echo off\n\
             rem {HEADING}\n\
             setlocal DisableDelayedExpansion\n\
             chcp 65001 >nul\n\
             if not \"%~1\"==\"\" goto command\n\
             {public}{private}{up} --detach\n\
             if %errorlevel%==0 exit /b 0\n\
             pause >nul\n\
             exit /b 1\n\
             :command\n\
             {program} %1 --data {data}\n\
             exit /b %errorlevel%\n"
        );
        Ok(text.replace('\n', "\r\n"))
    }

    fn environment(&self, unit: &Unit) -> String {
        format!("@echo off\nrem {HEADING}\n{}", assignments(&unit.variables.private)).replace('\n', "\r\n")
    }

    fn assigned_name<'a>(&self, line: &'a str) -> Option<&'a str> {
        Some(line.strip_prefix("set \"")?.split_once('=')?.0)
    }

    fn start(&self, _: &Unit) -> io::Result<&'static str> {
        self.call(&[]).map(|()| AT_LOGIN)
    }

    fn stop(&self) -> io::Result<()> {
        // Ignore the error unless the node is still running: the batch file may name a program that was moved or
        // deleted.
        self.call(&["stop"]).or_else(|error| if self.call(&["status"]).is_ok() { Err(error) } else { Ok(()) })
    }

    fn state(&self) -> String {
        format!("installed and {}", if self.call(&["status"]).is_ok() { "running" } else { "not running" })
    }

    fn logs(&self) -> io::Result<String> {
        Ok("coel.log in the data folder".into())
    }
}

impl Startup {
    fn call(&self, args: &[&str]) -> io::Result<()> {
        // Run in `APPDATA`, because a process's working directory cannot be deleted.
        run(Command::new(self.path()?).args(args).current_dir(folder("APPDATA")?)).map(drop)
    }
}

fn folder(variable: &str) -> io::Result<PathBuf> {
    let path = std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    path.ok_or_else(|| io::Error::other(format!("{variable} is not set, so a service cannot be installed")))
}

fn assignments(variables: &[(String, String)]) -> String {
    variables.iter().map(|(name, value)| format!("set \"{name}={}\"\n", value.replace('%', "%%"))).collect()
}

/// Quotes an argument that contains no double quotes. Backslashes before the closing quote are doubled.
fn argument(word: &str) -> String {
    format!("\"{}{}\"", word.replace('%', "%%"), &word[word.trim_end_matches('\\').len()..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Variables;

    fn unit(secret: &str) -> Unit {
        let (public, private) = (vec![("COEL_NAME".into(), "R&D 5%".into())], vec![("HF_TOKEN".into(), secret.into())]);
        Unit { data: r"D:\100% data\".into(), variables: Variables { public, private }, ..Unit::example() }
    }

    #[test]
    fn values_are_quoted_and_secrets_are_left_out() {
        let text = Startup.definition(&unit("s3cret")).unwrap();
        assert!(text.contains(r#" "up" "--data" "D:\100%% data\\" "--require-mesh" --detach"#), "{text}");
        assert!(text.contains("\r\nset \"COEL_NAME=R&D 5%%\"\r\ncall ") && !text.contains("s3cret"), "{text}");
        assert!(text.contains(r#"call "/home/ada/100%%%% [mine]/coel.env""#), "{text}");
        let both = text + &Startup.environment(&unit("s3cret"));
        let names: Vec<_> = both.lines().filter_map(|line| Startup.assigned_name(line)).collect();
        assert_eq!(names, ["COEL_NAME", "HF_TOKEN"]);
    }

    #[test]
    fn unquotable_value_error_names_the_variable_but_not_the_value() {
        for secret in ["s3cret\"", "s3cret\n"] {
            let error = Startup.definition(&unit(secret)).unwrap_err().to_string();
            assert!(error.contains("HF_TOKEN") && !error.contains("s3cret"), "{error}");
        }
    }
}
