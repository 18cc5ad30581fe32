//! Combines the layers of a node's configuration. Highest first: flags, `COEL_*`, `coel.toml`, remembered settings,
//! defaults.
//!
//! Invariants: only flags and variables are remembered, so a key deleted from `coel.toml` stays deleted; a remembered
//! value is dropped if it conflicts with a higher layer; and a node that required an API key does so until the user
//! resets that. Nothing is written here.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use anyhow::anyhow;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use coel_api::http::keys::is_named;
use coel_model::nn::wire_costs::WireSetting;
use coel_model::serve::device_name::Device;
use coel_placement::size::Rate;
use coel_placement::size::number::unquote;

use super::invalid::InvalidSetting;
use super::remembered::{Settings, flag, keys};
use super::secrets::ExposedSecret;
use super::toml_file::Document;
use super::{ConfigError, FILE_NAME, File, Flags, KeyRecord, NodeConfig, PEER_PORT, data_folder, default_listen};

/// The value of `--reset` that stands for every setting.
const ALL: &str = "all";
/// The value of `--reset` that forgets the [`KeyRecord`].
const API_KEY: &str = "api_key";
/// These settings widen access to the API. They are forgotten with the key that guards it.
const GUARDED: [&str; 4] = ["cors", "api_name", "api_pull", "trust_proxy"];

/// A command's [`Flags`] and its `--reset`.
#[derive(Debug, Clone)]
pub(crate) struct StartArgs {
    pub args: Flags,
    /// The values given on the command line.
    pub flags: Settings,
    /// The values given on the command line or in the environment.
    given: Settings,
    reset: Vec<String>,
}

/// Everything that one start of a node needs.
#[derive(Debug)]
pub(crate) struct Startup {
    pub config: NodeConfig,
    /// The settings remembered before this start.
    pub previous: Settings,
    /// The remembered settings that apply to this start.
    pub restored: Settings,
    /// The settings to remember once the start has succeeded.
    pub next: Settings,
    /// Messages for the user about this start, such as remembered settings that were dropped.
    pub notes: Vec<String>,
    pub exposed_secrets: Vec<ExposedSecret>,
    /// What the last start remembered of its key.
    pub previous_key: KeyRecord,
    /// What this start remembers of its key.
    pub next_key: KeyRecord,
    api_is_default: bool,
    pub listen_is_default: bool,
}

