//! Tests of local mode on a mesh of one node, whose only voter is always up.

use std::path::Path;
use std::sync::Arc;

use coel_kernels::kv::KvPrecision;
use coel_placement::budget::Limits;
use coel_store::{Blobs, Bounds, Log, MemberInfo, Model, ModelDetails, ModelId, Timing, Update, Wish};
use coel_transfer::fetch::Fetcher;
use coel_transfer::link::NoCloud;

use crate::catalog::registry::ModelRegistry;
use crate::mesh::consensus::raft_network::RaftNetwork;
use crate::mesh::{MeshView, OwnOffer};
use crate::util::ids;

const LIMITS: Limits = Limits {
    memory_bytes: 100,
    vram_bytes: None,
    offload_bytes: None,
    disk_bytes: None,
    kv_tokens: 16,
    kv: KvPrecision::F16,
    experts: Bounds::AUTO,
    trunk: Bounds::AUTO,
};

pub(crate) async fn new_mesh(folder: &Path) -> MeshView {
    let mut config = coel_gossip::Config::new(coel_gossip::Identity::generate());
    config.listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
    config.mdns = false;
    let gossip = coel_gossip::start(config).await.unwrap();
    let me = MemberInfo { peer: ids::peer_key(gossip.local_peer_id()), name: "attic".into(), addresses: vec![] };
    let transport = Arc::new(RaftNetwork(gossip.clone()));
    let log = Log::create(folder.join("log"), me, transport, Timing::default()).await.unwrap();
    let blobs = Arc::new(Blobs::open(folder).unwrap());
    let (fetcher, _downloads) = Fetcher::new(gossip.clone(), blobs.clone(), Arc::default(), Arc::new(NoCloud));
    MeshView::new(log, gossip, OwnOffer::new(&LIMITS), ModelRegistry::new(fetcher, blobs))
}

/// Registers a chat model whose id repeats `byte`, and waits until the view shows it.
pub(crate) async fn register(view: &MeshView, byte: u8, name: &str) -> ModelId {
    let id = ModelId([byte; 32]);
    let model = Model { name: name.into(), ..Model::default() };
    view.update(Update::RegisterModel { id, model, details: ModelDetails::default() }).await.unwrap();
    view.watch_mesh().wait_for(|state| state.models.contains_key(&id)).await.map(drop).unwrap();
    id
}

#[tokio::test]
async fn a_command_just_before_local_mode_ends_goes_to_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let view = new_mesh(folder.path()).await;
    let id = register(&view, 1, "tiny").await;
    for unpin in [Update::Wish { model: id, wish: Wish::Unload }, Update::Pin { model: id, pinned: false }] {
        view.update(Update::Pin { model: id, pinned: true }).await.unwrap();
        view.review_local().await;
        assert!(view.is_local() && view.quorum_lost().is_none());
        // The command is polled first, so it begins in local mode.
        let (updated, rejoined) = tokio::join!(view.update_or_local(unpin), view.rejoin(|| ()));
        updated.unwrap();
        rejoined.unwrap();
        view.update(Update::Sync).await.unwrap();
        assert!(!view.agreed().record(id).pinned);
    }
}
