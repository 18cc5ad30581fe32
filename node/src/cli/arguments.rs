//! Normalizes flag values and their environment variables to the form that each flag's parser reads.
//!
//! A flag's value kind is derived from its clap definition, so new flags accept the spellings of `docs/values.md`
//! automatically. Paths, positional arguments and free text on the command line are not changed.

use std::any::TypeId;
use std::collections::VecDeque;
use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::bail;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, Command, Parser};
use coel_placement::size::number::unquote;
use coel_placement::size::{Rate, Size};

use super::console::{cell, note};
use crate::config::spelling;
use crate::mesh::admission::invite::{self, Invite};

/// Flags that count tokens.
const TOKENS: [&str; 7] = ["kv_tokens", "max_tokens", "prompt", "context", "turn", "window", "longest"];
/// Flags that take names from a fixed set, all in lower case.
const KEYWORDS: [&str; 10] =
    ["device", "executor", "kv", "log_format", "precision", "prefer", "priority", "quality", "split", "trunk"];

/// The kind of value that a flag takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Size,
    Rate,
    Time,
    /// A duration as an integer count of a unit: the unit's name, and its length in seconds.
    Whole(&'static str, u64),
    Tokens,
    Percent,
    Count,
    Decimal,
    Boolean,
    /// Layers or experts.
    Ranges,
    Keyword,
    /// An address or other value from which quotes and surrounding spaces can be stripped safely.
    Word,
    Text,
    Path,
}

impl Kind {
    fn of(arg: &Arg) -> Self {
        let is = |types: &[TypeId]| types.iter().any(|id| arg.get_value_parser().type_id() == *id);
        let value_name = arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
        let id = arg.get_id().as_str();
        let is_list = arg.get_value_delimiter().is_some();
        macro_rules! is {
            ($($type:ty),*) => { is(&[$(TypeId::of::<$type>()),*]) };
        }
        let is_count = is!(u8, u16, u32, u64, usize, NonZeroUsize) && !is_list;
        // The first rule that applies wins. Rules test the parser's type, the flag's id, or its value name in the help.
        match value_name {
            _ if is!(PathBuf, OsString, coel_cloud::Location) => Self::Path,
            _ if is!(Size) => Self::Size,
            _ if is!(Rate) => Self::Rate,
            _ if is!(bool) => Self::Boolean,
            _ if is!(f32, f64) && !is_list => Self::Decimal,
            _ if is_count && TOKENS.contains(&id) => Self::Tokens,
            "PERCENT" if is_count => Self::Percent,
            "SECONDS" if is_count => Self::Whole("seconds", 1),
            _ if is_count && id == "minutes" => Self::Whole("minutes", 60),
            _ if is_count => Self::Count,
            "TIME" => Self::Time,
            "LAYERS" | "EXPERTS" => Self::Ranges,
            _ if KEYWORDS.contains(&id) => Self::Keyword,
            _ if is!(String) && !is_list => Self::Text,
            _ => Self::Word,
        }
    }

    /// Whether the word `next` belongs to `value`, because the shell split one value at a space, as in `--memory 8 GiB`
    /// or `--layer 1, 2`.
    fn continues(self, value: &str, next: &str, command: &Command) -> bool {
        let both = format!("{value} {next}");
        // A number of more than six digits is a byte count without a unit, so the next word is a separate argument.
        let is_unit = value.len() <= 6 && !value.contains(char::is_alphabetic) && next.starts_with(char::is_alphabetic);
        let is_item = next == "-" || next.starts_with(|c: char| c.is_ascii_digit() || c == '–');
        match self {
            Self::Size | Self::Rate => is_unit && (both.parse::<Size>().is_ok() || both.parse::<Rate>().is_ok()),
            // A number after a unit starts the next component of a duration, like the `30` in `1 hour 30 min`.
            Self::Time if value.ends_with(char::is_alphabetic) && next.parse::<u64>().is_ok() => true,
            Self::Time | Self::Whole(..) => !next.starts_with('-') && spelling::duration(&both, None).is_ok(),
            Self::Ranges if next.starts_with(',') => true,
            Self::Ranges if value.ends_with(',') => is_item,
            // Without a comma, the next word could be a positional argument: a required one, or a model such as `7b`.
            Self::Ranges => {
                is_item && !next.contains(char::is_alphabetic) && !command.get_positionals().any(Arg::is_required_set)
            }
            _ => false,
        }
    }
}

