//! The variables, arguments and files that point each coding agent at a node. Pure; `tests/agents/run.py` checks them
//! against the agents themselves.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use coel_api::service::ModelInfo;
use coel_base::shell::{Shell, shell_flag};
use serde_json::{Value, json};

/// Request timeout. The agents default to 5 or 10 minutes, and the first prefill on a CPU may take longer.
const TIMEOUT_MS: u64 = 3_600_000;
/// The cap on an agent's maximum reply length. Claude Code and opencode subtract that length from the usable context,
/// and both default to 32,000 tokens.
const REPLY_TOKENS_MAX: u64 = 8192;
/// Dummy API key, for agents that require one when the node has none.
const NO_KEY: &str = "unused";

const CODEX_INSTRUCTIONS: &str = "You are a coding agent in the user's working directory. Read files and run commands with \
    exec_command, and edit files with apply_patch. Read code before you change it, and test your changes. Continue until the task \
    is done, then say briefly what you did.";

/// Inherited variables with which Claude Code would use another provider or model, or send its credentials to
/// the node.
const CLAUDE_UNSET: [&str; 14] = [
    "ANTHROPIC_API_KEY",
    "ANTHROPIC_CUSTOM_HEADERS",
    "ANTHROPIC_UNIX_SOCKET",
    "CLAUDE_CODE_AUTO_MODE_MODEL",
    "CLAUDE_CODE_BG_CLASSIFIER_MODEL",
    "CLAUDE_CODE_OAUTH_TOKEN",
    "CLAUDE_CODE_USE_ANTHROPIC_AWS",
    "CLAUDE_CODE_USE_ANTHROPIC_GOOGLE_CLOUD",
    "CLAUDE_CODE_USE_BEDROCK",
    "CLAUDE_CODE_USE_FOUNDRY",
    "CLAUDE_CODE_USE_GATEWAY",
    "CLAUDE_CODE_USE_MANTLE",
    "CLAUDE_CODE_USE_VERTEX",
    "CLAUDE_CODE_WORKFLOW_SUBAGENT_MODEL",
];
/// Arguments with which Claude Code runs its session in the cloud or in another process.
pub(super) const CLAUDE_ELSEWHERE: [&str; 7] =
    ["--cloud", "--remote", "--environment", "--bg", "--background", "attach", "ultrareview"];
/// Variables that select Claude Code's models. Unless all are set, subagents and background requests ask the node for a
/// Claude model.
const CLAUDE_MODELS: [&str; 7] = [
    "ANTHROPIC_MODEL",
    "ANTHROPIC_DEFAULT_FABLE_MODEL",
    "ANTHROPIC_DEFAULT_HAIKU_MODEL",
    "ANTHROPIC_DEFAULT_OPUS_MODEL",
    "ANTHROPIC_DEFAULT_SONNET_MODEL",
    "ANTHROPIC_SMALL_FAST_MODEL",
    "CLAUDE_CODE_SUBAGENT_MODEL",
];
/// Minimum context length for loading all of Claude Code's tools up front. They add about 30 kB to its prompt.
const CLAUDE_ALL_TOOLS_TOKENS: u64 = 65_536;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Agent {
    Codex,
    Claude,
    Opencode,
}

/// The node and model that an agent is to use.
pub(super) struct Target {
    pub address: SocketAddr,
    pub api_key: Option<String>,
    pub model: ModelInfo,
    pub context_tokens: u64,
    /// The longest context that the model supports, if known.
    pub context_limit: Option<u64>,
    pub takes_images: bool,
    /// The node's data folder, as an absolute path.
    pub data: PathBuf,
}

/// How an agent is started.
#[derive(Default)]
pub(super) struct Recipe {
    program: &'static str,
    pub args: Vec<OsString>,
    pub set: BTreeMap<&'static str, String>,
    /// Inherited variables to remove.
    pub unset: Vec<&'static str>,
    /// Files to write first, with their text.
    pub files: BTreeMap<PathBuf, String>,
}