impl Args for StartArgs {
    fn augment_args(command: Command) -> Command {
        let help = "Forget remembered settings: flag names such as `memory,store-only`, or `all`";
        let details = "A node remembers the flags and COEL_* variables of its last successful starts, the API key as a hash. \
                       Flags, variables and coel.toml override remembered values.";
        let reset = Arg::new("reset").long("reset").env("COEL_RESET").value_name("NAME").value_delimiter(',');
        let reset = reset.action(ArgAction::Append).value_parser(reset_key).help_heading(super::flags::NODE);
        Flags::augment_args(command).arg(reset.help(help).long_help(format!("{help}\n\n{details}")))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for StartArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self {
            args: Flags::from_arg_matches(matches)?,
            flags: Settings::given(matches, &[ValueSource::CommandLine]),
            given: Settings::given(matches, &[ValueSource::CommandLine, ValueSource::EnvVariable]),
            reset: matches.get_many("reset").into_iter().flatten().cloned().collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn reset_key(name: &str) -> anyhow::Result<String> {
    let key = name.trim_start_matches('-').replace('-', "_");
    let mut keys = keys();
    keys.push(API_KEY.into());
    if key == ALL || keys.contains(&key) {
        Ok(key)
    } else {
        Err(anyhow!("expected {ALL} or one of {}", keys.join(", ").replace('_', "-")))
    }
}

impl StartArgs {
    /// Lists the options that the running node on `data` ignores: all flags, and variables that differ from its
    /// saved settings.
    pub fn ignored(&self, data: &Path) -> Vec<String> {
        let mut ignored = Vec::new();
        if !self.flags.is_empty() {
            ignored.push(self.flags.to_string());
        }
        let Ok(running) = Settings::read(data) else { return ignored };
        // The node may run with `split` although it has not remembered it.
        let variables = self.given.clone().without(|key| self.flags.has(key) || key == "split");
        for key in variables.keys_differing_from(&running) {
            ignored.push(format!("COEL_{}", key.to_ascii_uppercase()));
        }
        ignored
    }

    /// The configuration of the node on `data`.
    pub fn resolve(self, data: &Path) -> Result<Startup, ConfigError> {
        let Self { args, given, reset, .. } = self;
        let data = data_folder(data)?;
        let path = data.join(FILE_NAME);
        let File { args: file, keys: file_keys, document } = File::read(&path)?;
        // A named key in a flag or a variable is a client's, so it does not displace the node's own.
        let is_own = |key: &String| !is_named(key.as_bytes());
        let given_key = args.api_key.clone().filter(is_own);
        let is_key_in_file = given_key.is_none() && file.api_key.as_ref().is_some_and(is_own);
        let secret_in_file = file.api_key.as_ref().map(|_| "an API key").or(file.invite.as_ref().map(|_| "an invite"));
        let explicit = Flags {
            // Merge the switches here, because `over` cannot distinguish an explicit `false` from an unset flag.
            store_only: if given.has("store_only") { args.store_only } else { file.store_only },
            strict_api: if given.has("strict_api") { args.strict_api } else { file.strict_api },
            require_key: if given.has("require_key") { args.require_key } else { file.require_key },
            api_pull: if given.has("api_pull") { args.api_pull } else { file.api_pull },
            trust_proxy: if given.has("trust_proxy") { args.trust_proxy } else { file.trust_proxy },
            api_key: given_key.or_else(|| file.api_key.clone()).or_else(|| args.api_key.clone()),
            ..args.over(file)
        };

        let resets_all = reset.iter().any(|key| key == ALL);
        let previous = match Settings::read(&data) {
            // `--reset all` also recovers from settings that cannot be read.
            Err(_) if resets_all => Settings::default(),
            read => read?,
        };
        let is_reset = |key: &str| resets_all || reset.iter().any(|other| other == key);
        let is_in_file = |key: &str| file_keys.iter().any(|other| other == key);
        let restored = previous.clone().without(|key| is_reset(key) || given.has(key) || is_in_file(key));
        let conflicts = conflicts(&restored.parse(&data)?, &explicit);
        let restored = restored.without(|key| conflicts.iter().any(|(dropped, _)| *dropped == key));
        let dropped = |(key, other): &(&str, &str)| {
            format!("Dropped the remembered {}, which conflicts with {other}.", flag(key))
        };
        let mut notes: Vec<_> = conflicts.iter().map(dropped).collect();

        let previous_key = KeyRecord::read(&data);
        let sets_require_key = given.has("require_key") || is_in_file("require_key");
        let waives_key = is_reset("require_key") || (sets_require_key && !explicit.require_key);
        let kept_key = match previous_key {
            _ if is_reset(API_KEY) => KeyRecord::Open,
            KeyRecord::Required(None) if waives_key => KeyRecord::Open,
            kept => kept,
        };
        let asks_for_key = explicit.requires_key() || restored.parse(&data)?.require_key;
        let requires_key = asks_for_key || kept_key != KeyRecord::Open;
        let opens = previous_key != KeyRecord::Open && !requires_key;
        let restored = restored.without(|key| opens && GUARDED.contains(&key));

        let mut args = explicit.over(restored.parse(&data)?);
        args.require_key = requires_key;
        if let Some(api) = args.api
            && restored.has("api")
            && args.check_api(api).is_err()
        {
            args.api = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, api.port())));
            notes.push(format!(
                "The remembered --api {api} needs an API key: serving on 127.0.0.1 only. Pass --api-key or --require-key."
            ));
        }
        let key_note = if opens {
            Some("Warning: the node no longer requires an API key, so any program on this machine can use the API.")
        } else if args.api_key.as_ref().is_some_and(|key| !is_own(key)) {
            Some("The API key is a named one, not the node's own. Requests now need a key (undo with --reset api-key).")
        } else {
            (requires_key && !asks_for_key).then_some("The node still requires an API key (undo with --reset api-key).")
        };
        notes.extend(key_note.map(str::to_owned));
        let kl_budget = wire_setting(&given, &document, &restored).and_then(WireSetting::budget);
        // Show the limit in both megabytes and megabits, because users write `mb/s` for either.
        if let Some(Rate(bytes)) = args.upload_limit {
            notes.push(format!("Upload limit: {} MB/s ({} Mbit/s)", bytes as f64 / 1e6, bytes as f64 / 125e3));
        }
        // Validation errors name flags. If the value came from the file, prefix the error with its line.
        let locate = |invalid: InvalidSetting| {
            let key = invalid.key();
            if given.has(key) || !is_in_file(key) {
                return ConfigError::from(invalid);
            }
            let message = document.at_key(key, &invalid.to_string()).to_string();
            ConfigError::File { path: path.clone(), message }
        };
        let in_file = secret_in_file.and_then(|secret| ExposedSecret::find(&path, secret));
        let tls_key = args.tls_key.as_deref().and_then(|key| ExposedSecret::find(key, "the private key for HTTPS"));
        let (api_is_default, listen_is_default) = (args.api.is_none(), args.listen.is_empty());
        let mut config = NodeConfig { kl_budget, ..args.check(data).map_err(locate)? };
        if let (KeyRecord::Required(Some(hash)), None) = (kept_key, config.http.auth.key_hash()) {
            config.http.auth = config.http.auth.with_key_hash(hash);
        }
        let remembered_hash = config.http.auth.key_hash().filter(|_| !is_key_in_file);
        Ok(Startup {
            api_is_default,
            listen_is_default,
            config,
            // Do not remember `split`: the mesh's log stores it, and restoring an old value would undo a later change
            // made on another node.
            next: given.without(|key| key == "split").over(restored.clone()),
            previous,
            restored,
            notes,
            exposed_secrets: in_file.into_iter().chain(tls_key).collect(),
            previous_key,
            next_key: if requires_key { KeyRecord::Required(remembered_hash) } else { KeyRecord::Open },
        })
    }
}

