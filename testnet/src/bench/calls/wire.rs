//! Measures the overhead of an expert call between two swarms on this machine, excluding compute.
//!
//! Calls run one at a time through a node's code path: assign, round, encode, send, decode and sum. The host replies
//! with a precomputed result.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use coel_calls::call::{CallEffect, CallInput, LayerCall};
use coel_calls::dispatch::LayerReplicas;
use coel_calls::hosts::HostTable;
use coel_calls::wire::{PROTOCOL, decode_call, encode_done};
use coel_common::rounding::WireMode;
use coel_common::router::Route;
use coel_common::sums::SumStep;
use coel_gossip::{Access, Config, Frame, Handle, PeerId};
use coel_model::nn::expert_call::ExpertCall;
use coel_node::mesh::membership::identity::load_or_create;
use coel_store::{ModelId, NodeId, Precision};
use comfy_table::{CellAlignment, Table, presets};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const HIDDEN: usize = 2048;
const ROWS: usize = 8;
const EXPERTS: u16 = 4;
const CALLS: usize = 2000;
const HOST: NodeId = NodeId(2);

/// Prints the latency and size of eight-row calls at each wire precision.
///
/// # Errors
/// If the swarms do not start or do not connect.
pub async fn measure(folder: &Path) -> Result<()> {
    let mut table = Table::new();
    let header = ["wire", "experts", "bytes sent", "bytes received", "header bytes", "median", "p99"];
    table.load_style(presets::UTF8_FULL_CONDENSED).set_header(header);
    let home = swarm(folder, "home").await?;
    let exact = ["exact", "bf16", "int8", "int6", "int4"].map(|wire| (wire, Precision::Exact));
    for (wire, held) in exact.into_iter().chain([("exact", Precision::Q8)]) {
        let host = swarm(folder, &format!("host-{wire}-{held}")).await?;
        let members = [&home, &host].map(|swarm| (swarm.local_peer_id(), swarm.listen_addresses()));
        for swarm in [&home, &host] {
            swarm.set_members(members.clone().into());
        }
        answer(&host)?;
        // Call from a spawned task, as a node does.
        let (mut took, frames) = tokio::spawn(ask(home.clone(), host.local_peer_id(), wire.parse()?, held)).await??;
        took.sort_unstable();
        let us = |percent: usize| format!("{} us", took[CALLS * percent / 100].as_micros());
        let headers = frames.iter().map(|frame| frame.header.len()).sum::<usize>().to_string();
        let [out, back] = frames.map(|frame| (frame.header.len() + frame.payload.len()).to_string());
        table.add_row([wire.to_owned(), held.to_string(), out, back, headers, us(50), us(99)]);
    }
    for column in table.column_iter_mut().skip(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(std::io::stdout(), "{table}")?;
    Ok(())
}

async fn swarm(folder: &Path, name: &str) -> Result<Handle> {
    let mut config = Config::new(load_or_create(&folder.join(name))?);
    config.mdns = false;
    config.listen = vec!["/ip4/127.0.0.1/tcp/0".parse()?];
    Ok(coel_gossip::start(config).await?)
}

/// Random rows, roughly Gaussian like real ones.
fn random_rows(count: usize) -> Vec<f32> {
    let mut random = SmallRng::seed_from_u64(count as u64);
    (0..count * HIDDEN).map(|_| (0..4).map(|_| random.random_range(-1f32..1.0)).sum()).collect()
}

/// Repeats one call. Returns each latency, and the last call's frames.
async fn ask(home: Handle, host: PeerId, wire: WireMode, held: Precision) -> Result<(Vec<Duration>, [Frame; 2])> {
    let rows = random_rows(ROWS);
    let routes = vec![(0..EXPERTS).map(|expert| Route { expert, weight: 0.25 }).collect(); ROWS];
    let steps = rows.chunks(HIDDEN).map(SumStep::below).collect();
    let experts = ExpertCall { layer: 0, hidden: HIDDEN, rows, routes, steps };
    let holders = (0..EXPERTS).map(|expert| (expert, [(HOST, held)].into())).collect();
    let replicas = LayerReplicas { holders, live: [(HOST, None)].into(), ..LayerReplicas::default() };
    let mut hosts = HostTable::default();
    let mut took = Vec::with_capacity(CALLS);
    loop {
        let experts = experts.clone();
        let since = Instant::now();
        let mut call = LayerCall::new(ModelId([7; 32]), experts, replicas.clone()).rounded(wire);
        let mut handle = |input| call.handle(input, &mut hosts, Instant::now(), &mut rand::rng()).pop();
        let Some(CallEffect::Send { attempt, frame, deadline, .. }) = handle(CallInput::Start) else {
            bail!("the host was not called");
        };
        let reply = home.request(host, PROTOCOL, frame.clone(), deadline).await?;
        let Some(CallEffect::Finish(Ok(_))) = handle(CallInput::Reply { attempt, frame: reply.clone() }) else {
            bail!("a reply without sums");
        };
        took.push(since.elapsed());
        if took.len() == CALLS {
            return Ok((took, [frame, reply]));
        }
    }
}

/// Makes the host reply to every call with random sums, generated once per stream.
fn answer(host: &Handle) -> Result<()> {
    let mut incoming = host.serve(PROTOCOL, Access::Members)?;
    tokio::spawn(async move {
        while let Some((_, mut stream)) = incoming.next().await {
            tokio::spawn(async move {
                let mut sums = None;
                while let Ok(Some(frame)) = stream.recv().await {
                    let Ok(call) = decode_call(&frame) else { return };
                    let sums = sums.get_or_insert_with(|| call.experts.sums(&random_rows(call.experts.slots())));
                    if stream.send(&encode_done("cpu-avx512/exact", 500, sums, call.sums)).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    Ok(())
}
