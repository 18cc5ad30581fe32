use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::*;
use crate::network::link::Shape;

fn parse(text: &str) -> Result<Scenario> {
    Scenario::parse(text, Path::new("there"))
}

const TWO: &str = "nodes = [{ name = 'a' }, { name = 'b' }]\n";

#[test]
fn a_minimal_scenario_uses_defaults() {
    let scenario = parse(TWO).unwrap();
    assert_eq!((scenario.asked(), scenario.workload.requests, scenario.expect.errors), (vec![0, 1], 12, 0));
    assert_eq!(scenario.nodes[0].memory, Memory::Experts(Share(0.7)));
}

#[test]
fn values_parse_with_units() {
    let scenario = parse(
        "model = 'model'
        nodes = [{ name = 'a', memory = '12GiB' }, { name = 'b', speed = '50%' }]
        links = [{ rate = '8Mbit/s', delay = '1.5ms' }, { from = 'a', loss = '2%' }]
        events = [{ at = '5s', kill = 'a' }, { at = '1m', cut_off = [] }, { at = '6s', links = { rate = '1MB/s' } }]
        workload.domains = ['chat', 'notes.txt']",
    )
    .unwrap();
    assert_eq!(scenario.nodes[0].memory, Memory::Bytes(Size(12 << 30)));
    assert_eq!(scenario.model, Some("there/model".into()));
    assert_eq!(scenario.workload.domains, ["chat", "there/notes.txt"]);
    assert_matches!(&scenario.events[0].action, Action::Kill(name) if name == "a");
    let shape = |from, to| {
        let covering = scenario.links.iter().filter(|table| table.covers(from, to));
        covering.fold(Shape::default(), |shape, table| table.over(shape))
    };
    let slow = Shape { bytes_per_s: 1e6, delay: Duration::from_micros(1500), ..Shape::default() };
    assert_eq!((shape("a", "b"), shape("b", "a")), (Shape { loss: 0.02, ..slow }, slow));
    let described = [0, 1].map(|index: usize| scenario.links[index].describe());
    assert_eq!(described, ["everywhere: 8 Mbit/s, delay 1.5ms", "from a: loss 2 %"]);
}

#[test]
fn a_scenario_from_windows_is_read() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(folder.path().join("models/tiny")).unwrap();
    let text = r#"model = "models\tiny"
        nodes = [{ name = “a”, memory = "1,5G", disk = 8e9, cores = "0-2,5", speed = "12,5 %" }]
        links = [{ rate = "100 Mbps", delay = "0,5 ms" }]
        workload = { domains = ["data\prompts.txt"], max_tokens = "1k" }"#;
    let utf16 =
        format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    std::fs::write(folder.path().join("s.toml"), utf16).unwrap();
    let Scenario { model, nodes, links, workload, .. } = Scenario::read(&folder.path().join("s.toml")).unwrap();
    assert_eq!(model, Some(folder.path().join("models/tiny")));
    assert_eq!(
        (Path::new(&workload.domains[0]), workload.max_tokens),
        (&*folder.path().join("data/prompts.txt"), 1024)
    );
    assert_eq!((nodes[0].memory, nodes[0].disk), (Memory::Bytes(Size(3 << 29)), Some(Size(8_000_000_000))));
    assert_eq!((&nodes[0].cores[..], nodes[0].speed), (&[0, 1, 2, 5][..], Share(0.125)));
    assert_eq!(links[0].describe(), "everywhere: 100 Mbit/s, delay 500µs");
}

#[test]
fn bundled_scenarios_are_valid() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
    let files = std::fs::read_dir(&folder).unwrap().map(|file| file.unwrap().path());
    let files: Vec<_> = files.filter(|file| file.extension().is_some_and(|extension| extension == "toml")).collect();
    assert!(files.len() > 3);
    files.iter().for_each(|file| assert!(!Scenario::read(file).unwrap().about.is_empty(), "{}", file.display()));
    let manual = std::fs::read_to_string(folder.join("README.md")).unwrap();
    let examples: Vec<_> = manual.split("```toml").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert_eq!(examples.len(), 5);
    examples.into_iter().for_each(|example| drop(parse(example).unwrap()));
}

