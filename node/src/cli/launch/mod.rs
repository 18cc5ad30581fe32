//! `coel launch`: asks the node about its model, and hands the process over to a coding agent.
//!
//! Invariants: no file of the agent is written; and the API key is only in the agent's environment, never in its
//! arguments, in a file or in the output of `--print`. A setting that would send model calls elsewhere is overridden, or
//! stops the launch.

mod codex;
mod codex_server;
mod conflict;
mod opencode;
mod recipe;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

use coel_base::text::single_line;
use coel_os::access::write_private;
use coel_os::{durable, program};
use conflict::Arguments;
use recipe::{Agent, Recipe, Target};

use super::chat::api::{ChatApi, Node, local_address};
use super::console::note;
use super::node_use::as_guest;
use super::{Failure, chat, print, takeover};
use crate::config::DataArgs;
use crate::control::Scope;

/// The placeholder for the API key in the output of `--print`.
const HIDDEN_KEY: &str = "<API key>";

/// The arguments of `coel launch`.
#[derive(Debug, clap::Args)]
pub(super) struct Launch {
    /// The agent, which must be installed.
    agent: Agent,
    /// Arguments for the agent.
    #[arg(last = true)]
    args: Vec<OsString>,
    /// Name, id or alias of one of the mesh's models [default: the default model].
    #[arg(long, value_name = "MODEL")]
    model: Option<String>,
    /// Show the variables, command and file instead of starting the agent. The API key is hidden.
    #[arg(long)]
    print: bool,
    /// With --print, print JSON.
    #[arg(long, requires = "print")]
    json: bool,
    #[command(flatten)]
    data: DataArgs,
    /// API key to send. The node's owner needs none on its machine [default: `api_key` in coel.toml].
    #[arg(long, env = "COEL_API_KEY", value_name = "KEY", hide_env_values = true)]
    api_key: Option<String>,
}

impl Launch {
    pub(super) async fn run(self) -> Result<(), Failure> {
        if self.print {
            let mut target = self.target().await?;
            if let Some(key) = &mut target.api_key {
                *key = HIDDEN_KEY.into();
            }
            let recipe = self.recipe(&target)?;
            if self.json {
                return print::json(&recipe.to_json());
            }
            return Ok(recipe.lines().iter().try_for_each(|line| writeln!(io::stdout(), "{}", single_line(line)))?);
        }
        as_guest(&self.data.dir, self.start()).await
    }

    /// Returns only if the agent cannot start.
    async fn start(&self) -> Result<(), Failure> {
        let path = program::find(self.agent.program()).ok_or_else(|| Failure::new(self.agent.not_installed()))?;
        let recipe = self.recipe(&self.target().await?)?;
        for (file, text) in &recipe.files {
            replace(file, text).map_err(|error| Failure::new(format!("cannot write {}: {error}", file.display())))?;
        }
        let mut agent = recipe.environment_for(&path);
        agent.args(&recipe.args);
        // A temporary node stays while this process has its lock. The agent must not inherit that instead, since an
        // open folder would lead out of its sandbox.
        let is_temporary = takeover::is_due(&self.data.dir);
        let error = if is_temporary { program::run_and_exit(&mut agent) } else { program::hand_over(&mut agent) };
        Err(Failure::new(format!("cannot start {}: {error}", path.display())))
    }

    /// Asks the node for its address, model and context length. The context length is read through the HTTP API, so
    /// that a wrong API key is reported here instead of inside the agent.
    async fn target(&self) -> Result<Target, Failure> {
        let data = &self.data.dir;
        let status = Scope { data, model: self.model.as_deref() }.status().await?;
        let model = chat::selected_model(&status)?;
        let address = local_address(&status.api);
        let address = address.ok_or_else(|| Failure::new(format!("the node reports its API as '{}'", status.api)))?;
        let api_key = super::key::for_requests(data, self.api_key.clone()).await;
        let node = Node { name: status.name.clone(), url: format!("http://{address}") };
        let listed = ChatApi::new(api_key.clone())?.model(&node, &model.id).await?;
        listed.check_chats(&single_line(&model.name))?;
        let context_tokens = listed.context_tokens().ok_or_else(|| {
            let name = single_line(&model.name);
            Failure::new(format!("this node does not know the context length of {name} yet; see `coel status`"))
        })?;
        Ok(Target {
            address,
            api_key,
            model: model.clone(),
            context_tokens,
            context_limit: status.deployment.context_limit.map(|tokens| tokens as u64),
            takes_images: listed.has("vision"),
            data: std::path::absolute(data)?,
        })
    }

    fn recipe(&self, target: &Target) -> Result<Recipe, Failure> {
        if let Some(warning) = self.agent.context_warning(target) {
            note(single_line(&warning));
        }
        let text = |text: OsString| text.to_string_lossy().into_owned();
        let inherited: BTreeMap<_, _> = std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect();
        let mut recipe = self.agent.recipe(target, &self.args, &inherited).map_err(Failure::new)?;
        let args = Arguments::new(&self.args);
        let installed = program::find(self.agent.program());
        match self.agent {
            Agent::Codex => {
                let resolve = |path: &Path| codex_server::resolve(recipe.environment_for(path), target);
                let resolved = installed.as_deref().map(resolve).transpose()?;
                codex::confine(&mut recipe, target, &args, &codex::Folders::find(&args), resolved, &inherited)?;
            }
            Agent::Claude => args.refuse(&recipe::CLAUDE_ELSEWHERE)?,
            Agent::Opencode => opencode::confine(&mut recipe, target, &args, installed.as_deref())?,
        }
        Ok(recipe)
    }
}

/// Replaces a file atomically, because an agent that started earlier may be reading it.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let replaced = write_private(&temporary, text.as_bytes()).and_then(|()| durable::rename(&temporary, path));
    replaced.inspect_err(|_| drop(fs::remove_file(&temporary)))
}
