//! The frames of shared matmuls. The first byte of a request tells it from an expert call, whose header is a CBOR array.
//!
//! ```text
//! request  header                                                              payload
//! greet    0, model id
//! product  1, model tag u32, digest u64, flags u8, row format u8, rows u8,     the rows
//!          first and end piece u32, matrices u32...
//! experts  2, digest u64, the header of an expert call                         as in an expert call
//!
//! reply    header                                                              payload
//! decline  0
//! agree    1                                                                   digests u64: the trunk's, then each layer's
//! values   2, microseconds u32, row format u8                                  the values, as one row
//! sums     3, microseconds u32                                                 as in an expert call
//! ```
//!
//! Numbers are little-endian. Untrusted input never causes a panic.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coel_common::codec::{RowFormat, SumFormat};
use coel_gossip::Frame;
use coel_model::nn::shares::call::{CopyDigests, MatmulPart, PartCall, PartOutputs, PartReply, ProductPart};
use coel_store::ModelId;

use crate::wire::{Call, decode_call, encode_call};

const GREET: u8 = 0;
const PRODUCT: u8 = 1;
const EXPERTS: u8 = 2;

const DECLINE: u8 = 0;
const AGREE: u8 = 1;
const VALUES: u8 = 2;
const SUMS: u8 = 3;

const IS_HIDDEN: u8 = 1;
const IS_OUTPUT_INT8: u8 = 2;
/// More than any layer multiplies with the same rows.
const MATRICES_MAX: usize = 32;

/// A home's request to a helper.
#[derive(Clone, Debug, PartialEq)]
pub enum HelpRequest {
    Greet(ModelId),
    /// With the model's [tag](crate::wire::model_tag).
    Part(u32, PartCall),
}

/// The outputs that a call asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputShape {
    Values { is_int8: bool },
    Sums { rows: usize, width: usize },
}

impl OutputShape {
    pub fn of(call: &PartCall) -> Self {
        match &call.part {
            MatmulPart::Product(product) => Self::Values { is_int8: product.is_output_int8 },
            MatmulPart::Experts(experts) => Self::Sums { rows: experts.routes.len(), width: experts.hidden },
        }
    }
}

pub(crate) fn is_help_request(frame: &Frame) -> bool {
    matches!(frame.header.first(), Some(&(GREET | PRODUCT | EXPERTS)))
}

impl HelpRequest {
    pub fn encode(self) -> Frame {
        let mut header = Vec::with_capacity(64);
        let payload = match self {
            Self::Greet(model) => {
                header.put_u8(GREET);
                header.put_slice(&model.0);
                Bytes::new()
            }
            Self::Part(model, PartCall { digest, format, part: MatmulPart::Product(product) }) => {
                let ProductPart { matrices, is_hidden, pieces, rows, width, is_output_int8 } = product;
                header.put_u8(PRODUCT);
                header.put_u32_le(model);
                header.put_u64_le(digest);
                header.put_u8(u8::from(is_hidden) * IS_HIDDEN + u8::from(is_output_int8) * IS_OUTPUT_INT8);
                header.put_u8(format.into());
                header.put_u8((rows.len() / width) as u8);
                for number in [pieces.start as u32, pieces.end as u32].into_iter().chain(matrices) {
                    header.put_u32_le(number);
                }
                encode_rows(format, &rows, width)
            }
            Self::Part(model, PartCall { digest, format, part: MatmulPart::Experts(experts) }) => {
                let call = encode_call(&Call { model, format, sums: SumFormat::Whole, experts });
                header.put_u8(EXPERTS);
                header.put_u64_le(digest);
                header.put_slice(&call.header);
                call.payload
            }
        };
        Frame::new(header, payload)
    }