/// The value in the form that the flag's parser reads.
fn plain(arg: &Arg, value: &str) -> anyhow::Result<String> {
    let word = |text: &str| match arg.get_value_delimiter() {
        Some(_) => unquote(text).split(',').map(unquote).collect::<Vec<_>>().join(","),
        None => unquote(text).to_owned(),
    };
    Ok(match Kind::of(arg) {
        Kind::Size => {
            let size = Size::parse_limit(value)?;
            if let Ok(number @ 1024..1_048_576) = spelling::whole_number(value) {
                note(format_args!("{} {number} is {size}; for mebibytes, write {number}MiB.", flag(arg)));
            }
            word(value)
        }
        Kind::Whole(unit, seconds) => match spelling::duration(value, Some(unit))? {
            time if time.subsec_nanos() == 0 && time.as_secs() % seconds == 0 => (time.as_secs() / seconds).to_string(),
            _ => bail!("'{value}' is not a whole number of {unit}"),
        },
        Kind::Tokens => spelling::tokens(value)?.to_string(),
        Kind::Percent => spelling::whole_number(unquote(value).trim_end_matches('%'))?.to_string(),
        Kind::Count => spelling::whole_number(value)?.to_string(),
        Kind::Decimal if value.parse::<f64>().is_ok() => value.to_owned(),
        Kind::Decimal => spelling::decimal(value, "")?.to_string(),
        Kind::Boolean => spelling::boolean(value)?.to_string(),
        // Do not lower-case an invite, or the error message would not recognize and hide it.
        Kind::Keyword if !invite::is_in(value) => word(value).to_ascii_lowercase(),
        Kind::Rate | Kind::Time | Kind::Ranges | Kind::Keyword | Kind::Word => word(value),
        Kind::Text | Kind::Path => value.to_owned(),
    })
}

fn flag(arg: &Arg) -> String {
    format!("--{}", arg.get_long().unwrap_or_default())
}

/// The variable's value without quotes and line endings left by an env file. `None` if it is empty, which counts as
/// unset.
fn from_variable(arg: &Arg, value: &str) -> anyhow::Result<Option<String>> {
    // API keys are an exception. Quotes may be part of the key, and an empty key must be rejected later, because
    // treating it as unset would turn authentication off.
    if arg.get_id() == "api_key" {
        return Ok(Some(value.trim_end_matches(['\r', '\n']).to_owned()));
    }
    let value = unquote(value);
    if value.is_empty() {
        return Ok(None);
    }
    plain(arg, value).map(Some)
}

fn invalid(name: &str, cause: &anyhow::Error) -> clap::Error {
    clap::Error::raw(ErrorKind::ValueValidation, format!("invalid value for {name}: {}\n", cell(&cause.to_string())))
}

fn take_if(words: &mut VecDeque<OsString>, is_wanted: impl FnOnce(&OsString) -> bool) -> Option<OsString> {
    if words.front().is_some_and(is_wanted) { words.pop_front() } else { None }
}

/// Whether the `text` between a flag and an invite looks like part of the paste. Examples are `>`, `coel join` and
/// `Invite:`.
fn introduces_invite(text: &str) -> bool {
    let is_prose = |word: &str| word == "join" || word.ends_with([':', ',', '!']);
    invite::is_in(text) || !text.contains(char::is_alphanumeric) || text.split_whitespace().any(is_prose)
}

