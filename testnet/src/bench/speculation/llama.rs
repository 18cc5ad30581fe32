//! Two `llama-server` processes pinned to one core: one without speculation, and one in n-gram mode.

use anyhow::Result;

use super::KV_TOKENS;
use crate::bench::llama::{HttpServer, until_serving};
use crate::bench::pipeline::machines::Machines;
use crate::cluster::client::Client;
use crate::system::process::{Process, pinned};

/// Each server's port and `--spec-type`. `ngram-mod` is avoided because it would draft from the replies of earlier
/// rounds.
const MODES: [(u16, &str); 2] = [(8080, "none"), (8081, "ngram-simple")];

pub(super) struct Servers(Vec<(Client, Process)>);

impl Servers {
    /// Starts both servers in the network namespace of the single-machine mesh, and waits for a reply from each.
    pub async fn start(server: &HttpServer, machines: &Machines) -> Result<Self> {
        let rig = &machines.one;
        let mut servers = Vec::new();
        for (port, mode) in MODES {
            let mut command = server.command(port, 1, KV_TOKENS);
            command.args(["-np", "1", "--spec-type", mode]);
            let log = rig.mesh.folder().join(format!("llama-{mode}.log"));
            let client = rig.client()?.at_port(port);
            let process =
                until_serving(rig.host(0).run(&pinned(&machines.cores[..1], &command)), &log, &client).await?;
            servers.push((client, process));
        }
        Ok(Self(servers))
    }

    pub fn client(&self, speculates: bool) -> Client {
        let (client, _) = &self.0[usize::from(speculates)];
        client.clone()
    }
}
