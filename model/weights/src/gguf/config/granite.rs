//! Granite 4, with Mamba-2 in some of its layers.

use serde_json::json;

use super::{Config, SettingError, Source, layer_types, plain::granite_multipliers};

pub(super) fn granite_hybrid(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    let Source { keys, table, layers, .. } = source;
    let is_mamba: Vec<_> = (0..*layers).map(|layer| table.has(&format!("blk.{layer}.ssm_in.weight"))).collect();
    // llama.cpp uses this key as the switch of RoPE.
    let has_rope = keys.boolean("rope.scaling.finetuned")?.unwrap_or(true);
    let dims = source.rotary_dim()?;
    if has_rope && dims != source.head_dim {
        let key = keys.name("rope.dimension_count");
        return Err(SettingError::PartialRotation { key, dims, head_dim: source.head_dim });
    }
    let heads = keys.size("ssm.time_step_rank")?;
    let width = keys.size("ssm.inner_size")?;
    config.family("GraniteMoeHybridForCausalLM", "granitemoehybrid");
    config.set(granite_multipliers(source)?);
    config.set(json!({
        "layer_types": layer_types(&is_mamba, "linear_attention"),
        "num_key_value_heads": keys.where_present("attention.head_count_kv", *layers)?,
        "head_dim": source.head_dim,
        "position_embedding_type": if has_rope { "rope" } else { "nope" },
        "rope_parameters": source.rope(dims)?,
        "mamba_expand": width / source.hidden,
        "mamba_n_heads": heads,
        "mamba_d_head": width / heads,
        "mamba_n_groups": keys.size("ssm.group_count")?,
        "mamba_d_state": keys.size("ssm.state_size")?,
        "mamba_d_conv": keys.size("ssm.conv_kernel")?,
        "mamba_conv_bias": table.any_layer_has("ssm_conv1d.bias"),
    }));
    if keys.count("expert_count")?.unwrap_or(0) == 0 {
        config
            .set(json!({"num_local_experts": 0, "shared_intermediate_size": table.side("blk.0.ffn_down.weight", 0)?}));
    } else {
        config.set(source.experts("num_local_experts")?);
        config.set(
            json!({"intermediate_size": source.expert_width()?, "shared_intermediate_size": source.shared_width()?}),
        );
    }
    Ok(())
}
