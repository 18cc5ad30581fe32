//! The `household` scenario: a desktop and two laptops on default settings over a compressed day, compared with the
//! desktop alone.
//!
//! It is written in code, not as a scenario file, because it needs two models and a second mesh. The run does not wait
//! for the mesh to settle after an event: a machine gets requests as soon as it is on.

mod day;
mod report;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use coel_model::serve::setup::ExecutorKind;
use coel_weights::input::target;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::day::{Action, DESKTOP, EVENTS, HOURS, MACHINES, SLOWDOWN};
use self::report::{ALONE, Report, Sample};
use super::rig::{Link, Rig, two_cores};
use crate::checkpoint::prompts::Prompts;
use crate::checkpoint::remote;
use crate::cluster::client::Client;
use crate::cluster::node::{NodeSpec, Start, clone_data};
use crate::cluster::steps::import;
use crate::laboratory::command::Run;
use crate::laboratory::verdict::Verdict;
use crate::progress::{Progress, print_report};
use crate::system::SLOWDOWN_VARIABLE;
use crate::system::linux::pin;
use crate::system::process::Launcher;

const MODELS: [(&str, &str); 2] =
    [("granite", "ibm-granite/granite-3.1-1b-a400m-instruct"), ("smollm2", "HuggingFaceTB/SmolLM2-135M-Instruct")];
const WIFI: Link = Link { rtt_ms: 2.0, mbit_s: 600.0 };
/// Real duration of a simulated hour. An hour is extended until its requests have finished.
const HOUR: Duration = Duration::from_secs(12);
const PROMPT_TOKENS: usize = 32;
const OUTPUT_TOKENS: usize = 24;

struct Model {
    name: String,
    dir: PathBuf,
    prompts: Prompts,
}

impl Model {
    /// A request that misses the prefix cache.
    fn request(&mut self) -> Value {
        let prompt = self.prompts.take(PROMPT_TOKENS);
        json!({"model": self.name, "prompt": prompt, "max_tokens": OUTPUT_TOKENS, "temperature": 0, "ignore_eos": true})
    }
}

fn sources(args: &Run) -> Vec<(&'static str, PathBuf)> {
    match &args.model {
        Some(dir) => vec![("model", dir.clone())],
        None => MODELS.map(|(name, source)| (name, PathBuf::from(source))).into(),
    }
}

/// Downloads the models into the Hugging Face cache, because the emulated network has no route to the Hub. Call it
/// before any other thread starts.
pub(crate) fn download(args: &Run) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().context("cannot start the runtime")?;
    for (_, source) in sources(args) {
        runtime.block_on(remote::folder(Some(&source), &mut Progress::new()))?;
    }
    drop(runtime);
    // SAFETY: the runtime's threads have ended.
    unsafe { std::env::set_var("HF_HUB_OFFLINE", "1") };
    Ok(())
}

/// Runs the day and prints its report. Fails if any request failed.
pub(crate) async fn run(args: &Run, launcher: &Launcher) -> Result<()> {
    ensure!(
        args.split.is_none() && launcher.executor() == ExecutorKind::default(),
        "the household runs on default settings, so it takes neither --split nor --executor"
    );
    if let Some(folder) = &args.plots {
        target::create_folder(folder)?;
    }
    let mut progress = Progress::new();
    let report = async { Household::start(args, launcher, &mut progress).await?.spend_day(&mut progress).await }.await;
    progress.clear();
    let report = report?;
    let verdict = Verdict { failures: &report.failures };
    let text = if args.json { verdict.document(&report)?.to_string() } else { format!("{report}\n{verdict}") };
    print_report(&text, args.json)?;
    if let Some(path) = args.plots.as_ref().map(|folder| folder.join("household.svg")) {
        std::fs::write(&path, report.svg()).with_context(|| format!("cannot write {}", path.display()))?;
    }
    verdict.outcome()
}

struct Household {
    /// The mesh of the desktop and the laptops.
    home: Rig,
    /// The baseline: a standalone copy of the desktop.
    alone: Rig,
    /// The core of the desktop and of its standalone copy.
    desktop_core: usize,
    /// The core of the laptops and of the link emulation.
    laptop_core: usize,
    models: Vec<Model>,
    samples: Vec<Sample>,
}

