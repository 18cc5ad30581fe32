//! The names that transformers gives a model's modules, and the tensor names that PEFT derives from them.

use coel_weights::config::{Family, ModelSpec};

use crate::{Target, target::trunk_targets};

/// PEFT's prefix for module names.
const PREFIX: &str = "base_model.model.";

/// Parts of a name that come from `torch.compile`, FSDP and activation checkpointing.
const WRAPPERS: [&str; 3] = ["_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"];

/// The two fused parameters of a layer's experts, in the order that transformers declares them.
pub(super) fn fused(spec: &ModelSpec) -> [&'static str; 2] {
    [if spec.has_gates() { "gate_up_proj" } else { "up_proj" }, "down_proj"]
}

/// The coel matrix that a PEFT module maps to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// A matrix that coel holds in the same form.
    Matrix(Target),
    /// The gate (0) or up (1) projection of one expert, as transformers 4 has them.
    ExpertHalf { expert: u16, half: usize },
    /// One fused parameter of all experts. PEFT gives both fused parameters the name of their module, so only the shape
    /// tells them apart.
    Experts,
}

/// Splits a tensor's name into the module's name and which factor it is: A (0) or B (1).
pub(super) fn factor(tensor: &str) -> Option<(String, usize)> {
    let parts: Vec<_> = tensor.split('.').filter(|part| !WRAPPERS.contains(part)).collect();
    let factors = ["lora_A", "lora_B", "lora_embedding_A", "lora_embedding_B"];
    let at = parts.iter().position(|part| factors.contains(part))?;
    let is_embedding = parts[at].starts_with("lora_embedding_");
    let is_b = parts[at].ends_with("_B");
    // Checkpoints of training frameworks keep the adapter's name: `lora_A.default.weight`.
    if !is_embedding && !matches!(parts[at + 1..], ["weight"] | [_, "weight"]) {
        return None;
    }
    // Drop the leading wrappers, however many, and put one `model.` back where it belongs.
    let start = parts.iter().take_while(|part| matches!(**part, "module" | "base_model" | "model")).count();
    let module = parts[start..at].join(".");
    let is_outside_model = module == "lm_head" || module.starts_with("backbone.");
    let module = if is_outside_model { module } else { format!("model.{module}") };
    Some((module, usize::from(is_b)))
}

/// The layer and place of a module. The error says what the module is instead.
pub(super) fn place(spec: &ModelSpec, module: &str) -> Result<(usize, Place), &'static str> {
    const UNKNOWN: &str = "a module that the model does not have";
    let parts: Vec<_> = module
        .split('.')
        .skip_while(|part| matches!(*part, "model" | "language_model" | "text_model" | "backbone"))
        .collect();
    let (layer, rest) = match parts[..] {
        ["layers", layer, ref rest @ ..] => (layer.parse().map_err(|_| UNKNOWN)?, rest),
        ["embed_tokens" | "embeddings"] => return Err("the token embedding"),
        ["lm_head"] => return Err("the output head"),
        [encoder, ..] if ["visual", "vision", "connector", "audio"].iter().any(|word| encoder.contains(word)) => {
            return Err("an image or audio encoder");
        }
        _ => return Err(UNKNOWN),
    };
    let name = rest.join(".");
    // GLM's checkpoints have no `forget_gate`, which transformers adds when it loads them.
    for (target, known) in trunk_modules(spec, layer) {
        if known == name || known.replace("forget_gate.", "") == name {
            return Ok((layer, Place::Matrix(target)));
        }
    }
    // Fall back to the standard names. The caller reports a target that this layer turns out to lack.
    let named = |targets: &[Target], name: &str| {
        let found = targets.iter().find(|target| target.to_string() == name);
        found.copied().map(Place::Matrix).ok_or(UNKNOWN)
    };
    let place = match *rest {
        ["self_attn", "kv_b_proj" | "o_a_proj"] => return Err("a matrix that coel applies head by head"),
        _ if rest.contains(&"indexer") => return Err("the attention indexer"),
        ["attn_hyper_connection" | "mlp_hyper_connection", ..] => return Err("the mixing of residual streams"),
        ["ple", ..] => return Err("the n-gram embedding"),
        ["self_attn", name] if spec.layers().get(layer).is_none_or(|layer| layer.attention().is_some()) => {
            named(&Target::ATTENTION, name)?
        }
        ["experts"] | ["experts", "base_layer"] => Place::Experts,
        ["mlp" | "block_sparse_moe" | "mixer", "gate" | "router", ..] | ["router", ..] => return Err("the router"),
        ["mlp", "shared_expert_gate"] => return Err("the gate of the shared expert"),
        ["mlp" | "block_sparse_moe" | "mixer", "experts", ref wrapper @ ..]
            if matches!(wrapper, [] | ["base_layer"]) =>
        {
            Place::Experts
        }
        // Granite before transformers 5.
        ["block_sparse_moe", "input_linear" | "output_linear"] => Place::Experts,
        ["mlp" | "block_sparse_moe" | "mixer", "experts", expert, name] => {
            let expert = expert.parse().map_err(|_| UNKNOWN)?;
            match name {
                "up_proj" if !spec.has_gates() => Place::Matrix(Target::ExpertGateUp(expert)),
                "gate_proj" | "w1" if spec.has_gates() => Place::ExpertHalf { expert, half: 0 },
                "up_proj" | "w3" if spec.has_gates() => Place::ExpertHalf { expert, half: 1 },
                "down_proj" | "w2" => Place::Matrix(Target::ExpertDown(expert)),
                _ => return Err(UNKNOWN),
            }
        }
        ["mlp", name] | ["mlp", "shared_expert", name] => named(&Target::BLOCK, name)?,
        _ => return Err(UNKNOWN),
    };
    Ok((layer, place))
}

