//! `coel requests`.

use std::io::{self, Write};
use std::time::{Duration, UNIX_EPOCH};

use coel_base::requests::{Millis, Record, Span, State, describe_route};
use coel_base::text::single_line;
use unicode_width::UnicodeWidthStr;

use super::console::note;
use super::{ClientArgs, Failure, print};
use crate::control::{ControlRequest, Scope};
use crate::mesh::now_ms;

/// The digits of an id that the list shows.
const SHORT_ID_CHARS: usize = 8;
/// The width of the bar of a whole request.
const BAR_COLUMNS: usize = 20;
/// The end of the year 9999, beyond which a time cannot be formatted.
const TIME_MS_MAX: u64 = 253_402_300_799_000;

#[derive(Debug, clap::Args)]
pub(super) struct Requests {
    /// The id of a reply, its x-request-id header, or the start of that.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    id: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
    /// Number of ended requests to list.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 20)]
    last: usize,
}

impl Requests {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let request = ControlRequest::Requests { id: self.id.clone() };
        let records: Vec<Record> = Scope::from(self.client.data.dir.as_path()).ask(request).await?;
        let is_json = self.client.output.json;
        if let Some(id) = &self.id {
            let record = only_match(id, &records)?;
            return if is_json { print::json(record) } else { Ok(timeline(&mut io::stdout(), record)?) };
        }
        let (mut listed, ended): (Vec<_>, Vec<_>) = records.iter().partition(|record| record.state == State::Running);
        listed.extend(ended.into_iter().take(self.last));
        if is_json {
            return print::json(&listed);
        }
        let Some(first) = listed.first() else {
            note("No running or recent requests.");
            return Ok(());
        };
        let header = ["request", "started", "node", "key", "model", "state", "tokens", "total", "spent on"];
        let table = print::table(&header, header.len(), listed.iter().map(|record| row(record)));
        writeln!(io::stdout(), "{}", super::listing::text(table))?;
        note(format_args!("For a timeline by machine, run `coel requests {}`.", single_line(&short_id(first))));
        Ok(())
    }
}

fn only_match<'a>(id: &str, records: &'a [Record]) -> Result<&'a Record, Failure> {
    match records {
        [record] => Ok(record),
        [] => Err(Failure::new(format!(
            "no running node has a request with the id {id}: each keeps its latest ones, which `coel requests` lists"
        ))),
        _ => Err(Failure::new(format!("the ids of several requests start with {id}: give more digits"))),
    }
}

/// A time as the log shows it.
pub(super) fn clock_time(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms.min(TIME_MS_MAX))).to_string()
}

fn short_id(record: &Record) -> String {
    record.id.chars().take(SHORT_ID_CHARS).collect()
}

fn state(record: &Record) -> String {
    let state = record.state.name();
    record.error.as_ref().map_or_else(|| state.to_owned(), |error| format!("{state} ({error})"))
}

fn row(record: &Record) -> Vec<String> {
    vec![
        short_id(record),
        print::ago(Some(now_ms().saturating_sub(record.started_ms) as f64 / 1e3)),
        record.node.clone(),
        record.key.clone().unwrap_or_else(|| "-".into()),
        record.model.clone(),
        state(record),
        format!("{}+{}", record.prompt_tokens, record.completion_tokens),
        record.times.total_ms.to_string(),
        record.summary.clone(),
    ]
}

