//! Keeps [preloaded](Preload) weights within the memory that nothing else uses.

use std::collections::BTreeSet;
use std::sync::Mutex;

use coel_base::system::run_blocking;
use coel_common::inventory::range_needs;
use coel_os::sync::lock;
use coel_placement::Allowance;
use coel_placement::ids::to_model;
use coel_store::{BlobId, Precision, Preload, PreloadClaim};
use coel_weights::parts::PartKind;

use super::blobs::{WantedPart, trunk_parts};
use super::loans::Loans;
use super::machine::{Action, Role};
use super::reclaim::displaced_preload_bytes;
use super::{Hosted, ModelHosting, RETRY};
use crate::mesh::MeshView;

/// Held during a [`fit`]. A concurrent one could set an outdated limit, or count blobs that are still being unmapped
/// and free the excess twice.
static FITTING: Mutex<()> = Mutex::new(());

/// Limits `preload` to the memory that the node's models, its encoders and memory pressure leave. It blocks while the
/// excess is freed.
pub(super) fn fit(preload: &Preload, loans: &Loans, allowed: Allowance) {
    let _turn = lock(&FITTING);
    let accounts = loans.accounts();
    let withheld = allowed.memory_bytes.map_or(0, |bytes| accounts.budget_bytes.saturating_sub(bytes));
    let lent = accounts.encoder_bytes() + accounts.awaited_bytes + displaced_preload_bytes(loans.ledger());
    let free = accounts.unused_bytes().saturating_sub(lent + withheld);
    preload.set_limit(if allowed.critical { 0 } else { free });
}

/// Keeps the limit [current](fit), and keeps the weights for as long as a model is loading. Runs until the task is
/// dropped.
pub(crate) async fn follow(preload: Preload, loans: Loans, view: MeshView) {
    let mut changes = loans.changes();
    let mut allowance = view.offer().allowance();
    let mut kept = None;
    loop {
        let allowed = *allowance.borrow();
        let preload = preload.clone();
        let lender = loans.clone();
        let displaced = displaced_preload_bytes(loans.ledger());
        let is_used = preload.bytes() > 0;
        let keep_alive = (is_used && is_loading(&view)).then(|| preload.enable());
        let released = std::mem::replace(&mut kept, keep_alive);
        run_blocking(move || {
            drop(released);
            fit(&preload, &lender, allowed);
        })
        .await;
        let charged = async {
            let mut charges = loans.ledger().changes();
            while displaced_preload_bytes(loans.ledger()) == displaced {
                // This cannot fail, because `loans` holds the sender.
                let _ = charges.changed().await;
            }
        };
        tokio::select! {
            _ = changes.changed() => {}
            () = charged => {}
            Ok(()) = allowance.changed() => {}
            () = tokio::time::sleep(RETRY), if is_used => {}
        }
    }
}

fn is_loading(view: &MeshView) -> bool {
    let state = view.mesh();
    state.chat_models().filter(|model| state.resident(*model).is_some()).any(|model| {
        let own = view.members_of(model).remove(&view.node());
        own.is_none_or(|own| !own.is_ready || own.bytes_held < own.bytes_assigned)
    })
}

pub(super) fn blob_ids<'a>(parts: impl IntoIterator<Item = WantedPart<'a>>) -> BTreeSet<BlobId> {
    parts.into_iter().flat_map(|part| part.blobs()).flatten().map(|(_, blob)| blob.id).collect()
}

impl ModelHosting {
    /// Claims the preloaded blobs that `action` loads. Call it before the action's memory is accounted for, which would
    /// otherwise displace them.
    pub(super) async fn claim_preloaded(&self, action: &Action, engine: impl Fn(u8) -> Hosted) -> Option<PreloadClaim> {
        let preload = Preload::of(&self.blobs);
        if preload.bytes() == 0 {
            return None;
        }
        let meta = self.meta().ok()?;
        let claim = preload.claim(match action {
            Action::LoadTrunk(index, trunk) => blob_ids(trunk_parts(&meta, &engine(*index).role, *trunk)),
            Action::Load(_, loads, _) => {
                let resident = loads.iter().filter(|load| !load.is_paged);
                blob_ids(resident.flat_map(|load| WantedPart::expert(&meta, load.expert, load.precision)))
            }
            _ => BTreeSet::new(),
        });
        // The leader may have cut elsewhere than the import expected. Drop the other nodes' layers, so that the limit
        // does not drop this node's instead.
        if matches!(action, Action::Start(start) if matches!(start.role, Role::Stage(_))) {
            let state = self.view.mesh();
            let spec = meta.sizes.spec();
            let mut parts = Vec::new();
            for (_, stage) in state.deployment(meta.id).stages_of(self.view.node()) {
                let role = Role::of(stage, spec);
                let experts = meta.manifest.experts.keys().copied();
                let own = experts.filter(|it| range_needs(spec, &role.layers(spec), &PartKind::Expert(to_model(*it))));
                // A ladder's registered file can be any of its precisions.
                for precision in Precision::ALL {
                    parts.extend(trunk_parts(&meta, &role, precision));
                    parts.extend(own.clone().flat_map(|expert| WantedPart::expert(&meta, expert, precision)));
                }
            }
            let preload = preload.clone();
            // The node may also host experts of other layers.
            parts.extend(self.assigned_parts(&meta));
            let needed = blob_ids(parts);
            let others: BTreeSet<_> =
                meta.manifest.blobs().map(|blob| blob.id).filter(|id| !needed.contains(id)).collect();
            run_blocking(move || preload.discard(&others)).await;
        }
        Some(claim)
    }
}
