//! Points the agents and commands in opencode's configuration at the mesh.
//!
//! opencode merges files, Markdown headers, plugins and remote settings, so it is asked for the result. Whatever this
//! misses fails inside opencode and reaches nobody, because the recipe enables no other provider.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use coel_os::access::{Open, open_private};
use coel_weights::input::text::read_at_most;
use serde_json::{Value, json};

use super::conflict::{Arguments, Conflict, ResolveError, Stop};
use super::recipe::{Recipe, Target, opencode_settings};

/// The sections whose entries may have their own model. `mode` is an older form of `agent`, and overrides it.
const SECTIONS: [&str; 3] = ["agent", "mode", "command"];
/// The settings that decide where calls go.
const ROUTING: [&str; 6] = [
    "/enabled_providers",
    "/disabled_providers",
    "/provider/coel/options/baseURL",
    "/provider/coel/npm",
    "/model",
    "/small_model",
];
/// The settings are passed in one variable, whose length the operating system limits.
const SETTINGS_BYTES_MAX: usize = if cfg!(windows) { 30_000 } else { 120_000 };
/// The size limit of the configuration that opencode prints.
const PRINTED_BYTES_MAX: usize = 16 << 20;

/// Adds overrides to `recipe`, and checks that they take effect. `program` is `None` if opencode is not installed.
pub(super) fn confine(
    recipe: &mut Recipe,
    target: &Target,
    args: &Arguments,
    program: Option<&Path>,
) -> Result<(), Stop> {
    args.refuse(&["attach", "--attach"])?;
    if let Some(model) = args.values(&["-m", "--model"]).into_iter().find(|model| !model.starts_with("coel/")) {
        return Err(Conflict::argument(&format!("--model {model}")).into());
    }
    let Some(program) = program else { return Ok(()) };
    let unchecked = |source| Stop::Unchecked { command: "opencode debug config", source };
    let ask = |recipe: &Recipe| resolve(recipe.environment_for(program), project(args)).map_err(unchecked);
    let mut ours = opencode_settings(target);
    let mut resolved = ask(recipe)?;
    if !other_models(&ours, &resolved).is_empty() {
        override_models(&mut ours, &resolved)?;
        recipe.set_opencode_settings(&ours);
        resolved = ask(recipe)?;
    }
    Ok(check(&ours, &resolved)?)
}

/// The folder that opencode works in, if the arguments name one.
fn project(args: &Arguments) -> Option<&Path> {
    let positional = args.0.iter().map(String::as_str).take_while(|arg| *arg != "run");
    args.values(&["--dir"]).into_iter().chain(positional).map(Path::new).find(|folder| folder.is_dir())
}

/// The configuration that opencode would use.
fn resolve(mut opencode: Command, project: Option<&Path>) -> Result<Value, ResolveError> {
    if let Some(project) = project {
        opencode.current_dir(project).env_remove("PWD");
    }
    // opencode exits without waiting for a full pipe, which would cut a long configuration.
    let path = std::env::temp_dir().join(format!("coel-opencode-{:016x}.json", rand::random::<u64>()));
    let output = open_private(&path, Open::New)?;
    let status = opencode.args(["debug", "config"]).stdin(Stdio::null()).stdout(output).stderr(Stdio::null()).status();
    drop(opencode);
    let printed = read_at_most(&path, PRINTED_BYTES_MAX);
    fs::remove_file(&path)?;
    match status? {
        status if status.success() => Ok(parse(&printed?)?),
        status => Err(ResolveError::Failed(status)),
    }
}

/// Reads the last JSON object that starts a line. Plugins may print before and after it.
fn parse(printed: &str) -> serde_json::Result<Value> {
    let document = &printed[printed.rfind("\n{").unwrap_or(0)..];
    serde::Deserialize::deserialize(&mut serde_json::Deserializer::from_str(document))
}

/// The section and name of each entry whose model is not ours.
fn other_models<'a>(ours: &Value, resolved: &'a Value) -> Vec<(&'static str, &'a str)> {
    let mut found = Vec::new();
    for section in SECTIONS {
        for (name, entry) in resolved[section].as_object().into_iter().flatten() {
            if entry["model"].is_string() && entry["model"] != ours["model"] {
                found.push((section, name.as_str()));
            }
        }
    }
    found
}

fn override_models(ours: &mut Value, resolved: &Value) -> Result<(), Conflict> {
    for (section, name) in other_models(ours, resolved) {
        let mut entry = json!({ "model": ours["model"] });
        // opencode validates each source before merging, and a command must have a template.
        if section == "command" {
            entry["template"] = resolved[section][name]["template"].clone();
        }
        ours[section][name] = entry;
        if ours.to_string().len() > SETTINGS_BYTES_MAX {
            return Err(Conflict {
                setting: format!("{section}.{name}.model"),
                place: "opencode's configuration".into(),
            });
        }
    }
    Ok(())
}

/// Fails if a source with a higher precedence has replaced one of our settings.
fn check(ours: &Value, resolved: &Value) -> Result<(), Conflict> {
    let is_replaced = |pointer: &&str| match resolved.pointer(pointer) {
        Some(Value::Array(disabled)) if *pointer == "/disabled_providers" => disabled.contains(&json!("coel")),
        found => found != ours.pointer(pointer),
    };
    let routing = ROUTING.into_iter().filter(is_replaced).map(|pointer| pointer[1..].replace('/', "."));
    let models = other_models(ours, resolved).into_iter().map(|(section, name)| format!("{section}.{name}.model"));
    let Some(setting) = routing.chain(models).next() else { return Ok(()) };
    Err(Conflict { setting, place: "opencode's managed settings, organization settings or plugins".into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_modes_and_commands_get_our_model() {
        let mut ours = json!({"model": "coel/m"});
        let mut resolved = json!({
            "agent": {"title": {"model": "other/small"}, "plan": {"prompt": "p"}},
            "mode": {"old": {"model": "coel/absent"}},
            "command": {"review": {"model": "other/big", "template": "t"}},
        });
        override_models(&mut ours, &resolved).unwrap();
        let expected = json!({
            "model": "coel/m",
            "agent": {"title": {"model": "coel/m"}},
            "mode": {"old": {"model": "coel/m"}},
            "command": {"review": {"model": "coel/m", "template": "t"}},
        });
        assert_eq!(ours, expected);
        resolved["command"]["review"]["template"] = "t".repeat(SETTINGS_BYTES_MAX).into();
        assert_eq!(override_models(&mut ours, &resolved).unwrap_err().setting, "command.review.model");
    }

    #[test]
    fn a_setting_that_outranks_ours_is_named() {
        let ours = json!({"model": "coel/m", "enabled_providers": ["coel"], "disabled_providers": []});
        for (key, value, named) in [
            ("enabled_providers", json!(["coel", "other"]), Some("enabled_providers")),
            ("disabled_providers", json!(["coel"]), Some("disabled_providers")),
            ("disabled_providers", json!(["other"]), None),
            ("provider", json!({"coel": {"options": {"baseURL": "x"}}}), Some("provider.coel.options.baseURL")),
            ("agent", json!({"build": {"model": "other/big"}}), Some("agent.build.model")),
        ] {
            let mut resolved = ours.clone();
            resolved[key] = value;
            let resolved = parse(&format!("a plugin starts\n{resolved:#}\na plugin ends")).unwrap();
            assert_eq!(check(&ours, &resolved).err().map(|conflict| conflict.setting).as_deref(), named);
        }
    }
}