/// `--quality` as it was written, from the highest layer that sets it.
fn wire_setting(given: &Settings, file: &Document, restored: &Settings) -> Option<WireSetting> {
    let in_file = || {
        let table: toml::Table = file.read().ok()?;
        let value = table.get("quality").or(table.get("wire"))?;
        unquote(value.as_str()?).to_ascii_lowercase().parse().ok()
    };
    given.value("quality").or_else(in_file).or_else(|| restored.value("quality"))
}

/// The remembered keys that cannot be combined with `explicit`, each with the setting that displaces it.
fn conflicts(remembered: &Flags, explicit: &Flags) -> Vec<(&'static str, &'static str)> {
    let is_cpu = |args: &Flags| args.device.as_ref().is_some_and(|device| matches!(device.parse(), Ok(Device::Cpu)));
    let sets_bias = |args: &Flags| args.gate_bias.iter().any(|strength| *strength > 0.0);
    let fits_bias = |args: &Flags| args.gate_kl.is_some_and(|budget| budget.nats() > 0.0);
    let rules = [
        (remembered.vram.is_some() && is_cpu(explicit), "vram", "--device cpu"),
        (remembered.vram.is_some() && explicit.store_only, "vram", "--store-only"),
        (explicit.vram.is_some() && is_cpu(remembered), "device", "--vram"),
        (explicit.vram.is_some() && remembered.store_only, "store_only", "--vram"),
        (sets_bias(remembered) && fits_bias(explicit), "gate_bias", "--gate-kl"),
        (fits_bias(remembered) && sets_bias(explicit), "gate_kl", "--gate-bias"),
    ];
    rules.into_iter().filter_map(|(applies, key, other)| applies.then_some((key, other))).collect()
}

impl Startup {
    /// Replaces default ports that another process holds with free ones, for this start only.
    pub fn avoid_taken_ports(&mut self) {
        let config = &mut self.config;
        let peers = (Ipv4Addr::UNSPECIFIED, PEER_PORT);
        let mut taken = Vec::new();
        if self.listen_is_default && (TcpListener::bind(peers).is_err() || UdpSocket::bind(peers).is_err()) {
            config.listen = default_listen(0);
            taken.push(PEER_PORT);
        }
        if self.api_is_default && TcpListener::bind(config.api).is_err() {
            taken.push(config.api.port());
            config.api.set_port(0);
        }
        self.notes.extend(taken.iter().map(|port| format!("Port {port} is in use; using a free port instead.")));
    }
}

