//! Imports in local mode, and their registration once the quorum is back.

use std::path::{Path, PathBuf};

use coel_base::system::run_blocking;
use coel_store::{MeshState, ModelId, Update};
use tracing::{info, warn};

use super::ChangeError;
use super::fork::{Fork, apply};
use crate::catalog::unregistered::{self, Unregistered};
use crate::mesh::consensus::updates::UpdateError;
use crate::mesh::{MeshView, now_ms};

/// The notice for a model that the mesh has registered as `name`, if it did not get the name or the tower that it was
/// imported with.
fn rename_notice(pending: &Unregistered, agreed: &MeshState, name: &str) -> Option<String> {
    let asked = &pending.model.name;
    if pending.is_attachment {
        None
    } else if pending.has_other_tower(agreed) {
        Some(format!(
            "the mesh has the weights of '{asked}' as '{name}', with another vision tower; repeat its pull or import"
        ))
    } else if agreed.find(asked) != Some(pending.id) {
        Some(format!(
            "the model imported here as '{asked}' is now called '{name}', since the mesh could not give it that name"
        ))
    } else {
        None
    }
}

impl MeshView {
    fn data_dir(&self) -> Result<PathBuf, ChangeError> {
        self.registry().data_dir().map(Path::to_owned).ok_or_else(|| ChangeError::no_quorum(self))
    }

    /// The models whose blobs must be kept although the log does not list them. Reads the data folder.
    pub(crate) fn unregistered_ids(&self) -> Vec<ModelId> {
        self.registry().data_dir().map(unregistered::ids).unwrap_or_default()
    }

    /// Adds to the view the models that an earlier run imported in local mode.
    pub(crate) fn with_unregistered(self, data: &Path) -> Self {
        self.change_fork(|fork| {
            for id in unregistered::ids(data) {
                match Unregistered::read(data, id) {
                    Ok(model) => fork.unregistered.push(model),
                    Err(error) => fork.notices.push(error.to_string()),
                }
            }
            fork.unregistered.sort_by_key(|model| model.imported_ms);
            self.show_unregistered(fork);
        });
        self
    }

    fn show_unregistered(&self, fork: &mut Fork) {
        fork.advance(&self.agreed(), self.node(), fork.prospects.clone(), fork.is_alone);
    }

    /// Saves a new model, a new alias, or an attachment in the data folder, until the quorum returns. Any other
    /// update is refused.
    pub(super) async fn register_locally(&self, update: Update) -> Result<(), ChangeError> {
        let pending = self.record_after(&update)?;
        let data = self.data_dir()?;
        let pending = run_blocking(move || pending.write(&data).map(|()| pending)).await?;
        self.change_fork(|fork| {
            fork.unregistered.retain(|other| other.id != pending.id);
            fork.unregistered.push(pending);
            fork.unregistered.sort_by_key(|model| model.imported_ms);
            // This succeeds only on a node that plans alone. Otherwise the state is rebuilt below.
            let _ = self.apply_to(fork, &update);
            self.show_unregistered(fork);
        });
        self.review(|_| false).await;
        Ok(())
    }

