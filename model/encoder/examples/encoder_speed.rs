//! Times an embedding model or a vision tower from GGUF files, for `scripts/compare_speed.py`.

use std::{env, error::Error, fs, time::Instant};

use coel_encoder::{
    Cpu,
    text::{Embedder, EmbedderConfig, Input},
    vision::{Tower, TowerConfig},
};
use coel_image::Image;
use coel_weights::{
    gguf::{Header, gguf_tensors},
    memory::WeightBytes,
    tensors::Tensors,
};

const USAGE: &str = "usage: encoder_speed THREADS (text MODEL LENGTH... | image MODEL MMPROJ IMAGE)";
const BATCH_PASSAGES: usize = 6;

fn open(path: &str) -> Result<(Header, Tensors), Box<dyn Error>> {
    let bytes = WeightBytes::map(path.as_ref())?.owned()?;
    Ok((Header::parse(bytes.as_slice(), bytes.len() as u64)?, gguf_tensors(&[(path.into(), bytes)])?.1))
}

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<_> = env::args().skip(1).collect();
    let [threads, mode, model, rest @ ..] = &args[..] else { return Err(USAGE.into()) };
    let mut cpu = Cpu::new(threads.parse()?);
    let (model, tensors) = open(model)?;
    let (start, tokens) = match (mode.as_str(), rest) {
        ("text", lengths) => {
            let embedder = Embedder::load(&EmbedderConfig::from_gguf(&model.metadata, &tensors)?, &tensors)?;
            let input = |length: usize| Input { tokens: (1000..).take(length).collect(), second: length };
            let inputs = lengths.iter().map(|length| length.parse().map(input)).collect::<Result<Vec<_>, _>>()?;
            let start = Instant::now();
            for batch in inputs.chunks(BATCH_PASSAGES) {
                embedder.embed(&mut cpu, batch, &mut || true)?;
            }
            (start, inputs.iter().map(|input| input.tokens.len()).sum())
        }
        ("image", [mmproj, image]) => {
            let (header, tensors) = open(mmproj)?;
            let image = Image::new(fs::read(image)?)?;
            let config = TowerConfig::from_gguf(&header, &model.metadata)?.ok_or("the file has no tower")?;
            let tower = Tower::load(&config, &tensors)?;
            let start = Instant::now();
            (start, tower.encode(&image, config.tokens_default(), &mut cpu, &mut || true)?.len() / config.row_width())
        }
        _ => return Err(USAGE.into()),
    };
    println!("{:.1} ms / {tokens} tokens", start.elapsed().as_secs_f64() * 1e3);
    Ok(())
}
