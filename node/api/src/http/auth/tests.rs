use axum::http::HeaderName;

use super::*;

const OWN: &str = "own-key";
const OWNER: &str = "owner-key";
const FULL: &str = "sk-coel-full";
const LIMITED: &str = "sk-coel-limited";
const REMOVED: &str = "sk-coel-removed";
const NAMED: [(&str, KeyScope); 2] = [(FULL, KeyScope::Full), (LIMITED, KeyScope::Inference)];
const PATHS: [&str; 7] = ["/healthz", "/readyz", "/", page::MESH, "/v1/models", "/metrics", "/api/pull"];

/// What a request gets for each of [`PATHS`]: `+` everything, `n` only what anyone may see, `1` for 401, `3` for 403.
const ALL: &str = "n++++++";
const INFERENCE: &str = "nnnnn33";
const NUMBERS: &str = "nnnn111";
const FILES: &str = "nnn1111";
const FILES_BY_PROXY: &str = "nnn3111";

/// A node on loopback that needs no key, the same with a trusted proxy, one with its own key, and one that has only
/// named keys.
fn nodes() -> [Auth; 4] {
    let open = Auth::new(None, &[]);
    [open.clone(), open.clone().trusting_proxy(true), Auth::new(Some(OWN), &[]), open.requiring_key()]
        .map(|node| node.with_owner_key(OWNER))
}

