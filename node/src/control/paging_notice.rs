//! Tells the user of a command that a model is paged from disk after the command's change.

use crate::catalog::progress::Report;
use crate::mesh::ModelView;

/// `None` if the model fits the memory of the members that are up and not leaving.
pub(super) fn paging_notice(view: &ModelView) -> Option<Report> {
    let forecast = view.model_inputs().paging_forecast_of(view.id())?;
    let state = view.mesh();
    let name = &state.registration(view.id())?.name;
    Some(Report::Note(format!("the experts of '{name}' do not fit in memory, and are paged from disk: {forecast}.")))
}