    /// `None` if the frame is malformed.
    pub fn decode(frame: &Frame) -> Option<Self> {
        let mut header = frame.header.clone();
        match header.try_get_u8().ok()? {
            GREET => Some(Self::Greet(ModelId(header[..].try_into().ok()?))),
            PRODUCT => decode_product(header, &frame.payload),
            EXPERTS => {
                let digest = header.try_get_u64_le().ok()?;
                let Call { model, format, experts, .. } =
                    decode_call(&Frame::new(header, frame.payload.clone())).ok()?;
                Some(Self::Part(model, PartCall { digest, format, part: MatmulPart::Experts(experts) }))
            }
            _ => None,
        }
    }
}

fn encode_rows(format: RowFormat, rows: &[f32], width: usize) -> Bytes {
    let mut payload = BytesMut::with_capacity(format.bytes(rows.len()));
    format.encode(rows, width, &mut payload);
    payload.freeze()
}

/// Only these two formats are lossless.
fn decode_format(header: &mut Bytes) -> Option<RowFormat> {
    let format = RowFormat::try_from(header.try_get_u8().ok()?).ok()?;
    matches!(format, RowFormat::F32 | RowFormat::Quantized).then_some(format)
}

fn decode_product(mut header: Bytes, payload: &[u8]) -> Option<HelpRequest> {
    let model = header.try_get_u32_le().ok()?;
    let digest = header.try_get_u64_le().ok()?;
    let flags = header.try_get_u8().ok()?;
    let format = decode_format(&mut header)?;
    let count = usize::from(header.try_get_u8().ok()?);
    let pieces = header.try_get_u32_le().ok()? as usize..header.try_get_u32_le().ok()? as usize;
    let (indices, []) = header.as_chunks() else { return None };
    if indices.len() > MATRICES_MAX {
        return None;
    }
    let width = format.width(payload, count)?;
    let product = ProductPart {
        matrices: indices.iter().map(|index| u32::from_le_bytes(*index)).collect(),
        is_hidden: flags & IS_HIDDEN != 0,
        pieces,
        rows: format.decode(payload, count, width)?,
        width,
        is_output_int8: flags & IS_OUTPUT_INT8 != 0,
    };
    Some(HelpRequest::Part(model, PartCall { digest, format, part: MatmulPart::Product(product) }))
}

pub(crate) fn encode_decline() -> Frame {
    Frame::new(vec![DECLINE], Bytes::new())
}

pub fn encode_agreement(digests: &CopyDigests) -> Frame {
    let all = [digests.trunk].into_iter().chain(digests.experts.iter().copied());
    Frame::new(vec![AGREE], Vec::from_iter(all.flat_map(u64::to_le_bytes)))
}

/// `None` if the peer has declined, or the frame is malformed.
pub fn decode_agreement(frame: &Frame) -> Option<CopyDigests> {
    let (digests, []) = frame.payload.as_chunks() else { return None };
    let mut digests = digests.iter().map(|digest| u64::from_le_bytes(*digest));
    let trunk = digests.next().filter(|_| frame.header[..] == [AGREE])?;
    Some(CopyDigests { trunk, experts: digests.collect() })
}

pub fn encode_part_reply(reply: &PartReply, shape: OutputShape) -> Frame {
    let mut header = Vec::with_capacity(8);
    header.put_u8(if matches!(reply.outputs, PartOutputs::Values(_)) { VALUES } else { SUMS });
    header.put_u32_le(u32::try_from(reply.took.as_micros()).unwrap_or(u32::MAX));
    let payload = match (&reply.outputs, shape) {
        (PartOutputs::Sums(sums), OutputShape::Sums { width, .. }) => {
            let mut payload = BytesMut::with_capacity(4 * sums.len());
            SumFormat::Whole.encode(sums, width, &mut payload);
            payload.freeze()
        }
        (PartOutputs::Values(values), OutputShape::Values { is_int8 }) => {
            let format = if is_int8 { RowFormat::for_sliced(values, values.len()) } else { RowFormat::F32 };
            header.put_u8(format.into());
            encode_rows(format, values, values.len())
        }
        _ => return encode_decline(),
    };
    Frame::new(header, payload)
}

