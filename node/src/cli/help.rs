//! The layout of help on a terminal: examples first, commands in groups, and a short `-h` for commands that take a
//! node's settings.
//!
//! Man pages and completions are generated without this layout, so they describe every flag.

use clap::{Arg, ArgAction, Args, Command};

use crate::config::StartArgs;

/// Headings and their commands. A command that is not listed appears under [`OTHER`].
const GROUPS: [(&str, &[&str]); 5] = [
    ("Everyday commands", &["run", "chat", "launch", "pull", "ls", "show", "ps", "rm"]),
    ("Node commands", &["up", "restart", "stop", "status", "doctor", "requests", "logs", "service"]),
    ("Mesh commands", &["invite", "join", "key", "plan", "history", "leave", "forget", "kick", "recover"]),
    ("Model commands", &["model", "weights", "cache", "train", "adapter"]),
    ("Standalone commands", &["generate", "eval", "bench", "predictor"]),
];
const OTHER: &str = "Other commands";

/// The settings of a node that `-h` shows.
const COMMON_SETTINGS: [&str; 6] = ["name", "memory", "kv_tokens", "device", "api", "api_key"];
/// The other flags that only `--help` shows.
const RARE_FLAGS: [&str; 4] = ["log_format", "shows_log", "require_mesh", "mesh_marker"];

/// The examples that a help page starts with, by command. The first entry is that of the program.
const EXAMPLES: [(&str, &[&str]); 12] = [
    ("coel", &["run MODEL \"Name a planet.\"", "up --model MODEL"]),
    ("run", &["run MODEL", "run MODEL \"Name a planet.\""]),
    ("chat", &["chat --model MODEL", "chat \"Name a planet.\""]),
    ("pull", &["pull MODEL"]),
    ("show", &["show MODEL"]),
    ("rm", &["rm MODEL"]),
    ("up", &["up --model MODEL --detach"]),
    ("restart", &["restart --memory 8GiB"]),
    ("join", &["join coel1... --detach"]),
    ("launch", &["launch opencode --model MODEL"]),
    ("weights", &["weights ls MODEL", "weights fetch MODEL --all"]),
    ("generate", &["generate --model MODEL \"Once upon\""]),
];
/// Stands for `MODEL` in the examples. It is small enough for any machine.
const EXAMPLE_MODEL: &str = "ibm-granite/granite-3.1-1b-a400m-instruct";
/// clap's own template.
const COMMAND_TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{all-args}{after-help}";

/// Applies the layout to the program's command.
pub fn arrange(program: Command) -> Command {
    let settings = StartArgs::augment_args(Command::default());
    let shorten = |command: Command| {
        let has = |command: &Command, arg: &Arg| command.get_arguments().any(|own| own.get_id() == arg.get_id());
        let takes_settings = settings.get_arguments().all(|setting| has(&command, setting));
        command.mut_args(|arg| {
            let id = arg.get_id().as_str();
            let is_rare_setting = takes_settings && has(&settings, &arg) && !COMMON_SETTINGS.contains(&id);
            if is_rare_setting || RARE_FLAGS.contains(&id) { arg.hide_short_help(true) } else { arg }
        })
    };
    let commands = grouped_commands(&program);
    let style = *program.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n{commands}\n{style}Options:{style:#}\n{{options}}"
    );
    let program = shorten(program).mut_subcommands(|command| with_examples(shorten(command), COMMAND_TEMPLATE));
    with_examples(program.mut_subcommand("run", |run| without_settings(run, &settings)), &template)
}

/// Sets the command's help to its examples, if it has any, followed by `template`. As part of the template they are
/// never wrapped, so they can be copied.
fn with_examples(command: Command, template: &str) -> Command {
    let Some((_, examples)) = EXAMPLES.iter().find(|(name, _)| *name == command.get_name()) else { return command };
    let style = *command.get_styles().get_header();
    let heading = if examples.len() == 1 { "Example" } else { "Examples" };
    let mut text = format!("{style}{heading}:{style:#}\n");
    for example in *examples {
        text += &format!("  coel {}\n", example.replace("MODEL", EXAMPLE_MODEL));
    }
    command.help_template(format!("{text}\n{template}"))
}