type Header = (&'static str, String);

fn bearer(key: &str) -> Header {
    ("authorization", format!("Bearer {key}"))
}

fn basic(password: &str) -> Header {
    ("authorization", format!("Basic {}", BASE64.encode(format!("ada:{password}").as_bytes())))
}

fn anthropic(key: &str) -> Header {
    ("x-api-key", key.into())
}

fn host(name: &str) -> Header {
    ("host", name.into())
}

fn rights(node: &Auth, headers: &[Header], origin: Origin, named: &[(&str, KeyScope)]) -> String {
    let parse = |(name, value): &Header| (HeaderName::from_static(name), value.parse().unwrap());
    let headers: HeaderMap = headers.iter().map(parse).collect();
    let scope_of =
        |hash: &TokenHash| named.iter().find(|(key, _)| TokenHash::of(key.as_bytes()) == *hash).map(|key| key.1);
    let decide = |path: &&str| match node.decide(path, &headers, origin, scope_of) {
        Ok((_, Audience::KeyHolders)) => '+',
        Ok((_, Audience::Anyone)) => 'n',
        Err(refused) if refused.status == StatusCode::UNAUTHORIZED => '1',
        Err(_) => '3',
    };
    PATHS.iter().map(decide).collect()
}

#[test]
fn rights_follow_from_the_node_the_origin_and_the_key() {
    use Origin::{Forwarded, Local};
    for (origin, headers, expected) in [
        (Local, vec![], [ALL, ALL, NUMBERS, NUMBERS]),
        (Local, vec![bearer("placeholder")], [ALL, ALL, FILES, FILES]),
        (Local, vec![basic("login")], [ALL, ALL, NUMBERS, NUMBERS]),
        (Local, vec![bearer(OWN)], [ALL, ALL, ALL, FILES]),
        (Local, vec![basic(OWN)], [ALL, ALL, ALL, NUMBERS]),
        (Local, vec![bearer(OWNER)], [ALL; 4]),
        (Local, vec![bearer(FULL)], [ALL; 4]),
        (Local, vec![anthropic(LIMITED)], [INFERENCE; 4]),
        (Local, vec![bearer(REMOVED)], [FILES; 4]),
        (Local, vec![basic(REMOVED)], [FILES; 4]),
        (Local, vec![anthropic(REMOVED), bearer(OWN)], [FILES; 4]),
        (Local, vec![host("other.example")], ["nn33333", "nn33333", NUMBERS, NUMBERS]),
        (Forwarded, vec![], [FILES_BY_PROXY, ALL, FILES_BY_PROXY, FILES_BY_PROXY]),
        (Forwarded, vec![basic("login")], [FILES_BY_PROXY, ALL, FILES_BY_PROXY, FILES_BY_PROXY]),
        (Forwarded, vec![bearer(OWNER)], [FILES_BY_PROXY, ALL, FILES_BY_PROXY, FILES_BY_PROXY]),
        (Forwarded, vec![bearer(OWN)], [FILES_BY_PROXY, ALL, ALL, FILES_BY_PROXY]),
        (Forwarded, vec![basic("login"), anthropic(FULL)], [ALL; 4]),
        (Forwarded, vec![host("other.example"), basic(FULL)], [ALL; 4]),
        (Forwarded, vec![bearer(LIMITED)], [INFERENCE; 4]),
        (Forwarded, vec![bearer(REMOVED)], [FILES_BY_PROXY; 4]),
        (Forwarded, vec![host("other.example")], ["nn33111", "nn33333", FILES_BY_PROXY, FILES_BY_PROXY]),
    ] {
        assert_eq!(nodes().map(|node| rights(&node, &headers, origin, &NAMED)), expected, "{origin:?} {headers:?}");
    }
}

#[test]
fn a_listener_for_other_machines_does_not_accept_the_owners_key() {
    let [.., with_own_key, with_named_keys] = nodes();
    for (headers, expected) in [
        (vec![], [NUMBERS; 2]),
        (vec![bearer(OWNER)], [FILES; 2]),
        (vec![bearer(OWN)], [ALL, FILES]),
        (vec![bearer(FULL)], [ALL; 2]),
    ] {
        let found = [&with_own_key, &with_named_keys].map(|node| rights(node, &headers, Origin::Remote, &NAMED));
        assert_eq!(found, expected, "{headers:?}");
    }
}

#[test]
fn a_named_key_does_not_become_the_nodes_own() {
    let node = Auth::new(Some(LIMITED), &[]);
    assert_eq!(node.key_hash(), None);
    assert_eq!(rights(&node, &[], Origin::Local, &NAMED), NUMBERS);
    assert_eq!(rights(&node, &[bearer(LIMITED)], Origin::Local, &NAMED), INFERENCE);
    assert_eq!(rights(&node, &[bearer(LIMITED)], Origin::Local, &[]), FILES);
}

/// Every combination of a host name, an `Authorization` header and an `x-api-key` header.
fn all_headers() -> Vec<Vec<Header>> {
    let keys = ["placeholder", OWN, OWNER, FULL, LIMITED, REMOVED];
    let choices =
        [vec![host("other.example")], [keys.map(bearer), keys.map(basic)].concat(), keys.map(anthropic).to_vec()];
    let mut all: Vec<Vec<Header>> = vec![Vec::new()];
    for choice in choices {
        for headers in all.clone() {
            all.extend(choice.iter().map(|header| [headers.clone(), vec![header.clone()]].concat()));
        }
    }
    all
}

#[test]
fn no_removal_restart_or_proxy_adds_to_the_rights_of_any_request() {
    let rank = |right: char| "n+".find(right);
    let all_headers = all_headers();
    for (index, node) in nodes().iter().enumerate() {
        // A start without flags has at most the hash of the node's own key, and a new key for the owner.
        let plain = Auth { key: None, ..node.clone() }.with_owner_key("next");
        let remembering = node.key_hash().map_or_else(|| plain.clone(), |hash| plain.clone().with_key_hash(hash));
        for origin in [Origin::Local, Origin::Remote, Origin::Forwarded] {
            for headers in &all_headers {
                let before = rights(node, headers, origin, &NAMED);
                for (change, after) in [
                    ("without the full key", rights(node, headers, origin, &NAMED[1..])),
                    ("without the limited key", rights(node, headers, origin, &NAMED[..1])),
                    ("after a start without the key", rights(&plain, headers, origin, &NAMED)),
                    ("after a start with its hash", rights(&remembering, headers, origin, &NAMED)),
                    ("behind a proxy", rights(node, headers, Origin::Forwarded, &NAMED)),
                ] {
                    let gains = before.chars().zip(after.chars()).any(|(before, after)| rank(after) > rank(before));
                    assert!(!gains, "node {index}, {origin:?}, {headers:?}: {before}, and {change} {after}");
                }
            }
        }
    }
}
