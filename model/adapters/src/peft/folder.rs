//! Finds the files of an adapter, and replaces them safely.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use coel_os::durable;
use coel_weights::{
    atomic_file::write_file,
    hub_cache,
    input::{
        bytes::{check_regular, read_regular},
        fault, target,
    },
};

use super::{foreign, templates};
use crate::AdapterError;

pub const CONFIG_FILE: &str = "adapter_config.json";
pub const WEIGHTS_FILE: &str = "adapter_model.safetensors";
const PICKLE_FILE: &str = "adapter_model.bin";

/// For `map_err`: names the path and explains the cause.
pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> AdapterError + '_ {
    |error| AdapterError::Io(fault::at(path)(error))
}

pub(super) fn unusable(path: &Path, why: impl Into<String>) -> AdapterError {
    AdapterError::Path { path: path.to_owned(), why: why.into() }
}

/// The folder that [`import`](super::import) reads for `path`.
///
/// `path` may be the folder, a file in it, or its repository in the Hugging Face cache. It may also be the parent
/// folder, which selects the only subfolder that has an adapter, or the highest `checkpoint-N`.
pub fn locate(path: &Path) -> Result<PathBuf, AdapterError> {
    let has_adapter = |dir: &Path| dir.join(CONFIG_FILE).exists();
    let is_dir = fs::metadata(path).map_err(at(path))?.is_dir();
    let dir = if is_dir {
        hub_cache::checkpoint(path)
    } else {
        path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")).to_owned()
    };
    if has_adapter(&dir) {
        return Ok(dir);
    }
    if !is_dir {
        foreign::check(path)?;
        let why = format!("there is no {CONFIG_FILE} beside this file; name the folder of a PEFT adapter, unpacked");
        return Err(unusable(path, why));
    }
    let entries = fs::read_dir(&dir).map_err(at(&dir))?.flatten();
    let mut names: Vec<_> = entries.filter(|entry| has_adapter(&entry.path())).map(|entry| entry.file_name()).collect();
    names.sort();
    let checkpoint_step = |name: &std::ffi::OsStr| name.to_str()?.strip_prefix("checkpoint-")?.parse::<u64>().ok();
    match &names[..] {
        [] if dir.join("config.json").exists() => {
            Err(unusable(path, format!("this is a model, not an adapter: it has no {CONFIG_FILE}")))
        }
        [] => {
            foreign::check(&dir)?;
            Err(unusable(path, format!("it has no {CONFIG_FILE}; name the folder of a PEFT adapter")))
        }
        [only] => Ok(dir.join(only)),
        _ if names.iter().all(|name| checkpoint_step(name).is_some()) => {
            Ok(dir.join(names.iter().max_by_key(|name| checkpoint_step(name)).expect("there are several")))
        }
        _ => {
            let names: Vec<_> = names.iter().take(8).map(|name| name.to_string_lossy()).collect();
            Err(unusable(path, format!("it holds several adapters ({}); name one of them", names.join(", "))))
        }
    }
}

/// The weights to read from `dir`: `path` itself if it names a safetensors file.
pub(super) fn weights(path: &Path, dir: &Path) -> Result<PathBuf, AdapterError> {
    let names_weights_file = path.is_file() && path.extension().is_some_and(|extension| extension == "safetensors");
    let file = if names_weights_file { path.to_owned() } else { dir.join(WEIGHTS_FILE) };
    if !file.exists() && dir.join(PICKLE_FILE).exists() {
        let why = "coel does not read pickle files; load the adapter in PEFT and save it again with \
                   save_pretrained(DIR, safe_serialization=True)";
        return Err(unusable(&dir.join(PICKLE_FILE), why));
    }
    check_regular(&file).map_err(at(&file))?;
    foreign::check(if names_weights_file { path } else { dir })?;
    Ok(file)
}

/// Checks that [`export`](super::export()) could write to `dir`, and changes nothing.
///
/// The folder may hold other files. An adapter in it is an error unless `overwrite` is set.
pub fn check_destination(dir: &Path, overwrite: bool) -> Result<(), AdapterError> {
    target::check_folder(dir).map_err(AdapterError::Io)?;
    let has = |name: &str| dir.join(name).symlink_metadata().is_ok();
    let has_adapter = has(CONFIG_FILE) || has(WEIGHTS_FILE) || has(PICKLE_FILE);
    if has_adapter && !overwrite {
        return Err(AdapterError::Exists(dir.to_owned()));
    }
    // transformers applies an adapter that it finds in a model's folder, so writing one there would change the model.
    if !has_adapter && has("config.json") {
        return Err(unusable(dir, "it holds a model; choose another folder for the adapter"));
    }
    Ok(())
}

/// Puts an adapter into `dir`. Each file is complete and on disk before it appears under its name, and the folder never
/// pairs the weights of one adapter with the configuration or the chat templates of another.
pub(super) fn write(
    dir: &Path,
    overwrite: bool,
    config: &[u8],
    chat: &templates::Files,
    weights: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<(), AdapterError> {
    check_destination(dir, overwrite)?;
    target::create_folder(dir).map_err(AdapterError::Io)?;
    let folder = coel_os::file::folder_lock(dir).map_err(at(dir))?;
    // Concurrent exports take turns. Some network file systems can neither lock nor sync a folder.
    let _ = folder.lock();
    check_destination(dir, overwrite)?;

    let mut stale = templates::others(dir, chat);
    if !dir.join(CONFIG_FILE).exists() {
        // Without an adapter in the folder, these templates are the user's. Only name clashes count as stale.
        stale.retain(|file| chat.contains_key(file));
    }
    if !overwrite && let Some(file) = stale.first() {
        return Err(unusable(
            &dir.join(file),
            "the adapter has another chat template; move this file, or choose another folder",
        ));
    }

    let [new_weights, new_config] = [WEIGHTS_FILE, CONFIG_FILE].map(|name| format!(".{name}.new"));
    let replace = || {
        write_file(dir, &new_weights, weights)?;
        write_file(dir, &new_config, |file| file.write_all(config))?;
        // Remove the old configuration first, so that no reader pairs it with new files. It can stay if only the
        // weights change.
        let touches_templates = !stale.is_empty() || !chat.is_empty();
        if read_regular(&dir.join(CONFIG_FILE), super::config::BYTES_MAX as u64)
            .is_ok_and(|old| old != config || touches_templates)
        {
            fs::remove_file(dir.join(CONFIG_FILE))?;
        }
        stale.iter().try_for_each(|file| fs::remove_file(dir.join(file)))?;
        templates::write(dir, chat)?;
        durable::rename(dir.join(&new_weights), dir.join(WEIGHTS_FILE))?;
        durable::rename(dir.join(&new_config), dir.join(CONFIG_FILE))
    };
    let replaced = replace().map_err(at(dir));
    for name in [&new_weights, &new_config] {
        let _ = fs::remove_file(dir.join(name));
    }
    let _ = durable::sync_folder(dir);
    replaced
}
