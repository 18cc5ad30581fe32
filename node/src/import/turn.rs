//! Holds the node's import lock, and reports the running import's progress.

use std::sync::{Arc, Mutex, PoisonError};

use crate::catalog::imports::{BeginError, ImportGuard, Imports};
use crate::catalog::work::{NOTE, ReportKind};

type Listener = dyn FnMut(&str, u64, u64) + Send;

/// The import lock. No other import starts until every clone is dropped, including those on other threads.
#[derive(Clone)]
pub(super) struct Turn {
    guard: Arc<ImportGuard>,
    listener: Arc<Mutex<Listener>>,
}

impl Turn {
    /// See [`Imports::begin`].
    pub async fn begin(
        imports: &Imports,
        source: &str,
        mut listener: impl FnMut(&str, u64, u64) + Send + 'static,
    ) -> Result<Self, BeginError> {
        let guard = imports.begin(source, |same| listener(&same.what, same.done, same.total)).await?;
        Ok(Self { guard, listener: Arc::new(Mutex::new(listener)) })
    }

    /// Reports a step to the command and in the node's status.
    pub fn set(&self, what: &str, done: u64, total: u64) {
        if ReportKind::of(what).is_step() {
            self.guard.set(what, done, total);
        }
        self.listener.lock().unwrap_or_else(PoisonError::into_inner)(what, done, total);
    }

    /// [`Self::set`] as a closure.
    pub fn progress(&self) -> impl FnMut(&str, u64, u64) + Send + use<> {
        let turn = self.clone();
        move |what, done, total| turn.set(what, done, total)
    }

    /// Sends a message for the command to print.
    pub fn note(&self, text: &str) {
        self.set(&format!("{NOTE}{text}."), 0, 0);
    }
}