impl Target {
    /// Codex and opencode send images only to a model that lists them.
    fn input_modalities(&self) -> &'static [&'static str] {
        if self.takes_images { &["text", "image"] } else { &["text"] }
    }

    fn reply_tokens(&self) -> u64 {
        (self.context_tokens / 4).clamp(1, REPLY_TOKENS_MAX)
    }

    /// The model's name, or its id if an agent or a shell would misinterpret the name. Claude Code treats a name that
    /// resembles a Claude model as that model, and assumes its context length.
    pub(super) fn model_for(&self, agent: Agent) -> &str {
        let name = self.model.name.to_ascii_lowercase();
        let is_plain = name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:".contains(c));
        let is_claude = ["claude", "fable", "haiku", "opus", "sonnet"].iter().any(|word| name.contains(word))
            || ["best", "default", "inherit"].contains(&name.as_str());
        if !is_plain || (agent == Agent::Claude && is_claude) { &self.model.id } else { &self.model.name }
    }
}

impl Agent {
    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Codex => "codex",
            Self::Claude => "claude",
            Self::Opencode => "opencode",
        }
    }

    pub(super) fn not_installed(self) -> String {
        let package = match self {
            Self::Codex => "@openai/codex",
            Self::Claude => "@anthropic-ai/claude-code",
            Self::Opencode => "opencode-ai",
        };
        format!("{} is not on PATH; install it with `npm install -g {package}`", self.program())
    }

    /// The minimum context length, which must hold the agent's first prompt, the space that it reserves, and a few
    /// files. The first prompts of Codex and opencode are about 30 kB. Claude Code's first prompt has 16,000 tokens,
    /// and Claude Code compacts the conversation when only 13,000 tokens plus one reply are left.
    fn context_tokens_min(self) -> u64 {
        match self {
            Self::Codex | Self::Opencode => 16_384,
            Self::Claude => 49_152,
        }
    }

    pub(super) fn context_warning(self, target: &Target) -> Option<String> {
        let needed = self.context_tokens_min();
        let tokens = target.context_tokens;
        let model = target.model_for(self);
        (tokens < needed).then(|| {
            let advice = match target.context_limit {
                Some(limit) if limit < needed => "Use a model with a longer context".to_owned(),
                _ => format!(
                    "Ask for more with `coel model context {}k {}`, or use a model with a longer context",
                    needed / 1024,
                    shell_flag("--model", model)
                ),
            };
            let agent = self.program();
            let name = &target.model.name;
            format!("Warning: {agent} needs a context of at least {needed} tokens, and {name} has {tokens}. {advice}.")
        })
    }

    /// The recipe for the user's arguments `args`, in an environment with the variables `inherited`.
    pub(super) fn recipe(
        self,
        target: &Target,
        args: &[OsString],
        inherited: &BTreeMap<String, String>,
    ) -> anyhow::Result<Recipe> {
        let mut recipe = match self {
            Self::Codex => codex(target, args)?,
            Self::Claude => claude(target, args, inherited),
            Self::Opencode => opencode(target, args),
        };
        recipe.program = self.program();
        if let Some(hosts) = proxy_exceptions(target.address, inherited) {
            recipe.set.extend([("NO_PROXY", hosts.clone()), ("no_proxy", hosts)]);
        }
        Ok(recipe)
    }
}

fn codex(target: &Target, args: &[OsString]) -> anyhow::Result<Recipe> {
    let model = target.model_for(Agent::Codex);
    // Without an entry for the model, Codex warns and does not offer apply_patch. It reads a catalog only from a file.
    let catalog = json!({ "models": [{
        "slug": model,
        "display_name": model,
        "base_instructions": CODEX_INSTRUCTIONS,
        "apply_patch_tool_type": "freeform",
        "shell_type": "unified_exec",
        "input_modalities": target.input_modalities(),
        "supported_reasoning_levels": [],
        "experimental_supported_tools": [],
        "support_verbosity": false,
        "supported_in_api": true,
        "truncation_policy": { "mode": "tokens", "limit": target.reply_tokens() },
        "visibility": "list",
        "priority": 0,
    }] });
    let path = target.data.join(format!("codex-models-{}.json", target.model.id));
    let catalog_path = path.to_str().with_context(|| format!("codex cannot read {}: not UTF-8", path.display()))?;
    let mut settings = vec![
        ("model", json!(model)),
        ("review_model", json!(model)),
        ("memories.extract_model", json!(model)),
        ("memories.consolidation_model", json!(model)),
        ("model_provider", json!("coel")),
        ("model_context_window", json!(target.context_tokens)),
        ("model_catalog_json", json!(catalog_path)),
        ("web_search", json!("disabled")),
        ("model_providers.coel.name", json!("coel")),
        ("model_providers.coel.base_url", json!(format!("http://{}/v1", target.address))),
        ("model_providers.coel.wire_api", json!("responses")),
        ("model_providers.coel.stream_idle_timeout_ms", json!(TIMEOUT_MS)),
    ];
    let mut recipe = Recipe::default();
    if let Some(key) = &target.api_key {
        settings.push(("model_providers.coel.env_key", json!("COEL_API_KEY")));
        recipe.set.insert("COEL_API_KEY", key.clone());
    }
    for (key, value) in settings {
        // These JSON values are also TOML.
        recipe.args.extend(["-c".into(), format!("{key}={value}").into()]);
    }
    recipe.args.extend(overrides_first(args));
    recipe.files.insert(path, catalog.to_string());
    Ok(recipe)
}

