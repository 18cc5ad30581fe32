//! `coel run`: serves a model and chats with it. A node that the command starts runs in this process and stops with it.

use std::path::Path;

use clap::Args;
use coel_api::service::ModelInfo;
use coel_base::shell::shell_flag;
use coel_os::access::write_private;

use super::chat::{self, ChatArgs};
use super::console::note;
use super::node_use::NodeUse;
use super::provision::{self, Goal, WantedModel};
use super::up::{self, Lifetime};
use super::{Failure, draft, interruptible, models};
use crate::config::{DataArgs, StartArgs};
use crate::control::{ControlRequest, Scope};
use crate::monitor::q8_gain::Q8Gain;
use crate::runtime::check_owner;

/// The file in the data folder that lists the models for which Q8 has been suggested.
const HINTS_FILE: &str = "q8-hints";
/// The suggested flags. They use the range `..q8` instead of `q8`. A node remembers its flags, and its other models may
/// have or need a lower precision.
const Q8_FLAGS: &str = "--precision ..q8 --trunk ..q8";

/// `coel run`.
#[derive(Debug, Args)]
pub struct Run {
    /// A Hugging Face name (ORG/NAME[:Q4_K_M]), a checkpoint folder, a GGUF file, or a name from `coel ls` or `ollama ls`.
    ///
    /// Any other location that `coel pull` accepts works too, such as the precision ladder ORG/NAME:Q2_K..Q8_0.
    model: String,
    #[command(flatten)]
    chat: ChatArgs,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    node: StartArgs,
}

impl Run {
    pub fn run(mut self) -> Result<(), Failure> {
        // A wrong file is reported before the model is downloaded.
        self.chat.read_images()?;
        let wanted = WantedModel::parse(&self.model)?;
        let flags = self.node.flags.clone();
        let api_key = self.node.args.api_key.clone();
        let given = self.node.clone();
        let mut startup = self.node.resolve(&self.data.dir).map_err(Failure::usage)?;
        let data = &startup.config.data.clone();
        let wanted = &wanted;
        let flags = &flags;
        let chat = self.chat;
        let work = move |is_own_node| async move {
            let model = provision::provide(data, wanted, Goal::Chat).await?;
            draft::check(data, &model, flags).await?;
            suggest_q8(data, &model, is_own_node).await;
            chat::chat(Scope::new(data, &model.id), chat, api_key).await
        };
        up::block_on(async {
            let origin = || up::origin_for(wanted, data, Lifetime::Command);
            let node_use = interruptible(NodeUse::claim(data, || origin().map(drop))).await?;
            if node_use.is_running && interruptible(up::uses_running_node(data, &given)).await? {
                return work(false).await;
            }
            startup.avoid_taken_ports();
            up::with_node(&startup, origin()?, Lifetime::Command, node_use.host(work(true))).await
        })
    }
}

/// Suggests Q8 with its predicted speedup, once per model. Errors are ignored, so that the chat can start.
async fn suggest_q8(data: &Path, model: &ModelInfo, is_own_node: bool) {
    let file = data.join(HINTS_FILE);
    let told = std::fs::read_to_string(&file).unwrap_or_default();
    if !told.contains(&model.id)
        && let Ok(Some(gain)) = models::ask(Scope::new(data, &model.id), ControlRequest::ModelQ8Gain).await
    {
        note(q8_hint(gain, &model.name, is_own_node));
        if check_owner(data).is_ok() {
            let _ = write_private(&file, format!("{told}{}\n", model.id).as_bytes());
        }
    }
}

fn q8_hint(Q8Gain { all_weights, experts_only, has_peers }: Q8Gain, model: &str, is_own_node: bool) -> String {
    let how = match (has_peers, is_own_node) {
        (false, true) => "run this command",
        (false, false) => "run `coel restart`",
        (true, _) => "run `coel restart` on each node",
    };
    let at_once = experts_only.filter(|_| !is_own_node).map(|gain| {
        let command = format!("coel model precision ..q8 {}", shell_flag("--model", model));
        format!("\nWithout a restart, `{command}` changes only the experts ({gain:.1} times).")
    });
    format!(
        "The weights are exact. Q8 would decode about {all_weights:.1} times as fast, with slightly different output.\n\
         To use it, {how} with `{Q8_FLAGS}`.{}",
        at_once.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn q8_hint_depends_on_whether_the_node_keeps_running() {
        let gain = Q8Gain { all_weights: 1.74, experts_only: Some(1.4), has_peers: false };
        let (own, running) = (q8_hint(gain, "my model", true), q8_hint(gain, "my model", false));
        assert!(own.contains("1.7 times") && own.contains("run this command") && !own.contains("coel model"), "{own}");
        assert!(running.contains("`coel restart`") && running.contains("--model 'my model'`"), "{running}");
    }
}
