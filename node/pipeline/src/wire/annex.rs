//! The optional fields of messages, which travel in a frame's header. The header may be empty, so the default of each
//! field is its safe value.
//!
//! ```text
//! header := annex*, one for each message of the payload
//! annex  := length u8, then nothing or:
//!           may store u8, disk tokens u32, earlier tokens u32, miss u8, provenance list, then nothing or:
//!           joining stages u8, rows u16, then nothing or:
//!           open-ended u8, then nothing or:
//!           owner 32 bytes, ignored bytes
//! ```

use super::{Reader, WireError, Writer};
use crate::message::{Body, Done, Joining, Message, Open, Reuse};

/// Maximum annexes per frame. Each has at most 256 bytes, so this many always fit in the header.
pub const ANNEXES_MAX: usize = 255;
/// A longer provenance is not sent.
const PROVENANCE_BYTES_MAX: usize = 192;

/// Appends the annex of `message`.
pub fn write_annex(message: &Message, header: &mut Vec<u8>) {
    let (may_store, reuse, provenance): (bool, Reuse, &[u8]) = match &message.body {
        Body::Open(open) => (open.may_store, open.tally.reuse, open.provenance.as_slice()),
        Body::Forward(chunk) => (false, chunk.tally.reuse, chunk.provenance.as_slice()),
        Body::Opened { tally, .. } | Body::Done(Done { tally, .. }) => (false, tally.reuse, &[][..]),
        _ => return header.push(0),
    };
    let mut annex = vec![u8::from(may_store)];
    let mut out = Writer(&mut annex);
    out.u32(reuse.disk_tokens);
    out.u32(reuse.earlier_tokens);
    out.put([reuse.miss]);
    out.bytes(if provenance.len() <= PROVENANCE_BYTES_MAX { provenance } else { &[] });
    let (stages, rows) = match &message.body {
        Body::Open(Open { tally, .. }) | Body::Opened { tally, .. } => (tally.joining.stages, tally.joining.paged_rows),
        Body::Forward(chunk) => (0, chunk.message_rows),
        _ => (0, 0),
    };
    out.put([stages]);
    out.put(rows.to_le_bytes());
    if let Body::Open(open) = &message.body
        && (open.is_open_ended || open.owner.is_some())
    {
        out.put([u8::from(open.is_open_ended)]);
        if let Some(owner) = open.owner {
            out.put(owner);
        }
    }
    header.push(annex.len() as u8);
    header.extend(annex);
}

/// Takes the annex of `message` from the front of `header`. An empty header leaves the message unchanged.
pub fn read_annex(message: &mut Message, header: &mut &[u8]) -> Result<(), WireError> {
    let Some(&len) = header.split_off_first().filter(|len| **len > 0) else { return Ok(()) };
    let mut input = Reader(header.split_off(..usize::from(len)).ok_or(WireError::Truncated)?);
    let may_store = input.flag()?;
    let reuse = Reuse { disk_tokens: input.u32()?, earlier_tokens: input.u32()?, miss: input.u8()? };
    let provenance = input.slice("bytes of provenance", PROVENANCE_BYTES_MAX, 1)?.to_vec();
    match &mut message.body {
        Body::Open(open) => {
            open.may_store = may_store;
            open.tally.reuse = reuse;
            open.provenance = provenance;
        }
        Body::Forward(chunk) => {
            chunk.tally.reuse = reuse;
            chunk.provenance = provenance;
        }
        Body::Opened { tally, .. } | Body::Done(Done { tally, .. }) => tally.reuse = reuse,
        _ => {}
    }
    if input.0.is_empty() {
        return Ok(());
    }
    let stages = input.u8()?;
    let rows = u16::from_le_bytes(input.take()?);
    match &mut message.body {
        Body::Open(Open { tally, .. }) | Body::Opened { tally, .. } => {
            tally.joining = Joining { stages, paged_rows: rows }
        }
        Body::Forward(chunk) => chunk.message_rows = rows,
        _ => {}
    }
    if let Body::Open(open) = &mut message.body {
        open.is_open_ended = input.0.first() == Some(&1);
        open.owner = input.0.get(1..).and_then(|rest| rest.first_chunk().copied());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn annexes_round_trip_and_without_them_nothing_is_stored() {
        let plain = crate::fuzzing::messages().concat();
        let (mut sent, mut header, mut payload) = (plain.clone(), Vec::new(), Vec::new());
        for message in &mut sent {
            match &mut message.body {
                Body::Open(open) => {
                    (open.may_store, open.is_open_ended, open.owner) = (true, true, Some([9; 32]));
                    open.provenance = vec![7; PROVENANCE_BYTES_MAX];
                }
                Body::Forward(chunk) => chunk.provenance = vec![8; PROVENANCE_BYTES_MAX],
                Body::Done(done) => done.tally.reuse = Reuse { disk_tokens: 64, earlier_tokens: 32, miss: 2 },
                _ => {}
            }
            message.encode(&mut payload);
            write_annex(message, &mut header);
        }
        let receive = |mut header: &[u8]| {
            let mut bytes = payload.as_slice();
            let each = plain.iter().map(|_| {
                let mut message = Message::decode(&mut bytes).unwrap();
                read_annex(&mut message, &mut header).map(|()| message)
            });
            each.collect::<Result<Vec<_>, _>>()
        };
        assert_eq!(receive(&header).unwrap(), sent);
        assert_eq!(receive(&[]).unwrap(), plain);
        assert_matches!(&plain[0].body, Body::Open(open) if !open.may_store);
        assert_eq!(receive(&header[..20]), Err(WireError::Truncated));
    }
}
