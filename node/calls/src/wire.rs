//! The wire format of expert calls: a small CBOR header, followed by the rows as raw bytes.
//!
//! A call carries each row once, with the routes and weights of all experts that the host is to compute for it. The
//! reply has one sum for each row. [`codec`](coel_common::codec) defines their encoding, and
//! [`rounding`](coel_common::rounding) the precision that they may lose. Encoding allocates nothing, and decoding
//! allocates only its result, unless the call has [`CallRequests`].
//!
//! Untrusted input never causes a panic, and sizes are validated before anything is decoded. Text that may be stored,
//! such as a class or the reason for a refusal, is short and printable.

use bytes::{Buf, BufMut, BytesMut};
use coel_common::codec::{RowFormat, SumFormat};
use coel_common::router::Route;
use coel_common::sums::{ExpertSums, SumStep};
use coel_gossip::{Frame, Protocol};
use coel_model::lossy::differences;
use coel_model::nn::expert_call::ExpertCall;
use coel_store::{ExpertId, ModelId, cbor};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use crate::requests::CallRequests;
use crate::{buffers, class};

/// Like the log's RPC version, its number is bumped whenever any version that nodes compare changes, so that different
/// releases exchange no expert calls.
const PROTOCOL_NAME: &str = "/coel/expert/13";
/// Largest frame: [`ROW_BYTES_MAX`] of rows and the longest header.
pub const PROTOCOL: Protocol = Protocol::new(PROTOCOL_NAME, (ROW_BYTES_MAX + HEADER_BYTES_MAX + 64) as u32);
/// Maximum payload of one call or reply, in bytes. The home chunks a prompt so that both fit.
pub(crate) const ROW_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a header. The longest is a list of experts that are not held.
pub(crate) const HEADER_BYTES_MAX: usize = 60 << 10;
/// Maximum number of (row, expert) pairs in a call.
const PAIRS_MAX: usize = 20 << 10;
/// Encoded sizes of a row's prefix (its fixed-point step and route count) and of a route (its expert and weight).
const ROW_PREFIX_BYTES: usize = 3;
const ROUTE_BYTES: usize = 6;
/// The reason for a refusal is truncated to this many bytes.
const REASON_BYTES_MAX: usize = 256;
/// Maximum encoded size of one value of a sum, including its share of the block header.
const SUM_BYTES_MAX: usize = 9;

/// An expert call from a home to a host.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    /// Identifies the model: see [`model_tag`].
    pub model: u32,
    /// The encoding of the rows. [`RowFormat::Quantized`] is valid only if all the experts read int8.
    pub format: RowFormat,
    /// The encoding of the sums in the reply.
    pub sums: SumFormat,
    /// The rows of a layer, with the experts that the host is to compute for each.
    pub experts: ExpertCall,
}

/// The model tag, layer, row format, sum format, row count and [`CallRequests`]. The last is omitted for a plain call.
/// Serialized as a CBOR array, because field names would take more bytes than the values.
#[derive(Serialize, Deserialize)]
struct CallHeader(
    u32,
    u16,
    RowFormat,
    SumFormat,
    u16,
    #[serde(default, skip_serializing_if = "CallRequests::is_plain")] CallRequests,
);

/// The compact form of [`ReplyHeader::Done`], for a class that has a [number](class::number).
#[derive(Serialize, Deserialize)]
struct ShortDone(usize, u32);

/// The header of a host's reply.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ReplyHeader {
    /// The payload holds one sum for each row of the call.
    #[serde(rename = "D")]
    Done {
        /// The [kernel class](super::class) that computed the sums.
        #[serde(rename = "c")]
        class: String,
        /// Microseconds from the call's arrival to its reply. The home attributes the rest of its wait to the link.
        #[serde(rename = "t")]
        took_us: u32,
    },
    /// Some of the experts read floats, so the host needs unquantized rows.
    RowsWanted,
    /// The host does not hold these experts at the moment. Nothing was computed.
    NotHeld(Vec<ExpertId>),
    /// The call failed for this reason. Sending it again would not help.
    Refused(String),
}