/// Moves Codex's `-c` flags before its subcommand. In some versions, a `-c` after the subcommand discards all earlier
/// ones, including the provider settings.
fn overrides_first(args: &[OsString]) -> Vec<OsString> {
    let mut overrides = Vec::new();
    let mut others = Vec::new();
    let mut args = args.iter().cloned().peekable();
    while let Some(arg) = args.next_if(|arg| arg != "--") {
        match arg.as_encoded_bytes() {
            b"-c" | b"--config" if args.peek().is_some() => overrides.extend([arg].into_iter().chain(args.next())),
            // `-cKEY=VALUE`, in one argument.
            [b'-', b'c', _, ..] => overrides.push(arg),
            long if long.starts_with(b"--config=") => overrides.push(arg),
            _ => others.push(arg),
        }
    }
    overrides.into_iter().chain(others).chain(args).collect()
}

fn claude(target: &Target, args: &[OsString], inherited: &BTreeMap<String, String>) -> Recipe {
    let mut set = BTreeMap::from([
        ("CLAUDE_CODE_MAX_CONTEXT_TOKENS", target.context_tokens.to_string()),
        ("CLAUDE_CODE_MAX_OUTPUT_TOKENS", target.reply_tokens().to_string()),
        ("API_TIMEOUT_MS", TIMEOUT_MS.to_string()),
        ("CLAUDE_STREAM_IDLE_TIMEOUT_MS", TIMEOUT_MS.to_string()),
        // Disables a line at the start of the prompt that changes between conversations and defeats the prefix cache.
        ("CLAUDE_CODE_ATTRIBUTION_HEADER", "0".into()),
        // Overrides the model in a subagent's file.
        ("CLAUDE_CODE_SUBAGENT_MODEL_FORCE", "1".into()),
        // Disables background sessions, which a shared service runs.
        ("CLAUDE_CODE_DISABLE_AGENT_VIEW", "1".into()),
    ]);
    // Pass the variables through `--settings` too, because the user's settings.json overrides the environment, and
    // `--settings` overrides that file. The environment is the fallback if the user passes their own `--settings`.
    let mut all_args = vec!["--settings".into(), json!({ "env": set }).to_string().into()];
    // settings.json may choose a main agent that names its own model. Only `--model` overrides that.
    all_args.extend(["--model", target.model_for(Agent::Claude)].map(OsString::from));
    all_args.extend_from_slice(args);
    set.extend([
        // Makes Claude Code ignore the provider, address and credentials in settings.json.
        ("CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST", "1".into()),
        ("ANTHROPIC_BASE_URL", format!("http://{}", target.address)),
        ("ANTHROPIC_AUTH_TOKEN", target.api_key.as_deref().unwrap_or(NO_KEY).into()),
    ]);
    set.extend(CLAUDE_MODELS.map(|name| (name, target.model_for(Agent::Claude).into())));
    // Load all tools up front if they fit. Loading a tool later changes the start of the prompt, so the whole
    // conversation would be prefilled again.
    if target.context_tokens >= CLAUDE_ALL_TOOLS_TOKENS && !inherited.contains_key("ENABLE_TOOL_SEARCH") {
        set.insert("ENABLE_TOOL_SEARCH", "false".into());
    }
    let unset = CLAUDE_UNSET.into_iter().filter(|name| inherited.contains_key(*name)).collect();
    Recipe { args: all_args, set, unset, ..Recipe::default() }
}

