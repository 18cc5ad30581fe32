//! Calls to other members about their weights: claims, checks, and the pins of a pull or an update.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coel_node::catalog::inventory::checks::Checks;
use coel_node::catalog::inventory::ledger::{Claims, Judged};
use coel_node::util::ids::peer_id;
use coel_store::{BlobId, ModelId, NodeId, Promises};
use futures::FutureExt;

use crate::models::checks::machine_of;
use crate::models::drivers::TICK;
use crate::models::{Bug, Driver, catalog};
use crate::network::Port;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The blobs that a process must not delete. A restart forgets them.
#[derive(Default)]
pub struct Guards {
    pub promised: Promises,
    /// The versions that are being imported, pulled or staged.
    pinned: Vec<ModelId>,
    /// The models imported since the current purge began. Its tracker keeps their marks (`Blobs::track`).
    pub marked: Vec<ModelId>,
    /// The pulls that this node has helped with. Each runs while its stream is open.
    helped: Vec<Weak<()>>,
    /// The numbers of running imports and of running `gc` commands.
    pub imports: usize,
    pub collections: usize,
    /// The number of other commands, such as `rm`, that are waiting for the log.
    pub proposals: usize,
}

impl Guards {
    pub fn is_importing(&self) -> bool {
        self.imports > 0 || self.helped.iter().any(|pull| pull.strong_count() > 0)
    }

    pub fn is_pinned(&self, id: &BlobId) -> bool {
        self.pinned.iter().any(|model| catalog::facts(*model).manifest.blobs().any(|blob| blob.id == *id))
    }
}

/// The importer's end of a stream. The member pins a version's blobs until the stream closes.
pub struct Link {
    _near: Arc<()>,
    far: Weak<()>,
}

impl Link {
    pub fn is_open(&self) -> bool {
        self.far.strong_count() > 0
    }
}

impl Driver {
    /// Runs `serve` in a member's process. `None` if no reply arrives.
    pub async fn call<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: NodeId,
        serve: impl FnOnce(Driver) -> F + Send + 'static,
    ) -> Option<T> {
        if node == self.log.node_id() {
            return Some(serve(self.clone()).await);
        }
        let (member, scene) = (self.whole().members.get(&node)?.clone(), self.scene.clone());
        if !self.has_disks {
            return Some(serve(Self::of(&scene, machine_of(&member))?).await);
        }
        let serve = move |there: Port| async move { Some(serve(Self::of(&scene, there.machine.0)?).await) }.boxed();
        let reply = self.setup.network.ask(&self.node.port, peer_id(&member.peer)?, serve);
        tokio::select! {
            biased;
            reply = reply => reply.ok(),
            () = self.sleep(CALL_TIMEOUT) => None,
        }
    }

    /// Pins a version's blobs until the link is dropped or the importer is down, and the log has caught up.
    pub fn pin(&self, model: ModelId, importer: NodeId) -> Link {
        let (this, near, far) = (self.clone(), Arc::new(()), Arc::new(()));
        let (opener, link) = (Arc::downgrade(&near), Link { _near: near, far: Arc::downgrade(&far) });
        self.guards().pinned.push(model);
        self.setup.simulation.spawn(async move {
            while opener.strong_count() > 0 && !this.members().down().contains(&importer) {
                this.sleep(TICK).await;
            }
            drop(far);
            this.catch_up().await;
            let pinned = &mut this.guards().pinned;
            pinned.remove(pinned.iter().position(|it| *it == model).expect("it was pinned"));
        });
        link
    }

    /// Joins a pull, unless this node is leaving.
    pub fn help(&self, model: ModelId, importer: NodeId) -> Option<Link> {
        let own = self.log.node_id();
        if own != importer && self.whole().members.get(&own).is_some_and(|member| member.leaving) {
            return None;
        }
        let link = self.pin(model, importer);
        self.guards().helped.push(link.far.clone());
        Some(link)
    }

    pub fn is_staying(&self, node: NodeId) -> bool {
        self.whole().members.get(&node).is_some_and(|member| !member.leaving)
    }

    /// The blobs of `models` that the live, staying peers count as their copies.
    pub fn claims(&self, models: &[ModelId]) -> Claims {
        let (state, reachable, mut truth) = (self.whole(), self.reachable(), self.scene.truth());
        let peers = state.members.iter().filter(|(_, it)| !it.leaving && reachable.contains(&machine_of(it)));
        let mut held = |machine: usize| {
            models.iter().flat_map(|model| truth.machines[machine].disk.scan(*model).held.clone()).collect()
        };
        peers.map(|(node, member)| (*node, held(machine_of(member)))).collect()
    }

    /// Has peers hash their copies until every file is confirmed or has no holder left to ask.
    pub async fn confirm(&self, checks: &mut Checks, judged: &[Judged], promises: bool) {
        let asker = self.node.port.peer;
        let trusts = self.scene.has(Bug::TrustsUncheckedCopies) || self.scene.has(Bug::CountsOverwrittenFiles);
        while let Some((node, ids)) = checks.open(judged).pop_first() {
            let asked = ids.clone();
            let check = move |peer: Driver| async move {
                for id in asked.iter().filter(|id| promises && peer.disk(|disk| disk.lists(id))) {
                    peer.guards().promised.make(id, peer.node.port.peer < asker, peer.now());
                }
                peer.disk(|disk| BTreeSet::from_iter(asked.into_iter().filter(|id| trusts || disk.hash(id))))
            };
            let intact = self.call(node, check).await.filter(|_| self.is_staying(node)).unwrap_or_default();
            self.note(format_args!("node {node} confirms {} of {} copies", intact.len(), ids.len()));
            ids.into_iter().for_each(|id| checks.record(node, id, intact.contains(&id)));
        }
    }
}
