//! Serves the dashboard at `/`: its embedded files, and the mesh's state as server-sent events.
//!
//! Invariants: the page contacts only the node that served it and runs only its own scripts, even if a peer's name
//! contains markup ([`POLICY`]); and an event stream ends as soon as the server stops. The rendering is in `page/`.

mod markdown;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawQuery, Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use futures::{StreamExt, stream};
use serde_json::json;

use super::body;
use super::error::ApiError;
use super::fields::Fields;
use super::keys::{Caller, Gate};
use super::routes::App;
use super::stream::UNBUFFERED;
use crate::service::{Audience, Overview};

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
pub(super) const MESH: &str = "/v1/coel/mesh";
/// The longest reply that is shown as Markdown.
const MARKDOWN_BYTES_MAX: usize = 256 << 10;

/// The name and content of each file.
const FILES: [(&str, &str); 29] = [
    ("index.html", include_str!("page/index.html")),
    ("page.css", include_str!("page/page.css")),
    ("icon.svg", include_str!("page/icon.svg")),
    ("page.js", include_str!("page/page.js")),
    ("stream.js", include_str!("page/stream.js")),
    ("text.js", include_str!("page/text.js")),
    ("mesh.js", include_str!("page/mesh.js")),
    ("machines.js", include_str!("page/machines.js")),
    ("requests.js", include_str!("page/requests.js")),
    ("requests.css", include_str!("page/requests.css")),
    ("route.js", include_str!("page/route.js")),
    ("experts.js", include_str!("page/experts.js")),
    ("events.js", include_str!("page/events.js")),
    ("models.js", include_str!("page/models.js")),
    ("markdown.js", include_str!("page/markdown.js")),
    ("api.js", include_str!("page/api.js")),
    ("images.js", include_str!("page/images.js")),
    ("chat.js", include_str!("page/chat.js")),
    ("views.js", include_str!("page/views.js")),
    ("copy.js", include_str!("page/copy.js")),
    ("storage.js", include_str!("page/storage.js")),
    ("reply.js", include_str!("page/reply.js")),
    ("exchange.js", include_str!("page/exchange.js")),
    ("pull.js", include_str!("page/pull.js")),
    ("network.js", include_str!("page/network.js")),
    ("session.js", include_str!("page/session.js")),
    ("key.js", include_str!("page/key.js")),
    ("draft.js", include_str!("page/draft.js")),
    ("conversations.js", include_str!("page/conversations.js")),
];

pub(super) fn routes() -> Router<App> {
    let page = Router::new().route("/", get(async || file("index.html", FILES[0].1))).route(MESH, get(mesh));
    let page = page.route("/v1/coel/markdown", post(parse_markdown));
    // The page's links are relative, so it is served only at the root.
    let linked = FILES.iter().skip(1);
    linked.fold(page, |page, (name, text)| page.route(&format!("/page/{name}"), get(async || file(name, text))))
}

/// Whether a path is that of a file, which is the same for everyone.
pub(super) fn is_file(path: &str) -> bool {
    let is_listed = |name: &str| FILES.iter().any(|(file, _)| *file == name);
    path == "/" || path.strip_prefix("/page/").is_some_and(is_listed)
}

fn file(name: &str, text: &'static str) -> Response {
    let kind = match name.rsplit_once('.') {
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "js")) => "text/javascript; charset=utf-8",
        Some((_, "svg")) => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    };
    let headers = [
        (CONTENT_TYPE, kind),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        // The files change with each release.
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}

async fn parse_markdown(State(app): State<App>, request: Request) -> Result<Response, ApiError> {
    let (nodes, _turn) = body::read(request, &app.turns, |body| {
        let text = Fields::parse(body)?.string("text")?.ok_or_else(|| ApiError::field("text", "`text` is required"))?;
        if text.len() > MARKDOWN_BYTES_MAX {
            return Err(ApiError::field("text", format!("`text` is longer than {MARKDOWN_BYTES_MAX} bytes")));
        }
        Ok(json!({ "nodes": markdown::parse(&text) }).to_string())
    })
    .await?;
    Ok(([(CONTENT_TYPE, "application/json")], nodes).into_response())
}

/// Streams the overview of the default model or of `?model=ID`, and then its changes.
async fn mesh(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Extension(audience): Extension<Audience>,
    RawQuery(query): RawQuery,
) -> Response {
    let model = query.iter().flat_map(|query| query.split('&')).find_map(|pair| pair.strip_prefix("model="));
    // Without the key, the response must not reveal which models exist.
    let overviews = match model {
        Some(model) if audience == Audience::KeyHolders => app.service.overview_of(model),
        _ => app.service.overview(),
    };
    // The state is the subscription, and the overview that the client has seen.
    let state = (overviews, Arc::<Overview>::default());
    let news = stream::unfold(state, move |(mut overviews, mut seen)| async move {
        loop {
            let now = overviews.borrow_and_update().clone();
            let news = now.news(&seen, audience);
            seen = now;
            if let Some(news) = news {
                return Some((Ok::<_, Infallible>(Event::default().data(news)), (overviews, seen)));
            }
            overviews.changed().await.ok()?;
        }
    });
    // A removed key gets no further news, and its stream also ends while there is none.
    let removal = until_removed(app.gate.clone(), caller, app.keepalive);
    let gate = app.gate;
    let news = news.take_while(move |_| std::future::ready(gate.still_admits(caller)));
    let news = news.take_until(removal).take_until(app.stopping.cancelled_owned());
    ([UNBUFFERED], Sse::new(news).keep_alive(KeepAlive::new().interval(app.keepalive))).into_response()
}

/// Returns within `period` of the removal of the caller's key.
async fn until_removed(gate: Gate, caller: Caller, period: Duration) {
    while gate.still_admits(caller) {
        tokio::time::sleep(period).await;
    }
}