/// An invalid expert call or reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The header does not decode.
    #[error("malformed header: {0}")]
    Header(String),
    /// The payload does not hold what the header announces.
    #[error("the payload's size of {bytes} bytes does not match its header")]
    Payload { bytes: usize },
    /// A value that no coel node sends.
    #[error("{0}")]
    Invalid(&'static str),
}

/// A prefix of the model's id, long enough to tell the models of a mesh apart.
pub fn model_tag(model: ModelId) -> u32 {
    u32::from_le_bytes(*model.0.first_chunk().expect("an id has 32 bytes"))
}

fn header<T: DeserializeOwned>(frame: &Frame) -> Result<T, WireError> {
    cbor::from_slice(&frame.header, HEADER_BYTES_MAX).map_err(|error| WireError::Header(error.to_string()))
}

/// Decodes a call's header. A header without requests is decoded as a smaller tuple. This avoids an allocation, since
/// the decoder would box a value as large as [`CallHeader`].
fn call_header(frame: &Frame) -> Result<CallHeader, WireError> {
    const CBOR_ARRAY_OF_FIVE: u8 = 0x85;
    if frame.header.first() != Some(&CBOR_ARRAY_OF_FIVE) {
        return header(frame);
    }
    let (model, layer, format, sums, count) = header(frame)?;
    Ok(CallHeader(model, layer, format, sums, count, CallRequests::default()))
}

/// Encodes a call: the fixed-point step and the routes of each row, then the rows.
pub fn encode_call(call: &Call) -> Frame {
    encode_call_with(call, &CallRequests::default())
}

/// Like [`encode_call`], but also encodes which request each row belongs to. Difference coding requires
/// [`RowFormat::Rounded`] and [`SumFormat::Whole`].
pub fn encode_call_with(call: &Call, requests: &CallRequests) -> Frame {
    let Call { model, format, sums, experts: ExpertCall { layer, hidden, rows, routes, steps } } = call;
    let header = CallHeader(*model, *layer, *format, *sums, routes.len() as u16, requests.clone());
    let bytes = routes.len() * ROW_PREFIX_BYTES + call.experts.slots() * ROUTE_BYTES + rows.len() * 4;
    buffers::frame(&header, bytes, |payload| {
        for (step, routes) in steps.iter().zip(routes) {
            payload.put_i8(step.exponent());
            payload.put_u16_le(routes.len() as u16);
            for route in routes {
                payload.put_u16_le(route.expert);
                payload.put_f32_le(route.weight);
            }
        }
        if requests.has_differences() {
            differences::encode_rows(rows, *hidden, &requests.sizes(), payload);
        } else {
            format.encode(rows, *hidden, payload);
        }
    })
}

/// Decodes a call, and checks that the payload matches the header and that the reply will fit in a frame.
///
/// # Errors
/// [`WireError`] if the frame is invalid. A call with adapters or differences needs [`decode_call_with`].
pub fn decode_call(frame: &Frame) -> Result<Call, WireError> {
    match decode_call_with(frame)? {
        (call, requests) if requests.is_plain() => Ok(call),
        _ => Err(WireError::Invalid("the call has adapters or differences")),
    }
}