#[cfg(test)]
mod tests {
    use coel_model::serve::setup::ExecutorKind;

    use super::*;
    use crate::config::KV_TOKENS;

    struct Folder(tempfile::TempDir);

    impl Folder {
        fn new() -> Self {
            Self(tempfile::tempdir().unwrap())
        }

        fn write(&self, file: &str, text: &str) {
            std::fs::write(self.0.path().join(file), text).unwrap();
        }

        fn resolve(&self, flags: &str) -> Result<Startup, String> {
            let command = StartArgs::augment_args(Command::new("up").no_binary_name(true));
            let matches = command.mut_args(|arg| arg.env(None)).try_get_matches_from(flags.split_whitespace());
            let args = StartArgs::from_arg_matches(&matches.map_err(|error| error.to_string())?).unwrap();
            args.resolve(self.0.path()).map_err(|error| error.to_string())
        }

        /// Simulates a successful start: resolves the flags and saves the settings to remember.
        #[track_caller]
        fn start(&self, flags: &str) -> Startup {
            let startup = self.resolve(flags).unwrap();
            startup.next.write(self.0.path()).unwrap();
            startup.next_key.write(self.0.path()).unwrap();
            startup
        }

        /// Whether a start requires a key, and the hash of the node's own.
        fn key_after(&self, flags: &str) -> (bool, Option<blake3::Hash>) {
            let config = self.start(flags).config;
            (config.requires_key, config.http.auth.key_hash())
        }
    }

    #[test]
    fn a_draft_model_is_found_from_any_working_directory_and_unused_without_speculation() {
        let folder = Folder::new();
        let draft = |flags| folder.start(flags).config.draft_source;
        assert!(folder.start("").config.speculates);
        assert_eq!([draft("--draft org/name"), draft("")], [Some("org/name".into()), Some("org/name".into())]);
        draft("--draft .");
        assert_eq!(draft(""), std::env::current_dir().ok());
        folder.write("small.gguf", "");
        folder.write(FILE_NAME, "draft = 'small.gguf'");
        assert_eq!(draft(""), Some(folder.0.path().join("small.gguf")));
        folder.write(FILE_NAME, "draft = 'small.gguf'\nspeculate = 'off'");
        assert_eq!((draft(""), folder.start("").config.speculates), (None, false));
    }

    #[test]
    fn every_flag_survives_a_restart() {
        let folder = Folder::new();
        let (first, second) = (folder.start(crate::config::flags::EVERY_FLAG), folder.start(""));
        assert_eq!(format!("{:?}", first.config), format!("{:?}", second.config));
        let missing: Vec<_> = keys().into_iter().filter(|key| key != "split" && !second.restored.has(key)).collect();
        assert!(missing.is_empty(), "{missing:?}");
        assert_eq!(folder.start(&second.restored.to_string()).next, first.next, "they are shown as flags");
    }

    #[test]
    fn remembered_settings_are_the_lowest_layer() {
        let folder = Folder::new();
        folder.start("--name laptop --memory 61MiB --disk 1GiB --quality int8");
        folder.write(FILE_NAME, "memory = '70MiB'\nkv_tokens = 128\nwire = 'bf16'");
        let startup = folder.start("--disk 2GiB");
        let limits = startup.config.limits;
        assert_eq!((limits.memory_bytes, limits.disk_bytes), (70 << 20, Some(2 << 30)));
        assert_eq!(startup.restored.to_string(), "--name laptop");
        folder.write(FILE_NAME, "");
        assert_eq!(folder.start("").restored.to_string(), "--disk 2GiB --name laptop", "deleted keys stay deleted");
    }