/// A command line being rewritten.
struct Line<'a> {
    /// The program's command, and each subcommand named so far.
    commands: Vec<&'a Command>,
    words: Vec<OsString>,
    /// The position in `words` after the last subcommand.
    flags_start: usize,
    /// The flags that appear on the command line.
    given: Vec<&'a Arg>,
    /// The position of an invite in `words`. Later pieces of the invite are appended there.
    invite: Option<usize>,
}

impl<'a> Line<'a> {
    fn command(&self) -> &'a Command {
        self.commands[self.commands.len() - 1]
    }

    /// The arguments of the last subcommand, and the global ones.
    fn arguments(&self) -> impl Iterator<Item = &'a Arg> {
        let outer = self.commands[..self.commands.len() - 1].iter().flat_map(|command| command.get_arguments());
        self.command().get_arguments().chain(outer.filter(|arg| arg.is_global_set()))
    }

    fn takes_invite(&self) -> bool {
        self.command().get_positionals().any(|arg| arg.get_id() == "invite")
    }

    fn flag(&self, word: &str) -> Option<&'a Arg> {
        let name = word.strip_prefix("--")?.split('=').next()?;
        self.arguments()
            .find(|arg| arg.get_long() == Some(name) || arg.get_all_aliases().is_some_and(|all| all.contains(&name)))
    }

    fn read(command: &'a Command, mut rest: VecDeque<OsString>) -> Result<Self, clap::Error> {
        let words = Vec::from_iter(rest.pop_front());
        let mut line =
            Self { commands: vec![command], flags_start: words.len(), words, given: Vec::new(), invite: None };
        while let Some(word) = rest.pop_front() {
            let text = word.to_string_lossy().into_owned();
            if line.append_to_invite(&text) {
                continue;
            }
            if text == "--" || (text == "help" && line.command().has_subcommands()) {
                line.words.push(word);
                line.words.extend(rest.drain(..));
            } else if let Some(arg) = line.flag(&text) {
                line.given.push(arg);
                line.read_flag(arg, word, &mut rest)?;
            } else {
                line.words.push(word);
                if let Some(subcommand) = line.command().find_subcommand(&text) {
                    line.commands.push(subcommand);
                    line.flags_start = line.words.len();
                } else if !text.starts_with('-') && line.takes_invite() {
                    line.invite = Some(line.words.len() - 1);
                }
            }
        }
        Ok(line)
    }

    /// If `word` belongs to an invite that the shell has split, appends it to the invite and returns true. Such a word
    /// may start with `-`, which is in the base64url alphabet.
    fn append_to_invite(&mut self, word: &str) -> bool {
        let Some(at) = self.invite else { return false };
        if self.flag(word).is_some() {
            return false;
        }
        let so_far = self.words[at].to_string_lossy();
        let is_incomplete = invite::is_in(&so_far) && so_far.parse::<Invite>().is_err();
        // Autocorrection turns the hyphens of a flag into a dash.
        let is_flag = word.starts_with('-') || (word.starts_with(['–', '—']) && word.contains(char::is_alphabetic));
        // Text that was pasted with the invite follows it directly. If a flag comes in between, as in `--store-only
        // false` or `--data my folder`, the extra word is a usage error.
        let is_adjacent = at + 1 == self.words.len();
        let is_piece = if is_incomplete { !["-h", "--help"].contains(&word) } else { is_adjacent && !is_flag };
        if !is_piece {
            return false;
        }
        if at > self.flags_start && invite::is_in(word) && !introduces_invite(&so_far) {
            // Put the invite first, so that clap's error names the stray words.
            let stray = std::mem::replace(&mut self.words[at], word.into());
            self.words.push(stray);
        } else {
            self.words[at].push(format!(" {word}"));
        }
        true
    }

    /// Appends the flag `word` and its value, which may come from `rest`. A normalized value is joined to its flag, as
    /// in `--flag=value`.
    fn read_flag(&mut self, arg: &Arg, word: OsString, rest: &mut VecDeque<OsString>) -> Result<(), clap::Error> {
        let kind = Kind::of(arg);
        let attached = word.to_str().and_then(|word| Some(word.split_once('=')?.1.to_owned()));
        let is_separate = !word.as_encoded_bytes().contains(&b'=') && !arg.is_require_equals_set();
        let takes_next = arg.get_action().takes_values() && is_separate;
        let is_verbatim =
            matches!(kind, Kind::Text | Kind::Path) || arg.get_num_args().is_some_and(|count| count.max_values() > 1);
        // A word that starts with `-` is a flag, unless it is a negative number.
        let is_value =
            |next: &str| next.strip_prefix('-').is_none_or(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
        let next = rest.front().and_then(|next| next.to_str()).filter(|next| takes_next && is_value(next));
        let is_normalized = !is_verbatim && arg.get_action().takes_values();
        let value = if is_normalized { attached.or(next.map(str::to_owned)) } else { None };
        let Some(mut value) = value else {
            self.words.push(word);
            // The value must not be taken for a subcommand or an invite.
            self.words.extend(take_if(rest, |next| takes_next && !next.as_encoded_bytes().starts_with(b"--")));
            return Ok(());
        };
        if takes_next {
            rest.pop_front();
        }
        while let Some(next) = take_if(rest, |next| kind.continues(&value, &next.to_string_lossy(), self.command())) {
            value = format!("{value} {}", next.to_string_lossy());
        }
        let value = plain(arg, &value).map_err(|cause| invalid(&flag(arg), &cause))?;
        self.words.push(format!("{}={value}", flag(arg)).into());
        Ok(())
    }
}