#[test]
fn built_in_scenarios_are_found_by_name() {
    assert!(Scenario::read(Path::new("slow-wifi")).unwrap().about.contains("Wi-Fi"));
    let error = Scenario::read(Path::new("slow-wife")).unwrap_err().to_string();
    assert!(error.contains("cannot read slow-wife") && error.contains("slow-wifi"), "{error}");
}

#[test]
fn link_tables_select_links_by_their_endpoints() {
    let table = |text: &str| toml::from_str::<LinkTable>(text).unwrap();
    let covered = |text| {
        let table = table(text);
        [("a", "b"), ("b", "a"), ("b", "c")].map(|(from, to)| table.covers(from, to))
    };
    assert_eq!(covered(""), [true, true, true]);
    assert_eq!(covered("between = ['a', 'b']"), [true, true, false]);
    assert_eq!(covered("from = 'b'"), [false, true, true]);
    assert_eq!(covered("from = 'b'\nto = 'c'"), [false, false, true]);
}

#[test]
fn errors_suggest_a_fix() {
    let mistakes: [(&str, &[&str]); 27] = [
        ("[[workload]]", &["line 2", "single brackets"]),
        ("[[events]]\nat = '1s'\nkill = 7", &["line 2", "kill: expected text in quotes, not `7`"]),
        ("[[events]]\nat = '1s'\ncpu_load = { node = 'a', processes = 1.5 }", &["line 2", "cpu_load", "1.5"]),
        ("links = [{ delay = 20 }]", &["line 2", "'20'", "20ms"]),
        ("links = [{ loss = 0.5 }]", &["'0.5'", "12.5%"]),
        ("links = [{ between = ['a'] }]", &["a list of two names"]),
        ("workload = 3", &["a table of keys"]),
        ("workload.requests = -1", &["requests = -1", "a whole number of 0 or more"]),
        ("events = [{ at = '1s', kill = 1 }]", &["kill = 1", "text in quotes"]),
        ("sed = 1", &["sed", "seed"]),
        ("links = [{ delay = 'soon' }]", &["delay", "'soon'", "20ms"]),
        ("links = [{ loss = '200%' }]", &["loss", "'200%'", "100%"]),
        ("links = [{ rate = 'fast' }]", &["rate", "'fast'", "100Mbit/s"]),
        ("links = [{ from = 'c' }]", &["links", "\"c\"", "a, b"]),
        ("events = [{ kill = 'a' }]", &["a time", "at = "]),
        ("events = [{ at = 'noon', kill = 'a' }]", &["at", "'noon'", "20ms"]),
        ("events = [{ at = '1s' }]", &["one thing", "nothing"]),
        ("events = [{ at = '1s', kill = 'a', stop = 'b' }]", &["one thing", "kill and stop"]),
        ("events = [{ at = '1s', kil = 'a' }]", &["kil", "kill"]),
        ("events = [{ at = '1s', kill = 'c' }]", &["events", "\"c\"", "a, b"]),
        ("events = [{ at = '1s', fill_disk = 'a' }]", &["a has no disk", "disk ="]),
        ("events = [{ at = '1s', put_back_disk = 'a' }]", &["of a is restored", "save_disk = \"a\""]),
        ("workload.writes_per_s = 0.0", &["writes_per_s = 0", "above 0"]),
        ("workload.ask = ['c']", &["workload.ask", "\"c\"", "a, b"]),
        ("workload.domains = []", &["domains", "chat"]),
        ("workload = { concurrency = 2, arrivals_per_s = 1.5 }", &["concurrency = 2", "arrivals_per_s = 1.5"]),
        ("workload.arrivals_per_s = -1.0", &["arrivals_per_s = -1", "above 0"]),
    ];
    for (text, parts) in mistakes {
        let error = format!("{:#}", parse(&format!("{TWO}{text}")).unwrap_err());
        for part in parts {
            assert!(error.contains(part), "{text}: no {part:?} in {error}");
        }
    }
}