    /// The record that keeps `update` until the quorum returns.
    fn record_after(&self, update: &Update) -> Result<Unregistered, ChangeError> {
        let shown = self.mesh();
        let agreed = self.agreed();
        let mut next = (*shown).clone();
        apply(&mut next, self.node(), update).map_err(ChangeError::Refused)?;
        let stored = |id: ModelId| self.fork(|fork| fork.unregistered(id).cloned());
        Ok(match update {
            // Replacing a model, or taking its name, needs the quorum.
            Update::RegisterModel { details, .. }
                if details.provenance.as_ref().is_some_and(|it| it.replaces.or(it.takes_name_of).is_some()) =>
            {
                return Err(ChangeError::no_quorum(self));
            }
            // Save the registration even if this node's log already lists the model, because the rest of the mesh may
            // have removed the model meanwhile.
            Update::RegisterModel { id, .. } | Update::Attach { model: id, .. } => {
                let changes_files =
                    agreed.models.get(id).is_some_and(|known| known.details.files != next.record(*id).details.files);
                if changes_files {
                    return Err(ChangeError::no_quorum(self));
                }
                let (aliases, imported_ms) =
                    stored(*id).map_or(([].into(), now_ms()), |it| (it.aliases, it.imported_ms));
                let record = next.record(*id);
                let model = (*record.registration).clone();
                let details = (*record.details).clone();
                let is_attachment =
                    matches!(update, Update::Attach { .. }) && stored(*id).is_none_or(|it| it.is_attachment);
                Unregistered { id: *id, model, details, aliases, imported_ms, is_attachment }
            }
            Update::Alias { name, model: Some(id) } if shown.find(name).is_none_or(|named| named == *id) => {
                let mut pending = stored(*id).unwrap_or_else(|| Unregistered::for_aliases(&shown, *id, now_ms()));
                pending.aliases.insert(name.clone());
                pending
            }
            _ => return Err(ChangeError::no_quorum(self)),
        })
    }

    pub(super) async fn forget_pending(&self, id: ModelId) -> Result<(), ChangeError> {
        let data = self.data_dir()?;
        run_blocking(move || Unregistered::delete(&data, id)).await?;
        self.change_fork(|fork| fork.unregistered.retain(|model| model.id != id));
        Ok(())
    }

    /// Proposes the unregistered models to the log. A model that the mesh cannot register stays pending.
    pub(super) async fn register_pending(&self) -> Result<(), UpdateError> {
        for pending in self.fork(|fork| fork.unregistered.clone()) {
            let agreed = self.agreed();
            let id = pending.id;
            let name = pending.name_in(&agreed);
            if !pending.is_attachment && agreed.check_registration(id, &name).is_err() {
                continue;
            }
            for update in pending.updates(&agreed).into_iter().chain([Update::Sync]) {
                match self.commit(update).await {
                    Err(UpdateError::Refused(refusal)) => warn!(name, %refusal, "the log refused a local import"),
                    committed => committed?,
                }
            }
            let agreed = self.agreed();
            if !pending.is_attachment {
                if agreed.registration(id).is_none() {
                    return Err(self.no_quorum());
                }
                info!(%id, name, "registered a model that was imported without a quorum");
            }
            let renamed = rename_notice(&pending, &agreed, &name);
            let undeleted = self.forget_pending(id).await.err().map(|error| error.to_string());
            self.change_fork(|fork| {
                fork.unregistered.retain(|model| model.id != id);
                for notice in renamed.into_iter().chain(undeleted) {
                    warn!("{notice}");
                    fork.notices.push(notice);
                }
            });
        }
        Ok(())
    }

    /// The local-mode warnings for status, the dashboard and `coel doctor`.
    pub(crate) fn local_warnings(&self) -> Vec<String> {
        let agreed = self.agreed();
        let waiting = |model: &Unregistered| {
            let refusal = agreed.check_registration(model.id, &model.name_in(&agreed)).err();
            let fate = refusal.map_or("is registered when the quorum returns".to_owned(), |refusal| {
                format!("cannot be registered or served yet: {}", UpdateError::Refused(refusal))
            });
            format!("'{}' was imported on this node without a quorum, and {fate}", model.model.name)
        };
        self.fork(|fork| {
            let serves_locally = fork.lost_at.is_some() && !self.offer().get().store_only;
            let mode = serves_locally.then(|| {
                "local mode: until the quorum returns, this node loads only models that are whole on its disk and fit \
                 its memory. Commands that load, unload or pin a model affect only this node"
                    .to_owned()
            });
            mode.into_iter()
                .chain(fork.unregistered.iter().filter(|it| !agreed.models.contains_key(&it.id)).map(waiting))
                .chain(fork.notices.iter().cloned())
                .collect()
        })
    }
}