    #[test]
    fn settings_can_be_undone() {
        let folder = Folder::new();
        folder.start("--name laptop --disk 1GiB --kv-tokens 99 --store-only --strict-api");
        let startup = folder.start("--reset disk,kv-tokens --strict-api=false");
        assert_eq!((startup.config.limits.disk_bytes, startup.config.http.strict), (None, false));
        assert_eq!(folder.start("").restored.to_string(), "--name laptop --store-only --strict-api=false");
        assert_eq!(folder.start("--reset all --kv q8").next.to_string(), "--kv q8");
        folder.write(FILE_NAME, "store_only = true");
        assert!(!folder.start("--store-only=false").config.store_only);
        assert!(folder.resolve("--reset memroy").unwrap_err().contains("memory"));
    }

    #[test]
    fn shedding_is_on_unless_a_layer_turns_it_off() {
        let folder = Folder::new();
        let sheds = |flags| folder.start(flags).config.sheds();
        assert_eq!(["", "--shed false", "", "--reset shed"].map(sheds), [true, false, false, true]);
        folder.write(FILE_NAME, "shed = false\nname = 'rack'");
        assert_eq!(["", "--shed true", ""].map(sheds), [false, true, false]);
        for (text, line) in [("shed = 'never'", "line 1"), ("shed = true\nmemory = 'much'", "line 2")] {
            folder.write(FILE_NAME, text);
            let error = folder.resolve("").unwrap_err();
            assert!(error.contains(FILE_NAME) && error.contains(line), "{error}");
        }
    }

    #[test]
    fn a_value_out_of_range_is_traced_to_its_line() {
        let folder = Folder::new();
        for line in ["kv_tokens = 0", "device = 'tpu'", "cors = 'localhost'", "api = '0.0.0.0:1'", "disk = 0"] {
            folder.write(FILE_NAME, &format!("name = 'a'\n{line}"));
            let error = folder.resolve("").unwrap_err();
            assert!(error.contains(&format!("{FILE_NAME}: line 2: {line}: ")), "{error}");
        }
        assert!(!folder.resolve("--disk 0").unwrap_err().contains(FILE_NAME));
    }

