//! Keeps the API's certificate up to date with its files.
//!
//! Invariant: the node serves the last pair that matched. Tools write the two files one after the other.

use std::time::Duration;

use coel_api::http::tls::Tls;
use coel_base::system::run_blocking;
use tracing::{info, warn};

use crate::config::TlsFiles;
use crate::util::beat;

const READ_PERIOD: Duration = Duration::from_secs(5);

/// Loads renewals into `tls`. Warns once of each problem, for as long as it lasts.
pub(super) async fn follow(files: TlsFiles, tls: Tls) {
    let mut reported = Vec::new();
    let mut unusable = None;
    loop {
        let out_of_date = files.check_dates(&tls).err().map(|error| error.to_string());
        let problems: Vec<String> = out_of_date.into_iter().chain(unusable).collect();
        for problem in problems.iter().filter(|problem| !reported.contains(*problem)) {
            warn!("{problem}");
        }
        reported = problems;
        beat::sleep(READ_PERIOD).await;
        let files = files.clone();
        unusable = match run_blocking(move || (!files.has_pipe()).then(|| files.load())).await {
            Some(Ok(renewed)) => {
                if tls.renew(&renewed) {
                    info!("serving the renewed certificate");
                }
                None
            }
            Some(Err(error)) => Some(format!("keeping the previous certificate: {error}")),
            None => None,
        };
    }
}
