//! Encodes and parses invites.
//!
//! An invite is one line: `coel1`, then in base64url the mesh id, a random token, and addresses of the issuer and some
//! other members. A checksum marks its end, so it can be recovered from text that email or chat has reformatted.

use std::fmt;
use std::str::FromStr;

use coel_gossip::{Multiaddr, PeerId};
use coel_store::MeshId;
use data_encoding::BASE64URL_NOPAD;

/// First characters of every invite of this format.
const PREFIX: &str = "coel1";
/// Enough for every interface of a multi-homed host and a few other members. Longer lists are truncated.
const ADDRESSES_MAX: usize = 24;
const CHECKSUM_BYTES: usize = 4;
/// Upper bound on an invite's length.
const CHARS_MAX: usize = 9000;
/// Maximum number of occurrences of the prefix at which parsing is attempted.
const STARTS_MAX: usize = 8;
const TRUNCATED: BadInvite = BadInvite::Damaged("it is truncated: the end is missing");
const CHANGED: BadInvite = BadInvite::Damaged("the checksum does not match: characters are changed or missing");

/// An invite to a mesh. It is a secret: anyone who has it can join.
#[derive(Clone, PartialEq, Eq)]
pub struct Invite {
    /// The mesh to join.
    pub mesh: MeshId,
    /// The secret. The log keeps only a verifier of it.
    pub token: [u8; 16],
    /// The member that issued it.
    pub peer: PeerId,
    /// Addresses of the issuer, and of fallback members. The latter end in `/p2p/ID`.
    pub addresses: Vec<Multiaddr>,
}

/// Why an invite could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadInvite {
    /// The text does not contain an invite.
    #[error("an invite starts with '{PREFIX}'; ask a member for one with `coel invite`")]
    NotAnInvite,
    /// Characters are missing, added or changed.
    #[error("the invite is damaged ({0}); copy the whole line again")]
    Damaged(&'static str),
}

impl fmt::Debug for Invite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invite").field("mesh", &self.mesh).field("peer", &self.peer).finish_non_exhaustive()
    }
}

impl fmt::Display for Invite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut body = Vec::new();
        body.extend(self.mesh.0);
        body.extend(self.token);
        put(&mut body, &self.peer.to_bytes());
        for address in self.addresses.iter().take(ADDRESSES_MAX) {
            put(&mut body, &address.to_vec());
        }
        let checksum = blake3::hash(&body);
        body.extend(&checksum.as_bytes()[..CHECKSUM_BYTES]);
        write!(f, "{PREFIX}{}", BASE64URL_NOPAD.encode(&body))
    }
}

/// Appends `bytes` with a one-byte length. A value over 255 bytes is omitted instead of truncated.
fn put(body: &mut Vec<u8>, bytes: &[u8]) {
    if let Ok(len) = u8::try_from(bytes.len()) {
        body.push(len);
        body.extend(bytes);
    }
}

impl FromStr for Invite {
    type Err = BadInvite;

    /// Finds the invite in text that may be wrapped, quoted or surrounded by other words.
    fn from_str(text: &str) -> Result<Self, BadInvite> {
        let mut error = BadInvite::NotAnInvite;
        let unescaped = without_escapes(text);
        // Autocorrect may have turned one or two hyphens into an en dash. The last attempt uses the original text, in
        // case something only looked like an escape.
        for (text, en_dash) in [(unescaped.as_str(), "--"), (&unescaped, "-"), (text, "-")] {
            let text = text.replace('–', en_dash).replace('—', "--").replace(['‐', '‑', '−'], "-");
            let letters: String = text.chars().filter(is_base64url).collect();
            let lower = letters.to_ascii_lowercase();
            for (start, _) in lower.match_indices(PREFIX).take(STARTS_MAX) {
                let body = &letters[start + PREFIX.len()..];
                match decode(&body[..body.len().min(CHARS_MAX)]) {
                    Ok(invite) => return Ok(invite),
                    // Report the first error, unless a later attempt finds a truncated invite.
                    Err(found) if error == BadInvite::NotAnInvite || found == TRUNCATED => error = found,
                    Err(_) => {}
                }
            }
        }
        Err(error)
    }
}

/// Whether a character is in the alphabet of base64url.
fn is_base64url(c: &char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_')
}

/// Whether `text` contains the start of an invite, and so must not be displayed.
pub(crate) fn is_in(text: &str) -> bool {
    // An invite continues in random base64, which almost surely has a capital letter early on. Ordinary words do not.
    let is_random = |rest: &str| rest.chars().take_while(is_base64url).take(24).any(|c| c.is_ascii_uppercase());
    text.split(PREFIX).skip(1).any(is_random)
}

/// Removes quoted-printable, HTML and JSON escapes, whose characters would be mistaken for base64.
fn without_escapes(text: &str) -> String {
    let mut pieces = text.split('=');
    let is_hex = |pair: &str| pair.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'A'..=b'F'));
    let first = pieces.next().unwrap_or_default().to_owned();
    // `=5F` is an underscore, which is part of the alphabet. Every other `=XX` is dropped.
    let text = pieces.fold(first, |text, piece| match piece.split_at_checked(2) {
        Some(("5F", rest)) => text + "_" + rest,
        Some((pair, rest)) if is_hex(pair) => text + rest,
        _ => text + piece,
    });
    let escapes = ["&gt;", "&nbsp;", "<br>", "<br/>", "<br />", "<wbr>", "\\r", "\\n"];
    escapes.into_iter().fold(text, |text, escape| text.replace(escape, ""))
}

