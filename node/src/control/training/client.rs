//! The client side of `coel train`, which connects the training loop to the mesh's model and stages. Every call blocks.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use coel_autodiff::Device;
use coel_base::text::single_line;
use coel_model::text::model::TextModel;
use coel_os::channel::{BlockingStream, connect_blocking};
use coel_placement::ids::to_store_precision;
use coel_store::{ModelId, cbor};
use coel_train::{Base, MESSAGE_BYTES_MAX, Pipeline, Request, Rows, Stage, StageError, Tables, with_tables};
use coel_weights::config::ModelSpec;
use coel_weights::memory::{Buffer, WeightBytes};
use coel_weights::slices::{PartBlobs, Precision};
use coel_weights::tensors::Tensors;
use serde::de::DeserializeOwned;

use crate::control::request::RequestLine;
use crate::control::{ControlError, ControlRequest, NodeFile, Reply, Scope, explain_older};
use crate::training::entry::{Ask, ModelFiles, TrainingPlan};
use crate::training::tables::Lookup;
use crate::training::wire::{self, Assembler, Fault, Hello, Job, Packet, Ready, SILENCE};

/// Maximum number of attempts to open a route. An attempt is repeated if a node is lost before training begins.
const OPEN_TRIES: u32 = 3;
const OPEN_PAUSE: Duration = Duration::from_secs(1);

/// Progress callback: the phase, the bytes done and the total.
type Progress<'a> = &'a mut dyn FnMut(&str, u64, u64);

/// A model of the node on a data folder.
pub(crate) struct Mesh {
    /// The model's name, as listed by `/v1/models`.
    pub name: String,
    /// The model's id in hex.
    pub id: String,
    pub spec: ModelSpec,
    pub text: TextModel,
    model: ModelId,
    data: PathBuf,
    run: u64,
    /// While this connection is open, the node does not count this process as load from another program.
    _connection: Connection,
}

/// The stages of one training attempt. Dropping them frees their memory on the nodes.
pub(crate) struct MeshRoute {
    base: Base,
    /// Lookup for the tables indexed by token id, if the model has n-gram embeddings or hash routers.
    tables: Option<Tables>,
    /// In layer order.
    stages: Vec<Box<dyn Stage>>,
    /// A line of text about each stage.
    pub description: Vec<String>,
}

impl MeshRoute {
    pub fn pipeline(self, device: Device, stop: Arc<AtomicBool>) -> Result<Pipeline, coel_train::Error> {
        let pipeline = Pipeline::new(self.base, self.stages, device, stop)?;
        Ok(match self.tables {
            Some(tables) => with_tables(pipeline, tables),
            None => pipeline,
        })
    }
}

impl Mesh {
    /// Reads the model's configuration and tokenizer, but no weights.
    pub fn connect(Scope { data, model }: Scope<'_>) -> anyhow::Result<Self> {
        let mut connection = Connection::open(data, &model.map_or(Ask::Model, |model| Ask::NamedModel(model.into())))?;
        let ModelFiles { id, name, files } = connection.recv_value(&mut |_, _| ())?;
        let files: BTreeMap<_, _> = files.into_iter().map(|(name, bytes)| (name, bytes.into_vec())).collect();
        let spec = ModelSpec::from_bytes(files.get("config.json").context("the model has no config.json")?)?;
        let text = TextModel::load(&spec, &files)?;
        let data = data.to_owned();
        let run = rand::random();
        Ok(Self { name, id: id.to_string(), spec, text, model: id, data, run, _connection: connection })
    }