/// Like [`decode_call`], but also returns which request each row belongs to.
///
/// # Errors
/// [`WireError`] if the frame is invalid.
pub fn decode_call_with(frame: &Frame) -> Result<(Call, CallRequests), WireError> {
    let CallHeader(model, layer, format, sums, count, requests) = call_header(frame)?;
    if !requests.fits(count.into()) {
        return Err(WireError::Invalid("the rows of the call's requests do not add up"));
    }
    if requests.has_differences() && (format, sums) != (RowFormat::Rounded, SumFormat::Whole) {
        return Err(WireError::Invalid("only rounded rows have differences"));
    }
    let bad_payload = || WireError::Payload { bytes: frame.payload.len() };
    let count = usize::from(count);
    let mut rest = &frame.payload[..];
    let mut pairs = 0;
    if rest.len() < count * ROW_PREFIX_BYTES {
        return Err(bad_payload());
    }
    let mut steps = Vec::with_capacity(count);
    let mut routes = Vec::<Vec<Route>>::with_capacity(count);
    for _ in 0..count {
        let mut prefix = rest.split_off(..ROW_PREFIX_BYTES).ok_or_else(bad_payload)?;
        let exponent = prefix.get_i8();
        let route_count = usize::from(prefix.get_u16_le());
        let listed = rest.split_off(..route_count * ROUTE_BYTES).ok_or_else(bad_payload)?;
        pairs += route_count;
        if pairs > PAIRS_MAX {
            return Err(WireError::Invalid("the call asks for too many outputs"));
        }
        let route = |mut bytes: &[u8]| Route { expert: bytes.get_u16_le(), weight: bytes.get_f32_le() };
        routes.push(listed.as_chunks::<ROUTE_BYTES>().0.iter().map(|bytes| route(bytes)).collect());
        steps.push(SumStep::from_exponent(exponent).ok_or(WireError::Invalid("invalid fixed-point scale"))?);
    }
    // A row's routes are in strictly ascending order of expert, which rules out duplicates.
    if pairs == 0 || routes.iter().any(|routes| !routes.is_sorted_by(|a, b| a.expert < b.expert)) {
        return Err(WireError::Invalid("the call is empty, or routes a row to the same expert twice"));
    }
    let hidden = format.width(rest, count).ok_or_else(bad_payload)?;
    if count.checked_mul(hidden * SUM_BYTES_MAX).is_none_or(|bytes| bytes > ROW_BYTES_MAX) {
        return Err(WireError::Invalid("the call has more rows than one reply can carry"));
    }
    let rows = if requests.has_differences() {
        differences::decode_rows(rest, count, hidden)
    } else {
        format.decode(rest, count, hidden)
    };
    let experts = ExpertCall { layer, hidden, rows: rows.ok_or_else(bad_payload)?, routes, steps };
    Ok((Call { model, format, sums, experts }, requests))
}

/// Encodes a successful reply.
pub fn encode_done(class: &str, took_us: u32, sums: &ExpertSums, format: SumFormat) -> Frame {
    encode_done_with(class, took_us, sums, format, &CallRequests::default())
}

/// Like [`encode_done`], for a call with these requests.
pub fn encode_done_with(
    class: &str,
    took_us: u32,
    sums: &ExpertSums,
    format: SumFormat,
    requests: &CallRequests,
) -> Frame {
    let bytes = sums.multiples().len() * 4;
    let write = |payload: &mut BytesMut| {
        if requests.has_differences() {
            differences::encode_sums(sums.multiples(), sums.width(), &requests.sizes(), payload)
        } else {
            format.encode(sums.multiples(), sums.width(), payload)
        }
    };
    match class::number(class) {
        Some(number) => buffers::frame(&ShortDone(number, took_us), bytes, write),
        None => buffers::frame(&ReplyHeader::Done { class: class.into(), took_us }, bytes, write),
    }
}

/// Encodes a reply without sums.
pub fn encode_reply(header: &ReplyHeader) -> Frame {
    buffers::frame(header, 0, |_| ())
}

/// Decodes and validates a reply to `call`. Only [`ReplyHeader::Done`] has sums. The reason for a refusal is truncated
/// and made printable.
///
/// # Errors
/// [`WireError`] if, for example, the number of sums is wrong, the class is too long or not printable, or more experts
/// are reported as not held than were requested.
pub fn decode_reply(frame: &Frame, call: &Call) -> Result<(ReplyHeader, Option<ExpertSums>), WireError> {
    decode_reply_with(frame, call, &CallRequests::default())
}