/// `None` if the peer has declined, or the frame is no lossless reply of this `shape`.
pub fn decode_part_reply(frame: &Frame, shape: OutputShape) -> Option<PartReply> {
    let mut header = frame.header.clone();
    let kind = header.try_get_u8().ok()?;
    let took = Duration::from_micros(header.try_get_u32_le().ok()?.into());
    let outputs = match (kind, shape) {
        (VALUES, OutputShape::Values { is_int8 }) => {
            let format = decode_format(&mut header).filter(|format| is_int8 || *format == RowFormat::F32)?;
            PartOutputs::Values(format.decode(&frame.payload, 1, format.width(&frame.payload, 1)?)?)
        }
        (SUMS, OutputShape::Sums { rows, width }) => {
            PartOutputs::Sums(SumFormat::Whole.decode(&frame.payload, rows, width)?)
        }
        _ => return None,
    };
    Some(PartReply { outputs, took })
}

#[cfg(test)]
mod tests {
    use coel_common::router::Route;
    use coel_common::sums::SumStep;
    use coel_model::nn::expert_call::ExpertCall;

    use super::*;

    /// Values that int8 holds exactly.
    fn rows(count: usize) -> Vec<f32> {
        (0..count).map(|index| if index % 32 == 0 { 127.0 } else { (index % 50) as f32 - 20.0 }).collect()
    }

    fn calls() -> [PartCall; 2] {
        let product = ProductPart {
            matrices: vec![7, 8],
            is_hidden: true,
            pieces: 3..9,
            rows: rows(128),
            width: 64,
            is_output_int8: true,
        };
        let routes = vec![vec![Route { expert: 5, weight: 0.25 }], Vec::new()];
        let experts = ExpertCall { layer: 2, hidden: 64, rows: rows(128), routes, steps: vec![SumStep::default(); 2] };
        [MatmulPart::Product(product), MatmulPart::Experts(experts)].map(|part| PartCall {
            digest: u64::MAX - 1,
            format: RowFormat::Quantized,
            part,
        })
    }

    #[test]
    fn requests_survive_the_round_trip_and_are_no_expert_calls() {
        let parts = calls().map(|call| HelpRequest::Part(9, call));
        for request in parts.into_iter().chain([HelpRequest::Greet(ModelId([3; 32]))]) {
            let frame = request.clone().encode();
            assert!(is_help_request(&frame) && decode_call(&frame).is_err());
            assert_eq!(HelpRequest::decode(&frame), Some(request));
            let cut = Frame::new(frame.header.slice(..frame.header.len() - 1), frame.payload);
            assert_eq!(HelpRequest::decode(&cut), None);
        }
        let [_, PartCall { format, part: MatmulPart::Experts(experts), .. }] = calls() else { unreachable!() };
        assert!(!is_help_request(&encode_call(&Call { model: 0, format, sums: SumFormat::Whole, experts })));
    }

    #[test]
    fn replies_survive_the_round_trip() {
        let outputs =
            [PartOutputs::Values(rows(96)), PartOutputs::Sums(rows(128).into_iter().map(f64::from).collect())];
        for (call, outputs) in calls().iter().zip(outputs) {
            let reply = PartReply { outputs, took: Duration::from_micros(321) };
            let shape = OutputShape::of(call);
            assert_eq!(decode_part_reply(&encode_part_reply(&reply, shape), shape), Some(reply));
            assert_eq!(decode_part_reply(&encode_decline(), shape), None);
        }
        let digests = CopyDigests { trunk: 1, experts: vec![2, 3] };
        assert_eq!(decode_agreement(&encode_agreement(&digests)), Some(digests));
        assert_eq!(decode_agreement(&encode_decline()), None);
    }

    #[test]
    fn rounded_values_are_refused_where_floats_are_read() {
        let reply = PartReply { outputs: PartOutputs::Values(rows(32)), took: Duration::ZERO };
        let rounded = encode_part_reply(&reply, OutputShape::Values { is_int8: true });
        assert_eq!(decode_part_reply(&rounded, OutputShape::Values { is_int8: false }), None);
    }
}
