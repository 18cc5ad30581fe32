//! The released [`Stock`], whose `state` is the older single-model [`State`], and the functions that take it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coel_base::internal::shell_path;
use coel_model::weights::parts::PartKind;
use coel_store::internal::views;
use coel_store::{Blobs, ExpertId, Manifest, ModelId, NodeId, Placement, Precision, Slices, State};

use super::commands::CommandHandles;
use super::views::{convert, member_named};
use crate::catalog::inventory::copies::Copies;
use crate::catalog::inventory::parts::Selection;
use crate::catalog::inventory::parts::{Assigned, PartName};
use crate::control::weights::running::Running;
use crate::control::weights::stock::NO_MODEL;
use crate::control::weights::stocks::{Stocks, Wanted};
use crate::control::weights::{Report, Talk, Task, pushing, run_one, stock};
use crate::deployment::hosting::HeldExperts;

/// One node's weights. Cloning is cheap.
#[derive(Clone)]
pub struct Stock {
    /// The data folder.
    pub data: PathBuf,
    /// The folder's blob store.
    pub blobs: Arc<Blobs>,
    /// The model.
    pub model: ModelId,
    /// The model's manifest.
    pub manifest: Arc<Manifest>,
    /// The replicated state as this node has applied it.
    pub state: Arc<State>,
    /// The node, if the folder belongs to one.
    pub node: Option<NodeId>,
    /// The node's handles, if it is running.
    pub running: Option<Running>,
}

impl Stock {
    fn view(stock: stock::Stock) -> Self {
        let stock::Stock { data, blobs, model, manifest, state, node, running } = stock;
        Self { data, blobs, model, manifest, state: views(&state.limited_to(Some(model))).state, node, running }
    }

    fn convert(&self) -> stock::Stock {
        let Self { data, blobs, model, manifest, state, node, running } = self.clone();
        stock::Stock { data, blobs, model, manifest, state: Arc::new(convert(&state)), node, running }
    }

    /// A running node's weights for one model: the model that `node` is scoped to, or else the default model.
    ///
    /// # Errors
    /// A message if the mesh has no model, or this node cannot obtain its metadata.
    pub async fn of(node: &CommandHandles) -> Result<Self, String> {
        let model = node.served().ok_or(NO_MODEL)?;
        stock::Stock::of(&node.current(), &model).await.map(Self::view).map_err(|error| error.to_string())
    }

    /// Opens the default model's weights in the data folder of a stopped node. The caller must hold the folder's lock.
    /// The default model is read from the log. If there is no log, the model that is most complete on disk is used.
    ///
    /// # Errors
    /// A message if the folder has no weights or cannot be read.
    pub async fn open(data: &Path) -> Result<Self, String> {
        let stocks = Stocks::open(data, Wanted::Default).await.map_err(|error| error.to_string())?;
        Ok(Self::view(stocks.ok_or_else(|| format!("{}: {NO_MODEL}", data.display()))?.any().clone()))
    }

    /// The running node.
    ///
    /// # Errors
    /// A message if no node is running.
    pub fn running(&self) -> Result<&Running, String> {
        let data = self.data.display();
        let argument = shell_path(&self.data);
        self.running
            .as_ref()
            .ok_or_else(|| format!("no node runs on {data}; start it with `coel up --data {argument}`"))
    }

    /// The placement of the model.
    pub fn placement(&self) -> Option<&Placement> {
        self.state.placement.as_ref().filter(|placement| placement.model == self.model)
    }

    /// The model's cloud origin, if any.
    pub fn source(&self) -> Option<&String> {
        self.state.models.get(&self.model)?.source.as_ref()
    }

    /// A member's name, with its id if that is needed to tell it from another.
    pub fn name(&self, node: NodeId) -> String {
        self.state.labels().of(node)
    }

    /// The member with this name or id.
    ///
    /// # Errors
    /// A message if no member or several members match.
    pub fn member(&self, called: &str) -> Result<NodeId, String> {
        member_named(&self.state, called)
    }

    /// The parts assigned to this node by the placement, assuming that the node runs all layers. A store-only node is
    /// assigned every part.
    pub fn assigned(&self) -> Assigned {
        self.convert().assigned()
    }

    /// The experts that the placement assigns to `node`.
    pub fn placed(&self, node: NodeId) -> BTreeMap<ExpertId, Precision> {
        self.convert().placed(node)
    }

    /// The experts that this node currently serves.
    pub fn serves(&self) -> HeldExperts {
        self.convert().serves()
    }

    /// The copies on other members' disks. For a stopped node, they come from the log alone.
    pub fn copies(&self) -> Copies<'_> {
        let Copies { model, others, cloud, .. } = self.convert().copies();
        Copies { model, placement: self.placement(), others, cloud }
    }

    /// A part's kind and slices; `None` for a plain file.
    pub fn slices(&self, part: &PartName) -> Option<(PartKind, &Slices)> {
        stock::slices_of(&self.manifest, part)
    }
}

/// Runs the task on `stock`.
///
/// # Errors
/// A message with the reason why the task did not start, and the remedy.
pub async fn run(stock: &Stock, task: Task, talk: &Talk) -> Result<serde_json::Value, String> {
    run_one(&stock.convert(), task, talk).await.map_err(|error| error.to_string())
}

/// Makes the member named `to` fetch the parts from this node.
///
/// # Errors
/// A message if `to` is unknown or is this node.
pub async fn push(
    stock: &Stock,
    to: &str,
    which: Selection,
    precision: Option<Precision>,
    talk: &Talk,
) -> Result<Report, String> {
    pushing::push_to(&stock.convert(), to, which, precision, talk).await.map_err(|error| error.to_string())
}