fn timeline(out: &mut impl Write, record: &Record) -> io::Result<()> {
    let Record { node, prompt_tokens, cached_tokens, completion_tokens, times, .. } = record;
    let key = record.key.as_ref().map(|key| format!(", with the key {key}")).unwrap_or_default();
    let first_token = times.first_token_ms.map(|time| format!("; first token after {time}")).unwrap_or_default();
    let mut facts = vec![
        ("request", format!("{}, {}", record.id, state(record))),
        ("started", format!("{} on {node}{key}", clock_time(record.started_ms))),
        ("model", record.model.clone()),
        ("tokens", format!("{prompt_tokens} in the prompt ({cached_tokens} cached), {completion_tokens} generated")),
        ("time", format!("{}, of which {} on links{first_token}", times.total_ms, times.links_ms)),
        ("spent on", record.summary.clone()),
    ];
    for (index, route) in record.routes.iter().enumerate() {
        facts.push((if index == 0 { "route" } else { "then" }, describe_route(route)));
    }
    for (label, text) in facts {
        writeln!(out, "{label:<10}{}", single_line(&text))?;
    }

    let parts = record.spans.iter().flat_map(|span| &span.parts);
    let label_width = parts.map(|part| single_line(&part.text).width() + 2).fold("failover".len(), usize::max);
    writeln!(out, "\n{:>8}  {:<label_width$}  {:>8}  {:>8}", "start", "phase", "time", "per step")?;
    for span in &record.spans {
        span_rows(out, span, times.total_ms, label_width)?;
    }
    if record.spans_omitted > 0 {
        writeln!(out, "{} spans in the middle are left out.", record.spans_omitted)?;
    }
    Ok(())
}

/// A row for the span, its notes, and a row for each of its machines and links. All bars start where the span does.
fn span_rows(out: &mut impl Write, span: &Span, total: Millis, label_width: usize) -> io::Result<()> {
    let columns =
        |time: Millis| ((BAR_COLUMNS as f64 * time.0.div_duration_f64(total.0)).round() as usize).min(BAR_COLUMNS);
    let row = |start: &str, label: &str, time: Millis, of_steps: Millis, fill: &str| {
        let padding = " ".repeat(label_width.saturating_sub(label.width()));
        let per_step = if span.steps > 0 { of_steps.per(span.steps).to_string() } else { String::new() };
        let bar = " ".repeat(columns(span.start_ms)) + &fill.repeat(columns(time));
        format!("{start:>8}  {label}{padding}  {time:>8}  {per_step:>8}  {bar}").trim_end().to_owned()
    };
    writeln!(out, "{}", row(&span.start_ms.to_string(), span.phase.name(), span.duration_ms, span.duration_ms, "#"))?;
    for text in &span.notes {
        writeln!(out, "{:12}! {}", "", single_line(text))?;
    }
    for part in &span.parts {
        let fill = if part.from.is_some() { "-" } else { "=" };
        writeln!(out, "{}", row("", &format!("  {}", single_line(&part.text)), part.time_ms, part.steps_ms, fill))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_timeline_shows_each_machine_and_link_and_the_cause_of_a_failover() {
        let record: Record = serde_json::from_value(json!({
            "id": "fc6e", "node": "a", "key": "bot", "model": "tiny", "state": "finished", "times": {"total_ms": 2000},
            "spans": [
                {"phase": "decode", "start_ms": 0, "duration_ms": 1000, "steps": 10, "notes": [], "parts": [
                    {"text": "link a -> b", "node": "b", "from": "a", "time_ms": 800, "steps_ms": 900},
                    {"text": "b (layer 1)", "node": "b", "time_ms": 200, "steps_ms": 200},
                ]},
                {"phase": "failover", "start_ms": 1000, "duration_ms": 1000, "steps": 0, "notes": ["b\nis down"], "parts": []},
            ],
        }))
        .unwrap();
        let mut text = Vec::new();
        timeline(&mut text, &record).unwrap();
        let text = String::from_utf8(text).unwrap();
        let (facts, rows) = text.split_once("\n\n").unwrap();
        assert!(facts.contains("started   1970-01-01T00:00:00Z on a, with the key bot\n"), "{facts}");
        let expected = [
            "   start  phase              time  per step",
            "  0.0 ms  decode           1.00 s    100 ms  ##########",
            "            link a -> b    800 ms     90 ms  --------",
            "            b (layer 1)    200 ms     20 ms  ==",
            "  1.00 s  failover         1.00 s                      ##########",
            "            ! b␊is down",
        ];
        assert_eq!(Vec::from_iter(rows.lines()), expected);
    }

    #[test]
    fn an_unknown_or_ambiguous_id_is_refused_with_its_cause() {
        assert!(only_match("f", &[]).unwrap_err().message.contains("no running node has"));
        assert!(only_match("f", &[Record::default(), Record::default()]).unwrap_err().message.contains("more digits"));
    }
}
