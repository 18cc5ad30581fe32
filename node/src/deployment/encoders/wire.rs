//! The encoder protocol: one frame with a job, and one with its floats or fault. Closing the stream cancels the job.

use std::sync::Arc;

use coel_base::text::single_line;
use coel_encoder::text::Input;
use coel_gossip::{Frame, Protocol};
use coel_image::{Image, test_png};
use coel_placement::encoders::pace::Lane;
use coel_store::{BlobId, ModelId, cbor};
use serde::{Deserialize, Serialize};

use super::job::{Fault, Job};

/// A frame holds the largest image that the API accepts, and the rows of the widest tower.
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/encoder/1", 128 << 20);
const HEADER_BYTES_MAX: usize = u16::MAX as usize;
/// Enough for an input of 800,000 tokens.
const INPUTS_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Call {
    pub model: ModelId,
    pub version: BlobId,
    /// Whether the host may take memory that is not free.
    pub displaces: bool,
    pub job: Arc<Job>,
}

/// A [`Job`] without its inputs, which are the frame's payload.
#[derive(Serialize, Deserialize)]
enum Kind {
    Load(u64),
    Unload,
    Embed(Lane),
    Encode(u16),
    Drain,
    /// `Encode` for a [reduced](Image::reduced) image. Release `aa6ffddd` closes the stream instead of replying.
    EncodeReduced(u16),
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    cbor::to_vec(value).expect("plain data can be encoded")
}

impl Call {
    pub fn to_frame(&self) -> Frame {
        let (kind, payload) = match &*self.job {
            Job::Load { decode_bytes } => (Kind::Load(*decode_bytes), Vec::new()),
            Job::Unload => (Kind::Unload, Vec::new()),
            Job::Drain => (Kind::Drain, Vec::new()),
            Job::Embed { lane, inputs } => (Kind::Embed(*lane), encoded(inputs)),
            Job::Encode { image, tokens_max } => {
                let tokens = u16::try_from(*tokens_max).unwrap_or(u16::MAX);
                let kind = if image.is_reduced() { Kind::EncodeReduced(tokens) } else { Kind::Encode(tokens) };
                (kind, image.bytes().to_vec())
            }
        };
        Frame::new(encoded(&(self.model, self.version, self.displaces, kind)), payload)
    }

    pub fn from_frame(Frame { header, payload }: Frame) -> Option<Self> {
        let (model, version, displaces, kind) = cbor::from_slice(&header, HEADER_BYTES_MAX).ok()?;
        let job = match kind {
            Kind::Load(decode_bytes) => Job::Load { decode_bytes },
            Kind::Unload => Job::Unload,
            Kind::Drain => Job::Drain,
            Kind::Embed(lane) => Job::Embed { lane, inputs: cbor::from_slice(&payload, INPUTS_BYTES_MAX).ok()? },
            Kind::Encode(tokens) => Job::Encode { image: Image::new(payload.into()).ok()?, tokens_max: tokens.into() },
            Kind::EncodeReduced(tokens) => {
                Job::Encode { image: Image::new(payload.into()).ok()?.reduced(), tokens_max: tokens.into() }
            }
        };
        Some(Self { model, version, displaces, job: Arc::new(job) })
    }
}

pub(super) fn reply_frame(result: Result<Vec<f32>, Fault>) -> Frame {
    let payload: Vec<u8> = result.as_deref().unwrap_or_default().iter().flat_map(|it| it.to_le_bytes()).collect();
    Frame::new(encoded(&result.err()), payload)
}

/// Decodes the reply to a job that returns `len` floats.
pub(super) fn read_reply(frame: &Frame, len: usize) -> Result<Vec<f32>, Fault> {
    match (cbor::from_slice(&frame.header, HEADER_BYTES_MAX), frame.payload.as_chunks()) {
        (Ok(None), (floats, [])) if floats.len() == len => {
            Ok(floats.iter().map(|it| f32::from_le_bytes(*it)).collect())
        }
        (Ok(Some(Fault::Invalid(why))), _) => Err(Fault::Invalid(single_line(&why).into_owned())),
        (Ok(Some(Fault::Unavailable(why))), _) => Err(Fault::Unavailable(single_line(&why).into_owned())),
        (Ok(Some(fault)), _) => Err(fault),
        _ => Err(Fault::Unavailable("its reply is malformed".into())),
    }
}

/// Whether `bytes` decode as a call or a reply, for the fuzzer. The first byte is the header's length.
pub fn is_encoder_call(bytes: &[u8]) -> bool {
    let parts = bytes.split_first().and_then(|(length, rest)| rest.split_at_checked((*length).into()));
    let frame = parts.map(|(header, payload)| Frame::new(header.to_vec(), payload.to_vec()));
    frame.is_some_and(|frame| read_reply(&frame, 1).is_ok() || Call::from_frame(frame).is_some())
}

/// Valid inputs of [`is_encoder_call`].
pub fn encoder_calls() -> Vec<Vec<u8>> {
    let frames = samples().map(|call| call.to_frame()).into_iter().chain([reply_frame(Ok(vec![0.5]))]);
    frames.map(|Frame { header, payload }| [&[header.len() as u8][..], &header[..], &payload[..]].concat()).collect()
}

fn samples() -> [Call; 4] {
    let image = Image::new(test_png(2, 2, 0)).expect("it is a valid PNG file");
    let embed = Job::Embed { lane: Lane::Bulk, inputs: vec![Input { tokens: vec![1, 70_000], second: 1 }] };
    let call = |job| Call { model: ModelId([1; 32]), version: BlobId([2; 32]), displaces: true, job: Arc::new(job) };
    [Job::Load { decode_bytes: 9 }, embed, Job::Encode { image, tokens_max: 64 }, Job::Drain].map(call)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn calls_and_replies_round_trip_and_a_reply_of_the_wrong_length_is_a_fault() {
        let image = Image::new(test_png(600, 2, 0)).unwrap().reduced();
        let reduced = Call { job: Arc::new(Job::Encode { image, tokens_max: 64 }), ..samples()[0].clone() };
        for call in samples().into_iter().chain([reduced]) {
            assert_eq!(Call::from_frame(call.to_frame()), Some(call));
        }
        for reply in [Ok(vec![1e-40, -2.5]), Err(Fault::Memory { needed_bytes: 2, room_bytes: 1, unplanned_bytes: 3 })]
        {
            assert_eq!(read_reply(&reply_frame(reply.clone()), 2), reply);
        }
        assert_matches!(read_reply(&reply_frame(Ok(vec![1.0])), 2), Err(Fault::Unavailable(_)));
        assert!(encoder_calls().iter().all(|bytes| is_encoder_call(bytes)));
    }
}
