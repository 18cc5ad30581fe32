//! The released configuration structs, which cannot gain fields. Re-exported by [`crate::config`].

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, ArgMatches, Args, Command, FromArgMatches, Id};
use coel_api::http;
use coel_gossip::Multiaddr;
use coel_model::internal::Yields;
use coel_model::kernels::kv::KvPrecision;
use coel_model::nn::rounding::WireMode;
use coel_model::serve::device::Device;
use coel_store::Bounds;
use serde::Deserialize;

use crate::config::flags::Flags;
use crate::config::{ConfigError, Limits, NodeConfig, Priority, Rate, Size, data_folder};

/// Defines [`NodeArgs`] as a subset of [`Flags`], which supplies each field's parser, variable and help.
macro_rules! node_args {
    ($($field:ident: $kind:ty,)*) => {
        /// The arguments of `coel up` and `coel join`. The same names, with `_` for `-`, are the keys of `coel.toml`.
        #[derive(Debug, Clone, Default, Deserialize)]
        #[serde(from = "Flags", default)]
        pub struct NodeArgs {
            /// The invite that `coel join` uses if it is given none.
            pub invite: Option<String>,
            $(#[doc = concat!("The setting `", stringify!($field), "`.")] pub $field: $kind,)*
        }

        const ARGUMENTS: &[&str] = &[$(stringify!($field)),*];

        impl From<Flags> for NodeArgs {
            fn from(flags: Flags) -> Self {
                Self { invite: flags.invite, $($field: flags.$field,)* }
            }
        }

        impl NodeArgs {
            fn into_flags(self) -> Flags {
                Flags { invite: self.invite, $($field: self.$field,)* ..Flags::default() }
            }
        }

        impl FromArgMatches for NodeArgs {
            fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
                let mut args = Self::default();
                args.update_from_arg_matches(matches)?;
                Ok(args)
            }

            fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
                $(if matches.contains_id(stringify!($field)) {
                    self.$field = Parsed::read(matches, stringify!($field));
                })*
                Ok(())
            }
        }
    };
}

node_args! {
    name: Option<String>,
    store_only: bool,
    memory: Option<Size>,
    vram: Option<Size>,
    disk: Option<Size>,
    kv_tokens: Option<usize>,
    device: Option<String>,
    priority: Option<Priority>,
    precision: Option<Bounds>,
    trunk: Option<Bounds>,
    kv: Option<KvPrecision>,
    quality: Option<WireMode>,
    gate_bias: Vec<f32>,
    api: Option<SocketAddr>,
    api_key: Option<String>,
    api_name: Vec<String>,
    cors: Vec<String>,
    strict_api: bool,
    listen: Vec<Multiaddr>,
    announce: Vec<Multiaddr>,
    peer: Vec<Multiaddr>,
    mdns: Option<bool>,
    relay: Option<bool>,
    upload_limit: Option<Rate>,
    load_threshold: Option<u8>,
}

/// The type of a field of [`NodeArgs`].
trait Parsed {
    fn read(matches: &ArgMatches, id: &str) -> Self;
}

impl Parsed for bool {
    fn read(matches: &ArgMatches, id: &str) -> Self {
        matches.get_flag(id)
    }
}

impl<T: Clone + Send + Sync + 'static> Parsed for Option<T> {
    fn read(matches: &ArgMatches, id: &str) -> Self {
        matches.get_one::<T>(id).cloned()
    }
}

impl<T: Clone + Send + Sync + 'static> Parsed for Vec<T> {
    fn read(matches: &ArgMatches, id: &str) -> Self {
        matches.get_many::<T>(id).into_iter().flatten().cloned().collect()
    }
}

impl Args for NodeArgs {
    fn group_id() -> Option<Id> {
        Some("NodeArgs".into())
    }

