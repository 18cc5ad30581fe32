//! The files that removing a model or an adapter saves or deletes in the data folder.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use coel_adapters::{check_name, peft};
use coel_base::shell::shell_operand;
use coel_os::access::create_private_folder;

use super::Failure;
use super::console::note;
use crate::control::adapters::rescue::{SAVED, saved_dir, saved_notice};
use crate::control::{Scope, adapters};
use crate::runtime::check_owner;

/// The default working folder for training the adapter `name`.
pub(super) fn work_dir(data: &Path, name: &str) -> PathBuf {
    data.join("training").join(name)
}

/// Exports every adapter version of a model that is about to be removed. Unlike the model, they cannot be pulled again.
pub(super) async fn save_all(scope: Scope<'_>) -> Result<(), Failure> {
    // A starting node's status lacks the adapters, whereas a listing waits for them. The listing fails for a model
    // whose files are lost. The node then saves them itself.
    let _ = adapters::list(scope, None).await;
    for adapter in scope.status().await?.adapters {
        check_name(&adapter.name)?;
        for version in &adapter.versions {
            let reference = format!("{}@{}", adapter.name, version.version);
            let dir = saved_dir(scope.data, &adapter.name, version.version, &version.id);
            save(scope, &reference, &dir).await.map_err(|why| {
                Failure::new(format!(
                    "the model was not removed, because its adapter {reference} cannot be saved: {why:#}. Fix that, \
                     or give the adapter up with `coel adapter rm {}`",
                    shell_operand(&adapter.model)
                ))
            })?;
            note(saved_notice(&reference, &dir));
        }
    }
    Ok(())
}

async fn save(scope: Scope<'_>, reference: &str, dir: &Path) -> anyhow::Result<()> {
    check_owner(scope.data)?;
    let adapter = adapters::download(scope, reference).await?;
    let parent = scope.data.join(SAVED);
    create_private_folder(&parent).with_context(|| parent.display().to_string())?;
    Ok(peft::export(&adapter, &adapters::model_spec(scope).await?, dir, true)?)
}

/// Deletes this machine's copy of the examples of an adapter whose last version was removed.
pub(super) async fn delete_examples(scope: Scope<'_>, reference: &str) -> Result<(), Failure> {
    let (_, name_and_version) = scope.of_adapter(reference);
    let name = name_and_version.split('@').next().unwrap_or_default();
    let dir = work_dir(scope.data, name);
    if check_name(name).is_err() || !dir.exists() {
        return Ok(());
    }
    let others = adapters::list(scope.data.into(), None).await;
    let is_unused = others.is_ok_and(|others| others.iter().all(|other| other.name != name));
    if !is_unused {
        note(format_args!("The examples in {} stay, since another model's adapter may use them.", dir.display()));
        return Ok(());
    }
    let examples = dir.join("examples");
    match fs::remove_dir_all(&examples) {
        Ok(()) => note(format_args!("Deleted the examples in {}. Its other files stay.", dir.display())),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(Failure::new(format!("{name} is removed, but not {}: {error}", examples.display()))),
    }
    Ok(())
}
