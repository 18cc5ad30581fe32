//! The page at `/`: its files, which are part of the program, and the mesh as server-sent events.
//!
//! The invariants: the page asks nobody but the node it came from, and runs no script but its own, whatever peers call themselves
//! ([`POLICY`]); and a look at the mesh ends with the server at once. How the mesh is shown is left to the files in `page/`.

use std::convert::Infallible;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use futures::{StreamExt, stream};

use super::routes::App;
use super::stream::UNBUFFERED;
use crate::service::{Audience, Overview};

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";
const MESH: &str = "/v1/coel/mesh";

/// Each file with its text.
const FILES: [(&str, &str); 12] = [
    ("index.html", include_str!("page/index.html")),
    ("page.css", include_str!("page/page.css")),
    ("icon.svg", include_str!("page/icon.svg")),
    ("page.js", include_str!("page/page.js")),
    ("stream.js", include_str!("page/stream.js")),
    ("text.js", include_str!("page/text.js")),
    ("mesh.js", include_str!("page/mesh.js")),
    ("machines.js", include_str!("page/machines.js")),
    ("route.js", include_str!("page/route.js")),
    ("experts.js", include_str!("page/experts.js")),
    ("events.js", include_str!("page/events.js")),
    ("chat.js", include_str!("page/chat.js")),
];

pub(super) fn routes() -> Router<App> {
    let page = Router::new().route("/", get(async || file("index.html", FILES[0].1))).route(MESH, get(mesh));
    FILES.iter().fold(page, |page, (name, text)| page.route(&format!("/page/{name}"), get(async || file(name, text))))
}

/// Whether a path is for everybody. What may be seen there depends on the [`Audience`].
pub(super) fn is_open(path: &str) -> bool {
    let is_file = |name: &str| FILES.iter().any(|(file, _)| *file == name);
    path == "/" || path == MESH || path.strip_prefix("/page/").is_some_and(is_file)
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
        // Another version of the program has other files.
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}

/// The overview, and then what changes of it.
async fn mesh(State(app): State<App>, Extension(audience): Extension<Audience>) -> Response {
    let seen = (app.service.overview(), Arc::<Overview>::default());
    let news = stream::unfold(seen, move |(mut overviews, mut seen)| async move {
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
    let news = news.take_until(app.stopping.cancelled_owned());
    ([UNBUFFERED], Sse::new(news).keep_alive(KeepAlive::new().interval(app.keepalive))).into_response()
}
