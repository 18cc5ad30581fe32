//! Tells the user before a download that the model fits only by paging, or does not fit yet.
//!
//! A mesh's first model is often pulled before the machines join. The pull therefore stops only where [`check_fit`]
//! refuses it, or where its command would fail after the download.

use coel_base::shell::{shell_flag, shell_operand, shell_word};
use coel_placement::models::paging::PagingForecast;
use coel_weights::checkpoint::Checkpoint;

use crate::import::admission::{ImportContext, Unfit, check_fit, paging_lines};
use crate::import::{ImportError, Importer};

const AWAITS_NODES: &str = "The download goes on, but the model cannot be served until it fits. `coel invite` adds a \
                            machine. To choose a smaller model instead, stop the download with Ctrl-C";

/// Checks that the mesh could run the new model at `source`, and returns the lines to print first. Blocks.
pub(super) fn admit(
    importer: &Importer,
    context: &ImportContext,
    checkpoint: &Checkpoint,
    source: &str,
    is_in_place: bool,
) -> Result<Vec<String>, ImportError> {
    let sizes = context.check_usable(importer, checkpoint)?;
    let fit = check_fit(importer, &context.called, &sizes, is_in_place);
    let mesh = importer.view.model_inputs();
    let Some(forecast) = mesh.paging_forecast(&sizes, is_in_place) else {
        return match fit? {
            None => Ok(Vec::new()),
            // A node that has just started counts its peers as down until it hears from them.
            Some(shortage) if context.must_fit && shortage.down.is_empty() => {
                Err(Unfit::NeedsNodes { shortage, command: pull_command(source, context.asked.as_deref()) }.into())
            }
            Some(shortage) => Ok(vec![shortage.to_string(), AWAITS_NODES.to_owned()]),
        };
    };
    let is_paged_now =
        || context.predecessor().is_some_and(|old| mesh.paging_forecast(&old.meta.sizes, true).is_some());
    if fit.is_ok() || context.may_page || is_paged_now() {
        return Ok(notice(&context.called, forecast));
    }
    Err(refusal(&context.called, forecast, source, context.asked.as_deref()).into())
}

fn notice(model: &str, forecast: PagingForecast) -> Vec<String> {
    let mut lines = paging_lines(model, forecast);
    lines.push(format!("Ctrl-C stops the download. Once it is done, go on with `coel run {}`", shell_operand(model)));
    lines
}

fn refusal(model: &str, forecast: PagingForecast, source: &str, name: Option<&str>) -> Unfit {
    let command = format!("{} --page", pull_command(source, name));
    Unfit::OnlyPaged { model: model.into(), forecast, command }
}

fn pull_command(source: &str, name: Option<&str>) -> String {
    let name = name.map(|name| format!(" {}", shell_flag("--name", name))).unwrap_or_default();
    format!("coel pull {}{name}", shell_word(source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_messages_give_the_forecast_and_the_next_command() {
        let forecast = PagingForecast { tokens_s: 4.0, missing_bytes: 30 << 30 };
        let refused = refusal("my big", forecast, "hf://org/big:Q8_0", Some("my big")).to_string();
        for (message, command) in [
            (refused, "`coel pull hf://org/big:Q8_0 --name 'my big' --page`"),
            (notice("org/big", forecast).join("\n"), "`coel run org/big`"),
        ] {
            assert!(message.contains(&forecast.to_string()) && message.ends_with(command), "{message}");
        }
    }
}
