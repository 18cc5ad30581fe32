//! Reads the request of a control connection, waits for its precondition, and calls its handler.
//!
//! Invariant: a refused request has changed nothing, apart from the revocations that a removal has reported. Its error
//! gives the reason and the remedy.

use anyhow::{Context, bail};
use coel_cloud::Environment;
use coel_store::RemovalKind;
use serde_json::Value;

use super::adapters::AdapterCommands;
use super::commands::{self, json};
use super::error::NoLogYet;
use super::handles::{ModelHandles, NodeHandles};
use super::models::ModelCommands;
use super::request::{ControlRequest, RequestLine};
use super::{Conversation, Reply, adapters, adding, cache, history, invites, keys, losses, plan, settings};
use crate::import::recognition::registered_as;
use crate::import::restore::brought;
use crate::mesh::keys::MeshKeys;
use crate::mesh::prompt_cache::Caches;
use crate::mesh::{ModelView, now_ms};
use crate::monitor::dashboard::stats::clock_offsets;
use crate::training::Training;
use crate::weights::{ExportFiles, Task};

const NO_MODEL: &str = "no model is registered; import or pull one first";

/// What must hold before a request runs. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precondition {
    None,
    /// A node that has just joined has had time for its first sync.
    Synced,
    /// No other process runs as this node.
    Confirmed,
    /// The node's copy of the log lists it as a member.
    Member,
}

impl Precondition {
    fn of(request: &ControlRequest) -> Self {
        use ControlRequest::*;
        match request {
            Status | Clocks | Stop | OpenToNetwork | OwnerKey | ModelDiskUse => Self::None,
            History { .. } | Invites | KickPreview { .. } | ForgetPreview { .. } | Plan(_) | Train => Self::Synced,
            Requests { .. } => Self::Synced,
            KeyAdd { .. } | KeyList | KeyRemove { .. } | CacheList | CacheClear => Self::Synced,
            Settings | Replicas { .. } | AutoReplicas | Freeze { .. } | Context { .. } => Self::Synced,
            AdapterList { .. } | AdapterModel | AdapterResolve { .. } | AdapterDownload { .. } => Self::Synced,
            AdapterPublish { .. } | AdapterRollback { .. } | AdapterRemove { .. } => Self::Synced,
            Leave | Invite { .. } | Revoke { .. } | Forget { .. } | Kick { .. } => Self::Confirmed,
            Import(_) | ImportLadder(_) | Pull(_) | Restore { .. } | RestoreNamed { .. } => Self::Confirmed,
            ModelIdentify { .. } | ModelPull { .. } => Self::Confirmed,
            Precision { .. } | Place { .. } | Weights { .. } | ExportGguf { .. } => Self::Confirmed,
            ModelLoad { .. } | ModelUnload | ModelRemove | ModelDefault | ModelTemplate { .. } => Self::Member,
            ModelAlias { .. } | ModelUnalias { .. } => Self::Member,
            ModelShow | ModelQ8Gain | ModelAwait | ModelLocate | ModelBrought => Self::Member,
        }
    }
}

/// The rest of a connection, once its request has succeeded.
enum Ending {
    Reply(Value),
    /// An empty reply, after which the node stops.
    Stop,
    History {
        follow: bool,
    },
    Training,
}

/// The node, and the model that a request names.
struct Target {
    node: NodeHandles,
    asked: Option<String>,
}

/// Handles one control connection.
pub(crate) async fn converse(mut conversation: Conversation, node: NodeHandles, training: Training) {
    let Some(RequestLine { request, model }) = conversation.read().await else { return };
    let target = Target { node, asked: model };
    let precondition = Precondition::of(&request);
    // A command that is interrupted while it waits must not run afterwards.
    tokio::select! {
        biased;
        () = target.catch_up(precondition) => {}
        () = conversation.closed() => return,
    }
    let outcome = match target.check(precondition).await {
        Ok(()) => super::heap::on_heap(|| target.run(&mut conversation, request)).await,
        Err(why) => Err(why),
    };
    match outcome {
        Ok(Ending::Reply(value)) => conversation.say(&Reply::Done(value)).await,
        Ok(Ending::Stop) => {
            conversation.say(&Reply::Done(Value::Null)).await;
            target.node.lifecycle.stop();
        }
        Ok(Ending::History { follow }) => history::send(conversation, target.node.view.log(), follow).await,
        Ok(Ending::Training) => super::training::converse(conversation, training).await,
        Err(why) => conversation.say(&Reply::Failed(why.to_string())).await,
    }
}

