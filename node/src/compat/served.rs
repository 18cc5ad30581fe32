//! The model that a released function serves when it is given a [`MeshView`]: the one that the view's log is limited to,
//! or else the default one.

use std::collections::BTreeMap;
use std::sync::Arc;

use coel_gossip::PeerView;
use coel_store::{ModelId, NodeId};

use crate::budget::Offer;
use crate::mesh::advert::About;
use crate::mesh::{MeshView, ModelView};
use crate::placement::HomeReport;

impl MeshView {
    /// Without a model, this is an id that is not registered.
    fn served_id(&self) -> ModelId {
        self.log().model().or_else(|| self.mesh().default).unwrap_or_default()
    }

    /// The view of the model that is served now. A node of one model makes it the node-wide offer.
    pub(crate) fn served(&self) -> ModelView {
        let offer = self.log().model().map_or_else(|| self.offer().base(), |model| self.offer().for_model(model));
        ModelView::new(self.clone(), self.served_id(), offer)
    }

    /// Resolves once a model other than `model` is served.
    pub(super) async fn until_serving_other_than(&self, model: ModelId) {
        let mut log = self.watch_mesh();
        while self.served_id() == model {
            if log.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Runs `task` for the served model until it ends, and starts it over whenever another model is served.
    pub(super) async fn follow_served<T, F: Future<Output = T>>(&self, task: impl Fn(ModelView) -> F) -> T {
        loop {
            let view = self.served();
            let model = view.id();
            tokio::select! {
                ended = task(view) => return ended,
                () = self.until_serving_other_than(model) => {}
            }
        }
    }

    /// The homes' reports that this node has collected for the served model.
    pub fn reports(&self) -> Arc<BTreeMap<NodeId, HomeReport>> {
        self.served().reports()
    }

    /// Stores the homes' reports for the served model.
    pub fn set_reports(&self, reports: BTreeMap<NodeId, HomeReport>) {
        self.served().set_reports(reports);
    }

    /// A member's offer to the served model, as far as this node knows.
    pub fn offer_of(&self, node: NodeId, view: Option<&PeerView>) -> Option<Arc<Offer>> {
        self.offer_for(Some(self.served_id()), node, view)
    }

    /// A member's informational details.
    pub fn about(&self, node: NodeId, view: Option<&PeerView>) -> Option<About> {
        self.about_for(Some(self.served_id()), node, view)
    }
}

#[cfg(test)]
mod tests {
    use coel_store::Update;
    use tokio::sync::mpsc;

    use crate::mesh::local::tests::{new_mesh, register};

    #[tokio::test]
    async fn a_released_task_starts_over_for_each_default_model() {
        let folder = tempfile::tempdir().unwrap();
        let view = new_mesh(folder.path()).await;
        let (starts, mut started) = mpsc::unbounded_channel();
        let task = view.follow_served(|model| {
            starts.send(model.snapshot().registered_id()).unwrap();
            std::future::pending::<()>()
        });
        let change_default = async {
            assert_eq!(started.recv().await, Some(None));
            let first = register(&view, 1, "first").await;
            assert_eq!(started.recv().await, Some(Some(first)));
            let second = register(&view, 2, "second").await;
            view.update(Update::SetDefault(second)).await.unwrap();
            assert_eq!(started.recv().await, Some(Some(second)));
        };
        tokio::select! {
            () = task => unreachable!("the task never ends"),
            () = change_default => {}
        }
    }
}
