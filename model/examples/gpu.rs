//! Times each GPU kernel at the shape of Qwen1.5-MoE-A2.7B. For a whole model, run `coel bench --report`.
//!
//! `cargo run --release -p coel-model --example gpu -- --device cuda:0 [--layers 4] [--calls 200] [--rows 1,8,32,256]`
//! prints two tables: the time of each operation of a layer, and expert bandwidth relative to a device memory copy.
//! Times are medians of three rounds.

use std::{collections::BTreeSet, error::Error, time::Instant};

use coel_kernels::{
    DeviceExpert, DeviceRows, DynKernels, Gated,
    angles::Angles,
    kv::{CacheShape, KvPrecision, Span},
    routing::{Router, Routes, Routing},
};
use coel_model::{
    serve::{device::open, device_name::Device},
    tools::report::copy_gb_s,
};
use coel_weights::{
    matrix::{DType, Matrix},
    memory::WeightBytes,
    slices::{BASE_CELL, NIBBLES, Precision, REFINE_CELL, Sliced, Weight, cells, constants::Constants},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const D: usize = 2048;
const HEADS: usize = 16;
const VOCAB: usize = 151_936;
/// Experts per layer and per token, and the widths of routed and shared experts.
const EXPERTS: usize = 60;
const TOP_K: usize = 4;
const WIDTH: usize = 1408;
const SHARED_WIDTH: usize = 5632;

struct Options {
    device: Device,
    /// Layers of experts to cycle through.
    layers: usize,
    /// Calls queued back to back in each measurement.
    calls: usize,
    rows: Vec<usize>,
}

impl Options {
    fn parse() -> Result<Self, Box<dyn Error>> {
        let mut options = Self { device: Device::Auto, layers: 4, calls: 200, rows: vec![1, 8, 32, 256] };
        let mut arguments = std::env::args().skip(1);
        while let Some(flag) = arguments.next() {
            let value = arguments.next().ok_or_else(|| format!("{flag} needs a value"))?;
            let number = |text: &str| {
                text.parse().ok().filter(|n| *n > 0).ok_or_else(|| format!("{flag} {text}: give a number above 0"))
            };
            match flag.as_str() {
                "--device" => options.device = value.parse()?,
                "--layers" => options.layers = number(&value)?,
                "--calls" => options.calls = number(&value)?,
                "--rows" => options.rows = value.split(',').map(number).collect::<Result<_, _>>()?,
                _ => return Err(format!("{flag} is unknown; give --device, --layers, --calls or --rows").into()),
            }
        }
        Ok(Self { device: options.device.resolve()?, ..options })
    }
}

/// A matrix of random bytes that are finite numbers.
fn weight(precision: Precision, rows: usize, cols: usize, rng: &mut ChaCha8Rng) -> Weight {
    let random = |bytes: usize, rng: &mut ChaCha8Rng| {
        let mut values = vec![0u8; bytes];
        rng.fill(values.as_mut_slice());
        values
    };
    if precision == Precision::Exact {
        let mut values = random(2 * rows * cols, rng);
        values.as_chunks_mut::<2>().0.iter_mut().for_each(|pair| pair[1] &= 0xBF); // an exponent below that of 2
        return Matrix::new(values.into(), DType::BF16, rows, cols).expect("whole rows").into();
    }
    let count = cells(rows, cols).expect("whole groups");
    let mut base = random(count * BASE_CELL, rng);
    let constants = Constants::new(Constants::scale_code(0.01), 60).0.to_le_bytes();
    for cell in base.as_chunks_mut::<BASE_CELL>().0 {
        cell[NIBBLES..].as_chunks_mut::<2>().0.fill(constants);
    }
    let refine = (precision == Precision::Q8).then(|| WeightBytes::from(random(count * REFINE_CELL, rng)));
    Weight::Sliced(Sliced::new(rows, cols, base.into(), refine).expect("lengths fit"))
}

fn expert(precision: Precision, width: usize, rng: &mut ChaCha8Rng) -> Gated<Weight> {
    let [gate, up, down] = [(width, D), (width, D), (D, width)].map(|(rows, cols)| weight(precision, rows, cols, rng));
    Gated { gate, up, down }
}

fn routing(kernels: &mut dyn DynKernels) -> &mut dyn Routing {
    kernels.routing().expect("a GPU")
}

/// Random normalized rows, and their routes.
fn routed_rows(
    kernels: &mut dyn DynKernels,
    n: usize,
    router: Router<'_>,
    rng: &mut ChaCha8Rng,
) -> (DeviceRows, Routes) {
    let x = kernels.upload((0..n * D).map(|_| rng.random_range(-1.0..1.0)).collect(), D);
    let x = kernels.rms_norm(&x, &kernels.vector(vec![0.1; D]), 1e-6);
    let routes = routing(kernels).route(&x, &x, router).expect("an ordinary router");
    (x, routes)
}

fn median(mut values: [f64; 3]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[1]
}

/// Mean microseconds per call to queue it, and to complete it.
fn time(kernels: &mut dyn DynKernels, calls: usize, call: &mut dyn FnMut(&mut dyn DynKernels)) -> [f64; 2] {
    call(kernels); // compiles
    kernels.wait();
    let rounds = [(); 3].map(|()| {
        let since = Instant::now();
        (0..calls).for_each(|_| call(kernels));
        let queued = since.elapsed();
        kernels.wait();
        [queued, since.elapsed()].map(|time| time.as_secs_f64() * 1e6 / calls as f64)
    });
    [0, 1].map(|which| median(rounds.map(|round| round[which])))
}

fn operations(kernels: &mut dyn DynKernels, router: Router<'_>, options: &Options, rng: &mut ChaCha8Rng) {
    let [q, k, v, head] = [D, D, D, VOCAB].map(|rows| kernels.matrix(weight(Precision::Q4, rows, D, rng)));
    let widths = [WIDTH; EXPERTS].into_iter().chain([SHARED_WIDTH]);
    let experts: Vec<_> = widths.map(|width| kernels.expert(expert(Precision::Q4, width, rng))).collect();
    let held: Vec<_> = experts.iter().map(Some).collect();
    let ones = kernels.vector(vec![1.0; D]);
    println!("| operation | rows | us to queue | us until done |\n|---|---|---|---|");
    for &n in &options.rows {
        let pages: Vec<u32> = (0..(1500 + n as u32).div_ceil(32)).collect();
        let head_dim = D / HEADS;
        let precision = KvPrecision::F16;
        let mut cache = kernels.cache(CacheShape {
            layers: 1,
            pages: pages.len(),
            page_tokens: 32,
            heads: HEADS,
            kv_heads: HEADS,
            head_dim,
            precision,
        });
        let spans = |past| [Span { rows: n, past, pages: &pages }];
        let angles = Angles::new(head_dim / 2, vec![0.6; n * head_dim / 2], vec![0.8; n * head_dim / 2]);
        let (x, routes) = routed_rows(kernels, n, router, rng);
        let outputs = routing(kernels).routed_experts(0, &x, &routes, &held);
        let mut line = |what: &str, call: &mut dyn FnMut(&mut dyn DynKernels)| {
            let [queued, done] = time(kernels, options.calls, call);
            println!("| {what} | {n} | {queued:.1} | {done:.1} |");
        };
        line("upload of rows", &mut |gpu| _ = gpu.upload(vec![0.5; n * D], D));
        line("download of routes", &mut |gpu| _ = gpu.download(routes.words.clone()));
        line("q, k, v with biases", &mut |gpu| _ = gpu.linears(&x, &[&q, &k, &v].map(|matrix| (matrix, Some(&ones)))));
        line("rotation and append", &mut |gpu| {
            _ = gpu.append(&mut cache, 0, &spans(128), [&x; 3].map(Clone::clone), (&angles).into())
        });
        line("attention, past 128", &mut |gpu| _ = gpu.attention(x.clone(), &cache, 0, None, &spans(128)));
        line("attention, past 1500", &mut |gpu| _ = gpu.attention(x.clone(), &cache, 0, None, &spans(1500)));
        line("o", &mut |gpu| _ = gpu.linear(&x, &v, None));
        line("residual and norm", &mut |gpu| _ = gpu.add_norm(&x, x.clone(), &ones, 1e-6));
        line("router and top-k", &mut |gpu| _ = routing(gpu).route(&x, &x, router));
        line("experts, the shared one too", &mut |gpu| _ = routing(gpu).routed_experts(0, &x, &routes, &held));
        line("sum, residual and norm", &mut |gpu| _ = routing(gpu).mix(&x, &outputs, None, &ones, 1e-6));
        line("output head", &mut |gpu| _ = gpu.linear(&x, &head, None));
    }
}

fn bandwidth(kernels: &mut dyn DynKernels, router: Router<'_>, options: &Options, rng: &mut ChaCha8Rng) {
    let copy = copy_gb_s(kernels);
    println!("\n| experts | rows | GB/s | share of a copy's {copy:.0} GB/s |\n|---|---|---|---|");
    for precision in Precision::ALL {
        let weights = expert(precision, WIDTH, rng);
        let bytes: usize = weights.each().map(Weight::bytes).iter().sum();
        // Cycle through layers and inputs, so that no cache holds the weights.
        let experts: Vec<DeviceExpert> =
            (0..options.layers * EXPERTS).map(|_| kernels.expert(weights.clone())).collect();
        let layers: Vec<Vec<_>> =
            experts.chunks(EXPERTS).map(|layer| layer.iter().map(Some).chain([None]).collect()).collect();
        for &n in &options.rows {
            let inputs: Vec<_> = (0..options.calls).map(|_| routed_rows(kernels, n, router, rng)).collect();
            let chosen = inputs.iter().map(|(_, routes)| {
                let words = kernels.download(routes.words.clone());
                (0..n).flat_map(|row| routes.row(&words, row).0).map(|route| route.0).collect::<BTreeSet<_>>().len()
            });
            let read = (chosen.sum::<usize>() * bytes) as f64;
            let [_, us] = time(kernels, 1, &mut |gpu| {
                for ((x, routes), (layer, held)) in inputs.iter().zip(layers.iter().enumerate().cycle()) {
                    routing(gpu).routed_experts(layer, x, routes, held);
                }
            });
            println!("| {precision} | {n} | {:.1} | {:.2} |", read / us / 1e3, read / us / 1e3 / copy);
        }
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    let options = Options::parse()?;
    if !matches!(options.device, Device::Cuda(_) | Device::Vulkan(_)) {
        return Err(
            "this measures a GPU: give --device cuda:N or vulkan:N. For the CPU, run coel bench --kernels".into()
        );
    }
    let mut kernels = open(options.device, 0)?;
    let rng = &mut ChaCha8Rng::seed_from_u64(1);
    let [matrix, gate] = [EXPERTS, 1].map(|rows| kernels.matrix(weight(Precision::Exact, rows, D, rng)));
    let router =
        Router { matrix: &matrix, shared_gate: Some(&gate), top_k: TOP_K, norm_topk_prob: false, finer_bits: 22 };
    operations(&mut *kernels, router, &options, rng);
    bandwidth(&mut *kernels, router, &options, rng);
    Ok(())
}

fn main() -> Result<(), String> {
    run().map_err(|error| error.to_string())
}
