//! The frames of shared matmuls.

use std::time::Duration;

use coel_calls::shares::wire::{
    HelpRequest, OutputShape, decode_agreement, decode_part_reply, encode_agreement, encode_part_reply,
};
use coel_common::codec::{RowFormat, SumFormat};
use coel_model::nn::shares::call::{CopyDigests, MatmulPart, PartCall, PartOutputs, PartReply, ProductPart};
use coel_store::ModelId;

use super::{bytes_of, expert_call, frame};

const SHAPES: [OutputShape; 3] = [
    OutputShape::Values { is_int8: false },
    OutputShape::Values { is_int8: true },
    OutputShape::Sums { rows: 2, width: 32 },
];

pub fn is_request(bytes: &[u8]) -> bool {
    HelpRequest::decode(&frame(bytes)).is_some()
}

pub fn requests() -> Vec<Vec<u8>> {
    let experts = expert_call(RowFormat::Quantized, SumFormat::Whole).experts;
    let rows = experts.rows.clone();
    let product =
        ProductPart { matrices: vec![1, 2], is_hidden: true, pieces: 3..5, rows, width: 32, is_output_int8: true };
    let parts = [MatmulPart::Product(product), MatmulPart::Experts(experts)];
    let calls = parts.map(|part| HelpRequest::Part(4, PartCall { digest: 9, format: RowFormat::Quantized, part }));
    let all = calls.into_iter().chain([HelpRequest::Greet(ModelId([7; 32]))]);
    all.map(|request| bytes_of(&request.encode())).collect()
}

pub fn is_reply(bytes: &[u8]) -> bool {
    let frame = frame(bytes);
    decode_agreement(&frame).is_some() || SHAPES.into_iter().any(|shape| decode_part_reply(&frame, shape).is_some())
}

pub fn replies() -> Vec<Vec<u8>> {
    let values = PartOutputs::Values(vec![0.5; 64]);
    let outputs = [values.clone(), values, PartOutputs::Sums(vec![3.0; 64])];
    let reply = |(outputs, shape)| encode_part_reply(&PartReply { outputs, took: Duration::from_micros(70) }, shape);
    let agreement = encode_agreement(&CopyDigests { trunk: 1, experts: vec![2, 3] });
    outputs.into_iter().zip(SHAPES).map(reply).chain([agreement]).map(|frame| bytes_of(&frame)).collect()
}