/// Reads the invite at the start of `letters`, which follow the prefix.
fn decode(letters: &str) -> Result<Invite, BadInvite> {
    // The invite's length is not known yet. Pad with zero bits (`A`) to whole base64 groups, so that any text decodes.
    let padding = letters.len().next_multiple_of(4) - letters.len();
    let padded = format!("{letters}{}", &"AAA"[..padding]);
    let mut bytes = BASE64URL_NOPAD.decode(padded.as_bytes()).map_err(|_| CHANGED)?;
    bytes.truncate(letters.len() * 3 / 4);
    let mut rest = &bytes[..];
    let mesh = MeshId(take_array(&mut rest)?);
    let token = take_array(&mut rest)?;
    let peer = PeerId::from_bytes(take(&mut rest)?).map_err(|_| CHANGED)?;
    let mut addresses = Vec::new();
    // Read addresses until the next bytes are the checksum of everything before them.
    loop {
        let length = bytes.len() - rest.len();
        let checksum = rest.get(..CHECKSUM_BYTES).ok_or(TRUNCATED)?;
        if checksum == &blake3::hash(&bytes[..length]).as_bytes()[..CHECKSUM_BYTES] {
            // Unused bits of the last character must be zero.
            let is_exact = letters.starts_with(&BASE64URL_NOPAD.encode(&bytes[..length + CHECKSUM_BYTES]));
            return if is_exact { Ok(Invite { mesh, token, peer, addresses }) } else { Err(CHANGED) };
        }
        let must_be_checksum = rest.len() == CHECKSUM_BYTES || addresses.len() == ADDRESSES_MAX;
        if must_be_checksum {
            return Err(CHANGED);
        }
        addresses.push(Multiaddr::try_from(take(&mut rest)?.to_vec()).map_err(|_| CHANGED)?);
    }
}

fn take<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], BadInvite> {
    let (&len, tail) = rest.split_first().ok_or(TRUNCATED)?;
    let (bytes, tail) = tail.split_at_checked(usize::from(len)).ok_or(TRUNCATED)?;
    *rest = tail;
    Ok(bytes)
}

fn take_array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], BadInvite> {
    let (bytes, tail) = rest.split_first_chunk().ok_or(TRUNCATED)?;
    *rest = tail;
    Ok(*bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn invite() -> Invite {
        let peer = |seed| coel_gossip::Identity::from_seed([seed; 32]).peer_id();
        Invite {
            mesh: MeshId([7; 16]),
            token: [9; 16],
            peer: peer(1),
            addresses: vec![
                "/ip4/192.168.1.20/tcp/4001".parse().unwrap(),
                "/ip4/192.168.1.20/udp/4001/quic-v1".parse().unwrap(),
                format!("/ip4/192.168.1.21/tcp/4001/p2p/{}", peer(2)).parse().unwrap(),
            ],
        }
    }

    #[test]
    fn invite_round_trips() {
        let invite = invite();
        let line = invite.to_string();
        assert!(line.starts_with("coel1") && !line.contains(char::is_whitespace));
        assert_eq!(format!("  {line}\n").parse(), Ok(invite));
    }

    #[test]
    fn a_changed_or_missing_character_is_noticed() {
        let line = invite().to_string();
        assert_eq!("hello".parse::<Invite>(), Err(BadInvite::NotAnInvite));
        assert!(line[..line.len() - 3].parse::<Invite>().is_err());
        for at in [6, 30, line.len() - 1] {
            let mut damaged = line.clone().into_bytes();
            damaged[at] = if damaged[at] == b'A' { b'B' } else { b'A' };
            assert!(String::from_utf8(damaged).unwrap().parse::<Invite>().is_err(), "position {at}");
        }
    }

    #[test]
    fn invite_survives_email_and_chat_formatting() {
        // In base64url this token has `----` and `____`.
        let token = *b"..\xfb\xef\xbe\xff\xff\xff\0\0\0\0\0\0\0\0";
        let invite = Invite { token, ..invite() };
        let line = invite.to_string();
        let pieces: Vec<_> = line.as_bytes().chunks(72).map(|piece| str::from_utf8(piece).unwrap()).collect();
        let breaks =
            ["\n", "\r\n> > ", " ", "=\r\n", "=20\n", "\\\n  ", "\\n", "<br>&gt; ", "\u{200b}", "\u{ad}", " │\n│ "];
        let around = [
            "\"#\"",
            "“#”",
            "```\n#\n```",
            "<#>",
            "_#_",
            "#.",
            "COEL_INVITE=#",
            "=E2=80=9C#=E2=80=9D",
            "ada@coel1:~$ coel join # --memory 8G",
            "Hi,\n\n#\n\nBest wishes\n-- \nAda",
        ];
        let changes = [("--", "—"), ("--", "–"), ("-", "–"), ("-", "‑"), ("_", "\\_"), ("coel1", "Coel1")];
        let texts = breaks.map(|between| pieces.join(between)).into_iter();
        let texts = texts.chain(around.map(|frame| frame.replace('#', &line)));
        for text in texts.chain(changes.map(|(from, to)| line.replace(from, to))) {
            assert_eq!(text.parse().as_ref(), Ok(&invite), "{text}");
        }
    }

    #[test]
    fn a_truncated_invite_is_reported_as_incomplete() {
        let line = invite().to_string();
        for end in PREFIX.len()..line.len() {
            let error = line[..end].parse::<Invite>().unwrap_err().to_string();
            assert!(error.contains("missing"), "{end}: {error}");
        }
        assert_eq!(line[..76].parse::<Invite>(), Err(TRUNCATED));
    }

    #[test]
    fn debug_output_omits_the_token() {
        let invite = invite();
        assert!(!format!("{invite:?}").contains(&format!("{:?}", invite.token)));
    }

    proptest! {
        #[test]
        fn parsing_never_panics(text in "coel1[A-Za-z0-9_-]{0,400}") {
            let _ = text.parse::<Invite>();
        }
    }
}
