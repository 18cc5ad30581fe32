//! Deserializers for `coel.toml` and `--nodes` files, which accept the same spellings as the flags.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use coel_gossip::Multiaddr;
use coel_placement::size::number::unquote;
use coel_weights::input::path::clean;
use serde::Deserializer;

use super::spelling::{self, BadValue, list, optional, parsed};

pub(crate) fn from_text<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(from: D) -> Result<Option<T>, D::Error> {
    optional(from, str::parse)
}

/// A case-insensitive name from a fixed set.
pub(crate) fn keyword<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(from: D) -> Result<Option<T>, D::Error> {
    optional(from, |text| unquote(text).to_ascii_lowercase().parse())
}

pub(crate) fn tokens<'de, D: Deserializer<'de>>(from: D) -> Result<Option<usize>, D::Error> {
    optional(from, |text| spelling::tokens(text).map(|tokens| usize::try_from(tokens).unwrap_or(usize::MAX)))
}

pub(crate) fn switch<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    parsed(from, spelling::boolean)
}

pub(crate) fn boolean<'de, D: Deserializer<'de>>(from: D) -> Result<Option<bool>, D::Error> {
    optional(from, spelling::boolean)
}

pub(crate) fn path<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
    optional(from, |text| clean(text))
}

pub(crate) fn texts<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    list(from, str::parse)
}

pub(crate) fn numbers<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<f32>, D::Error> {
    list(from, number)
}

pub(crate) fn api<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    optional(from, socket_address)
}

pub(crate) fn addresses<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Multiaddr>, D::Error> {
    list(from, multiaddr)
}

pub(crate) fn number(text: &str) -> Result<f32, BadValue> {
    text.parse().map_err(|_| BadValue::malformed(text, "a number", "write e.g. 0.5"))
}

pub(crate) fn socket_address(text: &str) -> Result<SocketAddr, BadValue> {
    let address = text.strip_prefix("localhost:").map_or_else(|| text.to_owned(), |port| format!("127.0.0.1:{port}"));
    let expected = "an IP address with a port up to 65535";
    address.parse().map_err(|_| BadValue::malformed(text, expected, "write e.g. 127.0.0.1:4680"))
}

pub(crate) fn multiaddr(text: &str) -> Result<Multiaddr, BadValue> {
    let hint = "write e.g. /ip4/192.168.1.20/tcp/4600 or /dns4/example.org/tcp/4600";
    text.parse().map_err(|_| BadValue::malformed(text, "a multiaddr", hint))
}
