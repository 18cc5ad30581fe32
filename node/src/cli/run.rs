//! `coel run`: from a model's name to a chat. A node that it starts runs in this process and stops with it.

use clap::Args;

use super::chat::{self, ChatArgs};
use super::provision::{self, WantedModel};
use super::up::{self, Lifetime};
use super::{Failure, interruptible};
use crate::config::{DataArgs, StartArgs};
use crate::control::Scope;

/// `coel run`.
#[derive(Debug, Args)]
pub struct Run {
    /// A checkpoint folder, a GGUF file, a Hugging Face name such as ORG/NAME[@REVISION][:Q4_K_M], another location that `coel model pull` accepts, or the name of one of the mesh's models.
    model: String,
    #[command(flatten)]
    chat: ChatArgs,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    node: StartArgs,
}

impl Run {
    pub fn run(self) -> Result<(), Failure> {
        let wanted = WantedModel::parse(&self.model)?;
        let (flags, api_key) = (self.node.flags.clone(), self.node.args.api_key.clone());
        let mut startup = self.node.resolve(&self.data.dir).map_err(Failure::usage)?;
        let data = &startup.config.data.clone();
        let work = async {
            let model = provision::provide(data, &wanted, true).await?;
            chat::chat(Scope::new(data, &model.id), self.chat, api_key).await
        };
        up::block_on(async {
            if interruptible(up::uses_running_node(data, &flags)).await? {
                return work.await;
            }
            startup.avoid_taken_ports();
            up::with_node(&startup, up::origin_for(&wanted, data)?, Lifetime::Command, work).await
        })
    }
}
