//! Measures KL divergence against memory: one node serves the ladder with budgets between the sizes of its files.

use std::io::Write;

use anyhow::{Result, ensure};

use super::observer::Observer;
use super::quality::Reference;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{NodeSpec, Start};
use crate::laboratory::plot::{Plot, Series};
use crate::progress::Progress;

/// The KV cache size is fixed, so that budgets differ only in the memory for weights.
const KV_TOKENS: usize = 1024;
const TEXTS: [&str; 4] = ["chat", "code", "encyclopedia", "speeches"];
const TOKENS_PER_TEXT: usize = 512;

/// Prints the figures. Returns their plot, and whether they meet the requirements.
pub(super) async fn run(
    mesh: &mut Mesh,
    mut observer: Observer<'_>,
    reference: &Reference<'_>,
) -> Result<(String, Result<()>)> {
    let files = observer.files;
    let mut progress = Progress::new();
    // The table has a row for each single file, followed by a row for each budget of the ladder.
    let singles = files.rungs.len();
    let mut names: Vec<_> = files.rungs.iter().map(|rung| rung.tag.clone()).collect();
    let mut mixes: Vec<_> = (0..singles).map(|rung| files.only(rung)).collect();
    // Test the budget of each file, and the midpoint between adjacent files. The smallest and largest files' budgets
    // are skipped, because there the ladder equals that file. A budget is the midpoint of a pair of rungs: (0, 1),
    // (1, 1), (1, 2) and so on.
    let pairs: Vec<_> = (1..2 * (singles - 1)).map(|step| (step / 2, step.div_ceil(2))).collect();
    for &(lower, upper) in &pairs {
        let name = if lower == upper {
            format!("ladder at the bytes of {}", names[lower])
        } else {
            format!("ladder halfway from {} to {}", names[lower], names[upper])
        };
        progress.step(format!("serving the {name}"));
        let memory_bytes =
            files.rungs[lower].memory_bytes(KV_TOKENS).midpoint(files.rungs[upper].memory_bytes(KV_TOKENS));
        if mesh.nodes().is_empty() {
            mesh.create(NodeSpec { kv_tokens: KV_TOKENS, ..observer.node(1, memory_bytes) }).await?;
            observer.pull(mesh).await?;
        } else {
            mesh.node(0).set_memory(memory_bytes);
            mesh.node(0).start(&Start::Again).await?;
        }
        let mix = observer.settle(mesh).await?.mix.expect("a settled mesh serves");
        mesh.node(0).stop().await;
        progress.done(&files.describe(&mix));
        mixes.push(mix);
        names.push(name);
    }

    progress.step("scoring held-out text");
    let mut tokens = Vec::new();
    for name in TEXTS {
        let (_, held_out) = reference.text(name, TOKENS_PER_TEXT)?;
        tokens.extend(held_out);
    }
    let kl = tokio::task::block_in_place(|| reference.score(&mixes, &tokens))?;
    progress.done(&format!("scored {} tokens", tokens.len()));

    let mut out = std::io::stdout();
    let megabytes = |row: usize| files.bytes(&mixes[row]) as f64 / 1e6;
    let point = |row: usize| (megabytes(row), kl[row]);
    writeln!(out, "{:<40} {:>9} {:>6} {:>9}", "weights", "MB", "bits", "KL")?;
    for (row, name) in names.iter().enumerate() {
        writeln!(
            out,
            "{name:<40} {:>9.1} {:>6.2} {:>9.5}",
            megabytes(row),
            files.bits_per_weight(&mixes[row]),
            kl[row]
        )?;
    }
    for (row, &(lower, _)) in (singles..).zip(&pairs) {
        writeln!(out, "{}: KL over that of {}: {:.2}", names[row], names[lower], kl[row] / kl[lower])?;
    }

    // The ladder's curve runs from the smallest file, through the measured budgets, to the largest file.
    let ladder_rows = [0].into_iter().chain(singles..mixes.len()).chain([singles - 1]);
    let ladder: Vec<_> = ladder_rows.map(point).collect();
    // Without a ladder, KL is a step function: extra memory is unused until the next file fits.
    let stairs = (1..singles).flat_map(|rung| [point(rung - 1), (megabytes(rung), kl[rung - 1]), point(rung)]);
    let single = "the largest single file that fits";
    let series = vec![
        Series { name: "ladder".into(), points: ladder.clone(), is_line: true },
        Series { name: "ladder".into(), points: ladder, is_line: false },
        Series { name: single.into(), points: stairs.collect(), is_line: true },
        Series { name: single.into(), points: (0..singles).map(point).collect(), is_line: false },
    ];
    let plot = Plot {
        title: "KL divergence against memory".into(),
        x: "weights, MB".into(),
        y: "KL, nats".into(),
        series,
        marks: (0..singles).map(|rung| (megabytes(rung), names[rung].clone())).collect(),
    };
    let verdict = (singles..).zip(&pairs).try_for_each(|(row, &(lower, upper))| {
        let name = &names[row];
        let ratio = kl[row] / kl[lower];
        let most = if lower == upper { 1.0 } else { 0.5 };
        ensure!(ratio <= most, "the {name} has {ratio:.2} times the KL of {}, more than {most}", names[lower]);
        ensure!(megabytes(row) <= megabytes(lower).midpoint(megabytes(upper)), "the {name} exceeds that size");
        Ok(())
    });
    Ok((plot.svg(), verdict))
}