/// The name that `rank_pattern` and `alpha_pattern` match for fused parameter `which` of [`fused`], held by `module`.
pub(super) fn parameter(spec: &ModelSpec, module: &str, which: usize) -> String {
    match module.trim_end_matches(".base_layer") {
        module if module.ends_with("experts") => format!("{module}.{}", fused(spec)[which]),
        module => format!("{module}.weight"),
    }
}

/// The targets of a layer outside its routed experts, each with the name of its module within the layer.
pub(super) fn trunk_modules(spec: &ModelSpec, layer: usize) -> impl Iterator<Item = (Target, String)> {
    let prefix = format!("model.layers.{layer}.");
    let module = move |tensor: &str| tensor.trim_start_matches(&prefix).trim_end_matches(".weight").to_owned();
    trunk_targets(spec, layer).into_iter().map(move |(target, tensor)| (target, module(&tensor.name)))
}

/// Whether transformers holds the experts transposed, with the outputs of gate and up interleaved.
pub(super) fn alternates_experts(spec: &ModelSpec) -> bool {
    spec.family() == Family::GptOss
}

/// The module of a layer's routed experts in transformers 5.
pub(super) fn experts(spec: &ModelSpec) -> &'static str {
    match spec.family() {
        Family::GraniteMoe | Family::GraniteHybrid => "block_sparse_moe.experts",
        Family::Gemma4 | Family::Gemma4Unified => "experts",
        Family::NemotronH => "mixer.experts",
        _ => "mlp.experts",
    }
}

/// Whether transformers loads the model with its encoders. `AutoModelForCausalLM` leaves out those of Qwen3.5 and
/// later.
pub(super) fn has_encoders(spec: &ModelSpec) -> bool {
    match spec.family() {
        Family::Qwen3VlMoe | Family::Glm5Next => true,
        Family::Gemma4 | Family::Gemma4Unified => spec.is_wrapped() || spec.is_gguf(),
        Family::KimiK2 | Family::Mistral4 | Family::Llama | Family::Qwen3 => spec.is_wrapped(),
        _ => false,
    }
}

/// The full path of the module or parameter `name` in layer `layer`.
pub(super) fn in_model(spec: &ModelSpec, layer: usize, name: &str) -> String {
    let text_model = if spec.family() == Family::Llama { "text_model." } else { "language_model." };
    format!("model.{}layers.{layer}.{name}", if has_encoders(spec) { text_model } else { "" })
}

/// The names of the tensors A and B of a module.
pub(super) fn tensors(module: &str) -> [String; 2] {
    ["lora_A", "lora_B"].map(|factor| format!("{PREFIX}{module}.{factor}.weight"))
}