#[test]
fn invalid_node_lists_are_refused() {
    for (nodes, named) in [
        ("", "1 to 32"),
        ("{ name = 'a b' }", "letters"),
        ("{ name = 'a' }, { name = 'a' }", "twice"),
        ("{ name = 'a', memory = 'much' }", "70%"),
        ("{ name = 'a', run = 'true' }, { name = 'b' }", "1 of 2"),
        ("{ name = 'a', run = 'true' }", "a is asked"),
        ("{ name = 'a', compute = { gb_s = 1, gflop_s = 0 } }", "gflop_s = 0 }; write numbers from 0.001"),
        ("{ name = 'a', compute = { gb_s = 1, gflop_s = 1 } }, { name = 'b' }", "1 of 2 have compute"),
        ("{ name = 'a', device = 'cpu', compute = { gb_s = 1, gflop_s = 1 } }", "device and compute"),
        ("{ name = 'a', api = 'http://127.0.0.1:8080' }", "no run"),
    ] {
        let error = format!("{:#}", parse(&format!("nodes = [{nodes}]")).unwrap_err());
        assert!(error.contains(named), "{nodes}: {error}");
    }
    let emulated = "nodes = [{ name = 'a', compute = { gb_s = 1, gflop_s = 1 } }]\nexpect.remote_rounds = 1.1";
    assert!(parse(emulated).unwrap_err().to_string().contains("leave it out"));
}

const LATE: &str = "nodes = [{ name = 'a' }, { name = 'b' }, { name = 'c', late = true }]\n";

#[test]
fn by_default_only_permanent_members_get_requests() {
    let events = "events = [
        { at = '3s', kill = 'c' },
        { at = '1s', cut_off = ['c'] },
        { at = '2s', join = 'c' },
        { at = '4s', leave = 'a' },
    ]";
    let scenario = parse(&format!("{LATE}{events}")).unwrap();
    assert_eq!((scenario.initial_nodes(), scenario.asked(), scenario.changes_members()), (2, vec![1], true));
    assert_eq!(parse(&format!("{LATE}{events}\nworkload.ask = ['a']")).unwrap().asked(), [0]);
}

#[test]
fn a_member_that_rejoins_is_not_late() {
    let scenario = parse(&format!("{TWO}events = [{{ at = '1s', join = 'b' }}]")).unwrap();
    assert_eq!((scenario.initial_nodes(), scenario.asked(), scenario.changes_members()), (2, vec![0, 1], false));
}

#[test]
fn impossible_joins_and_departures_are_refused() {
    let joined = |event: &str| format!("{LATE}events = [{{ at = '2s', join = 'c' }}, {event}]\n");
    let a_leaves = "events = [{ at = '1s', leave = 'a' }]\n";
    for (text, expected) in [
        ("nodes = [{ name = 'a', late = true }]".to_owned(), "a creates the mesh"),
        (joined("").replace("true }", "true }, { name = 'd' }"), "d follows a late node"),
        (LATE.to_owned(), "first event must be join = \"c\""),
        (joined("{ at = '1s', start = 'c' }"), "first event must be join = \"c\""),
        (joined("{ at = '3s', memory_load = { node = 'c', size = '9%' } }"), "run from the start"),
        (joined("{ at = '3s', leave = 'd' }"), "no node \"d\""),
        (joined("") + "workload.ask = ['c']", "misses the undisturbed run"),
        (joined("") + "expect.entry_only = ['c']", "members throughout"),
        (format!("{TWO}{a_leaves}expect.remote_rounds = 1.1"), "but a leaves"),
        (format!("{a_leaves}nodes = [{{ name = 'a', run = 'true' }}]"), "only nodes that run coel"),
        (format!("{a_leaves}nodes = [{{ name = 'a' }}]"), "every node joins late or leaves"),
    ] {
        let error = format!("{:#}", parse(&text).unwrap_err());
        assert!(error.contains(expected), "{text}: {error}");
    }
}
