//! Nemotron-H, with dense blocks or with experts.

use serde_json::json;

use super::{Config, SettingError, Source, deepseek::grouped_experts};

pub(super) fn nemotron_h(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    const BLOCKS: [(&str, char); 3] = [("ssm_in", 'M'), ("attn_output", '*'), ("ffn_gate_inp", 'E')];
    let Source { keys, table, layers, .. } = source;
    let block = |layer| BLOCKS.iter().find(|(name, _)| table.has(&format!("blk.{layer}.{name}.weight")));
    let pattern: String = (0..*layers).map(|layer| block(layer).map_or('-', |(_, letter)| *letter)).collect();
    let heads = keys.size("ssm.time_step_rank")?;
    config.family("NemotronHForCausalLM", "nemotron_h");
    config.set(json!({
        "hybrid_override_pattern": pattern,
        "layer_norm_epsilon": source.eps()?,
        "num_key_value_heads": keys.where_present("attention.head_count_kv", *layers)?,
        "head_dim": source.head_dim,
        "mamba_num_heads": heads,
        "mamba_head_dim": keys.size("ssm.inner_size")? / heads,
        "n_groups": keys.size("ssm.group_count")?,
        "ssm_state_size": keys.size("ssm.state_size")?,
        "conv_kernel": keys.size("ssm.conv_kernel")?,
        "use_conv_bias": table.any_layer_has("ssm_conv1d.bias"),
    }));
    // The converter states the experts' width as `feed_forward_length` if the configuration has their keys.
    if let Some(layer) = pattern.find('-') {
        config.set(json!({"intermediate_size": table.side(&format!("blk.{layer}.ffn_down.weight"), 0)?}));
    }
    if pattern.contains('E') {
        config.set(grouped_experts(source, [1, 1])?);
        config.set(json!({
            "moe_shared_expert_intermediate_size": source.shared_width()?,
            "moe_latent_size": keys.count("moe_latent_size")?.filter(|width| *width > 0),
        }));
    }
    Ok(())
}