fn opencode(target: &Target, args: &[OsString]) -> Recipe {
    let mut recipe = Recipe { args: args.to_vec(), ..Recipe::default() };
    recipe.set_opencode_settings(&opencode_settings(target));
    recipe
}

pub(super) fn opencode_settings(target: &Target) -> Value {
    let model = target.model_for(Agent::Opencode);
    let mut entry = json!({ "limit": { "context": target.context_tokens, "output": target.reply_tokens() } });
    if target.takes_images {
        entry["modalities"] = json!({ "input": target.input_modalities(), "output": ["text"] });
    }
    json!({
        "enabled_providers": ["coel"],
        "disabled_providers": [],
        "model": format!("coel/{model}"),
        "small_model": format!("coel/{model}"),
        // Disable pruning: it rewrites old tool results, so everything after them would be prefilled again.
        "compaction": { "prune": false },
        "provider": { "coel": {
            "npm": "@ai-sdk/openai-compatible",
            "options": {
                "baseURL": format!("http://{}/v1", target.address),
                "apiKey": target.api_key.as_deref().unwrap_or(NO_KEY),
                "headerTimeout": TIMEOUT_MS,
                "chunkTimeout": TIMEOUT_MS,
            },
            "models": { model: entry },
        } },
    })
}

/// The value of `NO_PROXY` with the node's address added. `None` if no proxy is configured.
pub(super) fn proxy_exceptions(node: SocketAddr, inherited: &BTreeMap<String, String>) -> Option<String> {
    let values = |wanted: &'static str| {
        inherited.iter().filter(move |(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.as_str())
    };
    let has_proxy = ["http_proxy", "https_proxy", "all_proxy"].into_iter().flat_map(values).any(|it| !it.is_empty());
    if !has_proxy {
        return None;
    }
    let node = node.ip().to_string();
    let mut hosts = Vec::new();
    for host in values("no_proxy").flat_map(|list| list.split(',')).map(str::trim).chain([node.as_str()]) {
        if !host.is_empty() && !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    // Some clients accept the wildcard only on its own.
    Some(if hosts.contains(&"*") { "*".into() } else { hosts.join(",") })
}

impl Recipe {
    pub(super) fn set_opencode_settings(&mut self, settings: &Value) {
        // Escape `{env:` and `{file:`, which opencode expands before it parses the JSON. They can occur only in strings.
        let text = settings.to_string().replace("{env:", r"\u007benv:").replace("{file:", r"\u007bfile:");
        self.set.insert("OPENCODE_CONFIG_CONTENT", text);
    }

    /// A command that runs `program` with the recipe's variables, and without its arguments.
    pub(super) fn environment_for(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.envs(&self.set);
        for name in &self.unset {
            command.env_remove(name);
        }
        command
    }

    fn command(&self) -> Vec<String> {
        let args = self.args.iter().map(|arg| arg.to_string_lossy().into_owned());
        [self.program.to_owned()].into_iter().chain(args).collect()
    }

    /// The document of `--print --json`.
    pub(super) fn to_json(&self) -> Value {
        let files: BTreeMap<_, _> = self.files.iter().map(|(path, text)| (path.to_string_lossy(), text)).collect();
        json!({ "command": self.command(), "env": self.set, "unset": self.unset, "files": files })
    }

    /// The recipe as commands of a POSIX shell.
    pub(super) fn lines(&self) -> Vec<String> {
        let quoted = |word: &str| Shell::Posix.quote(word);
        let write = |(path, text): (&PathBuf, &String)| {
            format!("printf %s {} > {}", quoted(text), quoted(&path.to_string_lossy()))
        };
        let mut lines: Vec<_> = self.files.iter().map(write).collect();
        lines.extend(self.unset.iter().map(|name| format!("unset {name}")));
        lines.extend(self.set.iter().map(|(name, value)| format!("export {name}={}", quoted(value))));
        lines.push(self.command().iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" "));
        lines
    }
}

#[cfg(test)]
pub(super) mod tests;
