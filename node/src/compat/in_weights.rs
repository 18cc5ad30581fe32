//! The released [`Stock`], whose `state` is a view, and the functions that take it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coel_model::weights::parts::PartKind;
use coel_store::internal::views;
use coel_store::{Blobs, ExpertId, Manifest, ModelId, NodeId, Placement, Precision, Slices, State};

use super::views::{convert, member_named};
use crate::catalog::inventory::copies::Copies;
use crate::catalog::inventory::parts::Selection;
use crate::catalog::inventory::parts::{Assigned, PartName};
use crate::control::commands::CommandHandles;
use crate::control::weights::running::Running;
use crate::control::weights::stocks::{Stocks, Wanted};
use crate::control::weights::{Report, Talk, Task, pushing, run_one, stock};
use crate::deployment::hosting::HeldExperts;

/// One node's weights. Cloning is cheap.
#[derive(Clone)]
pub struct Stock {
    /// The data folder.
    pub data: PathBuf,
    /// What lies there.
    pub blobs: Arc<Blobs>,
    /// The model.
    pub model: ModelId,
    /// Its blobs.
    pub manifest: Arc<Manifest>,
    /// What was agreed, as far as this node knows.
    pub state: Arc<State>,
    /// The node, if the folder belongs to one.
    pub node: Option<NodeId>,
    /// The node's parts, while it runs.
    pub running: Option<Running>,
}

impl Stock {
    fn view(stock: stock::Stock) -> Self {
        let stock::Stock { data, blobs, model, manifest, state, node, running } = stock;
        Self { data, blobs, model, manifest, state: views(&state).state, node, running }
    }

    fn convert(&self) -> stock::Stock {
        let Self { data, blobs, model, manifest, state, node, running } = self.clone();
        stock::Stock { data, blobs, model, manifest, state: Arc::new(convert(&state)), node, running }
    }

    /// The weights of a running node: those of the model that its handles are scoped to, or else of the default one.
    ///
    /// # Errors
    /// In words, where the mesh has no model, or this node cannot get to know it.
    pub async fn of(node: &CommandHandles) -> Result<Self, String> {
        stock::Stock::of(node).await.map(Self::view)
    }

    /// The default model's weights in the data folder of a node that does not run. The caller holds the folder's lock. Which model
    /// that is, the log says; without a log, the manifest of which most lies there.
    ///
    /// # Errors
    /// In words, where the folder has no weights, or cannot be read.
    pub async fn open(data: &Path) -> Result<Self, String> {
        Ok(Self::view(Stocks::open(data, Wanted::Default).await?.any().clone()))
    }

    /// The running node.
    ///
    /// # Errors
    /// In words, where none runs.
    pub fn running(&self) -> Result<&Running, String> {
        let data = self.data.display();
        self.running.as_ref().ok_or_else(|| format!("no node runs on {data}; start it with `coel up --data {data}`"))
    }

    /// The placement of the model.
    pub fn placement(&self) -> Option<&Placement> {
        self.state.placement.as_ref().filter(|placement| placement.model == self.model)
    }

    /// Where the model came from, if that was the cloud.
    pub fn source(&self) -> Option<&String> {
        self.state.models.get(&self.model)?.source.as_ref()
    }

    /// A member's name, with its id if that is needed to tell it from another.
    pub fn name(&self, node: NodeId) -> String {
        self.state.labels().of(node)
    }

    /// The member that is called so, or has that id.
    ///
    /// # Errors
    /// In words, where there is none or there are several.
    pub fn member(&self, called: &str) -> Result<NodeId, String> {
        member_named(&self.state, called)
    }

    /// What this node is to have if it runs all layers: what the placement gives to it, or everything, where it only stores
    /// weights.
    pub fn assigned(&self) -> Assigned {
        self.convert().assigned()
    }

    /// What the placement gives to `node`.
    pub fn placed(&self, node: NodeId) -> BTreeMap<ExpertId, Precision> {
        self.convert().placed(node)
    }

    /// What this node serves now.
    pub fn serves(&self) -> HeldExperts {
        self.convert().serves()
    }

    /// The other members' disks. Of members of a stopped node's mesh, only the log speaks.
    pub fn copies(&self) -> Copies<'_> {
        let Copies { model, others, cloud, .. } = self.convert().copies();
        Copies { model, placement: self.placement(), others, cloud }
    }

    /// The slices of a part of the weights, and what slicing calls it. A file has none.
    pub fn slices(&self, part: &PartName) -> Option<(PartKind, &Slices)> {
        stock::slices_of(&self.manifest, part)
    }
}

/// Does the task on `stock`.
///
/// # Errors
/// In words: why it was not begun, and what to do.
pub async fn run(stock: &Stock, task: Task, talk: &Talk) -> Result<serde_json::Value, String> {
    run_one(&stock.convert(), task, talk).await
}

/// Has the member called `to` fetch the parts from this node.
///
/// # Errors
/// In words: no such member, or its own.
pub async fn push(
    stock: &Stock,
    to: &str,
    which: Selection,
    precision: Option<Precision>,
    talk: &Talk,
) -> Result<Report, String> {
    pushing::push_to(&stock.convert(), to, which, precision, talk).await
}