    fn augment_args(command: Command) -> Command {
        // Newer flags are left out, because they could collide with those of the embedding program.
        let flags = Flags::augment_args(Command::new("flags"));
        let released = flags.get_arguments().filter(|arg| ARGUMENTS.contains(&arg.get_id().as_str()));
        command.args(released).group(ArgGroup::new("NodeArgs").multiple(true).args(ARGUMENTS))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl NodeArgs {
    /// The `invite` in the `coel.toml` of the data folder `data`.
    ///
    /// # Errors
    /// [`ConfigError`] if the file cannot be read or is invalid.
    pub fn invite_on(data: &Path) -> Result<Option<String>, ConfigError> {
        Ok(Flags::in_file(data)?.invite)
    }

    /// Resolves the configuration for `data`. These arguments, into which clap has already merged `COEL_*`, override
    /// `coel.toml`. Settings that the `coel` program has remembered are not applied.
    ///
    /// # Errors
    /// [`ConfigError`] names the file or the value. A list of devices is refused, because a [`Config`] holds only one.
    pub fn resolve(self, data: &Path) -> Result<Config, ConfigError> {
        let data = data_folder(data)?;
        let args = self.into_flags().over(Flags::in_file(&data)?);
        if args.devices()?.len() > 1 {
            return Err(ConfigError::Value("--device: only the coel program can run a node on several devices".into()));
        }
        // `Config` does not support `gate_kl`. Clear it, so that validation reports no conflict with `gate_bias`.
        let config = Flags { gate_kl: None, ..args }.check(data)?;
        Ok(Config {
            data: config.data,
            listen: config.listen,
            announce: config.announce,
            api: config.api,
            http: config.http,
            peers: config.peers,
            limits: config.limits,
            store_only: config.store_only,
            upload_limit: config.upload_limit,
            device: config.device,
            priority: if config.engine.yields == Yields::Never { Priority::Normal } else { Priority::Low },
            gate_bias: config.gate_bias,
            quality: config.quality,
            name: config.name,
            mdns: config.mdns,
            relay: config.relay,
            load_threshold: config.load_threshold,
        })
    }
}

/// A validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// Data folder, absolute.
    pub data: PathBuf,
    /// Listen addresses for peers.
    pub listen: Vec<Multiaddr>,
    /// Additional addresses advertised to peers.
    pub announce: Vec<Multiaddr>,
    /// Address of the HTTP API.
    pub api: SocketAddr,
    /// Authentication, CORS and strictness of the HTTP API.
    pub http: http::Options,
    /// Peers to dial.
    pub peers: Vec<Multiaddr>,
    /// Resource budgets and precision bounds.
    pub limits: Limits,
    /// Whether the node only stores weights for others.
    pub store_only: bool,
    /// Bandwidth limit for sending weights.
    pub upload_limit: Option<Rate>,
    /// The compute device, or the first of a list of GPUs.
    pub device: Device,
    /// CPU priority of the compute threads.
    pub priority: Priority,
    /// Routing bias towards local experts for each layer, in standard deviations of the router logits. The last value
    /// also applies to all later layers.
    pub gate_bias: Vec<f32>,
    /// Wire precision of activations sent between nodes.
    pub quality: WireMode,
    /// Name of the node.
    pub name: String,
    /// Whether to look for peers on the LAN.
    pub mdns: bool,
    /// Whether the node relays traffic for members that cannot reach one another.
    pub relay: bool,
    /// The smallest change in load that is gossiped, on a scale of 1 to 255.
    pub load_threshold: u8,
}

impl Config {
    /// Whether any layer has a routing bias towards local experts.
    pub fn is_gate_biased(&self) -> bool {
        self.gate_bias.iter().any(|strength| *strength > 0.0)
    }
}

/// Treats every value as set explicitly by the user.
impl From<Config> for NodeConfig {
    fn from(config: Config) -> Self {
        // Read these from `coel.toml`: `Config` has no such fields, and a program that embeds a node must be able to
        // turn the disk cache off, and must not leave open an API that the file protects.
        let Flags { cache_disk, require_key, tls_cert, tls_key, .. } = Flags::in_file(&config.data).unwrap_or_default();
        let engine = Flags { priority: Some(config.priority), ..Flags::default() }.engine();
        Self {
            devices: vec![config.device],
            cache_disk_bytes: cache_disk.map_or(crate::config::CACHE_DISK_BYTES, |size| size.0),
            auto_paging: false,
            api_pull: false,
            checks_token_ids: true,
            requires_key: require_key || coel_api::internal::requires_key(&config.http.auth),
            tls: tls_cert.zip(tls_key).map(|(cert, key)| crate::config::TlsFiles { cert, key }),
            keeps_reasoning: true,
            data: config.data,
            listen: config.listen,
            announce: config.announce,
            api: config.api,
            http: config.http,
            peers: config.peers,
            limits: config.limits,
            store_only: config.store_only,
            upload_limit: config.upload_limit,
            device: config.device,
            engine,
            gate_bias: config.gate_bias,
            quality: config.quality,
            name: config.name,
            mdns: config.mdns,
            relay: config.relay,
            load_threshold: config.load_threshold,
            kv_tokens_is_default: false,
            memory_is_default: false,
            sheds: true,
            keeps_standby: true,
            train_memory_bytes: None,
            split: None,
            kl_budget: None,
            gate_kl: None,
            speculates: true,
            shares_matmuls: true,
            draft_source: None,
            draft: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        node: NodeArgs,
        /// Has the name of a newer flag of coel.
        #[arg(long)]
        threads: Option<String>,
    }

    #[test]
    fn embedding_program_parses_and_updates_the_released_flags() {
        let line = "program --name desk --store-only --wire int8 --cors a,b --mdns false --threads many";
        let mut program = Program::try_parse_from(line.split(' ')).unwrap();
        assert!(program.node.store_only && !program.node.strict_api && program.node.quality.is_some());
        program.try_update_from(["program", "--kv-tokens", "64"]).unwrap();
        let Program { node, threads } = program;
        assert_eq!((node.name.as_deref(), node.mdns, node.kv_tokens), (Some("desk"), Some(false), Some(64)));
        assert_eq!(node.cors, ["a", "b"]);
        assert_eq!(threads.as_deref(), Some("many"));
        assert_eq!(NodeArgs::augment_args(Command::new("program")).get_arguments().count(), ARGUMENTS.len());
    }

    #[test]
    fn released_keys_deserialize_and_unknown_keys_are_refused() {
        let args: NodeArgs = toml::from_str("invite = 'x'\nkv_tokens = 64").unwrap();
        assert_eq!((args.invite.as_deref(), args.kv_tokens), (Some("x"), Some(64)));
        assert!(toml::from_str::<NodeArgs>("kv_token = 64").is_err());
    }
}
