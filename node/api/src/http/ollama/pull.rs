//! `/api/pull`. It succeeds at once for a registered model. The service decides whether to download any other.

use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt, stream};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::request::{model_name, remarks};
use super::{read, with_remarks};
use crate::http::error::ApiError;
use crate::http::fields::{Fields, missing};
use crate::http::models::Catalog;
use crate::http::routes::App;
use crate::http::stream::{JSON_LINES, UNBUFFERED, shutting_down};
use crate::service::{ModelInfo, Pull, PullProgress, PullRefusal, ServiceError};

/// The shortest time between two lines of progress.
const PROGRESS_PERIOD: Duration = Duration::from_millis(100);
/// The first status that Ollama reports for a pull.
const STARTING: &str = "pulling manifest";

pub(super) async fn pull(app: &App, request: Request) -> Result<Response, ApiError> {
    let parse = |body: &[u8]| {
        let mut fields = Fields::parse(body)?;
        let name = model_name(&mut fields)?.ok_or_else(|| missing("model", "the name of the model to pull"))?;
        Ok((name, fields.boolean("stream")?.unwrap_or(true), remarks(fields)))
    };
    let ((name, is_streamed, remarks), _) = read(app, request, parse).await?;
    let download = match Catalog::of(app).find(Some(&name)) {
        Ok(_) => None,
        Err(unknown) => {
            let pull = app.service.pull(&name).map_err(|why| refusal(why, &unknown))?;
            Some(Download::start(app.clone(), name, pull))
        }
    };
    if !is_streamed {
        if let Some(mut download) = download {
            download.outcome().await?;
        }
        return Ok(Json(with_remarks(success(), remarks)).into_response());
    }
    let later_lines = match download {
        Some(download) => download.lines().boxed(),
        None => stream::iter([success()]).boxed(),
    };
    let lines = stream::iter([with_remarks(json!({ "status": STARTING }), remarks)]).chain(later_lines);
    let body = Body::from_stream(lines.map(|line| Ok::<_, Infallible>(format!("{line}\n"))));
    Ok(([UNBUFFERED, JSON_LINES], body).into_response())
}

fn success() -> Value {
    json!({ "status": "success" })
}

fn refusal(why: PullRefusal, unknown: &ServiceError) -> ApiError {
    let (status, remedy) = match why {
        PullRefusal::Disabled => (
            StatusCode::FORBIDDEN,
            "API clients may not start downloads: use `coel model pull`, or start the node with --api-pull",
        ),
        PullRefusal::NotOnHub => (
            StatusCode::NOT_FOUND,
            "Only Hugging Face models can be pulled here, not those of Ollama's library: ask for hf.co/ORG/NAME[:TAG], \
             or give a registered model this name with `coel model alias`",
        ),
    };
    ApiError::refused(status, format!("{unknown}. {remedy}"))
}

/// A running pull. It has its own task, so that a slow reader does not stall it, and ends when dropped.
struct Download {
    app: App,
    name: String,
    /// Holds one task. A `JoinSet` aborts it on drop.
    task: JoinSet<Result<ModelInfo, ServiceError>>,
    progress: watch::Receiver<PullProgress>,
    /// The progress in the last line that was sent.
    reported: PullProgress,
}

impl Download {
    fn start(app: App, name: String, Pull { outcome, progress }: Pull) -> Self {
        Self { app, name, task: JoinSet::from_iter([outcome]), progress, reported: PullProgress::default() }
    }

    /// Succeeds once requests can use the name that was pulled. Cancel-safe.
    async fn outcome(&mut self) -> Result<(), ApiError> {
        let pulled = match self.app.stopping.run_until_cancelled(self.task.join_next()).await.flatten() {
            Some(ended) => ended.map_err(|_| ApiError::internal("the pull hit a bug in coel; see the node's log"))?,
            None => Err(shutting_down()),
        };
        let model = pulled.map_err(|error| ApiError::from_service(&error, "model", || self.app.service.readiness()))?;
        if Catalog::of(&self.app).find(Some(&self.name)).is_err() {
            let message = format!("the model was pulled, but cannot be called '{}': use '{}'", self.name, model.name);
            return Err(ApiError::refused(StatusCode::CONFLICT, message));
        }
        Ok(())
    }

    /// Progress, then success or an error. Unchanged progress is repeated as a keep-alive.
    fn lines(self) -> impl Stream<Item = Value> {
        // Each step yields some lines, and keeps the download as its state until the pull has ended.
        let batches = stream::unfold(Some(self), async |download| {
            let mut download = download?;
            let silent_until = Instant::now() + download.app.keepalive;
            loop {
                let outcome = timeout(PROGRESS_PERIOD, download.outcome()).await;
                let progress = download.progress.borrow().clone();
                match outcome {
                    Ok(Ok(())) => {
                        let complete = PullProgress { done_bytes: progress.total_bytes, ..progress };
                        let mut lines = Vec::new();
                        if complete != download.reported {
                            lines.push(download.report(complete));
                        }
                        lines.push(success());
                        return Some((lines, None));
                    }
                    Ok(Err(error)) => return Some((vec![error.ollama()], None)),
                    // A timeout: the pull is still running. Stay silent unless it has advanced or a keep-alive is due.
                    Err(_) if progress == download.reported && Instant::now() < silent_until => {}
                    Err(_) => return Some((vec![download.report(progress)], Some(download))),
                }
            }
        });
        batches.flat_map(stream::iter)
    }

    /// The line for `progress`, which is recorded as reported.
    fn report(&mut self, progress: PullProgress) -> Value {
        let mut line = json!({ "status": if progress.step.is_empty() { STARTING } else { &progress.step } });
        if progress.total_bytes > 0 {
            // Clients draw one progress bar per digest. The model's id is unknown until the pull ends, so hash its name
            // instead.
            line["digest"] = format!("blake3:{}", blake3::hash(self.name.as_bytes())).into();
            line["total"] = progress.total_bytes.into();
            line["completed"] = progress.done_bytes.into();
        }
        self.reported = progress;
        line
    }
}
