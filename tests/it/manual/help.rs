//! Parses clap's `--help` output, which must not be wrapped.

/// The help of one command.
#[derive(Debug, Default)]
pub struct Help {
    pub about: Vec<String>,
    pub usage: Vec<String>,
    pub entries: Vec<Entry>,
}

/// A subcommand, argument or option.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    /// The heading above it, such as `Options`.
    pub section: String,
    /// For example `--memory <SIZE>`.
    pub name: String,
    pub variable: Option<String>,
    pub description: String,
}

/// clap indents names by at most this much, and descriptions on their own lines by more.
const NAME_INDENT_MAX: usize = 6;

impl Help {
    pub fn parse(text: &str) -> Self {
        let mut help = Self::default();
        let mut section = None;
        let after_examples = text.split_once("\n\n").filter(|_| text.starts_with("Example"));
        let text = after_examples.map_or(text, |(_, rest)| rest);
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            let (indent, line) = (line.len() - line.trim_start().len(), line.trim());
            if let Some(usage) = line.strip_prefix("Usage: ") {
                help.usage.push(usage.into());
            } else if indent == 0 {
                match line.strip_suffix(':').filter(|_| !help.usage.is_empty()) {
                    Some(heading) => section = Some(heading),
                    None => help.about.push(line.into()),
                }
            } else if let Some(section) = section {
                let mut description = line;
                if indent <= NAME_INDENT_MAX {
                    let name;
                    (name, description) = line.split_once("  ").unwrap_or((line, ""));
                    let (section, name) = (section.into(), name.into());
                    help.entries.push(Entry { section, name, variable: None, description: String::new() });
                }
                help.entries.last_mut().unwrap().describe(description);
            } else {
                help.usage.push(line.into());
            }
        }
        help
    }

    pub fn subcommands(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.is_command() && entry.name != "help")
    }
}

impl Entry {
    pub fn is_command(&self) -> bool {
        self.section == "Commands" || self.section.ends_with(" commands")
    }

    /// The long flag without its dashes.
    pub fn flag(&self) -> Option<&str> {
        self.name.split_once("--")?.1.split([' ', '[', '=']).next()
    }

    /// Appends a line to the description, and moves `[env: NAME=]` out of it.
    fn describe(&mut self, line: &str) {
        let mut line = line.to_owned();
        if let Some((before, rest)) = line.split_once("[env: ") {
            let (variable, after) = rest.split_once(']').unwrap();
            self.variable = Some(variable.trim_end_matches('=').into());
            line = format!("{before}{after}");
        }
        let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
        if !line.is_empty() && !self.description.is_empty() {
            self.description += if line.starts_with('[') { " " } else { "\n" };
        }
        self.description += &line;
    }
}
