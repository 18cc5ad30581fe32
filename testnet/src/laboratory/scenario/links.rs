//! A scenario's link settings, and the links that they apply to.

use coel_node::config::spelling;
use coel_placement::size::Rate;
use serde::{Deserialize, Deserializer};

use crate::laboratory::values::{Share, Time};
use crate::network::link::Shape;

/// Settings for a set of links. Omitted settings stay unchanged.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkTable {
    /// Only the links between these two, both ways.
    pub between: Option<[String; 2]>,
    /// Only the links from this node.
    pub from: Option<String>,
    /// Only the links to this node.
    pub to: Option<String>,
    /// The bandwidth limit.
    #[serde(default, deserialize_with = "rate")]
    pub rate: Option<Rate>,
    /// The one-way delay.
    pub delay: Option<Time>,
    /// The maximum random extra delay.
    pub jitter: Option<Time>,
    /// The packet loss rate.
    pub loss: Option<Share>,
    /// The longest queueing delay before a packet is dropped.
    pub queue: Option<Time>,
}

fn rate<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Rate>, D::Error> {
    spelling::optional(deserializer, str::parse)
}

impl LinkTable {
    /// Whether this table applies to the link from one node to another.
    pub fn covers(&self, from: &str, to: &str) -> bool {
        let allows = |wanted: &Option<String>, name: &str| wanted.as_ref().is_none_or(|wanted| wanted == name);
        let has_both_ends =
            |names: &[String; 2]| names.iter().any(|name| name == from) && names.iter().any(|name| name == to);
        allows(&self.from, from) && allows(&self.to, to) && self.between.as_ref().is_none_or(has_both_ends)
    }

    /// `shape` with this table's settings applied.
    pub fn over(&self, shape: Shape) -> Shape {
        let set_or = |time: Option<Time>, unchanged| time.map_or(unchanged, |time| time.0);
        Shape {
            bytes_per_s: self.rate.map_or(shape.bytes_per_s, |rate| rate.0 as f64),
            delay: set_or(self.delay, shape.delay),
            jitter: set_or(self.jitter, shape.jitter),
            loss: self.loss.map_or(shape.loss, |loss| loss.0),
            queue: set_or(self.queue, shape.queue),
        }
    }

    /// Describes the affected links and the changes.
    pub fn describe(&self) -> String {
        let ends = match (&self.between, &self.from, &self.to) {
            (Some([a, b]), ..) => format!("between {a} and {b}"),
            (None, Some(from), Some(to)) => format!("from {from} to {to}"),
            (None, Some(from), None) => format!("from {from}"),
            (None, None, Some(to)) => format!("to {to}"),
            (None, None, None) => "everywhere".into(),
        };
        let times = [("delay", self.delay), ("jitter", self.jitter), ("queue", self.queue)];
        let times = times.into_iter().filter_map(|(name, time)| Some(format!("{name} {:?}", time?.0)));
        let rate = self.rate.map(|rate| format!("{} Mbit/s", rate.0 as f64 * 8e-6));
        let loss = self.loss.map(|loss| format!("loss {} %", loss.0 * 100.0));
        let changes: Vec<_> = rate.into_iter().chain(times).chain(loss).collect();
        format!("{ends}: {}", changes.join(", "))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.between.iter().flatten().chain(&self.from).chain(&self.to)
    }
}