/// Hides a node's `settings`, which the command still accepts, and makes `--help` as brief as `-h`.
fn without_settings(command: Command, settings: &Command) -> Command {
    let is_setting = |arg: &Arg| settings.get_arguments().any(|setting| setting.get_id() == arg.get_id());
    let help = Arg::new("help").short('h').long("help").action(ArgAction::HelpShort).help("Print help");
    command
        .mut_args(|arg| if is_setting(&arg) { arg.hide(true) } else { arg })
        .disable_help_flag(true)
        .arg(help.help_heading(None))
        .after_help("Also takes a node's flags, such as --memory 8GiB; `coel up --help` lists them.")
}

/// Renders the list of commands in groups. clap supports only one heading for all commands, so the group headings are
/// inserted into clap's output.
fn grouped_commands(program: &Command) -> String {
    let listed = || GROUPS.iter().flat_map(|(heading, names)| names.iter().map(move |name| (*heading, *name)));
    let rank = |command: &Command| listed().take_while(|(_, name)| *name != command.get_name()).count();
    let commands = program.get_subcommands().map(|command| command.clone().display_order(rank(command)));
    let list = Command::new("coel").subcommands(commands).help_template("{subcommands}").render_help();

    let style = program.get_styles().get_header();
    let mut text = String::new();
    let mut headings = listed().map(|(heading, _)| heading);
    let mut current = "";
    for line in list.ansi().to_string().lines() {
        let continues_description = line.is_empty() || line.starts_with("   ");
        let heading = if continues_description { current } else { headings.next().unwrap_or(OTHER) };
        if heading != current {
            text += &format!("\n{style}{heading}:{style:#}\n");
            current = heading;
        }
        text += &format!("{line}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command;

    fn help(line: &str) -> String {
        arrange(command()).try_get_matches_from(line.split(' ')).unwrap_err().to_string()
    }

    /// The long flags that have an entry, except `--help`.
    fn flags(help: &str) -> Vec<&str> {
        let entries = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
        entries.filter_map(|line| line[8..].split([' ', '[']).next()).filter(|flag| *flag != "help").collect()
    }

    #[test]
    fn short_help_has_ten_flags_and_long_help_has_all() {
        let common = ["new", "model", "detach", "data", "name", "memory", "kv-tokens", "device", "api", "api-key"];
        assert_eq!(flags(&help("coel up -h")), common);
        assert_eq!(flags(&help("coel join -h")), common[2..]);
        let (long, program) = (help("coel up --help"), command());
        for arg in program.find_subcommand("up").unwrap().get_arguments().chain(program.get_arguments()) {
            assert!(flags(&long).contains(&arg.get_long().unwrap()), "{}", arg.get_id());
        }
        assert!(flags(&help("coel generate -h")).contains(&"precision"));
    }

    #[test]
    fn help_starts_with_examples_that_parse_and_fit_80_columns() {
        for (name, examples) in EXAMPLES {
            let text = help(&format!("coel {name} --help").replace("coel coel", "coel"));
            assert!(text.starts_with("Example"), "{text}");
            for line in text.lines().skip(1).take(examples.len()) {
                let (plain, quoted) = line.split_once('"').unwrap_or((line, ""));
                let words = plain.split_whitespace().chain(quoted.strip_suffix('"'));
                arrange(command()).try_get_matches_from(words).unwrap();
                assert!(line.len() <= 80, "{line}");
            }
        }
        assert!(help("coel --help").lines().nth(1).unwrap().contains(EXAMPLE_MODEL));
    }

    #[test]
    fn the_help_of_run_fits_two_screens_and_leaves_the_settings_to_up() {
        let parse = |line: &str| arrange(command()).term_width(80).try_get_matches_from(line.split(' '));
        let text = parse("coel run --help").unwrap_err().to_string();
        assert!(text.lines().count() <= 2 * 24 && text.contains("`coel up --help`"), "{text}");
        assert!(flags(&text).contains(&"max-tokens") && !flags(&text).contains(&"memory"), "{text}");
        parse("coel run org/name --memory 8GiB --relay false").unwrap();
    }

    #[test]
    fn every_command_is_listed_under_its_heading() {
        let text = help("coel --help");
        for (heading, names) in GROUPS.into_iter().chain([(OTHER, &["completions", "help"][..])]) {
            let lines = text.lines().skip_while(|line| *line != format!("{heading}:")).skip(1);
            let entries = lines.take_while(|line| !line.is_empty()).filter(|line| !line.starts_with("   "));
            assert_eq!(entries.filter_map(|line| line.split_whitespace().next()).collect::<Vec<_>>(), names, "{text}");
        }
    }
}