impl Target {
    async fn catch_up(&self, precondition: Precondition) {
        if precondition >= Precondition::Synced {
            self.node.view.until_joined().await;
        }
        // Another member may just have registered the model.
        if self.node.find_model(self.asked.as_deref()).is_err() {
            self.node.view.until_level_with_peers().await;
        }
    }

    async fn check(&self, precondition: Precondition) -> anyhow::Result<()> {
        let view = &self.node.view;
        if precondition >= Precondition::Member && !view.is_member(&view.mesh()) {
            bail!(NoLogYet);
        }
        if precondition >= Precondition::Confirmed {
            view.gossip().confirmed().await?;
        }
        Ok(())
    }

    async fn run(&self, client: &mut Conversation, request: ControlRequest) -> anyhow::Result<Ending> {
        use ControlRequest::*;
        let node = &self.node;
        let view = &node.view;
        let reply = match request {
            Status => self.status(),
            Clocks => json(&clock_offsets(view).await),
            History { follow } => return Ok(Ending::History { follow }),
            Requests { id } => json(&node.requests().gather(id.as_deref()).await),
            Leave => return commands::run_leave(client, node).await.map(|()| Ending::Stop),
            Stop => return Ok(Ending::Stop),
            OpenToNetwork => json(&view.gossip().open_to_network().await?),

            Invite { uses, ttl_s } => json(&invites::issue(view, uses, ttl_s).await?),
            Invites => json(&invites::list(&view.mesh(), now_ms())),
            Revoke { invite } => json(&invites::revoke(view, &invite).await?),
            Forget { node: name, keep_keys } => {
                commands::remove(client, node, RemovalKind::Forget, &name, &keep_keys).await
            }
            Kick { node: name, keep_keys } => {
                commands::remove(client, node, RemovalKind::Kick, &name, &keep_keys).await
            }
            ForgetPreview { node: name } => json(&losses::preview_forget(view, &name)?),
            KickPreview { node: name } => json(&losses::preview(&node.importer, &name).await?),

            KeyAdd { name, hash, inference_only } => json(&keys::add(view, name, hash, inference_only).await?),
            KeyList => json(&keys::list(view).await),
            KeyRemove { name } => json(&keys::remove(view, &name).await?),
            OwnerKey => json(&MeshKeys::new(view.clone()).owner_key()),

            CacheList => json(&cache::list(self.caches()).await),
            CacheClear => json(&cache::clear(self.caches()).await),

            Import(import) | ImportLadder(import) => adding::import(client, &node.importer, import).await,
            Pull(pull) => adding::pull(client, &self.with_cloud(pull.environment.as_ref()).importer, pull).await,
            Restore { name } => json(&adding::restore(client, &node.importer, name).await?),
            RestoreNamed { name } => json(&adding::restore_named(client, &node.importer, &name).await?),

            Settings => json(&settings::read(view, self.chat_view()?.as_ref())?),
            Replicas { count } => json(&settings::set_replicas(view, self.chat_view()?.as_ref(), Some(count)).await?),
            AutoReplicas => json(&settings::set_replicas(view, self.chat_view()?.as_ref(), None).await?),
            Freeze { frozen } => json(&settings::set_frozen(view, self.chat_view()?.as_ref(), frozen).await?),
            Context { tokens } => json(&settings::set_context(&self.chat_view()?.context(NO_MODEL)?, tokens).await?),
            Precision { bounds, preference } => {
                json(&commands::precision(client, view, self.chat_model()?, bounds, preference).await?)
            }
            Plan(arguments) => plan::plan(self.chat_model()?, arguments).await,
            Place { replicas } => {
                json(&commands::place(&self.chat_view()?.context("no model is registered")?, replicas).await?)
            }
            Weights { task, environment } => {
                let node = self.with_cloud(environment.as_ref());
                commands::run_weights_task(client, &node, self.asked.as_deref(), task, ExportFiles::All).await
            }
            ExportGguf { dir } => {
                let task = Task::Export { dir, shard_bytes: u64::MAX };
                commands::run_weights_task(client, node, self.asked.as_deref(), task, ExportFiles::Gguf).await
            }

            ModelLoad { pin } => json(&self.models().load(client, pin).await?),
            ModelUnload => json(&self.models().unload(client).await?),
            ModelRemove => json(&self.models().remove(client).await?),
            ModelDefault => json(&self.models().make_default().await?),
            ModelAlias { alias } => json(&self.models().add_alias(alias).await?),
            ModelUnalias { alias } => json(&self.models().remove_alias(alias).await?),
            ModelTemplate { source } => json(&self.models().template(source).await?),
            ModelIdentify { dir } => json(&registered_as(self.models().importer, &dir).await?),
            ModelPull { location } => adding::pull_for_node(client, self.models().importer, location).await,
            ModelShow => json(&self.models().describe()?),
            ModelQ8Gain => json(&self.models().q8_gain()?),
            ModelAwait => json(&self.models().prioritize(client).await?),
            ModelLocate => json(&self.models().locate().await?),
            ModelBrought => json(&brought(self.models().importer).await),
            ModelDiskUse => json(&self.models().disk_use().await?),

            AdapterList { only } => self.list_adapters(only).await,
            AdapterModel => json(&self.adapters()?.model_config().await?),
            AdapterResolve { reference } => json(&self.adapters()?.of(&reference).await?.pinned_id(&reference)?),
            AdapterPublish { name, manifest_bytes } => {
                json(&self.adapters()?.receive(client, &name, manifest_bytes).await?)
            }
            AdapterDownload { reference } => json(&self.adapters()?.send(client, &reference).await?),
            AdapterRollback { reference } => json(&self.adapters()?.of(&reference).await?.roll_back(&reference).await?),
            AdapterRemove { reference } => json(&self.adapters()?.of(&reference).await?.remove(&reference).await?),
            Train => return Ok(Ending::Training),
        };
        reply.map(Ending::Reply)
    }

