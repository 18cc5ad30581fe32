//! Serves rows of a model's token-indexed tables to the local training client. The lookups run on this machine, so that
//! no token is sent to another node.

use std::sync::Arc;

use coel_autodiff::{Batch, input_width, look_up};
use coel_base::system::run_blocking;
use coel_store::cbor;
use coel_train::{MESSAGE_BYTES_MAX, Rows};
use coel_weights::layout::tables::table_layer;
use serde::{Deserialize, Serialize};

use super::ModelTraining;
use super::host::with_progress;
use super::link::Link;
use super::weights::{self, StoredPart, trunk_part};
use super::wire::{self, Fault, Job, Packet};
use crate::catalog::registry::ModelMeta;
use crate::deployment::hosting::WantedPart;
use crate::deployment::hosting::on_disk::DiskProgress;

/// The arguments of [`look_up`]. The reply is [`Rows`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Lookup {
    pub layer: usize,
    pub batch: Batch,
    pub tokens: Vec<u32>,
}

impl ModelTraining<'_> {
    /// The parts that lookups need. Each layer that takes token ids as input contributes its trunk and the shards of
    /// its n-gram table.
    fn table_parts<'a>(&self, meta: &'a ModelMeta, job: &Job) -> Result<Vec<WantedPart<'a>>, Fault> {
        let mut wanted = Vec::new();
        for (layer, mut parts) in self.parts_by_layer(meta, job)?.into_iter().enumerate() {
            if meta.sizes.spec().layers()[layer].reads_tokens() {
                let trunk = parts.swap_remove(0);
                for shard in meta.manifest.trunk.iter().filter(|part| table_layer(&part.name) == Some(layer)) {
                    wanted.push(trunk_part(meta, &shard.name, trunk.precision)?);
                }
                wanted.push(trunk);
            }
        }
        Ok(wanted)
    }

    /// Fetches the tables, signals readiness, and then serves lookups until the command ends.
    pub(super) async fn serve_tables(&self, link: &mut Link, job: Job) -> Result<(), Fault> {
        let meta = self.meta()?;
        let progress = DiskProgress::default();
        let unhashed = self.table_parts(&meta, &job)?;
        let meta = self.with_hashes(link, &Vec::from_iter(&unhashed)).await?;
        // List the parts again, from the metadata that has their hashes.
        let parts = self.table_parts(&meta, &job)?;
        let fetch = async { Ok(self.node.keep_on_disk(&meta, &Vec::from_iter(&parts), &progress).await?) };
        let _pinned = with_progress(link, &progress, fetch).await?;
        let stored: Arc<[_]> = parts.iter().map(StoredPart::of).collect::<Result<_, _>>()?;
        link.send_message(wire::encode(&())).await?;
        loop {
            let request = link.recv_message(MESSAGE_BYTES_MAX).await?;
            let Lookup { layer, batch, tokens } =
                cbor::from_slice(&request, MESSAGE_BYTES_MAX).map_err(Fault::invalid)?;
            let blobs = self.node.blobs.clone();
            let stored = stored.clone();
            let spec = meta.sizes.spec().clone();
            let width = if layer < spec.layers().len() { input_width(&spec, layer..layer + 1) } else { 0 };
            if tokens.len().saturating_mul(width) > MESSAGE_BYTES_MAX / size_of::<f32>() {
                return Err(Fault::Failed(format!(
                    "a batch of {} tokens does not fit a training message",
                    tokens.len()
                )));
            }
            let read = run_blocking(move || {
                let tensors = weights::map(&blobs, &stored).map_err(|error| Fault::Failed(error.to_string()))?;
                let values = look_up(&spec, layer, &tensors, &batch, &tokens);
                tensors.intact().map_err(|error| Fault::Failed(error.to_string()))?;
                values.map_err(|error| Fault::Failed(error.to_string()))
            });
            let values = link.during(read, || Packet::Alive).await?;
            link.send_message(wire::encode(&Rows(values))).await?;
        }
    }
}