/// Like [`decode_reply`], for a call with these requests.
///
/// # Errors
/// As for [`decode_reply`].
pub fn decode_reply_with(
    frame: &Frame,
    call: &Call,
    requests: &CallRequests,
) -> Result<(ReplyHeader, Option<ExpertSums>), WireError> {
    let Call { sums: format, experts: call, .. } = call;
    let bad_payload = || WireError::Payload { bytes: frame.payload.len() };
    // Try the compact form of the header first, then the full one.
    let mut header = match header(frame) {
        Ok(ShortDone(number, took_us)) => {
            let class = class::numbered(number).ok_or(WireError::Invalid("unknown kernel class"))?;
            ReplyHeader::Done { class, took_us }
        }
        Err(_) => header(frame)?,
    };
    match &mut header {
        ReplyHeader::Done { class, .. } => {
            if !class::check(class) {
                return Err(WireError::Invalid("the kernel class is too long, not printable, or names no precision"));
            }
            let multiples = if requests.has_differences() {
                differences::decode_sums(&frame.payload, call.steps.len(), call.hidden)
            } else {
                format.decode(&frame.payload, call.steps.len(), call.hidden)
            };
            let multiples = multiples.ok_or_else(bad_payload)?;
            let sums = ExpertSums::from_multiples(call.steps.clone(), call.hidden, multiples, call.slots());
            return Ok((header, sums));
        }
        ReplyHeader::NotHeld(experts) if experts.is_empty() || experts.len() > call.slots() => {
            return Err(WireError::Invalid("the list of missing experts is empty or longer than the call"));
        }
        ReplyHeader::Refused(reason) => *reason = class::printable(reason, REASON_BYTES_MAX),
        ReplyHeader::RowsWanted | ReplyHeader::NotHeld(_) => {}
    }
    if frame.payload.is_empty() { Ok((header, None)) } else { Err(bad_payload()) }
}

