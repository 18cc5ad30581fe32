//! Finds the settings of Codex that outrank the `-c` flags of a launch.
//!
//! Those flags override the system's, the user's and a project's `config.toml`, and profile files. They yield to later
//! flags and an administrator's settings, and in some versions to subagents' files and `[profiles]` tables.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::conflict::{Arguments, Conflict};
use super::recipe::{Agent, Recipe, Target, proxy_exceptions};

/// Bounds the search for subagents' files, in case links form a cycle.
const DEPTH_MAX: usize = 8;
/// The origin of a setting that Codex reports, but that is in none of its files.
const MANAGED: &str = "Codex's settings from device management or a ChatGPT workspace";

/// The folders in which Codex looks for settings.
pub(super) struct Folders {
    system: PathBuf,
    user: PathBuf,
    projects: Vec<PathBuf>,
}

impl Folders {
    pub(super) fn find(args: &Arguments) -> Self {
        let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let system = match variable("ProgramData") {
            Some(shared) if cfg!(windows) => shared.join("OpenAI").join("Codex"),
            _ => "/etc/codex".into(),
        };
        let user = variable("CODEX_HOME").unwrap_or_else(|| std::env::home_dir().unwrap_or_default().join(".codex"));
        let working =
            coel_os::path::canonicalize(args.values(&["-C", "--cd"]).pop().unwrap_or(".")).unwrap_or_default();
        // Project settings are read from the working folder up to the root of its Git repository.
        let levels_below_root = working.ancestors().position(|folder| folder.join(".git").exists()).unwrap_or(0);
        let projects = working.ancestors().take(levels_below_root + 1).map(|folder| folder.join(".codex")).collect();
        Self { system, user, projects }
    }

    fn all(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.system, &self.user].into_iter().chain(&self.projects)
    }
}

/// The settings of one file or flag.
struct Layer {
    place: String,
    /// The folder that relative paths start from.
    folder: PathBuf,
    settings: Value,
}

fn read_settings(path: &Path) -> std::io::Result<String> {
    coel_weights::input::text::read_at_most(path, crate::config::toml_file::BYTES_MAX)
}

impl Layer {
    /// `None` for a file that Codex cannot use either.
    fn read(path: PathBuf) -> Option<Self> {
        let settings = toml::from_str(&read_settings(&path).ok()?).ok()?;
        Some(Self { place: path.display().to_string(), folder: path.parent()?.to_owned(), settings })
    }

    /// Reads `KEY=VALUE`. A value that is not TOML is a string.
    fn of_flag(assignment: &str) -> Option<Self> {
        let (key, value) = assignment.split_once('=')?;
        let settings =
            toml::from_str(assignment).or_else(|_| toml::from_str(&format!("{key}={}", json!(value.trim()))));
        Some(Self { place: Conflict::argument(key).place, folder: PathBuf::new(), settings: settings.ok()? })
    }

    /// Fails if the setting at `keys` has another value than `ours`.
    fn require(&self, keys: &[&str], ours: &str) -> Result<(), Conflict> {
        let value = keys.iter().fold(&self.settings, |table, key| &table[*key]);
        if value.is_null() || *value == ours {
            return Ok(());
        }
        Err(Conflict { setting: keys.join("."), place: self.place.clone() })
    }

    fn subagent_files(&self) -> impl Iterator<Item = PathBuf> {
        let subagents = self.settings["agents"].as_object().into_iter().flatten();
        subagents.filter_map(|(_, subagent)| subagent["config_file"].as_str()).map(|file| {
            match file.strip_prefix("~/") {
                Some(in_home) => std::env::home_dir().unwrap_or_default().join(in_home),
                None => self.folder.join(file),
            }
        })
    }
}

/// Adds overrides to `recipe`, and fails for a conflicting setting that cannot be overridden. `resolved` is the
/// configuration that Codex reports, if it is installed.
pub(super) fn confine(
    recipe: &mut Recipe,
    target: &Target,
    args: &Arguments,
    folders: &Folders,
    resolved: Option<Value>,
    inherited: &BTreeMap<String, String>,
) -> Result<(), Conflict> {
    args.refuse(&["--oss", "--local-provider", "--remote", "--cloud", "cloud"])?;
    let mut profiles = args.values(&["-p", "--profile"]);
    let profile_files = profiles.iter().map(|name| folders.user.join(format!("{name}.config.toml")));
    let files = folders.all().map(|folder| folder.join("config.toml")).chain(profile_files);
    // The flags of a launch override the `lower` layers, but not the `higher` ones.
    let lower = Vec::from_iter(files.filter_map(Layer::read));

    let managed = if cfg!(windows) { &folders.user } else { &folders.system };
    let files = [managed.join("managed_config.toml"), folders.system.join("requirements.toml")];
    let mut higher = Vec::from_iter(files.into_iter().filter_map(Layer::read));
    higher.extend(args.values(&["-c", "--config"]).into_iter().filter_map(Layer::of_flag));
    higher.extend(resolved.map(|settings| Layer { place: MANAGED.into(), folder: folders.user.clone(), settings }));
    let mut subagents = Vec::from_iter(lower.iter().chain(&higher).flat_map(Layer::subagent_files));
    subagents.extend(folders.all().flat_map(|folder| toml_files(&folder.join("agents"), DEPTH_MAX)));
    higher.extend(subagents.into_iter().filter_map(Layer::read));

    for layer in &higher {
        layer.require(&["model_provider"], "coel")?;
        layer.require(&["model_providers", "coel", "base_url"], &format!("http://{}/v1", target.address))?;
    }
    profiles.extend(lower.iter().chain(&higher).filter_map(|layer| layer.settings["profile"].as_str()));
    for layer in lower.iter().chain(&higher) {
        for &name in &profiles {
            layer.require(&["profiles", name, "model_provider"], "coel")?;
        }
    }
    // Override the subagents' model only if some layer sets it, because older versions take every unknown key of
    // `agents` for a subagent.
    if lower.iter().chain(&higher).any(|layer| layer.settings["agents"]["default_subagent_model"].is_string()) {
        let setting = format!("agents.default_subagent_model={}", json!(target.model_for(Agent::Codex)));
        recipe.args.splice(..0, ["-c".into(), setting.into()]);
    }
    avoid_proxy(recipe, target, &folders.user.join(".env"), inherited)
}