impl Household {
    /// Imports the models, and starts the desktop and its standalone copy (the baseline) on the first core. The laptops
    /// and the link emulation share the second core.
    async fn start(args: &Run, launcher: &Launcher, progress: &mut Progress) -> Result<Self> {
        let [desktop_core, laptop_core] = two_cores()?;
        let mut models = Vec::new();
        for (name, source) in sources(args) {
            let dir = std::path::absolute(remote::folder(Some(&source), progress).await?)?;
            models.push(Model { name: name.into(), prompts: Prompts::of(&dir)?, dir });
        }
        let launcher = launcher.clone().with_node_defaults();
        let mut home = Rig::new(launcher.clone(), MACHINES.len() as u8).await?;
        let mut alone = Rig::new(launcher, 1).await?;
        if args.keep {
            home.mesh.keep();
        }
        home.connect(WIFI);
        for (machine, (name, memory_bytes)) in MACHINES.into_iter().enumerate() {
            let spec = NodeSpec { name: name.into(), memory_bytes, ..NodeSpec::default() };
            if machine == DESKTOP {
                alone.add(spec.clone())?;
                home.add(spec)?;
            } else {
                home.add(NodeSpec {
                    cores: vec![laptop_core],
                    env: vec![(SLOWDOWN_VARIABLE.into(), SLOWDOWN.to_string().into())],
                    ..spec
                })?;
            }
        }
        home.mesh.node(DESKTOP).start(&Start::New).await?;
        for model in &models {
            import(&home.mesh, model.dir.clone(), &model.name, progress).await?;
        }
        home.mesh.node(DESKTOP).stop().await;
        clone_data(&home.mesh.nodes()[DESKTOP].data(), &alone.mesh.nodes()[DESKTOP].data())?;
        progress.step("starting the desktop, and a copy that stays alone");
        pin(std::process::id(), laptop_core)?;
        for rig in [&mut alone, &mut home] {
            rig.mesh.node(DESKTOP).pin(vec![desktop_core]);
            rig.mesh.node(DESKTOP).start(&Start::Again).await?;
            for model in &mut models {
                rig.client()?.complete(model.request()).await?;
            }
        }
        progress.done("the desktop serves every model");
        Ok(Self { home, alone, desktop_core, laptop_core, models, samples: Vec::new() })
    }

    async fn spend_day(mut self, progress: &mut Progress) -> Result<Report> {
        for hour in HOURS {
            let end = Instant::now() + HOUR;
            let mut line = format!("{hour}:00");
            progress.step(line.as_str());
            if let Some((_, machine, action)) = EVENTS.into_iter().find(|(at, ..)| *at == hour) {
                let (name, _) = MACHINES[machine];
                line = format!("{line} {name} {}", action.verb());
                self.act_during_a_reply(hour, machine, action).await.context(line.clone())?;
            }
            self.ask_every_machine(hour).await?;
            tokio::time::sleep_until(end).await;
            progress.done(&line);
        }
        Ok(Report::new(self.models.into_iter().map(|model| model.name).collect(), self.samples))
    }

    /// Applies the action while another machine, the witness, is streaming a reply, and records that reply.
    async fn act_during_a_reply(&mut self, hour: u8, machine: usize, action: Action) -> Result<()> {
        let witness = day::awake(hour).find(|other| *other != machine).context("no other machine is on")?;
        let mut reply = Client::of(&self.home.mesh.nodes()[witness])?.start(self.models[0].request());
        reply.receives(1).await;
        self.act(machine, action).await?;
        let (witness_name, _) = MACHINES[witness];
        let sample = Sample::new(hour, witness_name, &self.models[0].name, &reply.finish().await?);
        self.samples.push(Sample { spans_event: true, ..sample });
        Ok(())
    }

    async fn act(&mut self, machine: usize, action: Action) -> Result<()> {
        let Rig { mesh, links, .. } = &mut self.home;
        match action {
            Action::Join => {
                let invite = mesh.invite(1).await?;
                mesh.node(machine).start(&Start::Join(invite)).await?;
            }
            Action::Start => mesh.node(machine).start(&Start::Again).await?,
            Action::Stop => ensure!(mesh.node(machine).stop().await, "it had to be killed"),
            Action::Crash => mesh.node(machine).kill(),
            // Cut the links too, because a sleeping machine's kernel does not acknowledge packets.
            Action::Sleep => {
                links.lock().cut_off(&[machine]);
                mesh.node(machine).suspend();
            }
            Action::Wake => {
                mesh.node(machine).resume();
                links.lock().cut_off(&[]);
            }
        }
        Ok(())
    }

    /// Sends one request at a time. The order alternates by the hour, so that drift favors no machine.
    async fn ask_every_machine(&mut self, hour: u8) -> Result<()> {
        let mut clients = vec![(ALONE, self.alone.client()?)];
        for machine in day::awake(hour) {
            let (name, _) = MACHINES[machine];
            clients.push((name, Client::of(&self.home.mesh.nodes()[machine])?));
        }
        if hour % 2 == 1 {
            clients.reverse();
        }
        for model in &mut self.models {
            for (name, client) in &clients {
                // The baseline shares the desktop's core. Move the desktop to the other core during a baseline request,
                // so that its uploads do not slow the baseline.
                let desktop = self.home.mesh.node(DESKTOP);
                let desktop_pid = desktop.pid();
                let must_move = desktop_pid.is_some() && *name == ALONE && desktop.is_running();
                let moved_pid = if must_move { desktop_pid } else { None };
                if let Some(pid) = moved_pid {
                    pin(pid, self.laptop_core)?;
                }
                let reply = client.start(model.request()).finish().await?;
                if let Some(pid) = moved_pid {
                    pin(pid, self.desktop_core)?;
                }
                self.samples.push(Sample::new(hour, name, &model.name, &reply));
            }
        }
        Ok(())
    }
}