/// Maximum number of rows in a prefill chunk, such that the calls and replies of one layer fit their frames.
pub fn rows_max(hidden_size: usize, experts_per_token: usize) -> usize {
    let pairs = experts_per_token.max(1);
    let bytes = hidden_size.max(1) * SUM_BYTES_MAX + pairs * ROUTE_BYTES + ROW_PREFIX_BYTES;
    (ROW_BYTES_MAX / bytes).min(PAIRS_MAX / pairs).clamp(1, 256)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    const CLASS: &str = "cpu-avx2/exact";

    /// Three rows, the second of which has no routes to this host.
    fn call(format: RowFormat) -> Call {
        let hidden = 32;
        let rows: Vec<f32> = (0..3 * hidden).map(|index| (index as f32 - 40.0) / 7.0).collect();
        let route = |expert| Route { expert, weight: f32::from(expert) / 60.0 };
        let routes = vec![vec![route(3), route(9)], vec![], vec![route(3)]];
        let steps = rows.chunks(hidden).map(SumStep::below).collect();
        Call { model: 4, format, sums: SumFormat::Whole, experts: ExpertCall { layer: 5, hidden, rows, routes, steps } }
    }

    fn done(Call { experts: call, sums: format, .. }: &Call) -> (ExpertSums, Frame) {
        let sums = call.sums(&vec![0.25; call.slots() * call.hidden]);
        let frame = encode_done(CLASS, 70, &sums, *format);
        (sums, frame)
    }

    #[test]
    fn a_call_round_trips_exactly() {
        let call = call(RowFormat::F32);
        assert_eq!(decode_call(&encode_call(&call)), Ok(call));
    }

    /// A rounded call with differences, whose last row has an adapter.
    fn with_requests() -> (Call, CallRequests) {
        let mut call = call(RowFormat::Rounded);
        call.experts.rows = (0..96).map(|index| (index % 32 * 37 % 101) as f32 / 8.0).collect();
        (call, CallRequests::new([(2, None), (1, Some(coel_store::BlobId([7; 32])))], true))
    }

    #[test]
    fn requests_round_trip_and_are_validated() {
        let (call, requests) = with_requests();
        let frame = encode_call_with(&call, &requests);
        assert_eq!(decode_call_with(&frame), Ok((call.clone(), requests.clone())));
        assert!(frame.payload.len() < encode_call(&call).payload.len());
        assert!(matches!(decode_call(&frame), Err(WireError::Invalid(_))), "it would lose its adapter");
        let sums = done(&call).0;
        let reply = decode_reply_with(&encode_done_with(CLASS, 70, &sums, call.sums, &requests), &call, &requests);
        assert_eq!(reply.unwrap().1, Some(sums));

        let refused = |call: &Call, requests| {
            matches!(decode_call_with(&encode_call_with(call, &requests)), Err(WireError::Invalid(_)))
        };
        assert!(refused(&call, CallRequests::new([(2, None)], false)));
        assert!(refused(&call, CallRequests::new([(0, None), (3, None)], false)));
        assert!(refused(&Call { sums: SumFormat::Bf16, ..call }, requests));
    }

    #[test]
    fn a_quantized_call_is_about_a_quarter_of_the_f32_size() {
        let mut call = call(RowFormat::Quantized);
        call.experts.hidden = 2048;
        call.experts.rows = vec![0.5; 2048];
        call.experts.routes.truncate(1);
        call.experts.steps.truncate(1);
        let frame = encode_call(&call);
        assert_eq!(frame.payload.len(), 2048 / 32 * 36 + 3 + 2 * 6);
        assert!(frame.header.len() <= 10, "{} bytes", frame.header.len());
        assert_eq!(decode_call(&frame), Ok(call));
    }

    #[test]
    fn inconsistent_calls_are_refused() {
        let refused = |change: fn(&mut Call)| {
            let mut call = call(RowFormat::F32);
            change(&mut call);
            decode_call(&encode_call(&call)).unwrap_err()
        };
        assert_matches!(refused(|call| _ = call.experts.rows.pop()), WireError::Payload { .. });
        assert_matches!(refused(|call| call.experts.rows.clear()), WireError::Payload { .. });
        assert_matches!(refused(|call| _ = call.experts.steps.pop()), WireError::Payload { .. });
        assert_matches!(refused(|call| call.experts.routes[0].swap(0, 1)), WireError::Invalid(_));
        assert_matches!(refused(|call| call.experts.routes.iter_mut().for_each(Vec::clear)), WireError::Invalid(_));
    }

    #[test]
    fn a_reply_must_match_the_shape_of_its_call() {
        let call = call(RowFormat::F32);
        let (sums, frame) = done(&call);
        let header = ReplyHeader::Done { class: CLASS.into(), took_us: 70 };
        assert_eq!(decode_reply(&frame, &call), Ok((header, Some(sums))));
        let (mut fewer, mut more) = (call.clone(), call.clone());
        fewer.experts.steps.pop();
        assert_matches!(decode_reply(&frame, &fewer), Err(WireError::Payload { .. }));
        more.experts.hidden = 512;
        assert!(decode_reply(&frame, &more).is_err());
        let missing = ReplyHeader::NotHeld(vec![ExpertId { layer: 5, index: 3 }]);
        assert_eq!(decode_reply(&encode_reply(&missing), &call), Ok((missing, None)));
        assert!(
            decode_reply(&Frame { payload: vec![0].into(), ..encode_reply(&ReplyHeader::RowsWanted) }, &call).is_err()
        );
    }

    #[test]
    fn a_full_chunk_fits_its_frames() {
        for (hidden, k) in [(256, 4), (2048, 4), (2048, 8), (4096, 2), (8192, 8), (7168, 256)] {
            let rows = rows_max(hidden, k);
            let route = |expert| Route { expert: 300 + expert, weight: 0.5 };
            let routes = vec![(0..k as u16).map(route).collect(); rows];
            let steps = vec![SumStep::default(); rows];
            let experts = ExpertCall { layer: 40, hidden, rows: vec![0.5; rows * hidden], routes, steps };
            let frame = encode_call(&Call { experts, ..call(RowFormat::F32) });
            assert!(frame.header.len() <= HEADER_BYTES_MAX && frame.payload.len() <= ROW_BYTES_MAX, "{hidden} {k}");
            let wide = ExpertSums::from_multiples(vec![SumStep::default(); rows], hidden, vec![1e12; rows * hidden], 1);
            assert!(
                encode_done(CLASS, 1, &wide.unwrap(), SumFormat::Whole).payload.len() <= ROW_BYTES_MAX,
                "{hidden} {k}"
            );
            assert!(decode_call(&frame).is_ok(), "{hidden} {k}");
        }
    }

    #[test]
    fn text_and_lists_in_a_reply_are_bounded() {
        let call = call(RowFormat::F32);
        let class = |class: String| decode_reply(&encode_done(&class, 0, &done(&call).0, call.sums), &call);
        assert!(class("cpu-avx2/q4+q8".into()).is_ok() && class("vulkan Some GPU/q4".into()).is_ok());
        let long = |bytes| format!("{}/exact", "x".repeat(bytes));
        for bad in
            [String::new(), long(class::CLASS_BYTES_MAX), long(60_000), "cpu\nfake log/exact".into(), "cpu".into()]
        {
            assert_matches!(class(bad), Err(WireError::Invalid(_)));
        }
        let refused = encode_reply(&ReplyHeader::Refused("\u{1b}[31m".repeat(10_000)));
        let Ok((ReplyHeader::Refused(reason), None)) = decode_reply(&refused, &call) else { panic!("a refusal") };
        assert!(reason.len() == REASON_BYTES_MAX && reason.starts_with("?[31m"), "{reason}");
        let not_held = |count| {
            let experts = (0..count).map(|index| ExpertId { layer: 5, index }).collect();
            decode_reply(&encode_reply(&ReplyHeader::NotHeld(experts)), &call)
        };
        assert!(not_held(3).is_ok());
        assert_matches!(not_held(0), Err(WireError::Invalid(_)));
        assert_matches!(not_held(4), Err(WireError::Invalid(_)));
    }

    /// A change of one part of a frame.
    #[derive(Debug, Clone)]
    enum Mutation {
        /// Flips a bit.
        Flip { at: usize, bit: u8 },
        /// Drops the end.
        Truncate { at: usize },
        /// Inserts bytes.
        Insert { at: usize, bytes: Vec<u8> },
        /// Overwrites one range with a copy of another, which misplaces fields.
        Splice { from: usize, bytes: usize, at: usize },
        /// Replaces the byte at `at` with a CBOR head of any major type and an eight-byte count.
        Count { at: usize, kind: u8, count: u64 },
    }

    impl Mutation {
        fn apply(&self, bytes: &mut Vec<u8>) {
            let length = bytes.len();
            let place = |at: usize| at % length.max(1);
            match self {
                Self::Flip { at, bit } if length > 0 => bytes[place(*at)] ^= 1 << bit,
                Self::Flip { .. } => {}
                Self::Truncate { at } => bytes.truncate(place(*at)),
                Self::Insert { at, bytes: new } => {
                    let at = (*at).min(length);
                    bytes.splice(at..at, new.iter().copied());
                }
                Self::Splice { from, bytes: count, at } => {
                    let range = place(*from)..(place(*from) + count).min(length);
                    let copied = bytes[range].to_vec();
                    let at = place(*at);
                    let end = (at + copied.len()).min(length);
                    bytes.splice(at..end, copied);
                }
                Self::Count { at, kind, count } => {
                    let at = place(*at);
                    let head = std::iter::once((kind << 5) | 27).chain(count.to_be_bytes());
                    bytes.splice(at..(at + 1).min(length), head);
                }
            }
        }
    }

    fn mutation() -> impl Strategy<Value = Mutation> {
        let at = || prop_oneof![0..200usize, any::<usize>()];
        let counts = prop_oneof![0..70_000u64, any::<u64>(), Just(u64::MAX), Just(1 << 63), Just(u64::from(u32::MAX))];
        prop_oneof![
            (at(), 0..8u8).prop_map(|(at, bit)| Mutation::Flip { at, bit }),
            at().prop_map(|at| Mutation::Truncate { at }),
            (at(), proptest::collection::vec(any::<u8>(), 1..12))
                .prop_map(|(at, bytes)| Mutation::Insert { at, bytes }),
            (at(), 1..40usize, at()).prop_map(|(from, bytes, at)| Mutation::Splice { from, bytes, at }),
            (at(), 0..8u8, counts).prop_map(|(at, kind, count)| Mutation::Count { at, kind, count }),
        ]
    }

    /// The frame with the mutations applied, each to its header or to its payload.
    fn mutated(frame: &Frame, mutations: &[(bool, Mutation)]) -> Frame {
        let (mut header, mut payload) = (frame.header.to_vec(), frame.payload.to_vec());
        for (in_header, mutation) in mutations {
            mutation.apply(if *in_header { &mut header } else { &mut payload });
        }
        Frame::new(header, payload)
    }

    fn mutations() -> impl Strategy<Value = Vec<(bool, Mutation)>> {
        proptest::collection::vec((any::<bool>(), mutation()), 1..4)
    }

    /// Checks the guarantees that a decoded call gives the engine.
    fn check_call(frame: &Frame) -> Result<(), TestCaseError> {
        let Ok((Call { experts, .. }, requests)) = decode_call_with(frame) else { return Ok(()) };
        let rows = experts.steps.len();
        prop_assert!([0, rows].contains(&requests.versions().count()));
        prop_assert!(experts.hidden > 0 && rows > 0 && experts.slots() > 0);
        prop_assert_eq!((experts.routes.len(), experts.rows.len()), (rows, rows * experts.hidden));
        prop_assert!(experts.rows.len() * SUM_BYTES_MAX <= ROW_BYTES_MAX);
        prop_assert!(experts.slots() <= PAIRS_MAX.min(frame.payload.len() / ROUTE_BYTES));
        Ok(())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1024))]

        #[test]
        fn a_mutated_call_is_refused_or_still_a_valid_call(format in 0u8..5, mutations in mutations()) {
            let (call, requests) = RowFormat::try_from(format).map_or_else(|_| with_requests(), |format| (call(format), CallRequests::default()));
            check_call(&mutated(&encode_call_with(&call, &requests), &mutations))?;
        }

        #[test]
        fn a_mutated_reply_is_refused_or_still_a_valid_reply(kind in 0..4usize, mutations in mutations()) {
            let sums = if kind == 3 { SumFormat::Bf16 } else { SumFormat::Whole };
            let call = Call { sums, ..call(RowFormat::F32) };
            let frame = match kind {
                0 => encode_reply(&ReplyHeader::Refused("rows of another model".into())),
                1 => encode_reply(&ReplyHeader::NotHeld(vec![ExpertId { layer: 5, index: 3 }])),
                _ => done(&call).1,
            };
            let Ok((header, sums)) = decode_reply(&mutated(&frame, &mutations), &call) else { return Ok(()) };
            match (header, sums) {
                (ReplyHeader::Done { class, .. }, Some(sums)) => {
                    prop_assert!(class::check(&class));
                    prop_assert_eq!((sums.rows(), sums.width(), sums.added()), (3, call.experts.hidden, 3));
                }
                (ReplyHeader::NotHeld(experts), None) => prop_assert!((1..=3).contains(&experts.len())),
                (ReplyHeader::Refused(reason), None) => prop_assert!(reason.len() <= REASON_BYTES_MAX),
                (ReplyHeader::RowsWanted, None) => {}
                (header, _) => prop_assert!(false, "{:?}", header),
            }
        }

        #[test]
        fn any_bytes_are_decoded_or_refused(
            header in proptest::collection::vec(any::<u8>(), 0..200),
            payload in proptest::collection::vec(any::<u8>(), 0..64),
        ) {
            let frame = Frame { header: header.into(), payload: payload.into() };
            check_call(&frame)?;
            let _ = decode_reply(&frame, &call(RowFormat::F32));
        }
    }
}