    /// A scope that stays with this model, even if another one becomes the default.
    pub fn scope(&self) -> Scope<'_> {
        Scope::new(&self.data, &self.id)
    }

    /// Chooses nodes and has them prepare their layers. Without a `precision`, weights are used as they are served. The
    /// calling thread runs at low priority from here on. Drop the previous route's stages first.
    pub fn open(
        &self,
        memory_bytes: Option<u64>,
        device: Device,
        precision: Option<Precision>,
        progress: Progress<'_>,
    ) -> anyhow::Result<MeshRoute> {
        let precision = precision.map(to_store_precision);
        let cuda = matches!(device, Device::Cuda(_));
        let job = Job { run: self.run, model: self.model, memory_bytes, precision, cuda };
        let mut tries = 1;
        loop {
            let error = match self.try_open(job, progress) {
                Ok(route) => return Ok(route),
                Err(error) => error,
            };
            if tries == OPEN_TRIES || !matches!(error.downcast_ref(), Some(Fault::Lost(_))) {
                bail!("{error:#}. Running the command again resumes from the last checkpoint, if there is one");
            }
            tries += 1;
            std::thread::sleep(OPEN_PAUSE);
        }
    }

    fn try_open(&self, job: Job, progress: Progress<'_>) -> anyhow::Result<MeshRoute> {
        let mut connection = Connection::open(&self.data, &Ask::Plan(job))?;
        let plan = loop {
            // Until it has a plan, the node sends its reasons for waiting.
            match connection.recv_value::<Result<TrainingPlan, String>>(&mut |_, _| ())? {
                Ok(plan) => break plan,
                Err(why) => tracing::warn!("waiting for the mesh: {}", single_line(&why)),
            }
        };
        coel_os::priority::lower_to(plan.nice);
        let reads_tokens = self.spec.layers().iter().any(|layer| layer.reads_tokens());
        let tables = reads_tokens.then(|| self.tables(job, progress)).transpose()?;
        // Send every open request before waiting for a reply, so that the nodes prepare in parallel.
        let mut remotes = Vec::new();
        for (node, name, open) in plan.stages {
            let first = open.layers.start;
            let last = open.layers.end.saturating_sub(1);
            let layers = if first == last { format!("layer {first}") } else { format!("layers {first}-{last}") };
            let connection = Connection::open(&self.data, &Ask::Stage(node))?;
            let place = format!("{layers} on node {}", single_line(&name));
            let mut remote = Remote { connection, place, limit: String::new() };
            remote.connection.send(wire::encode(&Hello::Open(open))).map_err(|fault| remote.locate(fault))?;
            remotes.push(remote);
        }
        let ready = prepare(&mut remotes, progress)?;
        let mut description = Vec::new();
        for (remote, ready) in remotes.iter_mut().zip(ready) {
            description.push(format!("{} ({})", remote.place, single_line(&ready.description)));
            remote.limit = single_line(&ready.limit).into_owned();
        }
        // With tied weights, the embedding table is also the output head. Load it at the head's precision, because the
        // loss is more sensitive to the head than to the input embeddings.
        let embedding = if self.spec.tie_word_embeddings() { plan.head } else { plan.embedding };
        let ends = [self.trunk("embeddings", embedding, progress)?, self.trunk("head", plan.head, progress)?];
        let base = Base::new(self.spec.clone(), self.text.clone(), Tensors::merge(ends)?)?;
        let stages = remotes.into_iter().map(|remote| Box::new(remote) as Box<dyn Stage>).collect();
        Ok(MeshRoute { base, tables, stages, description })
    }

    /// Makes the local node fetch the tables that are indexed by token id, and returns a lookup function for them.
    fn tables(&self, job: Job, progress: Progress<'_>) -> anyhow::Result<Tables> {
        let locate = |fault: Fault| fault.map(|why| format!("this node cannot read the model's token tables: {why}"));
        let mut connection = Connection::open(&self.data, &Ask::Tables(job))?;
        connection.recv_value::<()>(&mut |done, total| progress("token tables", done, total)).map_err(locate)?;
        Ok(Box::new(move |layer, batch, tokens| {
            let sent = connection.send(wire::encode(&Lookup { layer, batch: batch.clone(), tokens: tokens.to_vec() }));
            let found = sent.and_then(|()| connection.recv_value::<Rows>(&mut |_, _| ()));
            let rows = found.map_err(|fault| stage_error(locate(fault)))?;
            Ok(rows.0)
        }))
    }

    /// Reads the trunk part `name` from the local node, which sends the lengths of its blobs and then their bytes.
    fn trunk(&self, name: &str, precision: coel_store::Precision, progress: Progress<'_>) -> anyhow::Result<Tensors> {
        let ask = Ask::Trunk { model: self.model, name: name.into(), precision };
        let mut connection = Connection::open(&self.data, &ask)?;
        let lengths = connection.recv_value::<Vec<u64>>(&mut |done, total| progress(name, done, total));
        let lengths = lengths.map_err(|fault| fault.map(|why| format!("this node cannot get the {name}: {why}")))?;
        let mut blobs = Vec::new();
        for length in lengths {
            let mut buffer = Buffer::new(length as usize).with_context(|| format!("no memory for the {name}"))?;
            let mut rest = &mut buffer.as_mut_slice()[..length as usize];
            while !rest.is_empty() {
                rest.write_all(&connection.recv(&mut |_, _| ())?)?;
            }
            blobs.push(WeightBytes::from(buffer));
        }
        let mut blobs = blobs.into_iter();
        let main = blobs.next().ok_or_else(|| anyhow!("the {name} has no blobs"))?;
        Ok(Tensors::parse_part(PartBlobs { main, refine: blobs.next() }, name)?)
    }
}

/// A stage's progress in getting its weights, in bytes.
#[derive(Clone, Copy, Default)]
struct Loaded {
    done: u64,
    total: u64,
}

