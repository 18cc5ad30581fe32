//! Keeps the weights that an import has [preloaded](Preload) within the memory that nothing else uses.

use std::collections::BTreeSet;

use coel_base::system::run_blocking;
use coel_common::inventory::range_needs;
use coel_placement::ids::to_model;
use coel_store::{BlobId, Precision, Preload};
use coel_weights::parts::PartKind;

use super::blobs::{WantedPart, trunk_parts};
use super::loans::Loans;
use super::machine::{Action, Role};
use super::reclaim::displaced_preload_bytes;
use super::{Hosted, ModelHosting, RETRY};
use crate::mesh::MeshView;

/// Adjusts the limit to the node's models, its encoders and memory pressure, and keeps the weights for as long as a
/// model is loading. Runs until the task is dropped.
pub(crate) async fn follow(preload: Preload, loans: Loans, view: MeshView) {
    let mut changes = loans.changes();
    let mut allowance = view.offer().allowance();
    let mut kept = None;
    loop {
        let accounts = loans.accounts();
        let allowed = *allowance.borrow();
        let preload = preload.clone();
        let withheld = allowed.memory_bytes.map_or(0, |bytes| accounts.budget_bytes.saturating_sub(bytes));
        let displaced = displaced_preload_bytes(loans.ledger());
        let lent = accounts.encoder_bytes() + accounts.awaited_bytes + displaced;
        let free = accounts.unused_bytes().saturating_sub(lent + withheld);
        let is_used = preload.bytes() > 0;
        let keep_alive = (is_used && is_loading(&view)).then(|| preload.enable());
        let released = std::mem::replace(&mut kept, keep_alive);
        run_blocking(move || {
            drop(released);
            preload.set_limit(if allowed.critical { 0 } else { free });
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

fn blob_ids<'a>(parts: impl IntoIterator<Item = WantedPart<'a>>) -> BTreeSet<BlobId> {
    parts.into_iter().flat_map(|part| part.blobs()).flatten().map(|(_, blob)| blob.id).collect()
}

impl ModelHosting {
    /// Claims the preloaded blobs that `action` loads. Call it before the action's memory is accounted for, which would
    /// otherwise displace them.
    pub(super) async fn claim_preloaded(&self, action: &Action, engine: impl Fn(u8) -> Hosted) {
        let preload = Preload::of(&self.blobs);
        if preload.bytes() == 0 {
            return;
        }
        let Ok(meta) = self.meta() else { return };
        preload.claim(match action {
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
            let needed = blob_ids(parts);
            run_blocking(move || preload.retain(&needed)).await;
        }
    }
}
