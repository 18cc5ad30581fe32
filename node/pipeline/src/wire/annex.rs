//! The optional fields of messages, which travel in a frame's header. The header may be empty, so the default of each
//! field is its safe value.
//!
//! ```text
//! header := annex*, then nothing or stamps*; one of each for each message of the payload
//! annex  := length u8, then nothing or:
//!           may store u8, disk tokens u32, earlier tokens u32, miss u8, provenance list, then nothing or:
//!           joining stages u8, rows u16, then nothing or:
//!           in Forward and Done: expert hosts u8, a u64 for each, ignored bytes
//!           in Open: open-ended u8, then nothing or:
//!           owner 32 bytes, ignored bytes
//! stamps := count u32, then for each: received u64, sent u64, ping u32
//! ```

use std::collections::BTreeSet;

use coel_store::NodeId;

use super::{Reader, WireError, Writer};
use crate::message::{Body, Done, Forward, Joining, Message, Open, Reuse};
use crate::stamps::{STAMPS_MAX, Stamp};

/// Maximum messages that are written to one frame. This many annexes of 256 bytes always fit in the header, with their
/// stamps.
pub const ANNEXES_MAX: usize = 40;
const STAMP_BYTES: usize = 20;
const _: () = assert!(ANNEXES_MAX * (256 + 4 + STAMPS_MAX * STAMP_BYTES) < 255 * 256);
/// Maximum messages that are read from one frame.
const FRAME_MESSAGES_MAX: usize = 255;
/// A longer provenance is not sent.
const PROVENANCE_BYTES_MAX: usize = 192;

/// The header and the payload of a frame of at most [`ANNEXES_MAX`] messages.
pub fn write_frame(messages: &[Message]) -> (Vec<u8>, Vec<u8>) {
    let mut header = Vec::new();
    let mut payload = Vec::new();
    for message in messages {
        message.encode(&mut payload);
        write_annex(message, &mut header);
    }
    let mut out = Writer(&mut header);
    for stamps in messages.iter().map(Message::stamps) {
        out.u32(stamps.len() as u32);
        for stamp in stamps {
            out.put(stamp.received_us.to_le_bytes());
            out.put(stamp.sent_us.to_le_bytes());
            out.u32(stamp.ping_us);
        }
    }
    (header, payload)
}

/// The messages of a frame.
pub fn read_frame(mut header: &[u8], mut payload: &[u8]) -> Result<Vec<Message>, WireError> {
    let mut messages = Vec::new();
    while !payload.is_empty() {
        if messages.len() == FRAME_MESSAGES_MAX {
            return Err(WireError::Invalid("number of messages"));
        }
        let mut message = Message::decode(&mut payload)?;
        read_annex(&mut message, &mut header)?;
        messages.push(message);
    }
    if header.is_empty() {
        return Ok(messages);
    }
    let mut input = Reader(header);
    for message in &mut messages {
        let mut stamps = Vec::new();
        for _ in 0..input.len("stamps", STAMPS_MAX)? {
            stamps.push(Stamp { received_us: input.u64()?, sent_us: input.u64()?, ping_us: input.u32()? });
        }
        if let Some(own) = message.stamps_mut() {
            *own = stamps;
        }
    }
    Ok(messages)
}

/// Appends the annex of `message`.
pub(crate) fn write_annex(message: &Message, header: &mut Vec<u8>) {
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
    if let Body::Forward(Forward { tally, .. }) | Body::Done(Done { tally, .. }) = &message.body
        && !tally.expert_hosts.is_empty()
    {
        write_hosts(&tally.expert_hosts, &mut annex);
    }
    header.push(annex.len() as u8);
    header.extend(annex);
}

/// Appends as many of `hosts` as the annex has room for.
fn write_hosts(hosts: &BTreeSet<NodeId>, annex: &mut Vec<u8>) {
    let room = (usize::from(u8::MAX) - annex.len() - 1) / size_of::<u64>();
    let count = hosts.len().min(room);
    annex.push(count as u8);
    annex.extend(hosts.iter().take(count).flat_map(|host| host.0.to_le_bytes()));
}

/// Takes the annex of `message` from the front of `header`. An empty header leaves the message unchanged.
pub(crate) fn read_annex(message: &mut Message, header: &mut &[u8]) -> Result<(), WireError> {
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
    if let Body::Forward(Forward { tally, .. }) | Body::Done(Done { tally, .. }) = &mut message.body
        && !input.0.is_empty()
    {
        let count = input.u8()?;
        tally.expert_hosts = (0..count).map(|_| input.u64().map(NodeId)).collect::<Result<_, _>>()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn stamps_follow_the_annexes_and_may_be_absent() {
        let plain = crate::fuzzing::messages().concat();
        let mut sent = plain.clone();
        for (index, stamps) in sent.iter_mut().filter_map(Message::stamps_mut).enumerate() {
            stamps.resize(index + 1, Stamp { received_us: 1 << 40, sent_us: 7, ping_us: index as u32 });
        }
        let (header, payload) = write_frame(&sent);
        assert_eq!(read_frame(&header, &payload).unwrap(), sent);
        assert_eq!(read_frame(&header[..header.len() - 1], &payload), Err(WireError::Truncated));
        let mut annexes = Vec::new();
        sent.iter().for_each(|message| write_annex(message, &mut annexes));
        assert_eq!(read_frame(&annexes, &payload).unwrap(), plain);
    }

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

    #[test]
    fn expert_hosts_travel_as_far_as_the_annex_has_room() {
        let plain = crate::fuzzing::messages().concat();
        let done = plain.iter().find(|message| matches!(message.body, Body::Done(_))).unwrap();
        let with_hosts = |count: u64| {
            let mut message = done.clone();
            if let Body::Done(done) = &mut message.body {
                done.tally.expert_hosts = (0..count).map(NodeId).collect();
            }
            message
        };
        for (sent, arrived) in [(2, 2), (60, 29)] {
            let mut header = Vec::new();
            write_annex(&with_hosts(sent), &mut header);
            let mut received = done.clone();
            read_annex(&mut received, &mut header.as_slice()).unwrap();
            assert_eq!(received, with_hosts(arrived));
        }
    }
}