fn toml_files(path: &Path, depth: usize) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) if depth > 0 => entries.flatten().flat_map(|entry| toml_files(&entry.path(), depth - 1)).collect(),
        _ if path.extension().is_some_and(|extension| extension == "toml") => vec![path.to_owned()],
        _ => Vec::new(),
    }
}

/// Exempts the node from a proxy in Codex's `.env` file, whose variables replace the inherited ones.
fn avoid_proxy(
    recipe: &mut Recipe,
    target: &Target,
    file: &Path,
    inherited: &BTreeMap<String, String>,
) -> Result<(), Conflict> {
    let text = read_settings(file).unwrap_or_default();
    let in_file: BTreeMap<String, String> = dotenvy::from_read_iter(text.as_bytes()).flatten().collect();
    let variables = inherited.clone().into_iter().chain(in_file.clone()).collect();
    let Some(hosts) = proxy_exceptions(target.address, &variables) else { return Ok(()) };
    let node = target.address.ip().to_string();
    for (name, exempt) in in_file {
        if name.eq_ignore_ascii_case("no_proxy") && !exempt.split(',').any(|host| host.trim() == node) {
            return Err(Conflict { setting: name, place: format!("{} (it lacks {node})", file.display()) });
        }
    }
    recipe.set.extend([("NO_PROXY", hosts.clone()), ("no_proxy", hosts)]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::launch::recipe::tests::target;

    const OTHER: &str = "model_provider = 'other'";

    fn confined(args: &str, files: &[(&str, &str)]) -> Result<Recipe, Conflict> {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let [system, user, project] = ["system", "user", "project"].map(|name| root.path().join(name));
        let folders = Folders { system, user, projects: vec![project] };
        let args = Arguments(args.split_whitespace().map(Into::into).collect());
        let mut recipe = Recipe::default();
        confine(&mut recipe, &target(65_536), &args, &folders, None, &BTreeMap::new()).map(|()| recipe)
    }

    #[test]
    fn a_setting_that_outranks_the_flags_is_named_with_its_place() {
        let managed = if cfg!(windows) { "user/managed_config.toml" } else { "system/managed_config.toml" };
        let declared = ("user/w.config.toml", "agents.r.config_file = 'r.toml'");
        for (args, files, setting, place) in [
            ("exec --oss", &[][..], "--oss", "arguments"),
            ("-c model_provider=other", &[], "model_provider", "arguments"),
            ("-cmodel_providers.coel={base_url='x'}", &[], "model_providers.coel.base_url", "arguments"),
            ("", &[(managed, OTHER)], "model_provider", "managed_config.toml"),
            ("", &[("system/requirements.toml", OTHER)], "model_provider", "requirements.toml"),
            ("", &[("project/agents/team/r.toml", OTHER)], "model_provider", "r.toml"),
            ("-p w", &[declared, ("user/r.toml", OTHER)], "model_provider", "r.toml"),
            (
                "-p w",
                &[("user/config.toml", "profiles.w.model_provider = 'o'")],
                "profiles.w.model_provider",
                "config.toml",
            ),
            ("", &[("user/.env", "HTTP_PROXY=p\nNO_PROXY=localhost")], "NO_PROXY", ".env"),
        ] {
            let conflict = confined(args, files).err().expect(setting);
            assert!(conflict.setting == setting && conflict.place.contains(place), "{conflict}");
        }
    }

    #[test]
    fn other_settings_are_overridden() {
        let files = [
            ("user/config.toml", "agents.default_subagent_model = 'big'\nprofiles.unused.model_provider = 'other'"),
            ("user/w.config.toml", OTHER),
            ("project/config.toml", OTHER),
            ("user/.env", "export http_proxy='p' # at work\n# NO_PROXY=a"),
        ];
        let recipe = confined("-p w -c model_provider=coel", &files).unwrap();
        assert_eq!(recipe.args, ["-c", r#"agents.default_subagent_model="org/Coder""#]);
        assert_eq!(recipe.set["NO_PROXY"], "127.0.0.1");
    }
}
