//! The single-model dashboard task, kept for compatibility with the released API.

use super::stats::OwnStats;
use super::{Dashboard, Page, is_watched, show};
use crate::mesh::view::polling::Pace;
use crate::monitor::status::{Selected, StatusView};

/// Updates the dashboard periodically until the node stops.
pub async fn follow(dashboard: Dashboard, status: StatusView, own: OwnStats) {
    let mut page = Page::default();
    let channel = &dashboard.0.overview;
    let mut pace = Pace::new(&status.view);
    loop {
        let served = status.served();
        let model = served.as_ref().map(Selected::from);
        show(channel, page.update(&status.source(), model, &own.source(), is_watched(channel)).await);
        dashboard.pause(&mut pace).await;
    }
}
