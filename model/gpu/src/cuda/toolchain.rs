//! Chooses the NVRTC and the headers that compile kernels for a device.

use std::{fmt, path::PathBuf};

use super::{
    bind, cache,
    library::LibraryError,
    nvrtc::{Nvrtc, NvrtcError},
    rules::{Target, Version, header_advice, names_missing_file},
    search::{NAMES, Places},
};

/// The kernel that an NVRTC must compile before it is chosen.
const TRIAL: &str = include_str!("trial.cu");

/// The reason that no kernel can be compiled for a device. Its message says what to do.
#[derive(Debug, thiserror::Error)]
pub(super) enum ToolchainError {
    #[error("NVRTC ({}) is not installed; {advice}", NAMES.nvrtc)]
    NotInstalled { advice: String },
    #[error("{}; {advice}", joined(.refusals))]
    AllRefused { refusals: Vec<Refusal>, advice: String },
    #[error("{nvrtc} cannot be selected: {cause}")]
    NotSelected { nvrtc: String, cause: LibraryError },
    #[error("{cause}, and it is already in use for another GPU; {advice}")]
    InUse { cause: Unsuited, advice: String },
}

/// The reason that an installed NVRTC is not chosen. `nvrtc` is its [`name`].
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{} cannot be loaded ({cause})", .path.display())]
    Unloadable { path: PathBuf, cause: NvrtcError },
    #[error(transparent)]
    Unsuited(Unsuited),
    #[error("{nvrtc} fails with the headers in {}: {cause}", .root.display())]
    TrialFailed { nvrtc: String, root: PathBuf, cause: NvrtcError },
    #[error("found no cuda_runtime.h for {nvrtc}")]
    NoHeaders { nvrtc: String },
    #[error("found no cuda_runtime.h for {nvrtc} (CUDA_PATH is {})", .cuda_path.display())]
    NoHeadersInCudaPath { nvrtc: String, cuda_path: PathBuf },
}

impl Refusal {
    /// Whether installing headers would help. Otherwise NVRTC itself is at fault.
    fn is_header_missing(&self) -> bool {
        match self {
            Self::NoHeaders { .. } | Self::NoHeadersInCudaPath { .. } => true,
            Self::TrialFailed { cause: NvrtcError::Logged(line), .. } => names_missing_file(line),
            _ => false,
        }
    }
}

fn joined(refusals: &[Refusal]) -> String {
    refusals.iter().map(Refusal::to_string).collect::<Vec<_>>().join("; ")
}

/// An NVRTC that does not support a device or its driver.
#[derive(Debug, thiserror::Error)]
#[error("{nvrtc} {objection}")]
pub(super) struct Unsuited {
    nvrtc: String,
    objection: String,
}

pub(super) struct Toolchain {
    nvrtc: Nvrtc,
    /// The parent of the `include` folder.
    headers: PathBuf,
}

impl Toolchain {
    /// The first installed NVRTC that suits `target` and compiles a kernel. A process can load only one NVRTC, so a
    /// candidate that also suits `all_cards` is preferred. The error says why each candidate was rejected, and what to
    /// install.
    pub(super) fn choose(places: &Places, target: Target, all_cards: &[Target]) -> Result<Self, ToolchainError> {
        // The fallback: the first toolchain that works for `target`, but not for all cards.
        let mut for_target_only = None;
        let mut tried = Vec::new();
        let mut refusals = Vec::new();
        // The version of the first NVRTC that was refused for missing headers.
        let mut version_without_headers: Option<Version> = None;
        for name in places.libraries(&NAMES) {
            let nvrtc = match Nvrtc::open(&name) {
                Ok(nvrtc) if !tried.contains(&nvrtc.path) => nvrtc,
                Err(cause) if name.is_absolute() => {
                    refusals.push(Refusal::Unloadable { path: name, cause });
                    continue;
                }
                // Already tried under another name, or a soname that is not installed.
                _ => continue,
            };
            tried.push(nvrtc.path.clone());
            if let Err(unsuited) = suits(&nvrtc, target) {
                refusals.push(Refusal::Unsuited(unsuited));
                continue;
            }
            match headers(places, &nvrtc, target) {
                Ok(headers) if all_cards.iter().any(|card| suits(&nvrtc, *card).is_err()) => {
                    for_target_only.get_or_insert(Self { nvrtc, headers });
                }
                Ok(headers) => {
                    refusals.iter().for_each(|why| tracing::debug!("trying another NVRTC: {why}"));
                    return Ok(Self { nvrtc, headers });
                }
                Err(refusal) => {
                    if version_without_headers.is_none() && refusal.is_header_missing() {
                        version_without_headers = Some(nvrtc.version);
                    }
                    refusals.push(refusal);
                }
            }
        }
        if let Some(toolchain) = for_target_only {
            return Ok(toolchain);
        }
        let advice = version_without_headers.map_or_else(|| target.advice(), header_advice);
        if refusals.is_empty() {
            return Err(ToolchainError::NotInstalled { advice });
        }
        Err(ToolchainError::AllRefused { refusals, advice })
    }

    /// Makes CubeCL compile with this toolchain, for a driver of the given version.
    pub(super) fn activate(self, driver: Version) -> Result<Self, ToolchainError> {
        if let Err(cause) = bind::library(&self.nvrtc) {
            let ptx_will_do = self.nvrtc.version <= driver && bind::is_loaded_directly(&self.nvrtc);
            if !ptx_will_do {
                return Err(ToolchainError::NotSelected { nvrtc: name(&self.nvrtc), cause });
            }
        }
        bind::headers(&cache::complete_headers(&self.headers));
        Ok(self)
    }

    pub(super) fn compile(&self, target: Target, source: &str) -> Result<Vec<u8>, NvrtcError> {
        self.nvrtc.compile(target, &cache::complete_headers(&self.headers), source)
    }

    /// Checks that this toolchain, which is already in use, can also compile for `target`.
    pub(super) fn suits(&self, target: Target) -> Result<(), ToolchainError> {
        suits(&self.nvrtc, target).map_err(|cause| ToolchainError::InUse { cause, advice: target.advice() })
    }
}

impl fmt::Display for Toolchain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}), headers in {}", self.nvrtc.version, self.nvrtc.path.display(), self.headers.display())
    }
}

fn name(nvrtc: &Nvrtc) -> String {
    format!("NVRTC {} ({})", nvrtc.version, nvrtc.path.display())
}

fn suits(nvrtc: &Nvrtc, target: Target) -> Result<(), Unsuited> {
    match target.objection(nvrtc.version, &nvrtc.architectures()) {
        Some(objection) => Err(Unsuited { nvrtc: name(nvrtc), objection }),
        None => Ok(()),
    }
}

/// The first header folder with which `nvrtc` compiles the test kernel. If none works, the error is the first folder's.
fn headers(places: &Places, nvrtc: &Nvrtc, target: Target) -> Result<PathBuf, Refusal> {
    let mut failure: Option<(PathBuf, NvrtcError)> = None;
    for root in places.headers(&nvrtc.path, nvrtc.version) {
        match nvrtc.compile(target, &root, TRIAL) {
            Ok(_) => return Ok(root),
            Err(cause) if failure.is_none() => failure = Some((root, cause)),
            Err(_) => {}
        }
    }
    let nvrtc = name(nvrtc);
    Err(match (failure, places.cuda_path.clone()) {
        (Some((root, cause)), _) => Refusal::TrialFailed { nvrtc, root, cause },
        (None, Some(cuda_path)) => Refusal::NoHeadersInCudaPath { nvrtc, cuda_path },
        (None, None) => Refusal::NoHeaders { nvrtc },
    })
}
