//! Recognizes adapters in formats other than PEFT's, so that a refusal can name the format.

use std::{
    fs::{self, File},
    io::Read,
    path::Path,
};

use super::folder::{CONFIG_FILE, WEIGHTS_FILE, unusable};
use crate::AdapterError;

/// Enough for the first tensor names of a safetensors file, after its metadata.
const HEAD_BYTES: u64 = 1 << 20;
const MLX: &str = "MLX's format (mlx-lm)";
const DIFFUSION: &str = "a format for image models (Kohya or Diffusers)";

/// Substrings of tensor names that identify each format.
const TENSOR_NAMES: [(&str, &str); 7] = [
    (".lora_a\"", MLX),
    (".lora_a.weight\"", "torchtune's format"),
    (".attention.wq.lora_A", "mistral-finetune's format"),
    ("\"lora_unet_", DIFFUSION),
    ("\"unet.", DIFFUSION),
    (".lora_down.weight\"", DIFFUSION),
    ("transformer_blocks.", DIFFUSION),
];

/// Refuses a file in another format, and a folder that has such a file instead of PEFT's weights.
pub(super) fn check(path: &Path) -> Result<(), AdapterError> {
    let files = match fs::read_dir(path) {
        Err(_) => vec![path.to_owned()],
        Ok(_) if path.join(WEIGHTS_FILE).exists() => vec![path.join(WEIGHTS_FILE)],
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
    };
    let Some((file, format)) = files.iter().filter_map(|file| Some((file, format_of(file)?))).min() else {
        return Ok(());
    };
    let why = format!(
        "it is in {format}, and coel reads adapters only in PEFT's ({CONFIG_FILE} and {WEIGHTS_FILE}). Import a PEFT \
         version of the adapter, or merge it into its model and import that with `coel model import`"
    );
    Err(unusable(file, why))
}

fn format_of(file: &Path) -> Option<&'static str> {
    let mut head = Vec::new();
    // Opening a pipe would block.
    if !file.is_file() {
        return None;
    }
    File::open(file).ok()?.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
    let name = file.file_name()?.to_string_lossy().to_lowercase();
    match name.rsplit('.').next()? {
        _ if head.starts_with(b"GGUF") => Some("GGUF format (llama.cpp, Ollama)"),
        _ if head.starts_with(b"algg") => Some("llama.cpp's old GGLA format"),
        "safetensors" => {
            let head = String::from_utf8_lossy(&head);
            let is_peft = head.contains("\"base_model.model.model.");
            if is_peft {
                return None;
            }
            TENSOR_NAMES.iter().find(|(part, _)| head.contains(part)).map(|(_, format)| *format)
        }
        "npz" => Some(MLX),
        "nemo" => Some("NeMo's format"),
        "h5" | "keras" => Some("Keras's format"),
        "onnx_adapter" => Some("ONNX Runtime's format"),
        // Trainers also save optimizer state and arguments with these extensions, so the name must mention an adapter.
        "pt" | "pth" | "ckpt" | "bin" | "lora" if name.contains("adapter") || name.contains("lora") => {
            Some("PyTorch's pickle format")
        }
        _ => None,
    }
}
