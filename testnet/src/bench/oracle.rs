//! Generates random requests to the bundled model, each with the expected reply from a single reference node.

use anyhow::Result;
use coel_store::{Precision, Split};
use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use crate::ask::Transcript;
use crate::checkpoint::bundled;
use crate::checkpoint::prompts::Prompts;
use crate::checkpoint::shares::Shares;
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::stages::{self, Goal, MODEL};
use crate::network::Host;
use crate::progress::Progress;
use crate::system::process::Launcher;

const KV_TOKENS: usize = 2048;

/// A request and its expected reply.
#[derive(Debug)]
pub(super) struct Case {
    pub body: Value,
    pub expected: Transcript,
}

impl Case {
    /// Whether the request samples with a seed instead of decoding greedily.
    pub fn is_seeded(&self) -> bool {
        self.body["seed"].is_number()
    }

    /// Describes the first token of `reply` that is wrong.
    pub fn mistake(&self, reply: &Transcript) -> Option<String> {
        let index = reply.first_difference(&self.expected)?;
        Some(format!("token {index} is {:?} instead of {:?}", reply.tokens.get(index), self.expected.tokens.get(index)))
    }
}

/// Memory budgets for the bundled model at the checkpoint's precision, where all nodes must give bit-identical results.
pub(super) fn shares() -> Result<Shares> {
    Shares::of(&bundled::model()?, Precision::Exact, KV_TOKENS)
}

/// The reference node. It holds the whole model and does not use speculative decoding.
pub(super) struct Oracle {
    client: Client,
    prompts: Prompts,
    _mesh: Mesh,
}

impl Oracle {
    /// Starts the node on the emulated machine `host`, or on loopback if there is none.
    pub async fn start(launcher: &Launcher, host: Option<Host>) -> Result<Self> {
        let mut mesh = Mesh::new(launcher.clone().with_split(Split::Auto).with_speculation(false))?;
        let shares = shares()?;
        let model = bundled::model()?;
        let node = mesh.add(stages::spec("oracle", shares.whole(), &shares))?;
        if let Some(host) = host {
            node.place(host);
        }
        stages::assemble(&mut mesh, &model, Goal::SERVING.at_once(), &mut Progress::new()).await?;
        Ok(Self { client: Client::of(&mesh.nodes()[0])?, prompts: Prompts::of(&model)?, _mesh: mesh })
    }

    /// A request with a new prompt, greedy with probability 0.5.
    pub async fn case(&mut self, prompt_tokens: usize, max_tokens: usize, rng: &mut SmallRng) -> Result<Case> {
        let mut body = json!({
            "model": MODEL, "prompt": self.prompts.take(prompt_tokens), "max_tokens": max_tokens, "temperature": 0,
            "ignore_eos": true, "logprobs": 1,
        });
        if rng.random() {
            body["temperature"] = 0.9.into();
            body["seed"] = rng.random::<u32>().into();
        }
        Ok(Case { expected: self.client.complete(body.clone()).await?, body })
    }
}