/// Like [`Parser::try_parse_from`], with every spelling of a value that coel accepts.
///
/// # Errors
/// Those of clap. They name the variable that a bad value came from, and never show an invite.
pub fn parse<P: Parser>(args: impl IntoIterator<Item = OsString>) -> Result<P, clap::Error> {
    parse_with(P::command(), args)
}

/// Like [`parse`], with an adjusted definition of `P`'s command.
pub(super) fn parse_with<P: Parser>(
    command: Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<P, clap::Error> {
    let mut matches = matches_in(super::paths::with_clean_paths(command), args.into_iter().collect(), |name| {
        std::env::var(name).ok()
    })?;
    P::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut P::command()))
}

fn matches_in(
    command: Command,
    args: VecDeque<OsString>,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<ArgMatches, clap::Error> {
    let line = Line::read(&command, args).map_err(without_invite)?;
    let wants_help = line.words.iter().any(|word| word == "--help" || word == "-h");
    // clap reads environment variables directly. If a variable's value needs normalizing, hide the variable from clap
    // and pass the normalized value as a flag instead.
    let mut hidden = Vec::new();
    let mut flags = Vec::new();
    let mut sources = Vec::new();
    let needs_variable_check = |arg: &&Arg| !wants_help && !line.given.contains(arg) && Kind::of(arg) != Kind::Path;
    for arg in line.arguments().filter(|arg| !arg.is_positional()).filter(needs_variable_check) {
        let Some(name) = arg.get_env().and_then(|name| name.to_str()) else { continue };
        let Some(value) = variable(name) else { continue };
        let source = format!("{name} ({})", flag(arg));
        let plain = from_variable(arg, &value).map_err(|cause| without_invite(invalid(&source, &cause)))?;
        if plain.as_ref() != Some(&value) {
            hidden.push(OsString::from(name));
            flags.extend(plain.map(|plain| OsString::from(format!("{}={plain}", flag(arg)))));
        }
        sources.push((flag(arg), name.to_owned()));
    }
    let Line { mut words, flags_start, .. } = line;
    words.splice(flags_start..flags_start, flags);
    hide_variables(command, &hidden).try_get_matches_from(words).map_err(|mut error| {
        let culprit = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
        let source = sources.iter().find(|(flag, _)| culprit.split([' ', '[', '=']).next() == Some(flag));
        if let Some((_, name)) = source {
            // clap quotes this text, so its message reads `'--flag' from 'VARIABLE'`.
            error.insert(ContextKind::InvalidArg, ContextValue::String(format!("{culprit}' from '{name}")));
        }
        without_invite(error)
    })
}

fn hide_variables(command: Command, names: &[OsString]) -> Command {
    if names.is_empty() {
        return command;
    }
    let is_hidden = |arg: &Arg| arg.get_env().is_some_and(|own| names.iter().any(|name| name == own));
    let command = command.mut_args(|arg| if is_hidden(&arg) { arg.env(None) } else { arg });
    command.mut_subcommands(|subcommand| hide_variables(subcommand, names))
}

fn without_invite(error: clap::Error) -> clap::Error {
    if error.use_stderr() && invite::is_in(&error.to_string()) {
        return clap::Error::raw(error.kind(), "an invite does not belong there; run `coel join INVITE`\n");
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a `coel` command line with these environment variables, and returns the matches of its last subcommand.
    fn parse(line: &str, variables: &[(&str, &str)]) -> Result<ArgMatches, String> {
        let words = ["coel"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
        let variable = |name: &str| variables.iter().find(|(own, _)| *own == name).map(|(_, value)| value.to_string());
        let mut matches = matches_in(crate::cli::command(), words, variable).map_err(|error| error.to_string())?;
        while let Some((_, inner)) = matches.remove_subcommand() {
            matches = inner;
        }
        Ok(matches)
    }

    fn raw(matches: &ArgMatches, id: &str) -> String {
        matches.get_raw(id).into_iter().flatten().map(|value| value.to_string_lossy()).collect::<Vec<_>>().join("|")
    }

    #[test]
    fn flags_reach_their_parsers_in_plain_form() {
        for (line, id, value) in [
            ("up --memory 8 GiB --new", "memory", "8 GiB"),
            ("run --memory 8.0 GB org/model", "memory", "8.0 GB"),
            ("up --upload-limit=100 Mbps", "upload_limit", "100 Mbps"),
            ("up --kv-tokens 32k", "kv_tokens", "32768"),
            ("up --mdns off", "mdns", "false"),
            ("up --store-only=YES", "store_only", "true"),
            ("up --wire INT8", "quality", "int8"),
            ("up --name \"status\"", "name", "\"status\""),
            ("invite --expires 1 hour 30 min --uses 1,000", "expires", "1 hour 30 min"),
            ("weights ls --layer 1, 2 4 - 5 --json", "layer", "1, 2 4 - 5"),
            ("weights push --layer 1, 2 3", "node", "3"),
            ("weights export --shard 5000000 gb", "dir", "gb"),
            ("weights export tiny out --gguf", "model_name", "tiny"),
            ("weights fetch --layer 3 7b", "model_name", "7b"),
            ("chat --temperature 0,7", "temperature", "0.7"),
            ("service install -- --kv-tokens 32k", "flags", "--kv-tokens|32k"),
        ] {
            assert_eq!(raw(&parse(line, &[]).unwrap(), id), value, "{line}");
        }
    }

    #[test]
    fn a_count_of_minutes_or_percent_may_have_its_unit() {
        let count = |id, name| Arg::new(id).value_name(name).value_parser(clap::value_parser!(u16));
        let minutes = |text| plain(&count("minutes", "N"), text).ok();
        assert_eq!(["90", "1.5h", "90s"].map(minutes), [Some("90".into()), Some("90".into()), None]);
        assert_eq!(plain(&count("period", "SECONDS"), "1m").unwrap(), "60");
        assert_eq!(plain(&count("budget", "PERCENT"), "70 %").unwrap(), "70");
    }

    #[test]
    fn variables_are_stripped_of_quotes_and_line_endings() {
        let variables = [
            ("COEL_NAME", "\"the attic\"\r"),
            ("COEL_KV_TOKENS", "'8k'"),
            ("COEL_STORE_ONLY", "1"),
            ("COEL_RELAY", "no"),
            ("COEL_MDNS", "maybe"),
            ("COEL_DISK", ""),
            ("COEL_CORS", "\"http://a.test, http://b.test\""),
            ("COEL_API_KEY", "'key'\r"),
            ("COEL_LOG_FORMAT", "JSON"),
        ];
        let matches = parse("up --mdns true", &variables).unwrap();
        let ids = ["name", "kv_tokens", "store_only", "relay", "mdns", "disk", "cors", "api_key", "log_format"];
        let values = ["the attic", "8192", "true", "false", "true", "", "http://a.test|http://b.test", "'key'", "json"];
        assert_eq!(ids.map(|id| raw(&matches, id)), values);
    }

    #[test]
    fn help_is_shown_despite_invalid_variables() {
        for (line, value) in [("help up", "32k"), ("help up", "lots"), ("up --help", "lots")] {
            let shown = parse(line, &[("COEL_KV_TOKENS", value)]).unwrap_err();
            assert!(shown.starts_with("Start a node"), "{shown}");
        }
    }

    #[test]
    fn a_bad_value_is_named_with_its_source() {
        for (line, variables, words) in [
            ("up --memory 8", &[][..], ["--memory", "8GiB"]),
            ("up --memory -8G", &[], ["--memory", "negative"]),
            ("up --memory 100 Mbps", &[], ["--memory", "a rate"]),
            ("chat --max-tokens lots", &[], ["--max-tokens", "32k"]),
            ("up", &[("COEL_MEMORY", "50%")], ["COEL_MEMORY", "percentage"]),
            ("up", &[("COEL_KV", "Q3")], ["COEL_KV", "q3"]),
        ] {
            let error = parse(line, variables).unwrap_err();
            assert!(words.iter().all(|word| error.contains(word)), "{error}");
        }
    }

    #[test]
    fn an_invite_that_the_shell_split_is_joined_and_never_shown() {
        let peer = coel_gossip::Identity::from_seed([1; 32]).peer_id();
        let invite = Invite { mesh: coel_store::MeshId([7; 16]), token: [9; 16], peer, addresses: Vec::new() };
        // These bytes are `----` in base64url.
        let invite = Invite { token: std::array::from_fn(|at| [0xef, 0xbe, 0xfb][at % 3]), ..invite };
        let line = invite.to_string();
        let (start, end) = line.split_at(line.find("----").unwrap());
        let split = format!("> {start} {} -- {}. --name a", &end[..3], &end[5..]);
        let matches = parse(&format!("join --mdns no coel join {split}"), &[]).unwrap();
        assert_eq!((raw(&matches, "invite").parse(), raw(&matches, "name")), (Ok(invite), "a".into()));
        for (before, after, stray) in [
            ("", " --memroy 8G", "'--memroy'"),
            ("", " —memory 8G", "'—memory 8G'"),
            ("", " --store-only false", "'false'"),
            ("", " --data my folder", "'folder'"),
            ("--store-only false ", "", "'false'"),
            ("--name my laptop ", " --mdns no", "'laptop'"),
        ] {
            let error = parse(&format!("join {before}{line}{after}"), &[]).unwrap_err();
            assert!(error.contains(stray) && !error.contains(start), "{error}");
        }
        assert!(parse(&format!("join --name a Your invite: {line} Best wishes"), &[]).is_ok());
        for misplaced in ["up ", "", "up --memory ", "join --kv "] {
            let error = parse(&format!("{misplaced}{line}"), &[]).unwrap_err();
            assert!(error.contains("coel join INVITE") && !error.contains(start), "{error}");
        }
    }
}