/// Waits until every stage is ready. The connections are read round-robin, because a stage whose heartbeats go unread
/// would block during a long download.
fn prepare(remotes: &mut [Remote], progress: Progress<'_>) -> Result<Vec<Ready>, Fault> {
    let mut ready: Vec<Option<Ready>> = vec![None; remotes.len()];
    let mut loaded = vec![Loaded::default(); remotes.len()];
    while ready.contains(&None) {
        for (index, remote) in remotes.iter_mut().enumerate() {
            if ready[index].is_some() {
                continue;
            }
            match remote.connection.packet().map_err(|fault| remote.locate(fault))? {
                Packet::Data { bytes, .. } => {
                    ready[index] = Some(wire::decode(&bytes).map_err(|fault| remote.locate(fault))?);
                    loaded[index].done = loaded[index].total;
                }
                Packet::Progress { done, total } => loaded[index] = Loaded { done, total },
                _ => {}
            }
        }
        let done = loaded.iter().map(|stage| stage.done).fold(0, u64::saturating_add);
        let total = loaded.iter().map(|stage| stage.total).fold(0, u64::saturating_add);
        if total > 0 {
            progress("weights", done, total);
        }
    }
    Ok(ready.into_iter().flatten().collect())
}

/// A training stage on any node, reached through the local node.
struct Remote {
    connection: Connection,
    /// The stage's location, such as `layers 0-11 on node a`.
    place: String,
    /// A description of the stage's memory limit, for error messages.
    limit: String,
}

impl Remote {
    /// Prefixes the fault's message with the stage's location.
    fn locate(&self, fault: Fault) -> Fault {
        fault.map(|why| format!("{}: {why}", self.place))
    }
}

impl Stage for Remote {
    fn place(&self) -> Option<String> {
        Some(format!("{}; {}", self.place, self.limit))
    }

    fn call(&mut self, request: Request) -> Result<coel_train::Reply, StageError> {
        let bytes = request.to_bytes();
        drop(request);
        let reply = self.connection.send(bytes).and_then(|()| self.connection.recv(&mut |_, _| ()));
        let reply = reply.and_then(|bytes| coel_train::Reply::from_bytes(&bytes).map_err(Fault::invalid));
        reply.map_err(|fault| stage_error(self.locate(fault)))
    }
}

fn stage_error(fault: Fault) -> StageError {
    match fault {
        Fault::Lost(why) => StageError::Lost(why),
        Fault::Failed(why) => StageError::Failed(why),
    }
}

struct Connection(BufReader<BlockingStream>);

fn lost(error: io::Error) -> Fault {
    Fault::Lost(match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => format!("no response for {} s", SILENCE.as_secs()),
        _ => "the node on this machine has stopped".into(),
    })
}

impl Connection {
    fn open(data: &Path, ask: &Ask) -> anyhow::Result<Self> {
        let not_running = || ControlError::NotRunning(data.to_owned());
        let node = NodeFile::read(data).ok_or_else(not_running)?;
        let mut stream = connect_blocking(&node.socket, SILENCE).map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => ControlError::Denied(data.to_owned()),
            _ => not_running(),
        })?;
        stream.write_all(&RequestLine { request: ControlRequest::Train, model: None }.encode()?).map_err(lost)?;
        let mut connection = Self(BufReader::new(stream));
        let mut line = String::new();
        connection.0.read_line(&mut line).map_err(lost)?;
        match serde_json::from_str(&line) {
            Ok(Reply::Done(_)) => connection.send(wire::encode(ask))?,
            Ok(Reply::Failed(why)) => bail!(explain_older(ControlError::Refused(why))),
            _ => bail!(lost(ErrorKind::UnexpectedEof.into())),
        }
        Ok(connection)
    }

    fn send(&mut self, message: Vec<u8>) -> Result<(), Fault> {
        Packet::of_message(message.into()).try_for_each(|it| self.0.get_mut().write_all(&it.to_bytes()).map_err(lost))
    }

    /// Reads the next packet. A fault packet becomes an error.
    fn packet(&mut self) -> Result<Packet, Fault> {
        let mut prefix = [0; 4];
        self.0.read_exact(&mut prefix).map_err(lost)?;
        let mut body = vec![0; Packet::length(prefix)?];
        self.0.read_exact(&mut body).map_err(lost)?;
        match Packet::from_body(body.into())? {
            Packet::Fault(fault) => Err(fault),
            packet => Ok(packet),
        }
    }

    fn recv(&mut self, heartbeat: &mut dyn FnMut(u64, u64)) -> Result<Vec<u8>, Fault> {
        let mut message = Assembler::new(MESSAGE_BYTES_MAX);
        loop {
            match self.packet()? {
                Packet::Data { rest, bytes } => {
                    if let Some(message) = message.push(rest, &bytes)? {
                        return Ok(message);
                    }
                }
                Packet::Progress { done, total } => heartbeat(done, total),
                _ => heartbeat(0, 0),
            }
        }
    }

    fn recv_value<T: DeserializeOwned>(&mut self, heartbeat: &mut dyn FnMut(u64, u64)) -> Result<T, Fault> {
        cbor::from_slice(&self.recv(heartbeat)?, MESSAGE_BYTES_MAX).map_err(Fault::invalid)
    }
}
