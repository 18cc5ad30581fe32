//! Commands that send a request to the node running on a data folder.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coel_api::service::ModelInfo;
use coel_base::text::single_line;
use coel_cloud::{Environment, Location};
use humantime::format_duration;

use super::console::note;
use super::node_use::as_guest;
use super::paths::{self, PullSource};
use super::up::{self, Lifetime};
use super::{ClientArgs, Failure, Pull, ScopedArgs, listing, on_demand, print, stop, until_interrupted};
use crate::config::DataArgs;
use crate::control::request::{self, Import};
use crate::control::{ControlRequest, InviteInfo, NodeFile, Scope};
use crate::import::Until;

mod qr;

/// Refresh interval of `coel status --watch`.
const WATCH_PERIOD: Duration = Duration::from_secs(1);

/// `coel invite`.
pub async fn invite(client: ClientArgs, uses: u32, ttl: Duration, as_qr: bool) -> Result<(), Failure> {
    let request = ControlRequest::Invite { uses, ttl_s: ttl.as_secs() };
    let line: String = Scope::from(&*client.data.dir).ask(request).await?;
    if client.output.json {
        return print::json(&serde_json::json!({ "invite": line, "uses": uses, "ttl_s": ttl.as_secs() }));
    }
    if as_qr {
        writeln!(std::io::stdout(), "{}", qr::render(&line, std::io::stdout().is_terminal())?)?;
    }
    writeln!(std::io::stdout(), "{line}")?;
    if std::io::stdout().is_terminal() {
        let valid = format_duration(ttl);
        note(format_args!(
            "On another machine, run `coel join` with this invite. It admits {uses} node(s) within {valid}."
        ));
    }
    Ok(())
}

/// `coel invite ls`.
pub async fn invites(client: ClientArgs) -> Result<(), Failure> {
    let invites: Vec<InviteInfo> = Scope::from(&*client.data.dir).ask(ControlRequest::Invites).await?;
    if client.output.json {
        return print::json(&invites);
    }
    let rows = invites.into_iter().map(|invite| {
        let valid = if invite.revoked {
            "revoked".into()
        } else {
            format_duration(Duration::from_secs(invite.valid_s)).to_string()
        };
        vec![invite.id, invite.uses_left.to_string(), valid]
    });
    writeln!(std::io::stdout(), "{}", listing::text(print::table(&["invite", "uses left", "valid for"], 3, rows)))?;
    Ok(())
}

/// `coel invite revoke`.
pub async fn revoke(invite: String, data: DataArgs) -> Result<(), Failure> {
    Scope::from(&*data.dir).ask::<()>(ControlRequest::Revoke { invite }).await?;
    note("Revoked the invite.");
    Ok(())
}

/// `coel leave`.
pub async fn leave(data: DataArgs) -> Result<(), Failure> {
    let mut progress = print::Progress::new();
    let show_progress = move |report| progress.show(report);
    let node = NodeFile::read(&data.dir);
    Scope::from(&*data.dir).follow::<()>(ControlRequest::Leave, show_progress).await?;
    stop::wait_for_end(&data.dir, node).await?;
    note(
        "Left the mesh. The node has stopped, and keeps its weights: `coel rm MODEL` frees them. `coel join INVITE` joins another mesh, and `coel run MODEL` creates one.",
    );
    Ok(())
}

/// `coel status`. With `watch`, refreshes until Ctrl-C or until the node stops.
pub async fn status(client: ScopedArgs, watch: bool, verbose: bool) -> Result<(), Failure> {
    let mut period = tokio::time::interval(WATCH_PERIOD);
    loop {
        period.tick().await;
        let mut status = client.scope().status().await?;
        if client.output.json {
            status.context_tokens.clear();
            // A `Value` has only 64-bit floats, so 32-bit ones print with the digits that the node sent.
            print::json(&serde_json::to_value(&status)?)?;
        } else if watch {
            print::redraw(&print::status(status, verbose)?)?;
        } else {
            write!(std::io::stdout(), "{}", print::status(status, verbose)?)?;
        }
        if !watch {
            return Ok(());
        }
    }
}

/// `coel model import`.
pub async fn import(
    model: &Path,
    rungs: &[PathBuf],
    client: ClientArgs,
    name: Option<String>,
    wait: bool,
) -> Result<(), Failure> {
    let resolve = |model: &Path| match paths::in_ollama(model)? {
        Some(found) => paths::for_node(&found.manifest),
        None => paths::checkpoint_for_node(model),
    };
    // A model from Ollama's store keeps its name there by default.
    let name = name.or(paths::in_ollama(model)?.map(|_| model.display().to_string()));
    let dir = resolve(model)?;
    let rungs = rungs.iter().map(|rung| resolve(rung)).collect::<Result<Vec<_>, _>>()?;
    let request = ControlRequest::import(Import { dir, name, rungs, until: until(wait) });
    print_model(&add_model(request, &client.data.dir).await?, &client)
}

/// `coel model pull`.
pub fn pull(arguments: Pull) -> Result<(), Failure> {
    let data = arguments.client.data.dir.clone();
    on_demand::with_any_node(&data, || up::origin_in(&data, Lifetime::Command), pull_on_node(arguments))
}

async fn pull_on_node(Pull { location, client, name, wait, page, .. }: Pull) -> Result<(), Failure> {
    let location = match location {
        PullSource::Location(location) => location,
        PullSource::Ollama(model) => return import(&model, &[], client, name, wait).await,
    };
    let pull = request::Pull { until: until(wait), may_page: page, ..pull_of(location, name)? };
    print_model(&add_model(ControlRequest::Pull(pull), &client.data.dir).await?, &client)
}

/// A pull with this process's cloud variables, which returns once the model can be served.
fn pull_of(location: Location, name: Option<String>) -> Result<request::Pull, Failure> {
    let location = paths::location_for_node(location)?;
    let environment = Some(Environment::of_process());
    Ok(request::Pull { location, name, environment, until: Until::Servable, may_page: false, must_fit: false })
}

/// Makes the node on `data` pull a model with this process's cloud variables, and shows progress. Prints nothing on
/// stdout.
pub async fn pull_model(location: Location, data: &Path, must_fit: bool) -> Result<ModelInfo, Failure> {
    let pull = request::Pull { must_fit, ..pull_of(location, None)? };
    add_model(ControlRequest::Pull(pull), data).await
}

/// `coel model restore`.
pub async fn restore(client: ClientArgs, name: Option<String>) -> Result<(), Failure> {
    print_model(&add_model(ControlRequest::Restore { name }, &client.data.dir).await?, &client)
}

fn until(wait: bool) -> Until {
    if wait { Until::Complete } else { Until::Servable }
}

/// Sends a request that registers a model, and shows its progress until it ends or is interrupted.
pub(super) async fn add_model(request: ControlRequest, data: &Path) -> Result<ModelInfo, Failure> {
    let mut progress = print::Progress::new();
    let show_progress = |report| progress.show(report);
    until_interrupted(as_guest(data, async {
        let model: ModelInfo = Scope::from(data).follow(request, show_progress).await?;
        super::template::check(Scope::new(data, &model.id)).await;
        Ok(model)
    }))
    .await
}

fn print_model(model: &ModelInfo, client: &ClientArgs) -> Result<(), Failure> {
    if client.output.json {
        return print::json(model);
    }
    writeln!(std::io::stdout(), "{}  {}", single_line(&model.name), model.id)?;
    if std::io::stdout().is_terminal() {
        note("Done. `coel ls` lists the models.");
    }
    Ok(())
}
