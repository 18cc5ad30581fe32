//! Loads a whole model into this process from the files that the nodes have. Weights are memory-mapped, so nothing is
//! downloaded, copied or quantized again.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow};
use coel_kernels::kv::KvPrecision;
use coel_model::offload::trained::PredictorMode;
use coel_model::serve::block_on::block_on;
use coel_model::serve::device_name::Device;
use coel_model::serve::engine::Engine;
use coel_model::serve::options::EngineSettings;
use coel_model::text::model::TextModel;
use coel_model::tools::local::LocalModel;
use coel_node::control::stored::{StoredModel, StoredPart};
use coel_placement::ids::to_model;
use coel_store::{Precision, Segment};
use coel_weights::config::ModelSpec;
use coel_weights::memory::WeightBytes;
use coel_weights::tensors::Tensors;

use super::precisions::Precisions;

/// Starts an engine on tuned CPU kernels, with a node's default KV precision. Blocks.
pub(super) fn load(nodes: &[StoredModel], precisions: &Precisions, kv_tokens: usize) -> Result<LocalModel> {
    let first = nodes.first().context("the mesh has no node")?;
    let mut mappings = Mappings::default();
    let mut files = BTreeMap::new();
    for (name, segments) in &first.files {
        let pieces = mappings.pieces(segments)?;
        files.insert(name.clone(), pieces.iter().map(WeightBytes::as_slice).collect::<Vec<_>>().concat());
    }
    let spec = ModelSpec::from_bytes(files.get("config.json").context("the first node has no config.json")?)?;
    let text = TextModel::load(&spec, &files)?;
    let settings = EngineSettings {
        kv_tokens,
        kv: KvPrecision::default(),
        predictor: PredictorMode::Lookahead,
        ..EngineSettings::default()
    };
    let engine = Engine::launch(Device::Cpu, spec, settings)?;

    let mut trunk = Vec::new();
    for name in first.trunk.keys() {
        let precision = precisions.of_trunk(engine.spec(), name).with_context(|| format!("no stage runs {name}"))?;
        let copies = nodes.iter().filter_map(|node| node.trunk.get(name));
        trunk.push(mappings.any_copy(name, copies, precision)?);
    }
    block_on(engine.load_trunk_tensors(Tensors::merge(trunk)?))?;
    for (index, (id, _)) in first.experts.iter().enumerate() {
        let name = format!("expert {id}");
        let precision = precisions.of_expert(*id).with_context(|| format!("no node serves {name}"))?;
        let copies = nodes.iter().filter_map(|node| node.experts.get(index).map(|(_, part)| part));
        block_on(engine.load_expert_tensors(to_model(*id), mappings.any_copy(&name, copies, precision)?))?;
    }
    Ok(LocalModel { engine, text })
}

/// Maps each file once, however many tensors it has.
#[derive(Default)]
struct Mappings(BTreeMap<PathBuf, WeightBytes>);

impl Mappings {
    /// The first readable copy of a part. A node may have deleted a spare one since it listed it.
    fn any_copy<'a>(
        &mut self,
        name: &str,
        copies: impl Iterator<Item = &'a StoredPart>,
        precision: Precision,
    ) -> Result<Tensors> {
        let mut failure = None;
        for (_, blobs) in copies.flatten().filter(|(stored, _)| *stored == precision) {
            match self.tensors(name, blobs) {
                Ok(tensors) => return Ok(tensors),
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| anyhow!("no node stores {name} at {precision}")))
    }

    fn tensors(&mut self, name: &str, blobs: &[Vec<Segment>]) -> Result<Tensors> {
        let main = blobs.first().with_context(|| format!("{name} has no blob"))?;
        let main = Tensors::parse_pieces(&self.pieces(main)?, name)?;
        let Some(refine) = blobs.get(1) else { return Ok(main) };
        Ok(main.with_refine(Tensors::parse_pieces(&self.pieces(refine)?, name)?)?)
    }

    fn pieces(&mut self, segments: &[Segment]) -> Result<Vec<WeightBytes>> {
        segments.iter().map(|segment| self.piece(segment)).collect()
    }

    fn piece(&mut self, segment: &Segment) -> Result<WeightBytes> {
        match segment {
            Segment::Inline(bytes) => Ok(bytes.clone().into()),
            Segment::File { path, offset, bytes } => {
                if !self.0.contains_key(path) {
                    let file = WeightBytes::map(path).with_context(|| format!("cannot read {}", path.display()))?;
                    self.0.insert(path.clone(), file);
                }
                let range = *offset as usize..(offset + bytes) as usize;
                self.0[path].slice(range).with_context(|| format!("{} has become shorter", path.display()))
            }
        }
    }
}