    fn status(&self) -> anyhow::Result<Value> {
        let NodeHandles { status, deployments, .. } = &self.node;
        json(&status.document(deployments, deployments.find_or_default(self.asked.as_deref())?.as_ref()))
    }

    /// The adapter called `only`, or else those of the model that the request names, or else those of every model.
    async fn list_adapters(&self, only: Option<String>) -> anyhow::Result<Value> {
        let state = self.node.view.mesh();
        let has_other_models = state.models.keys().any(|id| Some(*id) != state.default);
        if only.is_none() && self.asked.is_none() && has_other_models {
            return json(&adapters::list_all(&self.node.models()).await?);
        }
        json(&self.adapters()?.list(only.as_deref()).await?)
    }

    /// The chat model that the request names, or else the default model if there is one.
    fn chat_model(&self) -> anyhow::Result<Option<ModelHandles>> {
        let model = self.node.find_model(self.asked.as_deref())?;
        if let Some(model) = &model {
            self.node.view.mesh().check_chat_model(model.view.id())?;
        }
        Ok(model)
    }

    fn chat_view(&self) -> anyhow::Result<Option<ModelView>> {
        Ok(self.chat_model()?.map(|model| model.view))
    }

    fn adapters(&self) -> anyhow::Result<AdapterCommands<'_>> {
        let model =
            self.chat_model()?.context("this node does not know the mesh's model yet; try again in a moment")?;
        Ok(AdapterCommands { importer: &self.node.importer, model })
    }

    fn models(&self) -> ModelCommands<'_> {
        let NodeHandles { importer, deployments, .. } = &self.node;
        ModelCommands { importer, deployments, asked: self.asked.as_deref() }
    }

    fn caches(&self) -> Caches {
        Caches { view: self.node.view.clone(), data: self.node.importer.data.clone() }
    }

    /// The node's handles, with the cloud variables of the command if it sent any.
    fn with_cloud(&self, environment: Option<&Environment>) -> NodeHandles {
        let mut node = self.node.clone();
        if let Some(variables) = environment {
            node.importer.cloud = node.importer.cloud.for_command(variables);
        }
        node
    }
}