    #[test]
    fn devices_are_a_string_or_a_list_in_the_file() {
        use Device::{Auto, Cuda, Vulkan};
        let folder = Folder::new();
        assert_eq!(folder.start("").config.devices(), [Auto]);
        for text in ["device = 'cuda:1,cuda:0'", "device = ['cuda:1', 'cuda:0']"] {
            folder.write(FILE_NAME, text);
            let config = folder.start("").config;
            assert_eq!((config.device, config.devices()), (Cuda(1), &[Cuda(1), Cuda(0)][..]));
        }
        assert_eq!(folder.start("--device vulkan:0").config.devices(), [Vulkan(0)]);
        for (text, cause) in [("device = 0", "or a list such as"), ("device = []", "is not a device")] {
            folder.write(FILE_NAME, text);
            let error = folder.resolve("").unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn standby_is_on_unless_a_layer_turns_it_off() {
        let folder = Folder::new();
        let standby = |flags| folder.start(flags).config.keeps_standby();
        assert_eq!(["", "--standby false", "", "--reset standby"].map(standby), [true, false, false, true]);
        folder.write(FILE_NAME, "standby = false");
        assert_eq!(["", "--standby true"].map(standby), [false, true]);
    }

    #[test]
    fn the_executor_comes_from_the_highest_layer() {
        use ExecutorKind::{Burn, Tuned};
        let folder = Folder::new();
        let executor = |flags| folder.start(flags).config.executor();
        assert_eq!(["", "--executor burn", "", "--reset executor"].map(executor), [Tuned, Burn, Burn, Tuned]);
        folder.write(FILE_NAME, "executor = 'burn'");
        assert_eq!(["", "--executor tuned", ""].map(executor), [Burn, Tuned, Burn]);
        assert!(folder.resolve("--executor torch").unwrap_err().contains("expected tuned or burn"));
        folder.write(FILE_NAME, "executor = 'torch'");
        let error = folder.resolve("").unwrap_err();
        assert!(error.contains(FILE_NAME) && error.contains("`burn`"), "{error}");
    }

    #[test]
    fn the_kl_budget_comes_from_the_layer_that_sets_the_quality() {
        let folder = Folder::new();
        let budget = |flags| folder.start(flags).config.kl_budget().map(|budget| budget.to_string());
        assert_eq!(budget("--wire auto").as_deref(), Some("1e-3"));
        assert_eq!(budget("").as_deref(), Some("1e-3"));
        folder.write(FILE_NAME, "wire = 'auto:2e-4'");
        assert_eq!(budget("").as_deref(), Some("2e-4"));
        assert_eq!(budget("--quality auto:int8"), None);
    }

    #[test]
    fn default_kv_tokens_is_not_remembered() {
        let folder = Folder::new();
        let kv = |flags| {
            let config = folder.start(flags).config;
            (config.limits.kv_tokens, config.kv_tokens_is_default())
        };
        let expected = [true, true, false, false, true].map(|is_default| (KV_TOKENS, is_default));
        assert_eq!(["", "", "--kv-tokens 4096", "", "--reset kv-tokens"].map(kv), expected);
    }

    #[test]
    fn a_public_address_falls_back_to_loopback_without_its_key() {
        let folder = Folder::new();
        folder.start("--api 0.0.0.0:8000 --api-key hunter2");
        for file in ["settings.json", "had-api-key"] {
            assert!(!std::fs::read_to_string(folder.0.path().join(file)).unwrap().contains("hunter2"));
        }
        assert_eq!(folder.start("").config.api.to_string(), "0.0.0.0:8000");
        let startup = folder.start("--reset api-key");
        assert_eq!(startup.config.api.to_string(), "127.0.0.1:8000");
        assert!(startup.notes[0].contains("--api-key"), "{:?}", startup.notes);
        assert_eq!(folder.start("--api-key hunter2").config.api.to_string(), "0.0.0.0:8000");
        assert!(folder.resolve("--api 0.0.0.0:8000 --reset api-key").unwrap_err().contains("--api-key"));
    }

    #[test]
    fn a_key_is_required_until_that_is_reset() {
        let own = |key: &str| (true, Some(blake3::hash(key.as_bytes())));
        let (open, only_named) = ((false, None), (true, None));
        let folder = Folder::new();
        for (flags, expected) in [
            ("", open),
            ("--api-key first", own("first")),
            ("", own("first")),
            ("--api-key second", own("second")),
            ("--api-key sk-coel-app", own("second")),
            ("--require-key=false", own("second")),
            ("--reset api-key", open),
            ("", open),
            ("--api-key sk-coel-app", only_named),
            ("", only_named),
            ("--reset all", open),
            ("--require-key", only_named),
            ("--reset api-key", only_named),
            ("--reset require-key", open),
            ("--require-key", only_named),
            ("--require-key=false", open),
        ] {
            assert_eq!(folder.key_after(flags), expected, "{flags}");
        }
        folder.write(FILE_NAME, "api_key = 'filed'");
        assert_eq!(folder.key_after("--api-key sk-coel-app"), own("filed"));
        folder.write(FILE_NAME, "");
        assert_eq!(folder.key_after(""), only_named, "a deleted key stays deleted");
        for record in ["", "damaged"] {
            folder.write("had-api-key", record);
            assert_eq!(folder.key_after(""), only_named, "{record}");
        }
    }

    #[test]
    fn requiring_named_keys_guards_a_public_address_across_restarts() {
        let folder = Folder::new();
        folder.start("--api 0.0.0.0:8000 --require-key --api-key hunter2 --api-pull");
        let config = folder.start("").config;
        assert_eq!(
            (config.api.to_string().as_str(), config.requires_key, config.api_pull),
            ("0.0.0.0:8000", true, true)
        );
        let config = folder.start("--require-key=false --reset api-key").config;
        assert_eq!((config.api.to_string().as_str(), config.requires_key), ("127.0.0.1:8000", false));
    }

    #[test]
    fn a_certificate_needs_its_key_and_is_found_beside_the_file() {
        let folder = Folder::new();
        assert!(folder.resolve("--ssl-certfile a.pem").unwrap_err().contains("needs --tls-key"));
        folder.write(FILE_NAME, "tls_key = 'key.pem'");
        assert!(folder.resolve("").unwrap_err().contains("line 1: tls_key = 'key.pem': --tls-key needs --tls-cert"));
        let files = folder.start("--ssl-cert-file a.pem").config.tls.unwrap();
        assert_eq!((files.cert, files.key), ("a.pem".into(), folder.0.path().join("key.pem")));
        assert!(folder.start("").config.tls.is_some(), "the certificate's path is remembered");
        folder.write(FILE_NAME, r#"tls_key = "-----BEGIN PRIVATE KEY-----\nHunter2""#);
        let error = folder.resolve("").unwrap_err();
        assert!(error.contains("paths of files") && !error.contains("Hunter2"), "{error}");
    }

    #[cfg(unix)]
    #[test]
    fn a_secret_that_others_can_read_is_reported_without_its_text() {
        use std::os::unix::fs::PermissionsExt;
        let folder = Folder::new();
        let set_mode = |path: &Path, mode| std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
        for (text, folder_mode, file_mode, expected) in [
            ("api_key = 'hunter2'", 0o755, 0o644, "has an API key, and other users can read it; run `chmod 600 /"),
            ("invite = 'hunter2'", 0o750, 0o640, "has an invite"),
            ("api_key = 'hunter2'", 0o755, 0o600, ""),
            ("api_key = 'hunter2'", 0o700, 0o644, ""),
            ("name = 'desk'", 0o755, 0o644, ""),
        ] {
            folder.write(FILE_NAME, text);
            set_mode(folder.0.path(), folder_mode);
            set_mode(&folder.0.path().join(FILE_NAME), file_mode);
            let said: String = folder.start("").exposed_secrets.iter().map(ToString::to_string).collect();
            assert!(said.contains(expected) && said.is_empty() == expected.is_empty(), "{text}: {said}");
            assert!(!said.contains("hunter2"));
            assert!(folder.start("").exposed_secrets.iter().all(ExposedSecret::close));
            assert!(folder.start("").exposed_secrets.is_empty(), "{text}");
        }
    }

    #[test]
    fn api_access_settings_are_forgotten_with_the_key() {
        let folder = Folder::new();
        let flags = "--api-name a.test --api-pull --cors http://a.test --trust-proxy";
        let given = folder.start(&format!("--api-key hunter2 {flags}")).next;
        assert!(GUARDED.iter().all(|key| given.has(key)) && folder.start("").next == given);
        assert!(folder.start("--reset api-key").next.is_empty());
        folder.start(flags);
        assert_eq!(folder.start("").next, given);
    }

    #[test]
    fn a_conflicting_remembered_value_is_dropped() {
        for (before, now, remembered) in [
            ("--vram 1GiB --device cuda:0", "--device cpu", "--device cpu"),
            ("--vram 1GiB", "--store-only", "--store-only"),
            ("--device cpu --store-only", "--vram 1GiB", "--vram 1GiB"),
            ("--gate-bias 0,0.5", "--gate-kl 0.01", "--gate-kl 0.01"),
            ("--gate-kl 0.01", "--gate-bias 0,0.5", "--gate-bias 0,0.5"),
        ] {
            let folder = Folder::new();
            folder.start(before);
            let startup = folder.start(now);
            assert_eq!(startup.next.to_string(), remembered);
            assert!(startup.notes[0].contains(now.split(' ').next().unwrap()), "{:?}", startup.notes);
        }
    }

    #[test]
    fn a_gate_setting_of_zero_causes_no_conflict() {
        for (bias, kl) in [("--gate-bias 0.5", "--gate-kl 0"), ("--gate-bias 0", "--gate-kl 0.01")] {
            for (before, now) in [(bias, kl), (kl, bias)] {
                let folder = Folder::new();
                folder.start(before);
                assert_eq!(folder.start(now).next.to_string(), format!("{bias} {kl}"));
            }
        }
    }

    #[test]
    fn a_damaged_file_is_named_and_can_be_discarded() {
        for text in ["{\"memory\":", "{\"memory\": [\"much\"]}"] {
            let folder = Folder::new();
            folder.write("settings.json", text);
            let error = folder.resolve("").unwrap_err();
            assert!(error.contains("settings.json") && error.contains("--reset all"), "{error}");
            folder.start("--reset all");
            assert!(folder.start("").restored.is_empty());
        }
        let folder = Folder::new();
        folder.write("settings.json", "{\"from_a_later_release\": [\"1\"], \"name\": [\"laptop\"]}");
        assert_eq!(folder.start("").config.name, "laptop");
    }
}
